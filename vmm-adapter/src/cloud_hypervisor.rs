//! The adapter for Cloud Hypervisor. It uses the REST API on a Unix socket through the crate `cloud-hypervisor-client`.
//!
//! The command line of the VMM has only its API socket. Requests create and boot the VM, so a refusal is an answer that can be
//! shown to the user, not a line in a log. The client is asynchronous. Each adapter call runs it in its own small runtime, with
//! a timeout for each request.
//!
//! Cloud Hypervisor has no emulation. It needs KVM even where KVM is slow, and the user is told about that.

use std::future::Future;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use cloud_hypervisor_client::apis::{DefaultApi, Error as ApiError};
use cloud_hypervisor_client::models::{VmInfo, VmRemoveDevice, VmState};
use cloud_hypervisor_client::{SocketBasedApiClient, socket_based_api_client};

use crate::accel::{KvmSigns, open_kvm};
use crate::binary::Binary;
use crate::cloud_hypervisor_config::{address, config, device_id, disk};
use crate::jail::{self, Jail, sockets};
use crate::lifecycle::{self, Launch};
use crate::process::Process;
use crate::runtime::{RuntimeRoot, VmDir};
use crate::spec::Accelerator;
use crate::{
    Accel, Phase, Probe, Started, Stopped, Timeout, VmSpec, VmStatus, Vmm, VmmError, VmmKind, VolumeSpec,
    lost, terminal, uefi,
};

const KIND: VmmKind = VmmKind::CloudHypervisor;
const BINARY: Binary = Binary {
    kind: KIND,
    variable: "UNIBODY_CLOUD_HYPERVISOR",
    name: "cloud-hypervisor",
};
/// Time for the VMM to answer one request. To boot, it has to map the guest's memory.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the VMM to report the console's path. The consoles of other VMs wait meanwhile.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time from the start of the VMM until its API answers.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Most bytes of the answer to `vm.create`.
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// The smallest MTU that Cloud Hypervisor takes.
const MTU_MIN: u16 = 1280;

/// The adapter for Cloud Hypervisor.
pub struct CloudHypervisor {
    root: RuntimeRoot,
}

impl CloudHypervisor {
    /// An adapter for the VMs under `root`.
    pub fn new(root: RuntimeRoot) -> Self {
        CloudHypervisor { root }
    }

    fn with<T>(&self, name: &str, work: impl FnOnce(&Api<'_>) -> Result<T, VmmError>) -> Result<T, VmmError> {
        let dir = self.root.vm(name);
        dir.require(KIND)?;
        work(&Api::new(&dir)?)
    }
}

impl Vmm for CloudHypervisor {
    fn kind(&self) -> VmmKind {
        KIND
    }

    fn probe(&self) -> Result<Probe, VmmError> {
        let binary = BINARY.find()?;
        let version = BINARY.version(&binary)?;
        let signs = KvmSigns::read();
        signs.device.as_ref().map_err(|error| no_kvm(error))?;
        let accel_reason =
            "Cloud Hypervisor runs on KVM only".to_owned() + slow(&signs).as_deref().unwrap_or_default();
        Ok(Probe {
            vmm: KIND,
            binary,
            version,
            accel: Accel::Kvm,
            accel_reason,
        })
    }

    fn check(&self, spec: &VmSpec) -> Result<(), VmmError> {
        BINARY.find()?;
        check_mtu(spec)?;
        if spec.accelerator == Accelerator::Tcg {
            return Err(unsupported(
                "accelerator = \"tcg\" asks for emulation, which it does not have; run this VM under qemu, or use \"auto\"",
            ));
        }
        if spec.cpu_model().is_some() {
            return Err(unsupported(
                "it has no processor models; run this VM under qemu, or remove its `cpu`",
            ));
        }
        if !spec.cdroms.is_empty() {
            return Err(unsupported(
                "it has no CD-ROM drive; run this VM under qemu, or remove its `cdroms`",
            ));
        }
        if let Some(key) = spec.emulated_key() {
            return Err(unsupported(&format!(
                "it does not support `{key}`; run this VM under qemu, or remove that key"
            )));
        }
        open_kvm().map_err(|error| no_kvm(&error))?;
        uefi::for_cloud_hypervisor(spec)?;
        lifecycle::check_machine(KIND, spec)
    }

