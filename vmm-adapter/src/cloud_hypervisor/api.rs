//! The REST API of Cloud Hypervisor on a Unix socket, through the crate `cloud-hypervisor-client`.
//!
//! The client is asynchronous. Each adapter call runs it in its own small runtime, with a timeout for each request.

use std::future::Future;
use std::io::{BufRead, BufReader, Read, Write};
use std::time::Duration;

use cloud_hypervisor_client::apis::{DefaultApi, Error as ApiError};
use cloud_hypervisor_client::models::{VmRemoveDevice, VmState};
use cloud_hypervisor_client::{SocketBasedApiClient, socket_based_api_client};

use super::KIND;
use super::config::device_id;
use crate::runtime::VmDir;
use crate::{Phase, Timeout, VmmError, unplug};

/// Time for the VMM to answer one request. To boot, it has to map the guest's memory.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Most bytes of the answer to `vm.create`.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// The API of one running VMM.
pub(super) struct Api<'a> {
    pub(super) dir: &'a VmDir,
    client: SocketBasedApiClient,
    runtime: tokio::runtime::Runtime,
    pub(super) timeout: Duration,
}

impl<'a> Api<'a> {
    pub(super) fn new(dir: &'a VmDir) -> Result<Self, VmmError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(VmmError::io("preparing a connection", dir.api_socket()))?;
        Ok(Api {
            dir,
            client: socket_based_api_client(dir.api_socket()),
            runtime,
            timeout: ANSWER_TIMEOUT,
        })
    }

