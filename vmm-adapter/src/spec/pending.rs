//! Finds the changes of a specification that a running guest has not got.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::VmSpec;

/// The keys that a cluster applies at once, or that the caller compares.
const AT_ONCE: [&str; 13] = [
    "notes",
    "tags",
    "protected",
    "vmm",
    "ha",
    "stay_off",
    "nodes",
    "apart",
    "order",
    "balance",
    "publish",
    "freeze",
    "freeze_as_full_backup",
];

/// The keys that make the hardware, without what a node fills in.
fn hardware(mut spec: VmSpec) -> Map<String, Value> {
    spec.unplace();
    spec.cdroms.sort();
    (spec.machine.slots, spec.machine.generation) = (Vec::new(), None);
    for nic in spec.networks.iter_mut().filter(|nic| nic.network.is_some()) {
        (nic.tap, nic.mtu, nic.addresses, nic.allow) = Default::default();
    }
    let Ok(Value::Object(mut keys)) = serde_json::to_value(spec) else {
        return Map::new();
    };
    keys.retain(|key, _| !AT_ONCE.contains(&key.as_str()));
    keys
}

impl VmSpec {
    /// The keys in which this differs from the specification of the running guest, and that wait for a restart.
    pub fn pending(mut self, running: &VmSpec) -> Vec<String> {
        for (nic, had) in self.networks.iter_mut().zip(&running.networks) {
            if nic
                .mac
                .as_ref()
                .is_none_or(|mac| had.mac.as_ref().is_some_and(|had| had.eq_ignore_ascii_case(mac)))
            {
                nic.mac.clone_from(&had.mac);
            }
        }
        let (wanted, running) = (hardware(self), hardware(running.clone()));
        let keys = BTreeSet::from_iter(wanted.keys().chain(running.keys()));
        keys.into_iter()
            .filter(|key| wanted.get(*key) != running.get(*key))
            .cloned()
            .collect()
    }
}
