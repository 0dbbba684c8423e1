//! Runs the VMs of a cluster's node, by the VMMs of this machine.
//!
//! A definition has what `unibody vm start` reads from a file, except for the sockets of volumes: they differ from node
//! to node. `vmm` chooses the VMM; without it the first installed one is used.

mod services;
mod variables;
pub(crate) mod worker;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use unibody_control::cluster::vm_host::{
    NicLink, NicNeed, VmAct, VmChange, VmConsole, VmHost, VmNeeds, VmNic, not_served,
};
use unibody_control::text::{self, chain};
use unibody_vmm_adapter::spec::NetworkSpec;
use unibody_vmm_adapter::{
    Phase, RuntimeRoot, Timeout, VmSpec, Vmm, VmmError, VmmKind, VolumeSpec, choose, find,
};

use crate::service;
use services::Services;
pub(crate) use variables::VOLUME_BYTES as VARIABLES_BYTES;

/// How long the stop of a VM waits until its UEFI variables are saved, and the pause between two checks.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const SAVE_PAUSE: Duration = Duration::from_millis(20);

/// The definition of a VM, as the cluster keeps it.
#[derive(Serialize, Deserialize)]
struct Definition {
    vmm: Option<VmmKind>,
    spec: VmSpec,
}

/// Runs VMs in a runtime directory.
pub(crate) struct Host {
    root: RuntimeRoot,
    services: Services,
    /// The VMs that were paused when they were last seen.
    paused: Mutex<BTreeSet<String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Host {
    pub(crate) fn new(root: RuntimeRoot) -> Self {
        Host {
            services: Services::new(root.clone()),
            root,
            paused: Mutex::default(),
        }
    }

    /// The file with the notices of a VM's last start, one in each line.
    fn notices_file(&self, name: &str) -> PathBuf {
        self.root.path().join(name).join("notices")
    }

    fn set_paused(&self, name: &str, is_paused: bool) {
        match is_paused {
            true => lock(&self.paused).insert(name.to_owned()),
            false => lock(&self.paused).remove(name),
        };
    }

    /// The VMM of a VM, if its process runs.
    fn find(&self, name: &str) -> Result<Option<Box<dyn Vmm>>, String> {
        find(&self.root, name).map_err(|error| chain(&error))
    }

    /// The present specification of a running VM.
    fn spec(&self, name: &str) -> Result<VmSpec, String> {
        self.root.spec(name).map_err(|error| chain(&error))
    }

    fn try_stop(&self, name: &str, patience: Duration, off: &AtomicBool) -> Result<(), VmmError> {
        match find(&self.root, name)? {
            Some(vmm) if patience.is_zero() => vmm.kill(name).map(drop),
            Some(vmm) => vmm.stop(name, Timeout::cancellable(patience, off)).map(drop),
            None => Ok(()),
        }
    }
}

/// The VMMs that can be used on this machine, and why the others can not.
pub(crate) fn vmms(root: &RuntimeRoot) -> serde_json::Value {
    let say = |kind: VmmKind| match kind.adapter(root.clone()).probe() {
        Ok(probe) => serde_json::json!(probe),
        Err(error) => serde_json::json!({ "vmm": kind, "error": chain(&error) }),
    };
    VmmKind::ALL.into_iter().map(say).collect()
}

/// The state of a VM's process.
pub(crate) fn process(vmm: &dyn Vmm, name: &str) -> Result<serde_json::Value, VmmError> {
    Ok(serde_json::json!({ "vmm": vmm.kind(), "status": vmm.status(name)? }))
}

impl Definition {
    fn parse(json: &str) -> Result<Self, String> {
        serde_json::from_str(json).map_err(|error| format!("the VM's definition can not be read: {error}"))
    }

