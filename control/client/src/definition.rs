//! The definition of a VM, in the form in which a cluster keeps it.
//!
//! The table `machine` is stored beside `spec`, not in it.

use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use unibody_state::{FORMAT_WITH_SAFE_DEFAULTS, Filter, VmLabels, VmRules};
use unibody_vmm_adapter::guest::BUILT_IN;
use unibody_vmm_adapter::spec::{Boot, Machine, NAME_BYTES_MAX, NetworkSpec};
use unibody_vmm_adapter::{Feature, Firmware, VmSpec, VmmKind, VmmName, VolumeSpec};

use crate::vm_control::{NicLink, NicNeed, VmChange, VmNeeds};
use crate::{Target, text};

mod format;

/// The hardware that imported guests need. A definition with it is refused for a built-in VMM that lacks it. Other
/// features are checked only at the start, since stored definitions may lack them.
const IMPORTED_HARDWARE: [Feature; 5] = [
    Feature::Sata,
    Feature::OtherNic,
    Feature::SecureBoot,
    Feature::Tpm,
    Feature::BootOrder,
];

/// The definition of a VM.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Kept", into = "Kept")]
pub struct Definition {
    /// The VMM that it chooses, if any.
    pub vmm: Option<VmmName>,
    /// All other keys.
    pub spec: VmSpec,
}

#[derive(Serialize, Deserialize)]
struct Kept {
    vmm: Option<VmmName>,
    spec: VmSpec,
    #[serde(default, skip_serializing_if = "Machine::is_default")]
    machine: Machine,
}

impl From<Kept> for Definition {
    fn from(Kept { vmm, spec, machine }: Kept) -> Self {
        let spec = VmSpec { machine, ..spec };
        Definition { vmm, spec }
    }
}

impl From<Definition> for Kept {
    fn from(Definition { vmm, mut spec }: Definition) -> Self {
        let machine = std::mem::take(&mut spec.machine);
        Kept { vmm, spec, machine }
    }
}

impl Definition {
    /// Reads the JSON that the control state keeps.
    pub fn parse(json: &str) -> Result<Self, String> {
        serde_json::from_str(json).map_err(|error| format!("the VM's definition can not be read: {error}"))
    }

    /// The VMM, if it is one that a file defines.
    pub fn defined_vmm(&self) -> Option<&VmmName> {
        self.vmm.as_ref().filter(|name| name.built_in().is_none())
    }

    /// The VMM, if it lacks a feature on every node.
    fn vmm_without(&self, feature: Feature) -> Option<VmmName> {
        self.vmm.clone().filter(|name| name.is_known_to_lack(feature))
    }

    /// The values that reach a node's files, devices or ports. All fields are named, so that a new one does not compile until
    /// it is judged.
    pub fn privileges(&self) -> Vec<String> {
        let VmSpec {
            serial_log,
            publish,
            boot,
            networks,
            name: _,
            notes: _,
            tags: _,
            protected: _,
            agent: _,
            freeze: _,
            freeze_as_full_backup: _,
            generation_id: _,
            cdrom_drive: _,
            vcpus: _,
            cpu: _,
            memory: _,
            accelerator: _,
            vmm: _,
            ha: _,
            stay_off: _,
            nodes: _,
            apart: _,
            order: _,
            balance: _,
            display: _,
            free_page_reporting: _,
            cdroms: _,
            machine: _,
            cloud_init: _,
            volumes: _,
        } = &self.spec;
        let Boot {
            kernel,
            initramfs,
            firmware,
            cmdline: _,
            uefi: _,
            variables: _,
            secure: _,
            tpm: _,
            order: _,
        } = boot;
        let kernel = kernel.clone().filter(|path| path.as_os_str() != BUILT_IN);
        let files = [
            ("serial_log", serial_log),
            ("kernel", &kernel),
            ("initramfs", initramfs),
        ];
        let mut all: Vec<_> = files
            .iter()
            .filter_map(|(key, path)| Some(format!("{key} = {:?}", path.as_ref()?)))
            .collect();
        let images = firmware.iter().flat_map(Firmware::images);
        all.extend(images.map(|(_, path)| format!("firmware = {path:?}")));
        all.extend(self.defined_vmm().map(|name| format!("vmm = \"{name}\"")));
        all.extend(
            publish
                .iter()
                .map(|ports| format!("publish = {:?}", String::from(*ports))),
        );
        for NetworkSpec {
            network,
            tap,
            mac,
            vhost,
            mtu: _,
            model: _,
            ip: _,
            gateway: _,
            dns: _,
            addresses: _,
            allow: _,
        } in networks
        {
            // vhost exposes code of the host's kernel to the guest.
            all.extend(vhost.then(|| "vhost = true".to_owned()));
            all.extend((!tap.is_empty()).then(|| format!("tap = {tap:?}")));
            all.extend(
                mac.iter()
                    .map(|mac| format!("mac = {mac:?} in {}", network.as_ref().unwrap_or(tap))),
            );
        }
        all
    }

