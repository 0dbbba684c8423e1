//! Moves under Cloud Hypervisor. Each node speaks the migration protocol with its own VMM, and only the requests travel.
//!
//! The source's VMM closes its volumes before it sends the state of the devices, and resumes the guest without them after
//! any error. So once the guest has stopped, the node takes the rest whatever the target does, and kills the VMM. The guest is
//! then [`Frozen`], and a new VMM on the same machine can revive it.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cloud_hypervisor_client::apis::DefaultApi;
use cloud_hypervisor_client::models::{ReceiveMigrationData, SendMigrationData};
use serde_json::{Value, json};

use super::api::Api;
use super::messages::{
    COMPLETE_PAUSED, CONFIG, MEMORY, MEMORY_FD, Message, START, STATE, answer_ok, await_ok,
};
use super::{CloudHypervisor, VERSION_WITH_MOVES, VERSION_WITH_NIC_MOVES, major};
use crate::mover::{
    BUFFER, Copying, DOWNTIME_MS, Frozen, Offer, STEP_TIMEOUT, accept, free_socket, pump, seed, unmovable,
    with_timeouts,
};
use crate::runtime::VmDir;
use crate::{Accel, Mover, Phase, Process, VmSpec, Vmm, VmmError, jail};

/// The features with which a disk logs pages: one of virtio, and one of vhost-user.
const LOG_FEATURES: [(&str, u64); 2] = [("acked_features", 1 << 26), ("acked_protocol_features", 1 << 1)];
/// Time for the VMM to clean up after a copy that was broken off, and to show that it is not about to end.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// The caller ends a copy that takes too long, so the VMM need not.
const COPY_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3600);
/// Attempts to revive a guest. The last threads of the old VMM may still have the taps.
const REVIVALS: u32 = 3;

fn broken_off(error: io::Error) -> VmmError {
    unmovable(format!(
        "Cloud Hypervisor aborted the copy ({error}): see its log"
    ))
}

fn unexpected(code: impl std::fmt::Display) -> VmmError {
    unmovable(format!(
        "Cloud Hypervisor has sent the unexpected message {code}: see its log"
    ))
}

/// Refuses a running VMM that would not move this guest intact.
fn check_version(api: &Api<'_>, has_nic: bool) -> Result<(), VmmError> {
    let version = api.call("vmm.ping", |client| client.vmm_ping_get())?.version;
    let problem = match major(&version) {
        Some(VERSION_WITH_NIC_MOVES..) => return Ok(()),
        Some(VERSION_WITH_MOVES..) if !has_nic => return Ok(()),
        Some(VERSION_WITH_MOVES..) => {
            "can not migrate a VM with a NIC, because it does not copy all that the guest receives meanwhile, and the \
             guest would read wrong bytes"
        }
        _ => "can not migrate guests safely",
    };
    Err(unmovable(format!(
        "Cloud Hypervisor {version} {problem}: install version {VERSION_WITH_NIC_MOVES} or later, and reboot the VM"
    )))
}

/// In glibc 2.33 to 2.38, `fstat` makes a system call that the seccomp filter of the VMM's migration thread does not allow.
/// The kernel would kill the VMM at the end of the copy.
fn check_libc(pid: u32) -> Result<(), VmmError> {
    let text = |path: &str| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    let maps = text(&format!("/proc/{pid}/maps"));
    let libc = maps
        .split_whitespace()
        .find(|word| word.ends_with("/libc.so.6"))
        .map(text);
    let is_affected = libc.is_some_and(|libc| libc.contains("GLIBC_2.33") && !libc.contains("GLIBC_2.39"));
    match is_affected && !text(&format!("/proc/{pid}/cmdline")).contains("--seccomp\0false") {
        true => Err(unmovable(
            "this Cloud Hypervisor uses glibc 2.33 to 2.38, and would crash in a migration: install its static build, and reboot the VM",
        )),
        false => Ok(()),
    }
}

/// More slots of memory than a VMM has that was not taken over.
const SLOTS_MAX: usize = 64;

