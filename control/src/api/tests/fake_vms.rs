//! A [`VmHost`] for tests that starts no processes. A VM counts as running from its start until it is stopped. The text
//! of a definition is `NAME MEMORY WORD...`. A word is `net=NETWORK`, `tap=TAP` (both with an optional `,MAC`),
//! `publish=2222:22`, `ha=false`, or the name of a volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibody_client::api::Problem;
use unibody_client::vm_control::{NicLink, NicNeed, VmAct, VmChange, VmNeeds};

use crate::vm_host::{VmHost, VmNic};

/// A running VM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Running {
    pub(super) vmm: String,
    pub(super) volumes: Vec<String>,
    pub(super) paused: bool,
}

/// The running VMs, and switches that a test sets to make the host or the guests misbehave.
#[derive(Default)]
pub(super) struct Behaviour {
    pub(super) running: BTreeMap<String, Running>,
    /// Number of starts.
    pub(super) starts: u32,
    /// What the machine lacks for every VM.
    pub(super) lacks: Vec<String>,
    /// Every start fails.
    pub(super) starts_fail: bool,
    /// A start blocks until this is false.
    pub(super) hold_starts: bool,
    /// Guests ignore requests to shut down or to release a volume.
    pub(super) stubborn: bool,
    /// Number of calls that are waiting for a guest.
    pub(super) waiting: u32,
    /// The host cannot ask guests to shut down, so such a request fails.
    pub(super) unreachable: bool,
    /// Number of requests to shut down that had no deadline.
    pub(super) asked: u32,
    /// The timeout passed to the last stop.
    pub(super) stop_timeout: Option<Duration>,
    /// Every action is refused.
    pub(super) refuses: bool,
    /// Every action is carried out and reported as failed.
    pub(super) loses_answers: bool,
    /// The status of VMs cannot be read.
    pub(super) status_fails: bool,
}

#[derive(Default)]
pub(super) struct FakeVms(Mutex<Behaviour>);

