//! Reads the disks and the directory of this machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_client::text::chain;
use unibody_dataplane::disk::spec::DiskSpec;
use unibody_state::{Disk, FoundDisk, Keys, NodeId, Revision, State};

use super::{Operator, Options};
use crate::disks::{DiskError, Peeked, peek};
use crate::ledger::RecoveryKey;
use crate::raft::rescue::Stored;
use crate::raft::{self, StoreError};
use crate::state_store::StateStore;
use crate::state_store::file::{self, FileStore, OpenError};

/// The file in which a survivor leaves its keys for the other machines.
pub(super) const KEY_FILE: &str = "recovery-key";

/// A disk of a machine.
#[derive(Serialize, Deserialize)]
pub(super) struct OfferedDisk {
    /// As for `--disk`.
    pub(super) spec: String,
    pub(super) found: FoundDisk,
    /// The revision of its ledger, if it has one.
    pub(super) ledger: Option<Revision>,
    /// The ledger is damaged after that.
    pub(super) is_cut: bool,
}

/// What a machine tells the others.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Offer {
    /// Identifies the process.
    pub(super) run: u64,
    pub(super) disks: BTreeMap<Disk, OfferedDisk>,
    /// The state in its newest ledger.
    pub(super) ledger: Option<State>,
    /// The state in its directory.
    pub(super) directory: Option<Stored>,
}

impl Offer {
    pub(super) fn state(&self) -> Option<&State> {
        self.ledger
            .as_ref()
            .or(self.directory.as_ref().map(|Stored { state, .. }| state))
    }

    /// The nodes whose disks it has, the one with most first.
    pub(super) fn nodes(&self, state: &State) -> Vec<NodeId> {
        let all = Vec::from_iter(
            self.disks
                .keys()
                .filter_map(|disk| Some(state.disks.get(disk)?.node)),
        );
        let mut nodes = all.clone();
        nodes.sort_by_key(|node| {
            (
                std::cmp::Reverse(all.iter().filter(|other| *other == node).count()),
                *node,
            )
        });
        nodes.dedup();
        nodes
    }
}

/// All that this machine has found.
pub(super) struct Survey {
    pub(super) key: RecoveryKey,
    pub(super) offer: Arc<Offer>,
}

/// Reads disks side by side.
fn peek_all<'a>(
    specs: &[&'a DiskSpec],
    key: &RecoveryKey,
) -> Vec<(&'a DiskSpec, Result<Option<Peeked>, DiskError>)> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(
            specs
                .iter()
                .map(|&spec| scope.spawn(move || (spec, peek(spec, key)))),
        );
        threads
            .into_iter()
            .map(|thread| thread.join().expect("reading a disk does not panic"))
            .collect()
    })
}

/// The places where rescues keep the files that they replace, oldest first.
pub(super) fn kept_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (1..).map(|number| dir.join(format!("before-rescue-{number}")))
}

/// See [`Offer::directory`].
fn directory(dir: &Path, operator: &dyn Operator) -> Result<Option<Stored>, String> {
    let found = if dir.join(raft::FILE).exists() {
        raft::rescue::read(dir).map_err(|why| matches!(why, StoreError::InUse(_)))
    } else if dir.join(file::FILES[0]).exists() {
        let opened = FileStore::open(Some(dir)).map_err(|why| matches!(why, OpenError::InUse(_)));
        opened.map(|store| Stored {
            term: 0,
            requests: 1,
            state: State::clone(&store.view().state),
            with_tail: None,
        })
    } else {
        return Ok(None);
    };
    match found {
        // A rescue has made this store, and was broken off. The one before it may be newer than all ledgers.
        Ok(new @ Stored { requests: 0, .. }) => {
            let kept = kept_in(dir)
                .take_while(|kept| kept.exists())
                .filter(|kept| kept.join(raft::FILE).exists());
            let used = kept
                .filter_map(|kept| raft::rescue::read(&kept).ok())
                .filter(|kept| kept.requests > 0);
            Ok(used.last().or(Some(new)))
        }
        Ok(found) => Ok(Some(found)),
        Err(true) => Err("the node still runs here: stop it first, with `systemctl stop unibody`".into()),
        Err(false) => {
            operator.tell(&format!(
                "The control state in {} can not be read, and is left out.",
                dir.display()
            ));
            Ok(None)
        }
    }
}