/// Begins a copy, and takes the messages up to the configuration, which is not answered yet. A local copy passes the
/// files of the memory in place of its content. Closing the connection now does the guest no harm.
fn begin(dir: &VmDir, is_local: bool) -> Result<(UnixStream, Vec<Message>), VmmError> {
    let (api, process) = (Api::new(dir)?, dir.require_running()?.process);
    let vmm = accept(dir, |url| {
        let request = SendMigrationData {
            local: Some(is_local),
            downtime_ms: Some(DOWNTIME_MS.into()),
            timeout_s: Some(COPY_TIMEOUT.as_secs() as i64),
            ..SendMigrationData::new(url)
        };
        process.retry(ANSWER_TIMEOUT, || {
            api.call("vm.send-migration", |client| {
                client.vm_send_migration_put(request.clone())
            })
        })
    })?;
    let mut messages = Vec::new();
    loop {
        let message = Message::receive(&vmm).map_err(broken_off)?;
        let code = message.code;
        messages.push(message);
        match code {
            CONFIG => return Ok((vmm, messages)),
            START if messages.len() == 1 => answer_ok(&vmm).map_err(broken_off)?,
            MEMORY_FD if messages.len() <= SLOTS_MAX => answer_ok(&vmm).map_err(broken_off)?,
            _ => return Err(unexpected(code)),
        }
    }
}

fn next(vmm: &UnixStream) -> io::Result<Message> {
    answer_ok(vmm).and_then(|()| Message::receive(vmm))
}

/// Kills a VMM that has sent all. `messages` have the files of the guest's memory, and its configuration.
fn freeze(
    adapter: &CloudHypervisor,
    name: &str,
    vmm: UnixStream,
    mut messages: Vec<Message>,
    state: Message,
) -> Result<Frozen, VmmError> {
    if state.code != STATE {
        return Err(unexpected(state.code));
    }
    let dir = &adapter.root.vm(name);
    let (mut api, process) = (Api::new(dir)?, dir.require_running()?.process);
    api.timeout = ANSWER_TIMEOUT;
    // If the guest has rebooted or powered off meanwhile, the VMM finishes the copy all the same, but answers nothing.
    let answer = api.call("vmm.ping", |client| client.vmm_ping_get());
    process.kill().map_err(unmovable)?;
    answer.map_err(|_| unmovable("the guest has rebooted or powered off during the copy"))?;
    messages.push(state);
    let (adapter, name) = (adapter.clone(), name.to_owned());
    Ok(Frozen(Box::new(move || {
        // Without its connection, the VMM would resume the guest while it ends.
        let _connection = &vmm;
        process.wait(STEP_TIMEOUT.into());
        revive(&adapter, &adapter.root.spec(&name)?, &messages)
    })))
}

impl Mover for CloudHypervisor {
    fn check_source(&self, spec: &VmSpec) -> Result<(), VmmError> {
        check_version(&Api::new(&self.root.vm(&spec.name))?, !spec.networks.is_empty())
    }

    /// Makes sure that the VMM uses the page log. It forgets that when it reconnects, and learns it again only by a revival.
    fn offer(&self, spec: &VmSpec, _: Accel, frozen: &mut Option<Frozen>) -> Result<Value, VmmError> {
        let dir = self.root.vm(&spec.name);
        self.check_source(spec)?;
        check_libc(dir.require_running()?.process.pid)?;
        // A revival needs the program and the files of the VM, which may have gone since its start.
        self.check(spec)?;
        if next(&begin(&dir, false)?.0).is_err() {
            let (vmm, messages) = begin(&dir, true)?;
            let state = next(&vmm).map_err(broken_off)?;
            frozen.insert(freeze(self, &spec.name, vmm, messages, state)?).0()?;
            *frozen = None;
            self.go_on(&spec.name)?;
        }
        Ok(Value::Null)
    }