impl FakeVms {
    pub(super) fn lock(&self) -> MutexGuard<'_, Behaviour> {
        self.0.lock().unwrap()
    }

    /// Waits until a guest has done what it was asked to do. Returns false if it has not within `timeout`.
    fn wait_for_guest(&self, timeout: Duration, cancelled: &AtomicBool) -> Result<bool, String> {
        let end = Instant::now() + timeout;
        self.lock().waiting += 1;
        let done = loop {
            if !self.lock().stubborn {
                break Ok(true);
            }
            if cancelled.load(Ordering::Relaxed) {
                break Err("cancelled".into());
            }
            if Instant::now() >= end {
                break Ok(false);
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        self.lock().waiting -= 1;
        done
    }
}

fn needs(definition: &Value) -> VmNeeds {
    let mut needs = VmNeeds {
        name: definition["name"].as_str().unwrap().to_owned(),
        memory: definition["memory"].as_u64().unwrap(),
        volumes: serde_json::from_value(definition["volumes"].clone()).unwrap(),
        nics: Vec::new(),
        publish: Vec::new(),
        ha: true,
        rules: Default::default(),
        labels: Default::default(),
        format: 0,
    };
    for word in definition["keys"].as_array().into_iter().flatten() {
        let (key, value) = word.as_str().unwrap().split_once('=').unwrap();
        let nic = |link: fn(String) -> NicLink| {
            let mut parts = value.split(',').map(str::to_owned);
            NicNeed {
                link: link(parts.next().unwrap()),
                mac: parts.next(),
                filter: Default::default(),
            }
        };
        match key {
            "net" => needs.nics.push(nic(NicLink::Network)),
            "address" => needs.nics[0].filter.addresses.push(value.parse().unwrap()),
            "tap" => needs.nics.push(nic(NicLink::Tap)),
            "ha" => needs.ha = value.parse().unwrap(),
            "publish" => {
                let (node, guest) = value.split_once(':').unwrap();
                needs
                    .publish
                    .push((node.parse().unwrap(), guest.parse().unwrap()));
            }
            _ => panic!("unknown key {key}"),
        }
    }
    needs
}

impl VmHost for FakeVms {
    fn check(&self, text: &str) -> Result<(VmNeeds, String), String> {
        let mut words = text.split(' ').map(str::to_owned);
        let (name, memory) = (words.next(), words.next());
        let (Some(name), Some(Ok(memory))) = (name, memory.map(|memory| memory.parse::<u64>())) else {
            return Err("not a valid VM definition".into());
        };
        let (keys, volumes): (Vec<_>, Vec<_>) = words.partition(|word| word.contains('='));
        let mut definition = json!({ "name": name, "memory": memory, "volumes": volumes });
        if !keys.is_empty() {
            definition["keys"] = json!(keys);
        }
        Ok((needs(&definition), definition.to_string()))
    }

    fn privileges(&self, definition: &str) -> Result<Vec<String>, String> {
        Ok(definition
            .split('"')
            .filter(|word| word.starts_with("tap="))
            .map(str::to_owned)
            .collect())
    }

    fn lacks(&self, _: &str) -> Vec<String> {
        self.lock().lacks.clone()
    }

    fn paused(&self) -> Vec<String> {
        let running = self.lock().running.clone().into_iter();
        running
            .filter(|(_, vm)| vm.paused)
            .map(|(name, _)| name)
            .collect()
    }

    fn start(
        &self,
        definition: &str,
        volumes: &[(String, PathBuf)],
        _: &[VmNic],
        _: u64,
    ) -> Result<(), String> {
        assert!(volumes.iter().all(|(_, socket)| socket.exists()));
        let definition: Value = serde_json::from_str(definition).unwrap();
        self.lock().starts += 1;
        while self.lock().hold_starts {
            std::thread::sleep(Duration::from_millis(5));
        }
        if self.lock().starts_fail {
            return Err("there is no kernel".into());
        }
        let running = Running {
            vmm: definition["vmm"].as_str().unwrap_or("fake").to_owned(),
            volumes: volumes.iter().map(|(name, _)| name.clone()).collect(),
            paused: false,
        };
        let name = definition["name"].as_str().unwrap();
        self.lock().running.insert(name.to_owned(), running);
        Ok(())
    }

    fn stop(&self, name: &str, timeout: Duration, cancelled: &AtomicBool) -> Result<(), String> {
        self.lock().stop_timeout = Some(timeout);
        if self.lock().unreachable && !timeout.is_zero() {
            return Err("nothing serves its volume".into());
        }
        if self.lock().running.contains_key(name) {
            self.wait_for_guest(timeout, cancelled)?;
            self.lock().running.remove(name);
        }
        Ok(())
    }

    fn ask_to_stop(&self, name: &str, timeout: Duration, cancelled: &AtomicBool) -> Result<(), String> {
        self.lock().asked += 1;
        if self.wait_for_guest(timeout, cancelled)? {
            self.lock().running.remove(name);
        }
        Ok(())
    }

    fn amend(&self, definition: &str, change: &VmChange) -> Result<(VmNeeds, String), String> {
        let mut definition: Value = serde_json::from_str(definition).unwrap();
        let volumes = definition["volumes"].as_array_mut().unwrap();
        match change {
            VmChange::AddVolume(volume) => volumes.push(json!(volume.volume)),
            VmChange::RemoveVolume(name) => volumes.retain(|volume| volume != name),
            VmChange::Insert(name, _) => volumes.push(json!(name)),
            VmChange::Rename(name) => definition["name"] = json!(name),
            VmChange::RenameVolume(old, new) => {
                (volumes.iter_mut().filter(|volume| *volume == old)).for_each(|volume| *volume = json!(new));
            }
            VmChange::Vmm(name) => definition["vmm"] = json!(name),
        }
        Ok((needs(&definition), definition.to_string()))
    }

    fn act(
        &self,
        name: &str,
        act: &VmAct,
        socket: Option<&Path>,
        cancelled: &AtomicBool,
    ) -> Result<Value, Problem> {
        let Some(mut vm) = self.lock().running.get(name).cloned() else {
            return Ok(Value::Null);
        };
        if let VmAct::Status = act {
            return match self.lock().status_fails {
                true => Err("the VM does not answer".into()),
                false => Ok(json!({ "vmm": vm.vmm, "volumes": vm.volumes })),
            };
        }
        if self.lock().refuses {
            return Err("the action was refused".into());
        }
        match act {
            VmAct::Status => unreachable!("answered above"),
            VmAct::LastKilled => return Ok(Value::Null),
            VmAct::CheckVmm { .. } => return Ok(json!(self.lock().lacks.first())),
            VmAct::Kill => drop(self.lock().running.remove(name)),
            VmAct::Stop { .. } => self.stop(name, act.guest_timeout(), cancelled)?,
            VmAct::ShutDown { .. } => {
                self.ask_to_stop(name, act.guest_timeout(), cancelled)?;
                return Ok(self.lock().running.contains_key(name).into());
            }
            VmAct::Insert { volume } => vm.volumes.push(volume.clone()),
            VmAct::Pause => vm.paused = true,
            VmAct::Resume => vm.paused = false,
            VmAct::AddVolume(volume) if vm.volumes.contains(&volume.volume) => {}
            VmAct::AddVolume(volume) => {
                assert!(socket.is_some_and(Path::exists));
                vm.volumes.push(volume.volume.clone());
            }
            VmAct::RemoveVolume { volume, .. } => {
                if vm.volumes.contains(volume) && !self.wait_for_guest(act.guest_timeout(), cancelled)? {
                    return Ok(true.into());
                }
                vm.volumes.retain(|attached| attached != volume);
            }
        }
        if let Some(running) = self.lock().running.get_mut(name) {
            *running = vm;
        }
        match self.lock().loses_answers {
            true => Err("the answer got lost".into()),
            false => Ok(Value::Null),
        }
    }

    fn vmms(&self) -> Value {
        json!([{ "vmm": "fake" }, { "vmm": "other" }, { "vmm": "broken", "error": "it is broken" }])
    }

    fn running(&self) -> Result<Vec<String>, String> {
        Ok(self.lock().running.keys().cloned().collect())
    }
}
