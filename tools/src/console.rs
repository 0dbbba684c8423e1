//! `unibody vm console`: the first serial port of a guest, typed into from here.

use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use unibody_control::api::types::VmDetail;
use unibody_vmm_adapter::RuntimeRoot;

use crate::target::{Client, segment};

/// Ctrl-], as with `virsh console` and telnet.
const END: u8 = 0x1d;
/// Before a VM that restarts or moves is looked for again.
const AGAIN: Duration = Duration::from_secs(1);
/// Time for the last keys to reach the VM's node.
const DELIVERY: Duration = Duration::from_secs(2);

/// Who ended a conversation.
#[derive(Debug, PartialEq, Eq)]
enum End {
    User,
    Guest,
}

/// A terminal that passes on every key as it is typed, until this is dropped.
struct Raw(Option<Termios>);

impl Raw {
    fn begin() -> Result<Self> {
        let input = std::io::stdin();
        if !input.is_terminal() {
            return Ok(Raw(None));
        }
        let before = tcgetattr(&input)?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(&input, OptionalActions::Now, &raw)?;
        Ok(Raw(Some(before)))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            // A terminal that has gone needs no care.
            tcsetattr(std::io::stdin(), OptionalActions::Now, before).ok();
        }
    }
}

/// Talks to a VM of this machine that no cluster has.
pub(crate) fn here(root: &RuntimeRoot, name: &str) -> Result<()> {
    let socket = root.serial_socket(name);
    let line = UnixStream::connect(&socket).with_context(|| {
        format!("the console of {name} can not be reached: does it run, and without `serial_log` under Cloud Hypervisor?")
    })?;
    eprintln!("unibody: Ctrl-] ends this, not the VM");
    let _raw = Raw::begin()?;
    talk(&line, &mut keys()?, &mut std::io::stdout())?;
    Ok(())
}

/// The standard input without a buffer, in which a key could stay.
fn keys() -> std::io::Result<File> {
    Ok(std::io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Talks to a VM of a cluster, wherever it runs, until the user has had enough or the VM is to run no more.
pub(crate) fn in_cluster(client: &Client, name: &str) -> Result<()> {
    let vm = format!("/v1/vms/{}", segment(name));
    let mut line = client.stream(name, "console")?.socket;
    eprintln!("unibody: Ctrl-] ends this, not the VM");
    loop {
        let raw = Raw::begin()?;
        let end = talk(&line, &mut keys()?, &mut std::io::stdout())?;
        drop(raw);
        if end == End::User {
            // A connection that has broken has nothing more to deliver.
            deliver(&line).ok();
            return Ok(());
        }
        eprintln!("\nunibody: the guest has ended, or moves: it is waited for");
        line = loop {
            std::thread::sleep(AGAIN);
            if client.get::<VmDetail>(&vm)?.summary.state == "stopped" {
                eprintln!("unibody: VM {name} is stopped");
                return Ok(());
            }
            if let Ok(stream) = client.stream(name, "console") {
                break stream.socket;
            }
        };
    }
}

/// Waits until the node has received all keys. It then closes the stream.
fn deliver(mut line: &UnixStream) -> std::io::Result<()> {
    line.shutdown(std::net::Shutdown::Write)?;
    line.set_read_timeout(Some(DELIVERY))?;
    let end = Instant::now() + DELIVERY;
    while line.read(&mut [0; 4096])? > 0 && Instant::now() < end {}
    Ok(())
}

/// Passes on what is typed and what the guest writes.
fn talk(mut line: &UnixStream, input: &mut File, screen: &mut impl Write) -> Result<End> {
    let mut bytes = [0; 4096];
    let mut is_typed = true;
    loop {
        let (guest, typed) = {
            let mut fds = [
                PollFd::new(line, PollFlags::IN),
                PollFd::new(input, PollFlags::IN),
            ];
            let watched = if is_typed { 2 } else { 1 };
            match poll(&mut fds[..watched], None) {
                Ok(_) => {}
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            }
            let has = |fd: &PollFd<'_>| !fd.revents().is_empty();
            (has(&fds[0]), is_typed && has(&fds[1]))
        };
        if guest {
            // A connection that breaks has ended.
            let got = line.read(&mut bytes).unwrap_or(0);
            if got == 0 {
                return Ok(End::Guest);
            }
            screen.write_all(&bytes[..got])?;
            screen.flush()?;
        }
        if typed {
            let got = input.read(&mut bytes)?;
            let typed = &bytes[..got];
            // Whoever pipes commands in wants to see what they do.
            is_typed = got > 0;
            let end = typed.iter().position(|byte| *byte == END);
            if line.write_all(&typed[..end.unwrap_or(got)]).is_err() {
                return Ok(End::Guest);
            }
            if end.is_some() {
                return Ok(End::User);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn keys_go_to_the_guest_and_one_of_them_ends_the_conversation() {
        let (line, mut guest) = UnixStream::pair().unwrap();
        let (input, mut keys) = std::io::pipe().unwrap();
        let mut input = File::from(OwnedFd::from(input));
        guest.write_all(b"login: ").unwrap();
        keys.write_all(b"root\r\x1dnever").unwrap();
        let mut screen = Vec::new();
        assert_eq!(talk(&line, &mut input, &mut screen).unwrap(), End::User);
        assert_eq!(screen, b"login: ");
        let mut typed = [0; 5];
        guest.read_exact(&mut typed).unwrap();
        assert_eq!(&typed, b"root\r");
        drop((keys, guest));
        assert_eq!(talk(&line, &mut input, &mut screen).unwrap(), End::Guest);
    }
}