    fn send(
        &self,
        name: &str,
        to: &mut dyn Write,
        copying: &Copying<'_>,
        frozen: &mut Option<Frozen>,
    ) -> Result<(), VmmError> {
        let dir = &self.root.vm(name);
        let (_, local) = begin(dir, true)?;
        let (vmm, first) = begin(dir, false)?;
        first
            .iter()
            .try_for_each(|message| message.write(to))
            .map_err(unmovable)?;
        let (state, sent) = pass_memory(&vmm, to, copying)?;
        copying.stopped.get_or_init(Instant::now);
        let last = Message::new(STATE, state.payload.clone());
        *frozen = Some(freeze(self, name, vmm, local, state)?);
        sent.and_then(|()| last.write(to)).map_err(unmovable)
    }

    fn receive(&self, offer: &Offer, from: &mut dyn Read, on_start: &dyn Fn(u32)) -> Result<(), VmmError> {
        // The source may run a release that does not refuse a NIC.
        let has_nic = !offer.spec.networks.is_empty();
        load(self, &offer.spec, &offer.seed, has_nic, |process, vmm, here| {
            on_start(process.pid);
            loop {
                let message = Message::read(from)?;
                feed(vmm, &message, from, here)?;
                if message.code == STATE {
                    return Ok(());
                }
            }
        })
    }

    fn go_on(&self, name: &str) -> Result<(), VmmError> {
        let dir = self.root.vm(name);
        let api = Api::new(&dir)?;
        match api.phase()? {
            Phase::Running => Ok(()),
            _ => api.call("vm.resume", |client| client.resume_vm()),
        }
    }
}

/// Passes the memory on. Returns the state of the devices, and whether `to` has taken all before it.
///
/// The copy is broken off only while the VMM waits for an answer to memory, so its volumes are open.
fn pass_memory(
    mut vmm: &UnixStream,
    to: &mut dyn Write,
    copying: &Copying<'_>,
) -> Result<(Message, io::Result<()>), VmmError> {
    let (mut buffer, mut sent) = (vec![0; BUFFER], Ok(()));
    loop {
        let message = next(vmm).map_err(broken_off)?;
        if message.code != MEMORY {
            return Ok((message, sent));
        }
        sent = sent.and_then(|()| message.write(to));
        let mut left = message.memory_bytes();
        while left > 0 {
            let part = &mut buffer[..left.min(BUFFER as u64) as usize];
            vmm.read_exact(part).map_err(broken_off)?;
            left -= part.len() as u64;
            copying.left.store(left, Ordering::Relaxed);
            sent = sent.and_then(|()| to.write_all(part));
            // A guest that has only reset a disk looks stopped too, and its copy may never end.
            if let Err(error) = &sent
                && copying
                    .stopped
                    .get()
                    .is_none_or(|since| since.elapsed() > ANSWER_TIMEOUT)
            {
                return Err(unmovable(error));
            }
        }
    }
}

/// Gives the configuration the files, sockets and taps of this machine, and lets the disks keep the page log.
fn adapt(message: &Message, here: &Value) -> io::Result<Message> {
    let mut value: Value = serde_json::from_slice(&message.payload)?;
    let invalid = || io::Error::other("the guest's devices are not those of its specification");
    if message.code == CONFIG {
        let config = value
            .get_mut("vm_config")
            .and_then(Value::as_object_mut)
            .ok_or_else(invalid)?;
        config.insert("payload".into(), here["payload"].clone());
        let ours = || here["disks"].as_array().into_iter().flatten();
        for disk in config
            .get_mut("disks")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let key = if disk["vhost_user"] == true {
                "vhost_socket"
            } else {
                "path"
            };
            let same =
                ours().find(|ours| ours[key].is_string() && (key == "path" || ours["id"] == disk["id"]));
            *disk.get_mut(key).ok_or_else(invalid)? = same.ok_or_else(invalid)?[key].clone();
        }
        for (index, nic) in config
            .get_mut("net")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
            .enumerate()
        {
            let nic = nic.as_object_mut().ok_or_else(invalid)?;
            nic.insert(
                "tap".into(),
                here["net"][index].get("tap").ok_or_else(invalid)?.clone(),
            );
            // `host_mac` is the address of the source's tap.
            nic.remove("host_mac");
            // Only a VMM that may set the MTU gets one.
            nic.remove("mtu");
            nic.extend(
                here["net"][index]
                    .get("mtu")
                    .map(|mtu| ("mtu".into(), mtu.clone())),
            );
        }
    } else {
        let ids = here["disks"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|disk| disk["id"].as_str());
        for id in ids {
            let pointer = format!("/snapshots/device-manager/snapshots/{id}/snapshot_data/state");
            let text = value.pointer_mut(&pointer).ok_or_else(invalid)?;
            let mut state: Value = serde_json::from_str(text.as_str().unwrap_or_default())?;
            for (key, feature) in LOG_FEATURES {
                state[key] = json!(state[key].as_u64().ok_or_else(invalid)? | feature);
            }
            *text = state.to_string().into();
        }
    }
    Ok(Message::new(message.code, serde_json::to_vec(&value)?))
}