    /// Adds what a cluster with this control format records in a definition. `before` is the one that it replaces.
    pub fn complete(&mut self, before: Option<&VmSpec>, format: u32) {
        for disk in &mut self.spec.volumes {
            let had = before.and_then(|before| before.volumes.iter().find(|had| had.name == disk.name));
            if let Some(serial) = disk.serial.clone().or_else(|| had?.serial.clone()) {
                disk.set_serial(serial);
            }
        }
        let usual = before.map_or(format >= FORMAT_WITH_SAFE_DEFAULTS, |before| {
            before.stay_off == Some(true)
        });
        self.spec.stay_off = self.spec.stay_off.unwrap_or(usual).then_some(true);
        if let Some(cloud_init) = &mut self.spec.cloud_init {
            cloud_init.follow(before.and_then(|before| before.cloud_init.as_ref()));
            if format < FORMAT_WITH_SAFE_DEFAULTS {
                cloud_init.drop_record();
            }
        }
    }

    /// Names a volume for the UEFI variables if the definition has none, and returns it. Otherwise a failover would lose them.
    /// A VM that has booted by UEFI `before` stays as it was, since such a volume also chooses its VMM.
    pub fn name_variables(&mut self, before: Option<&VmSpec>) -> Option<String> {
        const ENDING: &str = ".uefi";
        let boot = &self.spec.boot;
        if !boot.uefi || boot.variables.is_some() || self.vmm_without(Feature::Variables).is_some() {
            return None;
        }
        let usual = format!("{:.*}{ENDING}", NAME_BYTES_MAX - ENDING.len(), self.spec.name);
        self.spec.boot.variables = match before.filter(|before| before.boot.uefi) {
            Some(before) => before.boot.variables.clone(),
            None => Some(usual),
        };
        self.spec.boot.variables.clone()
    }

    /// The definition of a VM that is being started, if that changes it.
    pub fn at_start(json: &str) -> Option<String> {
        let mut definition = Definition::parse(json).ok()?;
        let cloud_init = definition.spec.cloud_init.as_mut()?;
        let before = cloud_init.once;
        cloud_init.start();
        (cloud_init.once != before).then(|| serde_json::to_string(&definition).ok())?
    }

    /// Applies a change. Returns the same as [`Definition::to_json`].
    pub fn amend(mut self, change: &VmChange) -> Result<(VmNeeds, String), String> {
        let without_drive = self.vmm_without(Feature::Cdrom);
        let keeps_variables = self.vmm_without(Feature::Variables).is_none();
        let (mut before, spec) = (self.spec.clone(), &mut self.spec);
        match change {
            VmChange::Vmm(name) => self.vmm = Some(name.parse()?),
            VmChange::AddVolume(volume) => spec.volumes.push(VolumeSpec {
                queues: queues(volume.queues, &before),
                readonly: volume.readonly,
                ..VolumeSpec::new(&volume.volume)
            }),
            VmChange::RemoveVolume(name) if spec.boot.variables.as_ref() == Some(name) => {
                return Err(format!(
                    "volume {name} keeps the VM's UEFI variables: to give them up, name another in `variables` with `unibody vm edit`"
                ));
            }
            VmChange::RemoveVolume(name) if spec.boot.tpm.as_ref() == Some(name) => {
                return Err(format!(
                    "volume {name} keeps the VM's TPM: to give that up, remove `tpm` with `unibody vm edit`"
                ));
            }
            VmChange::RemoveVolume(name) => {
                spec.volumes.retain(|volume| volume.name != *name);
                spec.cdroms.retain(|cdrom| cdrom != name);
            }
            VmChange::Insert(volume, keeps_all) => {
                if let Some(vmm) = without_drive {
                    return Err(format!(
                        "{vmm} has no CD-ROM drive: first run `unibody vm swap {} --vmm {}`",
                        spec.name,
                        VmmKind::with(Feature::Cdrom)
                    ));
                }
                spec.cdroms.pop_if(|_| !keeps_all);
                spec.cdroms.push(volume.clone());
            }
            VmChange::Rename(_) if spec.boot.uefi && spec.boot.variables.is_none() && keeps_variables => {
                return Err(format!(
                    "VM {0} would lose its UEFI variables, which its node keeps under its name: name a new volume of 4M in `boot.variables` with `unibody vm edit {0}`, and start it once",
                    spec.name
                ));
            }
            VmChange::Rename(name) => {
                // The guest keeps its host name.
                if let Some(cloud_init) = &mut spec.cloud_init {
                    cloud_init.hostname.get_or_insert_with(|| before.name.clone());
                }
                spec.name.clone_from(name);
            }
            VmChange::RenameVolume(old, new) => {
                // It is the same machine, and the volume stays in its slot.
                spec.become_other(|name| if name == old { new } else { name }.to_owned());
                spec.machine.uuid = before.machine.uuid;
                before = spec.clone();
            }
        }
        spec.follow(&before);
        spec.unplace();
        spec.check().map_err(|error| text::chain(&error))?;
        self.to_json()
    }