const LEAVE_OUT: &str = "Nothing was changed. To go on without this disk, name the others with --disk";

impl Survey {
    pub(super) fn read(options: &Options, operator: &dyn Operator) -> Result<Self, String> {
        let mut offer = Offer {
            run: crate::random::random() as u64,
            directory: directory(&options.dir, operator)?,
            ..Offer::default()
        };
        let own = offer
            .directory
            .as_ref()
            .map(|Stored { state, .. }| RecoveryKey(state.keys.disks.clone()));
        let key = options.key.clone().or(own.filter(|key| !key.0.is_empty()));
        let key = key.ok_or("this machine has no keys: name the file of the recovery key with --key")?;
        let site = Keys {
            disks: key.0.clone(),
            ..Keys::default()
        }
        .site();
        let foreign = offer
            .directory
            .take_if(|Stored { state, .. }| state.keys.site() != site);

        let mut ledgers = Vec::new();
        for (spec, peeked) in peek_all(&Vec::from_iter(options.disks.iter().chain(&options.found)), &key) {
            match peeked {
                Ok(None) => {}
                Ok(Some(Peeked { disk, found, ledger })) => {
                    let last = ledger.summary().last;
                    if last
                        .as_ref()
                        .is_some_and(|last| Some(&last.site) != site.as_ref())
                    {
                        return Err(format!(
                            "{spec} and the recovery key are of different clusters. {LEAVE_OUT}"
                        ));
                    }
                    let revision = last.map(|last| last.revision);
                    let new = OfferedDisk {
                        spec: spec.to_string(),
                        found,
                        ledger: revision,
                        is_cut: ledger.is_cut,
                    };
                    if let Some(twin) = offer.disks.insert(disk, new) {
                        return Err(format!("{spec} is a copy of {}. {LEAVE_OUT}", twin.spec));
                    }
                    ledgers.push((revision, spec, ledger));
                }
                Err(error)
                    if matches!(error, DiskError::Locked { .. })
                        || error.is_in_use()
                        || options.disks.contains(spec) =>
                {
                    return Err(format!("{}. {LEAVE_OUT}", chain(&error)));
                }
                Err(error) => operator.tell(&format!("A disk is left out: {}.", chain(&error))),
            }
        }
        if let Some((_, spec, ledger)) = ledgers.iter().max_by_key(|(revision, ..)| *revision) {
            offer.ledger = ledger
                .state(&key)
                .map_err(|why| format!("the ledger of {spec} {why}. Nothing was changed"))?;
        }
        // An empty cluster that was set up by mistake may be replaced, and so may an old state of these disks.
        if foreign.is_some_and(|Stored { state, .. }| {
            !state.volumes.is_empty() && !offer.disks.keys().any(|disk| state.disks.contains_key(disk))
        }) {
            return Err(format!(
                "the node in {} and the recovery key are of different clusters: check --key and --dir",
                options.dir.display()
            ));
        }
        if offer.disks.is_empty() {
            return Err("no data disk was found: name each with --disk. A machine without one joins again after the rescue".into());
        }
        for disk in offer
            .disks
            .values()
            .filter(|disk| disk.ledger.is_none() && disk.is_cut)
        {
            operator.tell(&format!(
                "The ledger of {} is damaged. Its data can be used with the ledger of another disk.",
                disk.spec
            ));
        }
        if options.key.is_none() && offer.state().is_some_and(|state| state.nodes.len() > 1) {
            let file = options.dir.join(KEY_FILE);
            crate::durable::replace(&file, format!("{key}\n").as_bytes())
                .map_err(|why| format!("{}: {why}", file.display()))?;
            operator.tell(&format!(
                "Machines that have lost their directories need --key with a copy of {}.",
                file.display()
            ));
        }
        Ok(Survey {
            key,
            offer: offer.into(),
        })
    }
}