/// Passes a message to a VMM that loads a guest. `memory` has the bytes that follow it.
fn feed(mut vmm: &UnixStream, message: &Message, memory: &mut dyn Read, here: &Value) -> io::Result<()> {
    match message.code {
        CONFIG | STATE => adapt(message, here)?.call(vmm),
        START | MEMORY_FD => message.call(vmm),
        MEMORY => {
            message.write(&mut vmm)?;
            let len = message.memory_bytes();
            match pump(memory.take(len), &mut vmm)? == len {
                true => await_ok(vmm),
                false => Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        // Any other message could start the guest.
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Starts a VMM, has `play` feed it all up to the state of the devices, and leaves the guest paused. With `moves_nic`, a version
/// that cannot migrate a NIC is refused. The VMM answers no request while `play` runs.
fn load(
    adapter: &CloudHypervisor,
    spec: &VmSpec,
    seed: &[u8],
    moves_nic: bool,
    play: impl FnOnce(&Process, &UnixStream, &Value) -> io::Result<()>,
) -> Result<(), VmmError> {
    let dir = &adapter.root.vm(&spec.name);
    let loaded = adapter.launch(dir, spec, Some(seed), |process, here| {
        check_version(&Api::new(dir)?, moves_nic)?;
        let (path, url) = free_socket(dir)?;
        let wait = || {
            let mut api = Api::new(dir)?;
            api.timeout = COPY_TIMEOUT;
            let request = ReceiveMigrationData::new(url);
            api.call("vm.receive-migration", |client| {
                client.vm_receive_migration_put(request)
            })
        };
        std::thread::scope(|scope| {
            let waiting = std::thread::Builder::new().name("move".into());
            let waiting = waiting.spawn_scoped(scope, wait).map_err(unmovable)?;
            let vmm = process.retry(ANSWER_TIMEOUT, || {
                UnixStream::connect(&path).and_then(with_timeouts)
            });
            let played = vmm.and_then(|vmm| {
                jail::seal(dir).map_err(io::Error::other)?;
                play(process, &vmm, &here)?;
                Message::new(COMPLETE_PAUSED, Vec::new()).call(&vmm)
            });
            if played.is_err() {
                // The VMM would wait forever for the rest of the migration stream.
                dir.note_kill(process);
                process.kill().ok();
            }
            let answer = waiting.join().expect("a request does not panic");
            played
                .map_err(|error| unmovable(format!("{error}: see {}", dir.log().display())))
                .and(answer)
        })
    });
    loaded.map(drop)
}

/// Gives a frozen guest a new VMM, and leaves it paused.
fn revive(adapter: &CloudHypervisor, spec: &VmSpec, messages: &[Message]) -> Result<(), VmmError> {
    let seed = seed(&adapter.root.vm(&spec.name), spec)?;
    let attempt = || {
        // Loading a guest is safe with a NIC too, and a revival must not fail for that.
        load(adapter, spec, &seed, false, |_, vmm, here| {
            messages
                .iter()
                .try_for_each(|message| feed(vmm, message, &mut io::empty(), here))
        })
    };
    (1..REVIVALS).fold(attempt(), |outcome, number| {
        outcome.or_else(|_| {
            std::thread::sleep(Duration::from_millis(200) * number * number);
            attempt()
        })
    })
}

#[cfg(test)]
mod tests;