    /// What the VM needs, and the definition as JSON.
    fn to_json(&self) -> Result<(VmNeeds, String), String> {
        let spec = &self.spec;
        let nic = |nic: &NetworkSpec| NicNeed {
            link: match &nic.network {
                Some(network) => NicLink::Network(network.clone()),
                None => NicLink::Tap(nic.tap.clone()),
            },
            mac: nic.mac.as_deref().map(str::to_ascii_lowercase),
        };
        let has_mtu = spec.networks.iter().any(|nic| nic.mtu.is_some());
        // Nodes with format 6 have no cloud-init, and boot only a kernel or a firmware that the definition names.
        let has_new_boot =
            spec.cloud_init.is_some() || spec.boot.kernel.is_none() && spec.boot.firmware.is_none();
        let needs = VmNeeds {
            name: spec.name.clone(),
            memory: spec.memory.0,
            volumes: spec.volume_names().cloned().collect(),
            nics: spec.networks.iter().map(nic).collect(),
            publish: spec.publish.iter().map(|port| (port.node, port.guest)).collect(),
            ha: spec.ha,
            needs_format_9: spec.cluster_key().is_some()
                || !spec.ha
                || spec.display
                || has_mtu
                || has_new_boot,
        };
        let text = serde_json::to_string(self).map_err(|error| error.to_string())?;
        Ok((needs, text))
    }
}

/// The specification in a definition as the API returns it.
pub(crate) fn spec_of(definition: &serde_json::Value) -> anyhow::Result<VmSpec> {
    let Definition { vmm, spec } = Definition::deserialize(definition)
        .context("the VM's definition can not be read: use the version of the program that the nodes run")?;
    Ok(VmSpec { vmm, ..spec })
}

/// Whether a disk of a VM is read-only, if the VM has it.
fn is_read_only(spec: &VmSpec, volume: &str) -> Option<bool> {
    Some(spec.volumes.iter().find(|disk| disk.name == volume)?.readonly)
}

/// The number of virtqueues for another volume of a VM: the requested one, otherwise the largest of its other volumes.
pub(crate) fn queues(asked: Option<u16>, spec: &VmSpec) -> u16 {
    let most = spec.volumes.iter().map(|volume| volume.queues).max();
    asked.or(most).unwrap_or(1)
}

impl VmHost for Host {
    fn check(&self, text: &str) -> Result<(VmNeeds, String), String> {
        let mut spec = VmSpec::parse_unplaced(text).map_err(|error| chain(&error))?;
        let vmm = spec.vmm.take();
        Definition { vmm, spec }.to_json()
    }

    fn amend(&self, definition: &str, change: &VmChange) -> Result<(VmNeeds, String), String> {
        let mut definition = Definition::parse(definition)?;
        let like_others = queues(None, &definition.spec);
        let volumes = &mut definition.spec.volumes;
        match change {
            VmChange::Vmm(name) => definition.vmm = Some(name.parse()?),
            VmChange::AddVolume(volume) => volumes.push(VolumeSpec {
                name: volume.volume.clone(),
                socket: PathBuf::new(),
                queues: volume.queues.unwrap_or(like_others),
                readonly: volume.readonly,
            }),
            VmChange::RemoveVolume(name) if definition.spec.boot.variables.as_ref() == Some(name) => {
                return Err(format!(
                    "volume {name} keeps the VM's UEFI variables: to give them up, remove `variables` with `unibody vm edit`"
                ));
            }
            VmChange::RemoveVolume(name) => {
                volumes.retain(|volume| volume.name != *name);
                definition.spec.cdroms.retain(|cdrom| cdrom != name);
            }
        }
        definition.spec.unplace();
        definition.spec.check().map_err(|error| chain(&error))?;
        definition.to_json()
    }

