//! The definition of a VM, in the form in which a cluster keeps it.
//!
//! Nodes of earlier versions refuse unknown keys in `spec`, and ignore those beside it. So `machine` is kept beside it.

use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use unibody_client::text;
use unibody_client::vm_host::{NicLink, NicNeed, VmNeeds};
use unibody_state::{
    FORMAT_OLDEST, FORMAT_WITH_FILTERS, FORMAT_WITH_MIGRATION, FORMAT_WITH_NETWORKS, Filter, VmRules,
};
use unibody_vmm_adapter::guest::BUILT_IN;
use unibody_vmm_adapter::spec::{Boot, Firmware, Machine, NetworkSpec};
use unibody_vmm_adapter::{VmSpec, VmmKind};

/// The definition of a VM.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Kept", into = "Kept")]
pub(super) struct Definition {
    pub(super) vmm: Option<VmmKind>,
    pub(super) spec: VmSpec,
}

#[derive(Serialize, Deserialize)]
struct Kept {
    vmm: Option<VmmKind>,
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
    pub(super) fn parse(json: &str) -> Result<Self, String> {
        serde_json::from_str(json).map_err(|error| format!("the VM's definition can not be read: {error}"))
    }

    /// See [`VmHost::privileges`](unibody_client::vm_host::VmHost::privileges). All fields are named, so that a new one does not
    /// compile until it is judged.
    pub(super) fn privileges(&self) -> Vec<String> {
        let VmSpec {
            serial_log,
            publish,
            boot,
            networks,
            name: _,
            vcpus: _,
            cpu: _,
            memory: _,
            accelerator: _,
            vmm: _,
            ha: _,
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
        } = boot;
        let Firmware {
            cloud_hypervisor,
            qemu,
        } = firmware.clone().unwrap_or_default();
        let kernel = kernel.clone().filter(|path| path.as_os_str() != BUILT_IN);
        let files = [
            ("serial_log", serial_log),
            ("kernel", &kernel),
            ("initramfs", initramfs),
            ("firmware", &cloud_hypervisor),
            ("firmware", &qemu),
        ];
        let mut all: Vec<_> = files
            .iter()
            .filter_map(|(key, path)| Some(format!("{key} = {:?}", path.as_ref()?)))
            .collect();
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
            addresses: _,
            allow: _,
        } in networks
        {
            // It opens code of the kernel to the guest.
            all.extend(vhost.then(|| "vhost = true".to_owned()));
            all.extend((!tap.is_empty()).then(|| format!("tap = {tap:?}")));
            all.extend(
                mac.iter()
                    .map(|mac| format!("mac = {mac:?} in {}", network.as_ref().unwrap_or(tap))),
            );
        }
        all
    }

    /// What the VM needs, and the definition as JSON.
    pub(super) fn to_json(&self) -> Result<(VmNeeds, String), String> {
        let spec = &self.spec;
        let nic = |nic: &NetworkSpec| {
            Ok(NicNeed {
                link: match &nic.network {
                    Some(network) => NicLink::Network(network.clone()),
                    None => NicLink::Tap(nic.tap.clone()),
                },
                mac: nic.mac.as_deref().map(str::to_ascii_lowercase),
                filter: Filter::parse(&nic.addresses, nic.allow.as_deref())?,
            })
        };
        let has_mtu = spec.networks.iter().any(|nic| nic.mtu.is_some());
        // Nodes with format 6 have no cloud-init, and boot only a kernel or a firmware that the definition names.
        let has_new_boot =
            spec.cloud_init.is_some() || spec.boot.kernel.is_none() && spec.boot.firmware.is_none();
        let rules = VmRules {
            nodes: spec.nodes.clone(),
            apart: spec.apart.clone(),
            order: spec.order,
            stays: !spec.balance,
        };
        let is_filtered = |nic: &NetworkSpec| !nic.addresses.is_empty() || nic.allow.is_some();
        let formats = [
            (
                FORMAT_WITH_FILTERS,
                spec.free_page_reporting || spec.networks.iter().any(|nic| nic.vhost || is_filtered(nic)),
            ),
            (
                FORMAT_WITH_MIGRATION,
                spec.cpu.is_some() || rules != VmRules::default(),
            ),
            (
                FORMAT_WITH_NETWORKS,
                spec.cluster_key().is_some() || !spec.ha || spec.display || has_mtu || has_new_boot,
            ),
        ];
        let format = formats.into_iter().find(|(_, is_needed)| *is_needed);
        let needs = VmNeeds {
            name: spec.name.clone(),
            memory: spec.memory.0,
            volumes: spec.volume_names().cloned().collect(),
            nics: spec.networks.iter().map(nic).collect::<Result<_, String>>()?,
            publish: spec.publish.iter().map(|port| (port.node, port.guest)).collect(),
            ha: spec.ha,
            format: format.map_or(FORMAT_OLDEST, |(format, _)| format),
            rules,
        };
        let text = serde_json::to_string(self).map_err(|error| error.to_string())?;
        Ok((needs, text))
    }
}

/// The specification in a definition as the API returns it. Its volumes have no sockets.
pub fn spec_of(definition: &serde_json::Value) -> anyhow::Result<VmSpec> {
    let Definition { vmm, mut spec } = Definition::deserialize(definition)
        .context("the VM's definition can not be read: use the version of the program that the nodes run")?;
    spec.volumes.iter_mut().for_each(|volume| volume.socket.clear());
    Ok(VmSpec { vmm, ..spec })
}

/// Reads a definition from a file. Returns the VM's name, and the text with the chosen VMM in it, which nodes of all
/// versions understand. Errors name the file and the line.
pub fn definition(path: &Path, vmm: Option<VmmKind>) -> anyhow::Result<(String, String)> {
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

/// See [`VmHost::check`](unibody_client::vm_host::VmHost::check).
pub(crate) fn check(text: &str) -> Result<(VmNeeds, String), String> {
    let mut spec = VmSpec::parse_unplaced(text).map_err(|error| text::chain(&error))?;
    let vmm = spec.vmm.take();
    Definition { vmm, spec }.to_json()
}
