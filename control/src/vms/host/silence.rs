//! Wakes the VMMs that have not noticed a restart of the node. Their disks would hang for good.
//!
//! Such a VMM connects to a volume's new socket, and then sends nothing. Neither does one whose guest has no driver for the disk, so
//! each VMM is woken only once.

use std::collections::{BTreeMap, BTreeSet};

use unibody_client::text::chain;
use unibody_vmm_adapter::{VmSpec, VmState};

use super::{Host, lock};

/// The VMs that had a silent disk at the last listing, each with whether it was woken.
pub(super) type Silences = BTreeMap<String, bool>;

impl Host {
    /// The volumes whose client has connected, and has said nothing yet.
    pub(super) fn silent_volumes(&self) -> BTreeSet<String> {
        self.node
            .volumes
            .get()
            .map(|volumes| volumes.silent())
            .unwrap_or_default()
    }

    /// Wakes a VMM that has one of the `silent` volumes for the second time, and adds it to `found`. Returns its trouble.
    pub(super) fn wake(
        &self,
        (state, spec): (&VmState, &VmSpec),
        silent: &BTreeSet<String>,
        found: &mut Silences,
    ) -> Option<String> {
        let name = &spec.name;
        let disk = &spec.virtio_disks().find(|disk| silent.contains(&disk.name))?.name;
        let before = lock(&self.listed).silences.get(name).copied();
        let is_woken = found.entry(name.clone()).or_insert(before == Some(true));
        let is_busy =
            self.services.is_starting(name) || self.is_moving(name) || lock(&self.paused).contains(name);
        // A VMM that has only just connected is silent for a moment, too.
        if before != Some(false) || is_busy {
            return None;
        }
        let vmm = state.vmm.clone().adapter(self.root.clone());
        let woken = self
            .services
            .check_disks(name)
            .and_then(|()| Ok(vmm.restart_disks(name)?));
        *is_woken = matches!(woken, Ok(true));
        let why = chain(&*woken.err()?);
        let text = format!(
            "the disk {disk} of VM {name} may hang ({why}): run `unibody vm pause {name}`, and `unibody vm resume {name}`"
        );
        if lock(&self.listed).troubles.get(name) != Some(&text) {
            self.node.record(name, text.clone());
        }
        Some(text)
    }
}