    fn start(&self, definition: &str, volumes: &[(String, PathBuf)], nics: &[VmNic]) -> Result<(), String> {
        let Definition { vmm, mut spec } = Definition::parse(definition)?;
        let _permit = service::start_permit();
        let socket = |volume: &String| {
            let found = volumes.iter().find(|(name, _)| name == volume);
            let (_, socket) = found.with_context(|| not_served(volume))?;
            anyhow::Ok(std::path::absolute(socket)?)
        };
        for volume in &mut spec.volumes {
            volume.socket = socket(&volume.name).map_err(|error| chain(&*error))?;
        }
        for (network, nic) in spec.networks.iter_mut().zip(nics) {
            network.tap.clone_from(&nic.tap);
            network.mac = nic.mac.clone().or(network.mac.take());
            network.mtu = nic.mtu.or(network.mtu);
        }
        spec.check().map_err(|error| chain(&error))?;
        // The guest of an earlier run has ended, but its VMM may still be there.
        self.try_stop(&spec.name, Duration::ZERO, &AtomicBool::new(false))
            .map_err(|error| chain(&error))?;
        let (adapter, notice) = match vmm {
            Some(kind) => (kind.adapter(self.root.clone()), None),
            None => choose(&self.root, &spec)
                .ok_or("neither Cloud Hypervisor nor QEMU can be used on this node: see `unibody vm vmms`")?,
        };
        let start = || {
            let started = adapter.start(&spec)?;
            self.set_paused(&spec.name, false);
            service::move_to_scope(&spec.name, started.process.pid);
            let notices: Vec<_> = notice.into_iter().chain(started.notices).collect();
            // The VM runs, and the log has the notices too.
            std::fs::write(self.notices_file(&spec.name), notices.join("\n")).ok();
            for notice in notices {
                tracing::warn!(vm = spec.name, "VM {}: {notice}", spec.name);
            }
            Ok(())
        };
        self.services
            .start(&spec, socket, start)
            .map_err(|error| chain(&*error))
    }

    fn stop(&self, name: &str, patience: Duration, off: &AtomicBool) -> Result<(), String> {
        self.try_stop(name, patience, off)
            .map_err(|error| chain(&error))?;
        let end = Instant::now() + SAVE_TIMEOUT;
        while !self.services.end(name) && Instant::now() < end {
            std::thread::sleep(SAVE_PAUSE);
        }
        Ok(())
    }

    fn defines_read_only(&self, definition: &str, volume: &str) -> bool {
        // Most definitions do not have the key, and need not be parsed.
        definition.contains("\"readonly\"")
            && Definition::parse(definition)
                .is_ok_and(|definition| is_read_only(&definition.spec, volume) == Some(true))
    }

    fn runs_read_only(&self, name: &str, volume: &str) -> Option<bool> {
        self.pid(name)?;
        is_read_only(&self.spec(name).ok()?, volume)
    }

