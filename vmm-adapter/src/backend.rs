//! Checks the socket of a volume before a VMM uses it.
//!
//! A VMM would wait forever for a socket that is not served, or that serves another client, and neither VMM can make a
//! vhost-user disk read-only. So both are checked here, with errors that name the cause. The check opens a connection, sends
//! one vhost-user message (GET_FEATURES) and closes the connection. To the data plane this looks like a VMM that connected
//! and went away.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use crate::{VmmError, VolumeSpec};

/// Time for a data plane to answer. If it serves another client it does not answer: it accepts the next client only when
/// that one has disconnected.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// vhost-user request codes.
const GET_FEATURES: u32 = 1;
const SET_PROTOCOL_FEATURES: u32 = 16;
const GET_QUEUE_NUM: u32 = 17;
/// vhost-user protocol feature: the data plane reports its number of queues.
const PROTOCOL_MQ: u64 = 1;
/// vhost-user message flags: protocol version 1, and the bit that marks a reply.
const VERSION: u32 = 1;
const REPLY: u32 = 1 << 2;
/// The feature by which a virtio block device says that it is read-only.
pub const VIRTIO_BLK_F_RO: u64 = 1 << 5;

/// Why a socket cannot be used as a volume.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// No process listens on the socket.
    #[error("nothing serves it on {path} ({source}); start its data plane (`unibody serve`) or correct the socket", path = .0.display(), source = .1)]
    NotServed(std::path::PathBuf, std::io::Error),
    /// The data plane does not answer, because it serves another client.
    #[error("{} is in use: its data plane serves one VM or program at a time, and another is connected; stop that first", .0.display())]
    InUse(std::path::PathBuf),
    /// The answer is not one of the vhost-user protocol.
    #[error("{path} does not answer like a vhost-user back end ({source})", path = .0.display(), source = .1)]
    NotVhostUser(std::path::PathBuf, std::io::Error),
}

/// Asks for the virtio features that the data plane offers on `socket`.
///
/// # Errors
/// The socket is not served, is in use, or is not a vhost-user socket.
pub fn offered_features(socket: &Path) -> Result<u64, BackendError> {
    ask(socket, |stream| request(stream, GET_FEATURES))
}

/// Connects to a socket and sends `question`.
fn ask(
    socket: &Path,
    question: impl FnOnce(&mut UnixStream) -> std::io::Result<u64>,
) -> Result<u64, BackendError> {
    let path = || socket.to_path_buf();
    // A timeout means that the data plane serves another client.
    let timed_out = |error: &std::io::Error| error.kind() == ErrorKind::WouldBlock;
    let mut stream = connect(socket, ANSWER_TIMEOUT).map_err(|error| match timed_out(&error) {
        true => BackendError::InUse(path()),
        false => BackendError::NotServed(path(), error),
    })?;
    stream
        .set_read_timeout(Some(ANSWER_TIMEOUT))
        .map_err(|error| BackendError::NotVhostUser(path(), error))?;
    question(&mut stream).map_err(|error| match timed_out(&error) {
        true => BackendError::InUse(path()),
        false => BackendError::NotVhostUser(path(), error),
    })
}

