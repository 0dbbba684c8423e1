//! Works out the new control state from what all machines offer. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::VolumeId;
use unibody_state::{Disk, Kinship, NodeId, Rescue, RescuedVolume, Secret, State, VolumeCondition};

use super::survey::{Offer, OfferedDisk};
use crate::raft::rescue::Stored;
use crate::random::{draw, random};
use crate::unprotected::some_of;

/// The machines that take part, by address.
pub(super) type Offers = BTreeMap<String, Arc<Offer>>;

/// What a rescue brings back.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The address of each node that goes on.
    pub nodes: BTreeMap<String, String>,
    /// The volumes.
    pub volumes: BTreeMap<String, RescuedVolume>,
    /// The VMs.
    pub vms: Vec<String>,
    /// What is missing, and what to do about it.
    pub notes: Vec<String>,
}

/// Why there is no plan.
#[derive(Debug)]
pub(super) enum Unready {
    /// Another machine may change that.
    Waits(String),
    Refused(String),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) state: State,
    /// For each machine, [`Offer::run`] and its node.
    pub(super) machines: BTreeMap<String, (u64, NodeId)>,
    pub(super) report: Report,
}

/// Each disk with its name in messages.
type Disks<'a> = BTreeMap<Disk, (String, &'a OfferedDisk)>;

fn all_disks(offers: &Offers) -> Result<Disks<'_>, Unready> {
    let mut all = Disks::new();
    for (address, offer) in offers {
        for (disk, offered) in &offer.disks {
            let name = if offers.len() > 1 {
                format!("{} at {address}", offered.spec)
            } else {
                offered.spec.clone()
            };
            if let Some((twin, _)) = all.insert(*disk, (name.clone(), offered)) {
                return Err(Unready::Refused(format!(
                    "{name} is a copy of {twin}: leave one out, by naming the other disks with --disk"
                )));
            }
        }
    }
    Ok(all)
}

/// The state with the most changes, and the disks whose ledgers have others.
fn newest<'a>(offers: &'a Offers, disks: &Disks<'_>) -> Result<(&'a State, Option<String>), Unready> {
    let ahead_of = |state: &State| {
        let is_ahead = |disk: &OfferedDisk| {
            disk.ledger
                .is_some_and(|found| state.recovery.kinship(found) != Kinship::Past)
        };
        some_of(
            disks
                .values()
                .filter(|(_, disk)| is_ahead(disk))
                .map(|(name, _)| name),
        )
    };
    let ledger = offers
        .values()
        .filter_map(|offer| offer.ledger.as_ref())
        .max_by_key(|state| state.recovery.revision());
    // A directory with more rescues than any ledger is from a rescue that was broken off, and has nothing new.
    let rescues = |state: &State| state.recovery.revision().rescues;
    let directories = offers.values().filter_map(|offer| offer.directory.as_ref());
    let directory = directories
        .filter(|Stored { state, .. }| {
            ledger.is_none_or(|ledger| rescues(ledger) == rescues(state)) && ahead_of(state).is_none()
        })
        .max_by_key(|stored| (rescues(&stored.state), stored.term, stored.requests));
    // If the disks know more than the tail of a log, the cluster has gone on without it.
    let explains_disks = |state: &&State| {
        disks
            .values()
            .all(|(_, disk)| disk.found.contents.hold(state, state).is_none())
    };
    let state = directory
        .map(|stored| {
            stored
                .with_tail
                .as_ref()
                .filter(explains_disks)
                .unwrap_or(&stored.state)
        })
        .or(ledger);
    let state = state.ok_or_else(|| {
        Unready::Waits("No disk has an intact ledger so far. Waiting for other machines.".into())
    })?;
    Ok((state, ahead_of(state)))
}

/// Checks that the operator has given up each absent disk. Returns a note about each.
fn absent(state: &State, disks: &Disks<'_>, without: &[String]) -> Result<Vec<String>, Unready> {
    let is_known = |name: &String| {
        state.nodes.values().any(|node| node.name == *name)
            || state.disks.keys().any(|disk| disk.to_string() == *name)
    };
    if let Some(name) = without.iter().find(|name| !is_known(name)) {
        return Err(Unready::Refused(format!(
            "--without {name}: there is no such node or disk. Leave the flag out to see what is missing"
        )));
    }
    let (mut awaited, mut notes) = (BTreeSet::new(), Vec::new());
    for (disk, record) in state
        .disks
        .iter()
        .filter(|(disk, _)| !disks.contains_key(disk) && !state.is_emptied(disk.0))
    {
        let node = state.nodes.get(&record.node).map(|node| &node.name);
        if !without.contains(&disk.to_string()) && !node.is_some_and(|node| without.contains(node)) {
            let has_others = disks.keys().any(|other| {
                state
                    .disks
                    .get(other)
                    .is_some_and(|other| other.node == record.node)
            });
            awaited.insert(
                node.filter(|_| !has_others)
                    .cloned()
                    .unwrap_or_else(|| disk.to_string()),
            );
        }
        let (of, command) = node.map_or((String::new(), "replace"), |node| {
            (format!(" of node {node}"), "remove")
        });
        notes.push(format!("disk {disk}{of} is absent. Later writes that only it has are given up. Add it again, or use `unibody disk {command}`"));
    }
    let (names, how) = (
        Vec::from_iter(awaited),
        if state.nodes.is_empty() {
            "Name them with --disk"
        } else {
            "Run this command on each machine"
        },
    );
    match names.is_empty() {
        true => Ok(notes),
        false => Err(Unready::Waits(format!(
            "Nodes or disks are missing: {}. {how}. If they are lost and switched off, add --without {}",
            names.join(", "),
            names.join(",")
        ))),
    }
}

