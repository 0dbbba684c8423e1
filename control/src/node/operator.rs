//! The control socket of a node by itself: one thread for each client, one line for each request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use unibody_client::socket::{LINE_MAX, Request, Response};
use unibody_client::text;
use unibody_dataplane::frontend::{self, ServeError};

use super::Input;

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

/// Listens at `path`, and passes requests to the agent.
pub(super) fn listen(path: &Path, inputs: mpsc::Sender<Input>) -> Result<ControlSocket, ServeError> {
    let listener = frontend::listen(path)?;
    let clients = Arc::new(AtomicUsize::new(0));
    std::thread::Builder::new()
        .name("control".into())
        .spawn(move || {
            for stream in listener.incoming().flatten() {
                if clients.fetch_add(1, Ordering::Relaxed) >= CLIENTS_MAX {
                    clients.fetch_sub(1, Ordering::Relaxed);
                    continue;
                }
                let (inputs, clients) = (inputs.clone(), Arc::clone(&clients));
                std::thread::spawn(move || {
                    // An error ends only the connection of this client.
                    serve(stream, &inputs).ok();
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

fn serve(stream: UnixStream, inputs: &mpsc::Sender<Input>) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    loop {
        let mut line = Vec::new();
        (&mut reader).take(LINE_MAX).read_until(b'\n', &mut line)?;
        if line.is_empty() {
            return Ok(());
        }
        let response = match text::from_json::<Request>(&line) {
            Ok(request) => send_request(request, inputs),
            Err(error) => Response::Error(format!("this is not a valid request: {error}")),
        };
        let mut answer = serde_json::to_vec(&response).map_err(io::Error::other)?;
        answer.push(b'\n');
        (&stream).write_all(&answer)?;
    }
}

fn send_request(request: Request, inputs: &mpsc::Sender<Input>) -> Response {
    let shutting_down = || Response::Error("the node is shutting down".into());
    let (sender, receiver) = mpsc::channel();
    if inputs.send(Input::Request(request, sender)).is_err() {
        return shutting_down();
    }
    receiver.recv().unwrap_or_else(|_| shutting_down())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let listen = |path: &Path| listen(path, mpsc::channel().0);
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
