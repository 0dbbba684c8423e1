//! What the node that owns some volumes does for a snapshot or a restore: it cuts them, and commits the cuts.

use std::time::{Duration, Instant};

use unibody_client::api::{Cause, Problem};
use unibody_dataplane::ids::{Generation, Version, VolumeId, VolumeIndex};
use unibody_dataplane::plane::{CutError, Cutter, Plane};
use unibody_state::{Command, Named, Part, Point, Purpose, Refused, SnapshotCommand};

use crate::random::random;
use crate::vm_host::Quiesced;

/// How long the writes before a cut may take to become durable.
const STABLE_TIMEOUT: Duration = Duration::from_secs(20);
/// So often a cut is made if the VM's TPM or UEFI variables have changed since they were saved. A guest that never stops
/// changing them must not prevent its backups.
const ATTEMPTS: u32 = 5;
/// No cut is repeated after this time. Each attempt freezes the guest again, and all must end within the timeout of the request.
const PATIENCE: Duration = Duration::from_secs(10);

/// The answer if another attempt may succeed in a moment.
pub(crate) fn changing_owner() -> Problem {
    Cause::NotServed.because("a volume is being attached or detached: try again")
}

/// A snapshot or restore that the owner's node has accepted.
pub(crate) struct Cutting {
    cutter: Cutter,
    /// The volumes, and the generations in which the node owns them.
    volumes: Vec<(Named, u32)>,
    purpose: Purpose,
    /// The time by the clocks of other nodes, seconds since 1970. If this node's clock is behind, its snapshot would end early.
    not_before: Option<u64>,
}

impl Cutting {
    /// `owned`: the volumes, each with its index and generation on this node.
    pub(crate) fn new(plane: &Plane, owned: Vec<(Named, VolumeIndex, u32)>, purpose: Purpose) -> Self {
        Cutting {
            cutter: plane.cutter(owned.iter().map(|(named, index, _)| (*index, VolumeId(named.id)))),
            volumes: owned
                .into_iter()
                .map(|(named, _, generation)| (named, generation))
                .collect(),
            purpose,
            not_before: None,
        }
    }

    pub(crate) fn not_before(self, not_before: Option<u64>) -> Self {
        Cutting { not_before, ..self }
    }

    /// Cuts the volumes and has the command committed. `commit` fails if the outcome is not known. The call blocks.
    pub(crate) fn run(
        self,
        commit: impl FnOnce(Command) -> Result<Result<(), Refused>, String>,
    ) -> Result<(), Problem> {
        self.run_with(|| None, commit)
    }

    fn cut(
        &self,
        quiesce: impl Fn() -> Option<Box<dyn Quiesced>>,
        patience: Duration,
    ) -> Result<Vec<Version>, Problem> {
        let (mut attempts, start) = (0, Instant::now());
        loop {
            attempts += 1;
            let (guest, mut has_changed) = (quiesce(), false);
            let is_last = attempts == ATTEMPTS || start.elapsed() >= patience;
            let cut = self.cutter.cut_and(STABLE_TIMEOUT, || {
                has_changed = guest.is_some_and(|guest| guest.has_changed(is_last))
            });
            let (versions, pause) = cut.map_err(|error| match error {
                CutError::NotServed => changing_owner(),
                CutError::NotStable => format!("the current state cannot be kept, because {error}").into(),
            })?;
            tracing::debug!("a snapshot has held requests back for {} µs", pause.as_micros());
            if !has_changed || is_last {
                return Ok(versions);
            }
            self.cutter.withdraw(&versions);
        }
    }

    /// Like `run`, for the volumes of a running VM, which `quiesce` prepares.
    pub(crate) fn run_with(
        self,
        quiesce: impl Fn() -> Option<Box<dyn Quiesced>>,
        commit: impl FnOnce(Command) -> Result<Result<(), Refused>, String>,
    ) -> Result<(), Problem> {
        let versions = match self.purpose.needs_cut() {
            true => self.cut(quiesce, PATIENCE)?,
            false => self
                .volumes
                .iter()
                .map(|&(_, generation)| Version::new(Generation(generation), 0))
                .collect(),
        };
        let part = |((volume, _), version): ((Named, u32), &Version)| Part {
            volume,
            version: Point(version.0),
        };
        let command = SnapshotCommand::Cut {
            purpose: self.purpose,
            parts: self.volumes.into_iter().zip(&versions).map(part).collect(),
            time: crate::clock::Time::now().latest.max(self.not_before.unwrap_or(0)),
            random: random(),
        };
        commit(Command::Snapshots(command))?.map_err(|refused| {
            self.cutter.withdraw(&versions);
            match refused {
                Refused::Overtaken { .. } => changing_owner(),
                refused => Problem::refused(&refused),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use unibody_state::Keep;

    use super::*;

    /// A guest that always changes its TPM. It reports whether each attempt was the last.
    struct Restless(Sender<bool>);

    impl Quiesced for Restless {
        fn has_changed(&self, is_last: bool) -> bool {
            self.0.send(is_last).is_ok()
        }
    }

    #[test]
    fn a_guest_that_keeps_changing_its_tpm_is_frozen_five_times_or_until_the_time_is_up() {
        let (name, keep) = ("s".into(), Keep::Forever);
        let (plane, _events) = Plane::start(&[]).unwrap();
        let cutting = Cutting::new(&plane, Vec::new(), Purpose::Take { name, keep });
        let attempts = |patience| {
            let (sender, reports) = channel();
            cutting
                .cut(|| Some(Box::new(Restless(sender.clone()))), patience)
                .unwrap();
            Vec::from_iter(reports.try_iter())
        };
        assert_eq!(attempts(Duration::MAX), [false, false, false, false, true]);
        assert_eq!(attempts(Duration::ZERO), [true]);
    }
}
