//! Finds the volumes that Cloud Hypervisor has given up: it stops reconnecting after a minute, and up to version 53
//! after one failed attempt. Its API does not tell, and the guest waits for its disk forever.
//!
//! A line in the VMM's log that names a volume is only a suspicion: it may be old, or a reboot of the guest may have
//! cured it. The volume is lost if its socket also has no client, for longer than the VMM pauses between attempts.

use std::io::{Read, Seek, SeekFrom};
use std::time::Duration;

use crate::jail::sockets;
use crate::runtime::VmDir;
use crate::{BackendError, VolumeSpec, offered_features};

/// Most bytes of the log that one call reads.
const READ_MAX: u64 = 1 << 20;
/// Many times the pause between two attempts of Cloud Hypervisor to connect.
const RECONNECT_TIME: Duration = Duration::from_secs(1);

/// The names of the lost ones among `volumes`. `id` is the VMM's name for a volume.
pub(crate) fn volumes(dir: &VmDir, volumes: &[VolumeSpec], id: fn(&str) -> String) -> Vec<String> {
    let from = dir.log_mark();
    let mut bytes = Vec::new();
    let read = std::fs::File::open(dir.log()).and_then(|mut log| {
        // The log may have been emptied.
        let from = if log.metadata()?.len() < from { 0 } else { from };
        log.seek(SeekFrom::Start(from))?;
        log.take(READ_MAX).read_to_end(&mut bytes)?;
        Ok(from)
    });
    let Ok(from) = read else { return Vec::new() };
    if bytes.len() < READ_MAX as usize {
        // The last line may not be complete.
        bytes.truncate(bytes.iter().rposition(|&c| c == b'\n').map_or(0, |at| at + 1));
    }
    let text = String::from_utf8_lossy(&bytes);
    let is_named = |volume: &&VolumeSpec| {
        let sockets = [&volume.socket, &sockets::link(&volume.name)];
        text.contains(&format!("{}:", id(&volume.name)))
            || sockets.iter().any(|path| text.contains(&*path.to_string_lossy()))
    };
    let (mut lost, mut is_settled) = (Vec::new(), true);
    for volume in volumes.iter().filter(is_named) {
        let answer = offered_features(&volume.socket).and_then(|_| {
            std::thread::sleep(RECONNECT_TIME);
            offered_features(&volume.socket)
        });
        is_settled &= matches!(answer, Err(BackendError::InUse(_)));
        lost.extend(answer.is_ok().then(|| volume.name.clone()));
    }
    if is_settled && !bytes.is_empty() {
        dir.set_log_mark(from + bytes.len() as u64);
    }
    lost
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;
    use crate::RuntimeRoot;

    #[test]
    fn a_volume_is_lost_if_the_log_names_it_and_its_socket_has_no_client() {
        let root = tempfile::tempdir().unwrap();
        let dir = RuntimeRoot::new(root.path()).vm("a");
        dir.create().unwrap();
        let socket = root.path().join("v.sock");
        let volume = [VolumeSpec {
            name: "v".into(),
            socket: socket.clone(),
            queues: 1,
            bus: Default::default(),
            serial: None,
            readonly: false,
        }];
        let is_lost = || volumes(&dir, &volume, |name| format!("vol-{name}")) == ["v"];
        let log = |line: &str| writeln!(dir.open_log().unwrap(), "{line}").unwrap();
        log("Corrupted request detected (vol-v: worker exited with error: HandleEvent)");
        assert!(!is_lost(), "the VMM may still be waiting for the node");
        let listener = UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                while stream.read_exact(&mut [0; 12]).is_ok() {
                    let reply = [1, 5, 8, 0, 0].map(u32::to_le_bytes);
                    stream.write_all(reply.as_flattened()).ok();
                }
            }
        });
        assert!(is_lost());
        let vmm = UnixStream::connect(&socket).unwrap();
        assert!(!is_lost(), "the guest has rebooted, and has its disk again");
        drop(vmm);
        log("vol-v2: worker exited with error");
        assert!(!is_lost(), "that is another volume");
    }
}