    fn start(&self, spec: &VmSpec) -> Result<Started, VmmError> {
        spec.check()?;
        self.check(spec)?;
        let signs = KvmSigns::read();
        let dir = self.root.vm(&spec.name);
        let process = launch(&dir, spec, None, |_, config| {
            jail::seal(&dir)?;
            let api = Api::new(&dir)?;
            api.create(&config)?;
            api.call("vm.boot", |client| client.boot_vm())
        })?;
        let notices = slow(&signs)
            .map(|why| format!("the guest runs with KVM{why}"))
            .into_iter()
            .collect();
        Ok(Started {
            process,
            accel: Accel::Kvm,
            notices,
        })
    }

    fn stop(&self, name: &str, timeout: Timeout<'_>) -> Result<Stopped, VmmError> {
        lifecycle::stop(&self.root, KIND, name, timeout, |dir| {
            let api = Api::new(dir)?;
            match api.phase()? {
                // There is no running guest that could react to the power button.
                Phase::Starting | Phase::Ended(_) => {
                    return api.call("vmm.shutdown", |client| client.shutdown_vmm());
                }
                Phase::Paused => api.call("vm.resume", |client| client.resume_vm())?,
                _ => {}
            }
            api.call("vm.power-button", |client| client.power_button_vm())
        })
    }

    fn kill(&self, name: &str) -> Result<Stopped, VmmError> {
        lifecycle::kill(&self.root, KIND, name)
    }

    fn status(&self, name: &str) -> Result<VmStatus, VmmError> {
        lifecycle::status(&self.root, KIND, name, |dir| Api::new(dir)?.phase())
    }

    fn lost_volumes(&self, name: &str) -> Vec<String> {
        let volumes = self.root.spec(name).map(|spec| spec.volumes).unwrap_or_default();
        lost::volumes(&self.root.vm(name), &volumes, device_id)
    }

    fn pause(&self, name: &str) -> Result<(), VmmError> {
        self.with(name, |api| api.call("vm.pause", |client| client.pause_vm()))
    }

    fn resume(&self, name: &str) -> Result<(), VmmError> {
        self.with(name, |api| api.call("vm.resume", |client| client.resume_vm()))
    }

    fn add_volume(&self, name: &str, volume: &VolumeSpec) -> Result<(), VmmError> {
        let _lock = self.root.vm(name).lock()?;
        self.with(name, |api| {
            let spec = lifecycle::with_volume(self.root.spec(name)?, volume)?;
            let layout = spec.layout();
            sockets::add(api.dir, volume, |seen| {
                let add = |at| api.call("vm.add-disk", |client| client.vm_add_disk_put(disk(seen, at)));
                match add(layout.disks.last().map(|&index| address(&layout, index))) {
                    // A VMM that an earlier version has started has another device there.
                    Err(VmmError::Refused { .. }) => add(None),
                    added => added,
                }
            })?;
            api.dir.write_spec(&spec)
        })
    }

    fn remove_volume(&self, name: &str, volume: &str, timeout: Timeout<'_>) -> Result<(), VmmError> {
        let _lock = self.root.vm(name).lock()?;
        self.with(name, |api| {
            let spec = lifecycle::without_volume(self.root.spec(name)?, name, volume)?;
            api.remove_device(volume, timeout)?;
            sockets::revoke(api.dir, volume)?;
            api.dir.write_spec(&spec)
        })
    }
}

/// The API of one running VMM.
pub(crate) struct Api<'a> {
    dir: &'a VmDir,
    client: SocketBasedApiClient,
    runtime: tokio::runtime::Runtime,
    pub(crate) timeout: Duration,
}