    fn act(
        &self,
        name: &str,
        act: &VmAct,
        socket: Option<&Path>,
        off: &AtomicBool,
    ) -> Result<serde_json::Value, String> {
        let Some(vmm) = self.find(name)? else {
            return match act {
                VmAct::LastKilled => Ok(self.root.last_killed(name).into()),
                VmAct::Status
                | VmAct::CheckVmm { .. }
                | VmAct::Kill
                | VmAct::Stop { .. }
                | VmAct::AddVolume(_)
                | VmAct::RemoveVolume { .. } => Ok(serde_json::Value::Null),
                VmAct::Pause | VmAct::Resume => {
                    Err(format!("VM {name} does not run: see `unibody vm status {name}`"))
                }
            };
        };
        let patience = Timeout::cancellable(act.guest_timeout(), off);
        let done = match act {
            VmAct::Status => {
                // Until the start has ended it may still fail, and the notices are those of the last one.
                let is_starting = self.services.is_starting(name);
                let mut process = process(&*vmm, name).map_err(|error| chain(&error))?;
                if is_starting {
                    process["status"]["phase"] = serde_json::json!(Phase::Starting);
                }
                let volumes = self.spec(name)?.volumes.into_iter().map(|volume| volume.name);
                process["volumes"] = volumes.collect();
                let notices = std::fs::read_to_string(self.notices_file(name)).unwrap_or_default();
                process["notices"] = notices.lines().collect();
                return Ok(process);
            }
            VmAct::LastKilled => return Ok(self.root.last_killed(name).into()),
            VmAct::CheckVmm { vmm } => {
                let checked = vmm
                    .parse::<VmmKind>()?
                    .adapter(self.root.clone())
                    .check(&self.spec(name)?);
                return Ok(checked.err().map(|error| chain(&error)).into());
            }
            VmAct::Kill => vmm.kill(name).map(drop),
            VmAct::Stop { .. } => vmm.stop(name, patience).map(drop),
            VmAct::Pause => vmm.pause(name).map(|()| self.set_paused(name, true)),
            VmAct::Resume => vmm.resume(name).map(|()| self.set_paused(name, false)),
            VmAct::AddVolume(volume) => {
                let spec = self.spec(name)?;
                if spec.volumes.iter().any(|has| has.name == volume.volume) {
                    // The VM was started with it.
                    return Ok(serde_json::Value::Null);
                }
                let socket = socket.ok_or_else(|| not_served(&volume.volume))?;
                let volume = VolumeSpec {
                    name: volume.volume.clone(),
                    socket: std::path::absolute(socket).map_err(|error| error.to_string())?,
                    queues: queues(volume.queues, &spec),
                    readonly: volume.readonly,
                };
                vmm.add_volume(name, &volume)
            }
            VmAct::RemoveVolume { volume, .. } => {
                match self.spec(name)?.volume_names().any(|has| has == volume) {
                    true => vmm.remove_volume(name, volume, patience),
                    // The VM was started without it.
                    false => Ok(()),
                }
            }
        };
        done.map(|()| serde_json::Value::Null)
            .map_err(|error| chain(&error))
    }

    fn console(&self, name: &str) -> Option<VmConsole> {
        let named = self.root.spec(name).ok()?.serial_log;
        Some(VmConsole {
            socket: self.root.serial_socket(name),
            is_log_ours: named.is_none(),
            log: named.unwrap_or_else(|| self.root.serial_log(name)),
        })
    }

    fn lacks(&self, definition: &str) -> Vec<String> {
        let Definition { vmm, spec } = match Definition::parse(definition) {
            Ok(definition) => definition,
            Err(why) => return vec![why],
        };
        let mut errors = Vec::new();
        for kind in VmmKind::ALL
            .into_iter()
            .filter(|kind| vmm.is_none_or(|vmm| vmm == *kind))
        {
            match kind.adapter(self.root.clone()).check(&spec) {
                Ok(()) => return Vec::new(),
                Err(error) => errors.push(error),
            }
        }
        // One VMM is enough, so a missing one matters only if all are missing.
        let is_installed = |error: &VmmError| !matches!(error, VmmError::NoBinary { .. });
        if errors.iter().any(is_installed) {
            errors.retain(is_installed);
        }
        let mut lacks: Vec<_> = errors.iter().map(|error| chain(error)).collect();
        lacks.dedup();
        lacks
    }

    fn vnc(&self, name: &str) -> Result<PathBuf, String> {
        match self.find(name)?.map(|vmm| vmm.kind()) {
            None => Err(format!("VM {name} does not run: see `unibody vm status {name}`")),
            Some(VmmKind::CloudHypervisor) => Err(format!(
                "VM {name} runs under Cloud Hypervisor, which has no display: use `unibody vm swap {name} --to qemu`"
            )),
            Some(VmmKind::Qemu) if self.spec(name)?.display => Ok(self.root.vnc_socket(name)),
            Some(VmmKind::Qemu) => Err(format!(
                "VM {name} has no display: set `display = true` in its definition, and start it again"
            )),
        }
    }

    fn pid(&self, name: &str) -> Option<u32> {
        Some(self.root.running(name).ok()??.process.pid)
    }

    fn paused(&self) -> Vec<String> {
        lock(&self.paused).iter().cloned().collect()
    }

    fn vmms(&self) -> serde_json::Value {
        vmms(&self.root)
    }

