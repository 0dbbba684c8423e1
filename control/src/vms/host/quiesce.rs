//! Prepares a running VM for a snapshot.

use std::sync::Arc;

use unibody_client::definition::Definition;

use super::Host;
use super::agents::{Freeze, Turn};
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
        let wanted = Definition::parse(definition)
            .ok()
            .filter(|definition| runs && definition.spec.freeze);
        let guest = self.spec(name).ok().filter(|spec| spec.agent);
        let how = wanted.zip(guest).map(|(wanted, guest)| Freeze {
            is_windows: guest.machine.windows,
            may_be_full: wanted.spec.freeze_as_full_backup,
        });
        Box::new(Ready {
            _frozen: how.and_then(|how| self.agents.freeze(name, how)),
            files,
        })
    }
}
