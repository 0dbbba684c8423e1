//! The taps with which each VM was started. The definition of a VM may change while it runs, and the VM outlives the
//! node's process, so they are kept in `taps/NAME` in the node's directory. The files need not survive a loss of power,
//! since the VMs and the devices do not either.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use unibody_state::{Link, Mac, Vm, is_name, legacy_nics};

use super::plan::Owner;

/// Identifies this boot of the machine.
static BOOT: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());

/// The addresses of a guest in a NAT network.
pub(crate) type Binding = (Mac, std::net::Ipv4Addr);

/// For each tap, the addresses with which a VM was started on the node in this directory.
pub(crate) fn bindings(node_dir: &Path, vm: &str) -> Vec<Option<Binding>> {
    let record = RecordDir::new(node_dir).read(vm);
    record
        .iter()
        .flat_map(|record| &record.taps)
        .map(|tap| tap.guest)
        .collect()
}

/// For each tap, the MAC with which a VM was started. Unlike bindings, MACs are also known in bridged networks.
pub(crate) fn macs(node_dir: &Path, vm: &str) -> Vec<Option<Mac>> {
    let record = RecordDir::new(node_dir).read(vm);
    record
        .iter()
        .flat_map(|record| &record.taps)
        .map(Tap::mac)
        .collect()
}

/// A tap of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tap {
    pub(super) name: String,
    /// The network, unless the tap is the operator's.
    pub(super) network: Option<String>,
    /// The guest's addresses in a NAT network. Older programs have recorded none.
    #[serde(default)]
    pub(super) guest: Option<Binding>,
    /// The guest's MAC in any network. Older programs have recorded none.
    #[serde(default)]
    mac: Option<Mac>,
}

impl Tap {
    pub(super) fn mac(&self) -> Option<Mac> {
        self.mac.or(self.guest.map(|(mac, _)| mac))
    }
}

/// The taps of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The placement for which the VM was started.
    pub(super) epoch: u32,
    pub(super) taps: Vec<Tap>,
    /// The boot of the machine in which the VM was started.
    pub(super) boot: String,
}

impl Record {
    /// The taps for the present definition and placement of a VM.
    pub(super) fn new(owner: &Owner, name: &str, vm: &Vm) -> Self {
        let nics = match vm.nics.is_empty() {
            true => legacy_nics(&vm.spec.definition),
            false => vm.nics.clone(),
        };
        let taps = nics.into_iter().enumerate().map(|(index, nic)| match nic.link {
            Link::Tap(name) => Tap {
                name,
                network: None,
                guest: None,
                mac: None,
            },
            Link::Network(network) => Tap {
                name: owner.tap(name, vm.epoch, index),
                network: Some(network),
                guest: nic.mac.zip(nic.address),
                mac: nic.mac,
            },
        });
        Record {
            epoch: vm.epoch,
            taps: taps.collect(),
            boot: BOOT.clone(),
        }
    }

    /// Whether the node makes one of the taps.
    pub(super) fn has_networks(&self) -> bool {
        self.taps.iter().any(|tap| tap.network.is_some())
    }

    /// Whether every name can be put into a command or a rule as it is.
    pub(super) fn is_valid(&self) -> bool {
        let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        self.taps
            .iter()
            .all(|tap| (1..=15).contains(&tap.name.len()) && tap.name.chars().all(fits))
    }
}

/// The records by the names of their VMs.
pub(super) type Records = BTreeMap<String, Record>;

/// The directory with the records. It exists as long as the node may have devices or rules in the kernel.
pub(super) struct RecordDir(PathBuf);

impl RecordDir {
    pub(super) fn new(node_dir: &Path) -> Self {
        RecordDir(node_dir.join("taps"))
    }

    /// The readable records of this boot, or `None` if the directory does not exist. Those of earlier boots are deleted.
    pub(super) fn load(&self) -> Option<Records> {
        let read = |entry: fs::DirEntry| {
            let name = entry
                .file_name()
                .into_string()
                .ok()
                .filter(|name| is_name(name))?;
            self.read(&name).map(|record| (name, record))
        };
        Some(fs::read_dir(&self.0).ok()?.flatten().filter_map(read).collect())
    }

    fn read(&self, name: &str) -> Option<Record> {
        let record: Record = serde_json::from_slice(&fs::read(self.0.join(name)).ok()?).ok()?;
        if record.boot != *BOOT {
            self.delete(name);
            return None;
        }
        record.is_valid().then_some(record)
    }

    pub(super) fn save(&self, name: &str, record: &Record) -> Result<(), String> {
        let path = self.0.join(name);
        let saved = fs::create_dir_all(&self.0).and_then(|()| fs::write(&path, serde_json::to_vec(record)?));
        saved.map_err(|error| format!("{} can not be written: {error}", path.display()))
    }

    /// Deletes a record. If that fails, the next process finds that the VM does not run, and tries again.
    pub(super) fn delete(&self, name: &str) {
        fs::remove_file(self.0.join(name)).ok();
    }

    pub(super) fn delete_all(&self) {
        fs::remove_dir_all(&self.0).ok();
    }
}