impl<'a> Api<'a> {
    pub(crate) fn new(dir: &'a VmDir) -> Result<Self, VmmError> {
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

    pub(crate) fn call<T, F>(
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
    fn create(&self, config: &serde_json::Value) -> Result<(), VmmError> {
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

    pub(crate) fn phase(&self) -> Result<Phase, VmmError> {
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

    fn remove_device(&self, volume: &str, timeout: Timeout<'_>) -> Result<(), VmmError> {
        let id = device_id(volume);
        let info = || self.call("vm.info", |client| client.vm_info_get());
        let holds = |info: &VmInfo| {
            info.device_tree
                .as_ref()
                .is_some_and(|tree| tree.contains_key(&id))
        };
        // A removal takes the device out of the VMM's configuration at once, and out of its device tree when the guest has
        // released it. In between, the VMM refuses a second removal.
        let before = info()?;
        let configured = before
            .config
            .disks
            .iter()
            .flatten()
            .any(|disk| disk.id.as_ref() == Some(&id));
        if configured || !holds(&before) {
            let device = VmRemoveDevice { id: Some(id.clone()) };
            self.call("vm.remove-device", |client| client.vm_remove_device_put(device))?;
        }
        lifecycle::wait_for_release(volume, timeout, || Ok(holds(&info()?)))
    }
}

/// Connects to the guest's serial port. Each boot of the guest has another terminal.
pub(crate) fn console(dir: &VmDir) -> Result<UnixStream, VmmError> {
    let mut api = Api::new(dir)?;
    api.timeout = CONSOLE_TIMEOUT;
    let missing = |why| VmmError::io("finding the serial port", dir.api_socket())(std::io::Error::other(why));
    let find = || {
        let serial = api.call("vm.info", |client| client.vm_info_get())?.config.serial;
        let path = serial.and_then(|serial| serial.file);
        path.ok_or_else(|| missing("it has no terminal"))
    };
    let user = dir.require(KIND)?.confinement.user;
    let path = find()?;
    let failed = || VmmError::io("opening the serial port", &path);
    let opened = terminal::open(&path, user).map_err(failed())?;
    // If the guest has rebooted since the answer, the path may be somebody else's.
    if find()? != path {
        return Err(missing("the guest is rebooting"));
    }
    terminal::connect(opened).map_err(failed())
}

fn unsupported(problem: &str) -> VmmError {
    let problem = problem.to_owned();
    VmmError::Unsupported { kind: KIND, problem }
}

fn check_mtu(spec: &VmSpec) -> Result<(), VmmError> {
    match spec
        .networks
        .iter()
        .filter_map(|nic| nic.mtu)
        .find(|mtu| *mtu < MTU_MIN)
    {
        Some(mtu) => Err(unsupported(&format!(
            "it takes no MTU below {MTU_MIN}, and an interface has {mtu}; run this VM under qemu"
        ))),
        None => Ok(()),
    }
}

fn no_kvm(error: &str) -> VmmError {
    let problem = format!(
        "it needs KVM, and /dev/kvm does not open ({error}); load the kvm module or give this user access"
    );
    VmmError::Unsupported { kind: KIND, problem }
}

fn slow(signs: &KvmSigns) -> Option<String> {
    let text = "; but the processor's flags show neither vmx nor svm, so this KVM may be very slow";
    (!signs.processor).then(|| text.to_owned())
}

/// Starts a VMM, and calls `bring_up` when its API answers.
pub(crate) fn launch(
    dir: &VmDir,
    spec: &VmSpec,
    seed: Option<&[u8]>,
    bring_up: impl FnOnce(&Process, serde_json::Value) -> Result<(), VmmError>,
) -> Result<Process, VmmError> {
    let arguments = |jail: &Jail| {
        vec![
            "--api-socket".into(),
            format!("path={}", jail.dir.api_socket().display()),
        ]
    };
    let launch = Launch {
        dir,
        kind: KIND,
        spec,
        accel: Accel::Kvm,
        seed,
    };
    launch.run(Command::new(BINARY.find()?), arguments, |process, jail| {
        let connected = process.retry(START_TIMEOUT, || UnixStream::connect(dir.api_socket()));
        connected.map_err(VmmError::io("connecting to the API", dir.api_socket()))?;
        bring_up(
            process,
            config(&jail.spec, uefi::for_cloud_hypervisor(&jail.spec)?, &jail.dir),
        )
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::sync::{Arc, Mutex};

    use super::*;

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
            assert!(matches!(error, VmmError::Volume { .. }), "{error}");
        }
        vmm.lock().unwrap().polls_left = 1;
        remove().unwrap();
        assert_eq!(vmm.lock().unwrap().removals, 1);
    }

    #[test]
    fn an_mtu_that_it_would_refuse_is_named() {
        let spec = |mtu| {
            VmSpec::parse(&format!(
                "name='v'\nmemory='1G'\nboot.kernel='/k'\n[[networks]]\ntap='t'\nmtu={mtu}"
            ))
            .unwrap()
        };
        check_mtu(&spec(1280)).unwrap();
        assert!(check_mtu(&spec(1279)).unwrap_err().to_string().contains("1280"));
    }
}
