//! Prepares a running VM for a snapshot.

use std::sync::Arc;

use unibody_client::definition::Definition;
use unibody_vmm_adapter::freeze_timeout;

use super::Host;
use super::agents::Turn;
use super::saver::{Saver, Stamp};
use crate::vm_host::{Quiesced, VmHost};

struct Ready {
    _frozen: Option<Turn>,
    /// Each file as it was before it was saved.
    files: Vec<(Stamp, Arc<Saver>)>,
}

impl Quiesced for Ready {
    fn has_changed(&self, is_last: bool) -> bool {
        let changed = self.files.iter().find(|(stamp, saver)| *stamp != saver.stamp());
        if is_last && let Some((_, saver)) = changed {
            saver.record_gap("the guest keeps changing it");
        }
        changed.is_some()
    }
}

impl Host {
    pub(super) fn prepare_snapshot(&self, name: &str, definition: &str) -> Box<dyn Quiesced> {
        let runs = self.pid(name).is_some() && self.services.resume(name).is_ok();
        // This may wait for a volume, so it comes before the freeze.
        let files = Vec::from_iter(
            self.services
                .savers(name)
                .into_iter()
                .map(|saver| (saver.stamp(), saver)),
        );
        files.iter().for_each(|(_, saver)| saver.save_for_snapshot());
        let freezes = runs && Definition::parse(definition).is_ok_and(|definition| definition.spec.freeze);
        let guest = self.spec(name).ok().filter(|spec| freezes && spec.agent);
        Box::new(Ready {
            _frozen: guest.and_then(|spec| self.agents.freeze(name, freeze_timeout(spec.machine.windows))),
            files,
        })
    }
}