    pub(super) fn call<T, F>(
        &self,
        request: &'static str,
        make: impl FnOnce(&SocketBasedApiClient) -> F,
    ) -> Result<T, VmmError>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        let outcome = self
            .runtime
            .block_on(async { tokio::time::timeout(self.timeout, make(&self.client)).await });
        match outcome {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(ApiError::Api(error))) => Err(VmmError::Refused {
                kind: KIND,
                request,
                answer: format!("{} {}", error.code, error.body.trim()),
            }),
            Ok(Err(error)) => Err(VmmError::io("talking to the API", self.dir.api_socket())(
                std::io::Error::other(error),
            )),
            Err(_) => Err(VmmError::NoAnswer {
                kind: KIND,
                request,
                socket: self.dir.api_socket(),
                seconds: self.timeout.as_secs(),
            }),
        }
    }

    /// Sends `vm.create` without the client, whose types lack a part of the configuration.
    pub(super) fn create(&self, config: &serde_json::Value) -> Result<(), VmmError> {
        let (socket, body) = (self.dir.api_socket(), config.to_string());
        let exchange = || -> std::io::Result<(String, String)> {
            let mut stream = crate::backend::connect(&socket, self.timeout)?;
            stream.set_read_timeout(Some(self.timeout))?;
            let head = format!(
                "PUT /api/v1/vm.create HTTP/1.1\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            stream.write_all((head + &body).as_bytes())?;
            let (mut answer, mut head, mut text) = (
                BufReader::new(stream.take(ANSWER_BYTES_MAX)),
                String::new(),
                String::new(),
            );
            while answer.read_line(&mut head)? > "\r\n".len() {}
            let length = head.lines().find_map(|line| {
                line.to_ascii_lowercase()
                    .strip_prefix("content-length:")?
                    .trim()
                    .parse()
                    .ok()
            });
            answer.take(length.unwrap_or(0)).read_to_string(&mut text)?;
            let code = head.split(' ').nth(1).ok_or(std::io::ErrorKind::UnexpectedEof)?;
            Ok((code.to_owned(), text))
        };
        match exchange().map_err(VmmError::io("talking to the API", &socket))? {
            (code, _) if code.starts_with('2') => Ok(()),
            (code, text) => Err(VmmError::Refused {
                kind: KIND,
                request: "vm.create",
                answer: format!("{code} {}", text.trim()),
            }),
        }
    }

    pub(super) fn phase(&self) -> Result<Phase, VmmError> {
        match self.call("vm.info", |client| client.vm_info_get()) {
            Ok(info) => Ok(match info.state {
                VmState::Created => Phase::Starting,
                VmState::Running => Phase::Running,
                VmState::Paused => Phase::Paused,
                VmState::Shutdown => Phase::Ended("shutdown".to_owned()),
            }),
            // The VMM answers, but its VM has not been created yet.
            Err(VmmError::Refused { .. }) => Ok(Phase::Starting),
            Err(error) => Err(error),
        }
    }

    pub(super) fn holds_device(&self, volume: &str) -> Result<bool, VmmError> {
        let tree = self.call("vm.info", |client| client.vm_info_get())?.device_tree;
        Ok(tree.is_some_and(|tree| tree.contains_key(&device_id(volume))))
    }

    pub(super) fn remove_device(&self, volume: &str, timeout: Timeout<'_>) -> Result<(), VmmError> {
        let id = device_id(volume);
        // A removal takes the device out of the VMM's configuration at once, and out of its device tree when the guest has
        // released it. In between, the VMM refuses a second removal.
        let before = self.call("vm.info", |client| client.vm_info_get())?;
        let configured = before
            .config
            .disks
            .iter()
            .flatten()
            .any(|disk| disk.id.as_ref() == Some(&id));
        if configured {
            let device = VmRemoveDevice { id: Some(id.clone()) };
            self.call("vm.remove-device", |client| client.vm_remove_device_put(device))?;
        }
        unplug::wait_for_release(self.dir, volume, timeout, || self.holds_device(volume))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::RuntimeRoot;

    /// A VMM with one disk. After a removal was requested, the guest keeps the disk for `polls_left` more status requests. Like
    /// Cloud Hypervisor 53, the VMM refuses a second removal.
    struct Vmm {
        configured: bool,
        polls_left: u32,
        removals: u32,
    }

    impl Vmm {
        fn answer(&mut self, request: &str) -> (&'static str, String) {
            match request {
                request if request.contains("vm.remove-device") && !self.configured => {
                    ("500 Internal Server Error", "[\"unknown device\"]".into())
                }
                request if request.contains("vm.remove-device") => {
                    (self.configured, self.removals) = (false, self.removals + 1);
                    ("204 No Content", String::new())
                }
                _ => {
                    let disks = match self.configured {
                        true => vec![serde_json::json!({ "id": "vol-v" })],
                        false => Vec::new(),
                    };
                    let mut info = serde_json::json!({
                        "config": { "payload": {}, "disks": disks }, "state": "Running", "device_tree": {}
                    });
                    if self.configured || self.polls_left > 0 {
                        self.polls_left -= u32::from(!self.configured);
                        info["device_tree"]["vol-v"] = serde_json::json!({ "id": "vol-v" });
                    }
                    ("200 OK", info.to_string())
                }
            }
        }
    }

    #[test]
    fn a_removal_is_requested_once_while_the_guest_keeps_the_volume() {
        let root = tempfile::tempdir().unwrap();
        let dir = RuntimeRoot::new(root.path()).vm("a");
        dir.create().unwrap();
        let listener = UnixListener::bind(dir.api_socket()).unwrap();
        let vmm = Arc::new(Mutex::new(Vmm {
            configured: true,
            polls_left: 1_000_000,
            removals: 0,
        }));
        let served = Arc::clone(&vmm);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut reader = BufReader::new(stream.try_clone().unwrap());
                let mut first = String::new();
                while reader.read_line(&mut first).unwrap_or(0) > 0 {
                    let (mut line, mut length) = (String::new(), 0);
                    while reader.read_line(&mut line).unwrap() > 2 {
                        let header = line.to_ascii_lowercase();
                        if let Some(value) = header.strip_prefix("content-length:") {
                            length = value.trim().parse().unwrap();
                        }
                        line.clear();
                    }
                    reader.read_exact(&mut vec![0; length]).unwrap();
                    let (status, body) = served.lock().unwrap().answer(&first);
                    let head = format!(
                        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n",
                        body.len()
                    );
                    stream.write_all((head + &body).as_bytes()).unwrap();
                    first.clear();
                }
            }
        });
        let remove = || Api::new(&dir).unwrap().remove_device("v", Duration::ZERO.into());
        for _ in 0..2 {
            let error = remove().unwrap_err();
            assert!(matches!(error, VmmError::NotReleased { .. }), "{error}");
        }
        vmm.lock().unwrap().polls_left = 1;
        remove().unwrap();
        assert_eq!(vmm.lock().unwrap().removals, 1);
    }
}