/// Checks that the volume is served, is not in use, has enough queues, and is read-only if the specification says so.
pub(crate) fn check(volume: &VolumeSpec) -> Result<(), VmmError> {
    let fail = |problem: String| VmmError::volume(&volume.name, problem);
    let features = offered_features(&volume.socket).map_err(|error| fail(error.to_string()))?;
    if volume.queues > 1 {
        let queues = ask(&volume.socket, queue_count).map_err(|error| fail(error.to_string()))?;
        if u64::from(volume.queues) > queues {
            return Err(fail(format!(
                "the VM asks for {} queues, but the volume is served with {queues}; change one of them",
                volume.queues
            )));
        }
    }
    if volume.readonly && features & VIRTIO_BLK_F_RO == 0 {
        return Err(fail(
            "the VM asks for a read-only volume, but its data plane serves it writable; serve it read-only"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Connects with a timeout. The standard library would wait forever if the socket's queue of connections is full.
pub(crate) fn connect(path: &Path, timeout: Duration) -> std::io::Result<UnixStream> {
    use rustix::net::{
        AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with, sockopt,
    };
    let socket = socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(timeout))?;
    connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(UnixStream::from(socket))
}

/// Connects to the socket of a serial port. A VMM that accepts nothing must not hold up the consoles of others.
pub(crate) fn connect_console(socket: &Path) -> Result<UnixStream, VmmError> {
    connect(socket, Duration::from_secs(1))
        .and_then(|stream| stream.set_write_timeout(None).map(|()| stream))
        .map_err(VmmError::io("connecting to the serial port", socket))
}

/// Asks for the number of queues that a volume is served with.
fn queue_count(stream: &mut UnixStream) -> std::io::Result<u64> {
    let mut acknowledge = header(SET_PROTOCOL_FEATURES, VERSION, 8);
    acknowledge.extend(PROTOCOL_MQ.to_le_bytes());
    stream.write_all(&acknowledge)?;
    request(stream, GET_QUEUE_NUM)
}

fn header(code: u32, flags: u32, payload: u32) -> Vec<u8> {
    [code, flags, payload]
        .into_iter()
        .flat_map(u32::to_le_bytes)
        .collect()
}

/// Sends a message without a payload. Returns the number in the reply.
fn request(stream: &mut UnixStream, code: u32) -> std::io::Result<u64> {
    stream.write_all(&header(code, VERSION, 0))?;
    let mut reply = [0; 20];
    stream.read_exact(&mut reply)?;
    let (begin, payload) = reply.split_at(12);
    match <[u8; 8]>::try_from(payload) {
        Ok(bytes) if begin == header(code, VERSION | REPLY, 8) => Ok(u64::from_le_bytes(bytes)),
        _ => Err(std::io::Error::other("unexpected reply")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    fn volume(dir: &std::path::Path, readonly: bool) -> VolumeSpec {
        VolumeSpec {
            name: "v".to_owned(),
            socket: dir.join("s"),
            queues: 1,
            bus: Default::default(),
            serial: None,
            readonly,
        }
    }

    fn serve_once(dir: &std::path::Path, reply: Vec<u8>) -> std::thread::JoinHandle<()> {
        let listener = UnixListener::bind(dir.join("s")).unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 12];
            stream.read_exact(&mut request).unwrap();
            assert_eq!(request, [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
            stream.write_all(&reply).unwrap();
        })
    }

    fn reply(features: u64) -> Vec<u8> {
        [&[1, 0, 0, 0, 5, 0, 0, 0, 8, 0, 0, 0][..], &features.to_le_bytes()].concat()
    }

    #[test]
    fn a_socket_that_is_not_served_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let error = check(&volume(dir.path(), false)).unwrap_err().to_string();
        assert!(error.contains("unibody serve"), "{error}");
        drop(UnixListener::bind(dir.path().join("s")).unwrap());
        check(&volume(dir.path(), false)).expect_err("a socket file without a listener");
    }

    #[test]
    fn a_socket_that_serves_another_client_is_in_use() {
        let dir = tempfile::tempdir().unwrap();
        // The kernel accepts connections for this listener, but nothing answers them.
        let _busy = UnixListener::bind(dir.path().join("s")).unwrap();
        let error = check(&volume(dir.path(), false)).unwrap_err().to_string();
        assert!(error.contains("in use"), "{error}");
    }

    #[test]
    fn a_read_only_volume_must_be_served_read_only() {
        for (answer, expected) in [
            (reply(VIRTIO_BLK_F_RO | 1), None),
            (reply(!VIRTIO_BLK_F_RO), Some("serves it writable")),
            (reply(u64::MAX)[..19].to_vec(), Some("does not answer")),
            (vec![0; 20], Some("does not answer")),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let server = serve_once(dir.path(), answer);
            let result = check(&volume(dir.path(), true));
            server.join().unwrap();
            match expected {
                None => result.unwrap(),
                Some(text) => assert!(result.unwrap_err().to_string().contains(text)),
            }
        }
    }
}