    fn running(&self) -> Result<Vec<String>, String> {
        let mut running = Vec::new();
        for name in self.root.names().map_err(|error| chain(&error))? {
            let vmm = match self.find(&name) {
                Ok(Some(vmm)) => vmm,
                Ok(None) if self.services.end(&name) => continue,
                // It may run, or its UEFI variables are being saved, so it must not be started anywhere. This does not
                // affect the other VMs.
                Ok(None) | Err(_) => {
                    running.push(name);
                    continue;
                }
            };
            self.services.resume(&name);
            // A VM whose VMM does not answer may still run.
            let phase = vmm.status(&name).map(|status| status.phase);
            self.set_paused(&name, matches!(phase, Ok(Phase::Paused)));
            if !matches!(phase, Ok(Phase::Ended(_))) {
                running.push(name);
            }
        }
        lock(&self.paused).retain(|name| running.contains(name));
        Ok(running)
    }
}

/// Reads a definition from a file. Returns the VM's name, and the text with the chosen VMM in it, which nodes of all
/// versions understand. Errors name the file and the line.
pub(crate) fn definition(path: &Path, vmm: Option<VmmKind>) -> anyhow::Result<(String, String)> {
    let text = text::read(path).with_context(|| format!("{} can not be read", path.display()))?;
    let spec = VmSpec::parse_unplaced(&text)
        .with_context(|| format!("{} is not the specification of a VM in a cluster", path.display()))?;
    let Some(vmm) = vmm else {
        return Ok((spec.name, text));
    };
    let mut table: toml::Table = toml::from_str(&text)?;
    table.insert("vmm".into(), vmm.to_string().into());
    Ok((spec.name, toml::to_string(&table)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"
        name = "web1"
        memory = "1G"
        [boot]
        kernel = "/boot/vmlinuz"
        [[volumes]]
        name = "root"
    "#;

    /// The code block of a document that starts with this line.
    fn example(document: &str, first: &str) -> String {
        let lines = document.lines().skip_while(|line| line.trim() != first);
        let block = lines.take_while(|line| line.is_empty() || line.starts_with("    "));
        block.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn the_documented_example_is_a_vm_and_has_every_field() {
        let text = example(include_str!("../../docs/vms.md"), "name = \"web1\"");
        let spec = |text: &str| {
            let (_, definition) = host().check(text).unwrap();
            serde_json::from_str::<Definition>(&definition).unwrap()
        };
        let Definition { vmm, spec: one } = spec(&text);
        assert!(vmm.is_some() && one.serial_log.is_some() && one.networks[0].mac.is_some());
        assert!(one.boot.initramfs.is_some() && one.boot.cmdline.is_some());
        let other = text.replace("# firmware", "firmware");
        let is_kernel = |line: &&str| {
            ["kernel", "initramfs", "cmdline"]
                .iter()
                .any(|key| line.trim().starts_with(key))
        };
        let other: Vec<_> = other.lines().filter(|line| !is_kernel(line)).collect();
        let firmware = spec(&other.join("\n")).spec.boot.firmware.unwrap();
        assert!(firmware.qemu.is_some() && firmware.cloud_hypervisor.is_some());
        // On a node by itself the same file needs the socket.
        let alone = VmSpec::parse(&text.replace("# socket", "socket")).unwrap();
        assert_eq!(alone.vmm, vmm);
        // This fails to compile when a field is added: the example needs it too.
        let VmSpec {
            name: _,
            vcpus: _,
            memory: _,
            accelerator: _,
            vmm: _,
            serial_log: _,
            ha,
            display,
            cdroms,
            publish,
            boot: _,
            cloud_init,
            volumes: _,
            networks: _,
        } = one;
        assert!(!ha && display && !cdroms.is_empty() && !publish.is_empty());
        let cloud_init = cloud_init.unwrap();
        assert!(cloud_init.password.is_some() && cloud_init.user_data.is_some());
    }

    fn host() -> Host {
        Host::new(RuntimeRoot::new("/nonexistent"))
    }

    #[test]
    fn a_definition_says_what_a_vm_needs() {
        let (needs, definition) = host().check(&format!("vmm = \"qemu\"\n{TEXT}")).unwrap();
        assert_eq!(
            (needs.name.as_str(), needs.memory, needs.volumes),
            ("web1", 1 << 30, vec!["root".to_owned()])
        );
        let Definition { vmm, .. } = serde_json::from_str(&definition).unwrap();
        assert_eq!(vmm, Some(VmmKind::Qemu));
    }

    #[test]
    fn the_vmm_of_choice_goes_before_the_one_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("vm.toml");
        std::fs::write(&file, format!("vmm = \"cloud-hypervisor\"\n{TEXT}")).unwrap();
        for (chosen, wanted) in [
            (None, VmmKind::CloudHypervisor),
            (Some(VmmKind::Qemu), VmmKind::Qemu),
        ] {
            let (name, text) = definition(&file, chosen).unwrap();
            let (needs, kept) = host().check(&text).unwrap();
            let Definition { vmm, .. } = serde_json::from_str(&kept).unwrap();
            assert_eq!((name, vmm), (needs.name, Some(wanted)));
        }
    }

    #[test]
    fn vms_and_volumes_are_called_by_one_rule() {
        use unibody_control::state::{NAME_BYTES_MAX, is_name};
        let long = ["n".repeat(NAME_BYTES_MAX), "n".repeat(NAME_BYTES_MAX + 1)];
        let names = [
            "a", "9", "a.b_c-D", &long[0], &long[1], "", "-a", ".a", "a b", "ä", "a/b",
        ];
        for name in names {
            for known in ["web1", "root"] {
                let text = TEXT.replace(&format!("\"{known}\""), &format!("\"{name}\""));
                assert_ne!(text, TEXT);
                assert_eq!(host().check(&text).is_ok(), is_name(name), "{text}");
            }
        }
    }

    #[test]
    fn what_only_one_node_would_understand_is_refused() {
        let socket = format!("{TEXT}socket = \"/run/x.sock\"");
        assert!(
            host()
                .check(&socket)
                .unwrap_err()
                .contains("leave out the socket")
        );
        let relative = TEXT.replace("/boot", "boot");
        let error = host().check(&relative).unwrap_err();
        assert!(error.contains("absolute path"), "{error}");
        assert!(host().check("vmm = 7").unwrap_err().contains("vmm"));
        assert!(host().check(&format!("{TEXT}speed = 3")).is_err());
    }

    #[test]
    fn a_definition_keeps_what_is_changed_about_a_vm() {
        let (_, definition) = host().check(TEXT).unwrap();
        let volume = unibody_control::cluster::vm_host::VmVolume {
            volume: "data".into(),
            readonly: true,
            queues: None,
        };
        let add = VmChange::AddVolume(volume);
        let (needs, definition) = host().amend(&definition, &add).unwrap();
        assert_eq!(needs.volumes, ["root", "data"]);
        let twice = host().amend(&definition, &add).unwrap_err();
        assert!(twice.contains("two volumes"), "{twice}");
        let (_, definition) = host().amend(&definition, &VmChange::Vmm("qemu".into())).unwrap();
        let (needs, definition) = host()
            .amend(&definition, &VmChange::RemoveVolume("root".into()))
            .unwrap();
        assert_eq!(needs.volumes, ["data"]);
        let Definition { vmm, spec } = serde_json::from_str(&definition).unwrap();
        assert_eq!((vmm, spec.volumes[0].readonly), (Some(VmmKind::Qemu), true));
        assert!(host().amend(&definition, &VmChange::Vmm("xen".into())).is_err());
    }

    #[test]
    fn a_volume_that_is_added_has_as_many_queues_as_the_others() {
        let queues_of = |text: &str, asked| {
            let (_, definition) = host().check(text).unwrap();
            let volume = unibody_control::cluster::vm_host::VmVolume {
                volume: "data".into(),
                readonly: false,
                queues: asked,
            };
            let (_, definition) = host().amend(&definition, &VmChange::AddVolume(volume))?;
            let Definition { spec, .. } = serde_json::from_str(&definition).unwrap();
            Ok::<_, String>(spec.volumes.last().unwrap().queues)
        };
        let four = format!("vcpus = 4{TEXT}queues = 4");
        assert_eq!(queues_of(TEXT, None), Ok(1));
        assert_eq!(queues_of(&four, None), Ok(4));
        assert_eq!(queues_of(&four, Some(2)), Ok(2));
        assert!(queues_of(TEXT, Some(2)).is_err(), "more than it has virtual CPUs");
    }

    #[test]
    fn a_vm_whose_state_can_not_be_read_is_in_nobody_elses_way() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::new(RuntimeRoot::new(dir.path()));
        // A directory in place of the file.
        std::fs::create_dir_all(dir.path().join("m/state")).unwrap();
        std::fs::write(dir.path().join("m/vm.toml"), "").unwrap();
        assert!(host.find("m").is_err());
        std::fs::create_dir_all(dir.path().join("n")).unwrap();
        std::fs::write(dir.path().join("n/vm.toml"), "").unwrap();
        assert_eq!(host.running(), Ok(vec!["m".to_owned()]), "it may run");
    }

    /// Nodes of earlier versions refuse unknown keys.
    #[test]
    fn a_definition_without_new_keys_is_stored_as_before() {
        let text = format!("{TEXT}[[networks]]\ntap = 't'\n");
        let (needs, definition) = host().check(&text).unwrap();
        let released = concat!(
            r#"{"vmm":null,"spec":{"name":"web1","vcpus":1,"memory":"1G","accelerator":"auto","#,
            r#""boot":{"kernel":"/boot/vmlinuz"},"volumes":[{"name":"root","socket":"/0","queues":1}],"#,
            r#""networks":[{"tap":"t"}]}}"#
        );
        assert_eq!((definition.as_str(), needs.needs_format_9), (released, false));
        let newer = ["display = true", "ha = false", "cdroms = ['c']"].map(|key| format!("{key}{text}"));
        let boots = ["", "uefi = true"].map(|key| text.replace("kernel = \"/boot/vmlinuz\"", key));
        let tables = ["mtu = 1400", "[cloud_init]\ninstance = 'i'"].map(|end| format!("{text}{end}"));
        for text in newer.into_iter().chain(boots).chain(tables) {
            assert!(host().check(&text).unwrap().0.needs_format_9, "{text}");
        }
    }

    #[test]
    fn a_machine_says_what_it_lacks() {
        if VmmKind::Qemu.adapter(host().root).probe().is_err() {
            return eprintln!("SKIPPED a_machine_says_what_it_lacks: it needs qemu");
        }
        let lacks = |text: &str| host().lacks(&host().check(text).unwrap().1).join("; ");
        let fit = TEXT.replace("/boot/vmlinuz", "/dev/null");
        assert_eq!(lacks(&fit), "");
        for (text, missing) in [
            (fit.replace("/dev/null", "/no/kernel"), "/no/kernel"),
            (format!("serial_log = '/no/dir/log'{fit}"), "/no/dir"),
            (format!("{fit}[[networks]]\ntap = 'no-such-tap'"), "no-such-tap"),
            (
                format!("vmm = 'cloud-hypervisor'\ncdroms = ['c']{fit}"),
                "cloud-hypervisor",
            ),
        ] {
            assert!(lacks(&text).contains(missing), "{text}: {}", lacks(&text));
        }
    }

    #[test]
    fn a_vm_does_not_start_without_its_volumes() {
        let (_, definition) = host().check(TEXT).unwrap();
        let error = host().start(&definition, &[], &[]).unwrap_err();
        assert!(error.contains("volume root"), "{error}");
    }
}