    /// What the VM needs, and the definition as JSON.
    pub fn to_json(&self) -> Result<(VmNeeds, String), String> {
        let spec = &self.spec;
        let nic = |nic: &NetworkSpec| {
            Ok(NicNeed {
                link: match &nic.network {
                    Some(network) => NicLink::Network(network.clone()),
                    None => NicLink::Tap(nic.tap.clone()),
                },
                mac: nic.mac.as_deref().map(str::to_ascii_lowercase),
                filter: Filter {
                    // The operator's taps may lead to separate networks, so their addresses may repeat.
                    ips: nic
                        .ip
                        .iter()
                        .filter(|_| nic.network.is_some())
                        .map(|ip| ip.address)
                        .collect(),
                    ..Filter::parse(&nic.addresses, nic.allow.as_deref())?
                },
            })
        };
        let rules = VmRules {
            nodes: spec.nodes.clone(),
            apart: spec.apart.clone(),
            order: spec.order,
            stays: !spec.balance,
        };
        for (feature, key) in spec
            .requires()
            .filter(|(feature, _)| IMPORTED_HARDWARE.contains(feature))
        {
            if let Some(vmm) = self.vmm_without(feature) {
                let other = VmmKind::with(feature);
                return Err(format!(
                    "`{key}` needs {other}: remove it, or do not choose {vmm}"
                ));
            }
        }
        let labels = VmLabels {
            tags: spec.tags.clone(),
            protected: spec.protected,
        };
        let needs = VmNeeds {
            name: spec.name.clone(),
            memory: spec.memory.0,
            volumes: spec.volume_names().cloned().collect(),
            nics: spec.networks.iter().map(nic).collect::<Result<_, String>>()?,
            publish: spec.publish.iter().map(|port| (port.node, port.guest)).collect(),
            ha: spec.ha,
            format: format::needed(spec),
            rules,
            labels,
        };
        let text = serde_json::to_string(self).map_err(|error| error.to_string())?;
        Ok((needs, text))
    }
}

/// The number of virtqueues for another volume of a VM: the requested one, otherwise the largest of its other volumes.
pub fn queues(asked: Option<u16>, spec: &VmSpec) -> u16 {
    let most = spec.volumes.iter().map(|volume| volume.queues).max();
    asked.or(most).unwrap_or(1)
}

/// The same as [`spec_of`], without the images that `vm insert` has put in. They are no part of backups and clones.
pub fn without_inserted(definition: &Value, target: &Target) -> anyhow::Result<VmSpec> {
    let mut spec = spec_of(definition)?;
    let volumes = if spec.cdroms.is_empty() {
        Vec::new()
    } else {
        target.volumes()?
    };
    for volume in volumes
        .iter()
        .filter(|volume| volume.past.as_ref().is_some_and(|past| past.temporary))
    {
        spec.cdroms.retain(|cdrom| *cdrom != volume.name);
    }
    Ok(spec)
}

/// The specification in a definition as the API returns it. Its volumes have no sockets.
pub fn spec_of(definition: &Value) -> anyhow::Result<VmSpec> {
    let Definition { vmm, mut spec } = Definition::deserialize(definition)
        .context("the VM's definition can not be read: use the version of the program that the nodes run")?;
    spec.volumes.iter_mut().for_each(|volume| volume.socket.clear());
    Ok(VmSpec { vmm, ..spec })
}

/// Reads a definition from a file. Returns the VM's name, and the text with the chosen VMM in it, which nodes of all
/// versions understand. Errors name the file and the line.
pub fn from_file(path: &Path, vmm: Option<VmmName>) -> anyhow::Result<(String, String)> {
    let text = text::read_file(path)?;
    let spec = VmSpec::parse_unplaced(&text)
        .with_context(|| format!("{} is not the specification of a VM in a cluster", path.display()))?;
    let Some(vmm) = vmm else {
        return Ok((spec.name, text));
    };
    let mut table: toml::Table = toml::from_str(&text)?;
    table.insert("vmm".into(), vmm.to_string().into());
    Ok((spec.name, toml::to_string(&table)?))
}

/// What a node's list of VMMs says about one of them: its features, or why it cannot run there.
pub fn listed_vmm<'a>(listed: &'a Value, name: &str) -> Option<Result<&'a Value, &'a str>> {
    let entry = listed.as_array()?.iter().find(|entry| entry["vmm"] == name)?;
    Some(entry["error"].as_str().map_or(Ok(&entry["features"]), Err))
}

/// The features in such a list that this version knows.
pub fn known_features(features: &Value) -> Vec<Feature> {
    let all = features.as_array().into_iter().flatten();
    all.filter_map(|one| Feature::deserialize(one).ok()).collect()
}

/// Whether a definition says `protected = false`. One that only lacks the key may be from before the VM was protected.
pub fn ends_protection(text: &str) -> bool {
    toml::from_str::<toml::Table>(text).is_ok_and(|table| table.get("protected") == Some(&false.into()))
}

/// Parses a definition as users write it. Returns the same as [`Definition::to_json`].
pub fn check(text: &str) -> Result<(VmNeeds, String), String> {
    let mut spec = VmSpec::parse_unplaced(text).map_err(|error| text::chain(&error))?;
    let vmm = spec.vmm.take();
    Definition { vmm, spec }.to_json()
}