/// What is unusual about the disks that are there.
fn disk_notes(state: &State, disks: &Disks<'_>) -> Vec<String> {
    let (mut notes, mut later) = (Vec::new(), BTreeSet::<VolumeId>::new());
    for (disk, (name, offered)) in disks {
        let Some(record) = state.disks.get(disk) else {
            notes.push(format!("{name} is not a disk of this cluster, and is left alone"));
            continue;
        };
        if offered.found.position < record.position {
            notes.push(format!(
                "{name} is an older copy of the disk, or damaged, and counts as absent"
            ));
        }
        if offered.is_cut
            && offered
                .ledger
                .is_none_or(|found| found >= state.recovery.revision())
        {
            notes.push(format!(
                "the ledger of {name} is damaged, or was being written. It may have had later changes"
            ));
        }
        let volumes = offered
            .found
            .contents
            .replicas
            .iter()
            .map(|(chunk, _)| chunk.key.volume);
        later.extend(volumes.filter(|volume| state.is_later(*volume)));
    }
    notes.extend((!later.is_empty()).then(|| {
        format!(
            "{} volumes are newer than all ledgers. They are not served, and their data stays on the disks",
            later.len()
        )
    }));
    notes
}

impl Plan {
    pub(super) fn new(offers: &Offers, without: &[String], force: bool) -> Result<Self, Unready> {
        let disks = all_disks(offers)?;
        let (old, diverged) = newest(offers, &disks)?;
        if let Some(names) = diverged.as_ref().filter(|_| !force) {
            return Err(Unready::Refused(format!(
                "the ledgers have diverged: {names} went on with another control state than the other disks. Name the disks of one side with --disk, or add --force on all machines to keep all disks with the state that has the most changes"
            )));
        }
        let mut notes = absent(old, &disks, without)?;
        notes.extend(disk_notes(old, &disks));
        let mut directories = offers.values().filter_map(|offer| offer.directory.as_ref());
        if directories.any(|Stored { state, .. }| {
            old.recovery.kinship(state.recovery.revision()) == Kinship::Ahead && state.recovery.key.is_some()
        }) {
            notes.push("a node has run on with an outdated directory. What was created or defined since then is given up".into());
        }
        let (mut machines, mut nodes) = (BTreeMap::new(), BTreeMap::new());
        for (address, offer) in offers.iter().filter(|_| !old.nodes.is_empty()) {
            let node = offer.nodes(old).into_iter().find(|node| !nodes.contains_key(node)).ok_or_else(|| {
                Unready::Refused(format!("the machine at {address} has the disks of no further node: put the disks of each node into one machine"))
            })?;
            nodes.insert(node, address.clone());
            machines.insert(address.clone(), (offer.run, node));
        }
        let lost = old.nodes.iter().filter(|(node, _)| !nodes.contains_key(node));
        notes.extend(some_of(lost.map(|(_, node)| &node.name)).map(|names| {
            format!("these nodes are locked out, and must stay off until they join as new ones: {names}")
        }));
        let rescue = Rescue {
            disks: disks
                .iter()
                .map(|(disk, (_, offered))| (*disk, &offered.found))
                .collect(),
            nodes,
            secret: Secret(draw()),
            random: random(),
        };
        let failed = |why: String| {
            Unready::Refused(format!(
                "the control state can not be rescued: {why}. Nothing was changed"
            ))
        };
        let (state, mut volumes) = old
            .clone()
            .rescued(&rescue)
            .map_err(|why| failed(why.to_string()))?;
        if let Err(why) = state.check() {
            // Nodes keep running with a broken invariant, so the rescue fails only if the old state had passed the check.
            old.check().err().ok_or_else(|| failed(why.clone()))?;
            notes.push(format!("the control state has a flaw: {why}"));
        }
        for volume in volumes.values_mut().filter(|_| diverged.is_some()) {
            volume.condition = volume.condition.max(VolumeCondition::PerhapsBehind);
        }
        let report = Report {
            nodes: rescue
                .nodes
                .into_iter()
                .map(|(node, address)| (state.nodes[&node].name.clone(), address))
                .collect(),
            volumes,
            vms: state.vms.keys().cloned().collect(),
            notes,
        };
        Ok(Plan {
            state,
            machines,
            report,
        })
    }
}
