//! The control socket of a node by itself: one thread for each client, one line for each request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use unibody_client::socket::{LINE_MAX, Request, Response};
use unibody_client::text;
use unibody_dataplane::frontend::{self, ServeError};

use crate::spawn::spawn;

/// Limit on simultaneous clients.
const CLIENTS_MAX: usize = 32;

/// A control socket. The file is removed when this is dropped.
pub(super) struct ControlSocket(PathBuf);

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // The file may have been removed already.
        std::fs::remove_file(&self.0).ok();
    }
}

/// Listens at `path`, and answers each request on its client's thread.
pub(super) fn listen(
    path: &Path,
    answer: impl Fn(Request) -> Response + Clone + Send + 'static,
) -> Result<ControlSocket, ServeError> {
    let listener = frontend::listen(path)?;
    let clients = Arc::new(AtomicUsize::new(0));
    spawn("control", move || {
        for stream in listener.incoming().flatten() {
            if clients.fetch_add(1, Ordering::Relaxed) >= CLIENTS_MAX {
                clients.fetch_sub(1, Ordering::Relaxed);
                continue;
            }
            let (answer, clients) = (answer.clone(), Arc::clone(&clients));
            std::thread::spawn(move || {
                // An error ends only the connection of this client.
                serve(stream, answer).ok();
                clients.fetch_sub(1, Ordering::Relaxed);
            });
        }
    })
    .map_err(|source| ServeError::Io {
        path: path.to_path_buf(),
        source,
    })?;
    Ok(ControlSocket(path.to_path_buf()))
}

fn serve(stream: UnixStream, answer: impl Fn(Request) -> Response) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    loop {
        let mut line = Vec::new();
        (&mut reader).take(LINE_MAX).read_until(b'\n', &mut line)?;
        if line.is_empty() {
            return Ok(());
        }
        let response = match text::from_json::<Request>(&line) {
            Ok(request) => answer(request),
            Err(error) => Response::Error(format!("this is not a valid request: {error}")),
        };
        let mut line = serde_json::to_vec(&response).map_err(io::Error::other)?;
        line.push(b'\n');
        (&stream).write_all(&line)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let listen = |path: &Path| listen(path, |_| Response::Error(String::new()));
        let file = dir.path().join("disk.img");
        std::fs::write(&file, "data").unwrap();
        assert!(matches!(listen(&file), Err(ServeError::NotASocket(_))));
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "data");
        let socket = dir.path().join("control.sock");
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        let _socket = listen(&socket).unwrap();
        assert!(matches!(listen(&socket), Err(ServeError::InUse(_))));
    }
}
