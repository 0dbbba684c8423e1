//! Confines the other processes that parse what a guest has written: its TPM, the servers of its SATA drives, and the reader of
//! its file systems. Also the programs that the file of a VMM names. None has a network. Under root each has a user of its own.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::lchown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};

use super::files::Rules;
use super::filter::Filter;
use super::user::{self, Identity};
use super::{Entrance, file_limit, share};
use crate::process::BeforeExec;
use crate::runtime::VmDir;

/// The largest file of a tool: the root file system of an appliance, which is sparse.
const TOOL_FILE_BYTES: u64 = 16 << 30;
/// Pause between two checks whether the program of [`ask`] has ended.
const ANSWER_POLL: Duration = Duration::from_millis(2);
/// Most bytes that it may print.
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// Most characters of its complaint that are shown.
const COMPLAINT_CHARS_MAX: usize = 500;

fn new_user() -> io::Result<Option<u32>> {
    user::lacks_right().is_none().then(user::unused).transpose()
}

/// `homes` are the only directories that the process can write. They are new, and private so far.
fn entrance(
    command: &mut Command,
    reads: &[PathBuf],
    homes: &[&Path],
    is_tool: bool,
) -> io::Result<Entrance> {
    let id = new_user()?;
    for (home, id) in homes.iter().filter_map(|home| Some((home, id?))) {
        for file in fs::read_dir(home)? {
            lchown(file?.path(), Some(id), Some(id))?;
        }
        share(home, id, 0o770).map_err(io::Error::other)?;
    }
    command
        .env_clear()
        .env(
            "PATH",
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        )
        .current_dir(homes.first().copied().unwrap_or("/".as_ref()));
    let own = Vec::from_iter(
        reads
            .iter()
            .map(PathBuf::as_path)
            .chain([command.get_program().as_ref()]),
    );
    Ok(Entrance {
        output: None,
        passed: Vec::new(),
        cores: None,
        limit: file_limit(if is_tool { TOOL_FILE_BYTES } else { 0 }),
        identity: Identity::new(id),
        rules: Rules::of_companion(&own, homes, is_tool).map_err(io::Error::other)?,
        filter: Some(Filter::with_children(is_tool)?),
    })
}

/// Confines a process of a VM that has one directory, and the `passed` descriptors.
pub(crate) fn of_vm(
    command: &mut Command,
    dir: &VmDir,
    home: &Path,
    passed: Vec<File>,
) -> io::Result<Entrance> {
    Ok(Entrance {
        passed,
        cores: dir.cores,
        ..entrance(command, &[], &[home], false)?
    })
}

/// Confines a program that may start others, use KVM, read what is installed, and write in `homes`. This clears its environment.
///
/// # Errors
/// The confinement cannot be prepared.
pub fn confine_tool(command: &mut Command, homes: &[&Path]) -> io::Result<()> {
    let entrance = entrance(command, &[], homes, true)?;
    enter_before_exec(command, entrance);
    Ok(())
}

/// Runs a program that writes no file and starts no other, with `input`. Returns what it has printed. An error reads well after the
/// program's name.
pub(crate) fn ask(
    mut command: Command,
    reads: &[PathBuf],
    input: &[u8],
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let failed = |error: io::Error| {
        io::Error::other(match error.kind() {
            // The caller has found the program itself.
            io::ErrorKind::NotFound => {
                "does not start: install the interpreter in its first line, and save it without CRLF".into()
            }
            _ => format!("does not start: {error}"),
        })
    };
    let file = || io::Result::Ok(File::from(memfd_create("answer", MemfdFlags::CLOEXEC)?));
    let (mut stdin, stdout, stderr) = (file()?, file()?, file()?);
    stdin.write_all(input).and_then(|()| stdin.rewind())?;
    command
        .stdin(stdin)
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?);
    let entrance = entrance(&mut command, reads, &[], false).map_err(failed)?;
    enter_before_exec(&mut command, entrance);
    let (mut child, end) = (command.spawn().map_err(failed)?, Instant::now() + timeout);
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if Instant::now() < end => std::thread::sleep(ANSWER_POLL),
            None => {
                child.kill()?;
                crate::reaper::reap(child);
                let seconds = timeout.as_secs();
                return Err(io::Error::other(format!("has not ended within {seconds} s")));
            }
        }
    };
    let read = |mut file: File| {
        let mut bytes = Vec::new();
        file.rewind()?;
        match file.take(ANSWER_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > ANSWER_BYTES_MAX {
            true => Err(io::Error::other(format!(
                "has printed more than {ANSWER_BYTES_MAX} bytes"
            ))),
            false => Ok(bytes),
        }
    };
    if status.success() {
        return read(stdout);
    }
    let complaint = read(stderr)?;
    let complaint = String::from_utf8_lossy(&complaint);
    Err(io::Error::other(match complaint.trim().lines().next_back() {
        Some(line) => {
            let printable = line.chars().filter(|c| !c.is_control());
            format!("says: {}", String::from_iter(printable.take(COMPLAINT_CHARS_MAX)))
        }
        None => format!("ended with {status}"),
    }))
}

fn enter_before_exec(command: &mut Command, entrance: Entrance) {
    // SAFETY: the closure runs between fork and exec. `close_range` only sets flags, and `BeforeExec` promises that `pass`
    // neither allocates nor locks.
    unsafe {
        command.pre_exec(move || {
            libc::syscall(
                libc::SYS_close_range,
                3,
                libc::c_uint::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            );
            entrance.pass()
        })
    };
}

/// Leaves this process, which must have one thread, little more than the descriptors that it has.
///
/// # Errors
/// The kernel has refused a step.
pub fn confine_self() -> io::Result<()> {
    let rules = Rules::of_companion(&[], &[], false).map_err(io::Error::other)?;
    Identity::new(new_user()?).assume()?;
    rules.iter().try_for_each(Rules::enforce)?;
    Filter::new()?.enforce()
}
