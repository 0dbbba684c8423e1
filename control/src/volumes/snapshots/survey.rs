//! What the disks' indexes say about a volume: the records of each epoch, and where two snapshots differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_client::snapshots::{CHANGE_BYTES, Survey};
use unibody_dataplane::code::is_column;
use unibody_dataplane::columns::Columns;
use unibody_dataplane::ids::{REGION, REGIONS_PER_CHUNK, VolumeId};
use unibody_dataplane::plane::Inspector;
use unibody_dataplane::store::EpochUsage;
use unibody_state::{Disk, Named, Point, ReplicaState, Retained, State, Volume};

use crate::volumes::Site;

/// The answer of a node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Surveyed {
    /// Epoch, next newer epoch, number of records.
    records: Vec<(Point, Point, u64)>,
    changes: Vec<(Disk, Vec<Differing>)>,
    #[serde(default)]
    columns: Vec<(Disk, Vec<Differing>)>,
}

/// Chunk, incarnation, and the regions that differ.
type Differing = (u32, u32, u64);

/// The regions that differ, by chunk or column, disk and incarnation.
type Found = BTreeMap<(u32, Disk, u32), u64>;

impl Surveyed {
    /// Answers a question. The answer is empty if the node's state does not have the versions. The call blocks.
    pub(crate) fn of(survey: &Survey, state: &State, disks: &Inspector) -> Surveyed {
        let (mut answer, id) = (Surveyed::default(), VolumeId(survey.volume.id));
        let Some(version) = survey.version else {
            let counts = disks.count_epochs(id).into_iter();
            answer
                .records
                .extend(counts.map(|((epoch, above), count)| (Point(epoch.0), Point(above.0), count)));
            return answer;
        };
        let volume = state
            .volumes
            .get(&survey.volume.name)
            .filter(|volume| volume.id == id.0);
        let history = volume.map(|volume| volume.past.history()).unwrap_or_default();
        if survey
            .since
            .into_iter()
            .chain([version])
            .all(|point| history.retained.contains(&point.version()))
        {
            let epochs = |point: Point| history.epochs(point.version());
            for (disk, found) in disks.find_changes(id, epochs(version), survey.since.map(epochs)) {
                for (list, has_columns) in [(&mut answer.changes, false), (&mut answer.columns, true)] {
                    let found = found
                        .iter()
                        .filter(|(chunk, _)| is_column(chunk.key.layer) == has_columns);
                    list.push((
                        Disk(disk),
                        found
                            .map(|(chunk, regions)| (chunk.key.chunk, chunk.incarnation, *regions))
                            .collect(),
                    ));
                }
            }
        }
        answer
    }
}

/// The records of a volume on all disks. `None` if a node does not answer.
pub(super) fn usage(site: &dyn Site, state: &Arc<State>, volume: &Named) -> Option<EpochUsage> {
    let mut usage = EpochUsage::new();
    for answer in site.survey(
        state,
        &Survey {
            volume: volume.clone(),
            version: None,
            since: None,
        },
    ) {
        for (epoch, above, count) in answer?.records {
            *usage.entry((epoch.version(), above.version())).or_default() += count;
        }
    }
    Some(usage)
}

/// The pieces of [`CHANGE_BYTES`] in which a snapshot may differ from an earlier one, or without that from zeros. All of a
/// chunk counts as changed if none of its in-sync replicas answers.
pub(super) fn changes(
    site: &dyn Site,
    state: &Arc<State>,
    name: &str,
    snapshot: &Retained,
    since: Option<Point>,
) -> BTreeSet<u64> {
    let (mut pieces, mut next) = (BTreeSet::new(), Some((name, snapshot.version)));
    if since.is_some_and(|since| since <= state.volumes[name].verification.distrusted) {
        // What was read from that snapshot may have come from a replica that had diverged.
        pieces = changes(site, state, name, snapshot, None);
    }
    while let Some((name, version)) = next {
        let record = &state.volumes[name];
        let volume = Named {
            name: name.to_owned(),
            id: record.id,
        };
        let survey = Survey {
            volume,
            version: Some(version),
            since,
        };
        let ask = |list: fn(Surveyed) -> Vec<(Disk, Vec<Differing>)>| -> Found {
            let found = site.survey(state, &survey).into_iter().flatten().flat_map(list);
            found
                .flat_map(|(disk, chunks)| {
                    chunks
                        .into_iter()
                        .map(move |(chunk, incarnation, regions)| ((chunk, disk, incarnation), regions))
                })
                .collect()
        };
        // In this order, a record that sinks meanwhile is seen.
        let replicas = ask(|answer| answer.changes);
        let columns = if record.columns.is_empty() {
            Found::new()
        } else {
            ask(|answer| answer.columns)
        };
        let later = site
            .state()
            .ok()
            .and_then(|later| Some(later.volumes.get(name)?.columns.clone()));
        let beneath = |chunk| {
            // Its replicas do not know what they have missed.
            if record
                .salvage
                .withheld
                .get(&chunk)
                .is_some_and(|age| age.latest < version)
            {
                return u64::MAX;
            }
            later.as_ref().map_or(u64::MAX, |later| {
                in_stripes(&record.columns, later, &columns, chunk)
            })
        };
        add_pieces(&mut pieces, record, &replicas, beneath, snapshot.size);
        // Two snapshots of a clone have the same base.
        next = record
            .past
            .base
            .as_ref()
            .filter(|_| since.is_none())
            .map(|origin| (&*origin.volume, origin.version));
    }
    pieces
}

/// The regions of a chunk above stripes that differ: all, unless k whole columns have answered, and the group is still the same.
fn in_stripes(columns: &Columns<Disk>, later: &Columns<Disk>, found: &Found, chunk: u32) -> u64 {
    let in_use = |columns: &Columns<Disk>| columns.group(chunk).filter(|&group| !columns.is_new(group));
    let Some(group) = in_use(columns).or(in_use(later)) else {
        return 0;
    };
    let answers = group.columns().filter_map(|column| {
        let home = columns
            .whole(column)
            .filter(|home| later.whole(column) == Some(home))?;
        found.get(&(column, home.disk, home.incarnation))
    });
    match answers.fold((0, 0), |(count, all), rows| (count + 1, all | rows)) {
        (count, rows) if count >= group.scheme.data() => group.scheme.regions(chunk, rows),
        _ => u64::MAX,
    }
}

fn add_pieces(
    pieces: &mut BTreeSet<u64>,
    volume: &Volume,
    found: &Found,
    beneath: impl Fn(u32) -> u64,
    size: u64,
) {
    let geometry = volume.geometry();
    for (chunk, replicas) in (0..geometry.chunks(size)).zip(&volume.chunks) {
        let in_sync = replicas
            .iter()
            .filter(|replica| replica.state == ReplicaState::InSync && !replica.lost);
        let answers = in_sync.filter_map(|replica| found.get(&(chunk, replica.disk, replica.incarnation)));
        let regions = answers
            .copied()
            .reduce(|all, regions| all | regions)
            .unwrap_or(u64::MAX)
            | beneath(chunk);
        for region in (0..REGIONS_PER_CHUNK as u64).filter(|region| regions >> region & 1 != 0) {
            let offsets =
                (region * REGION as u64..(region + 1) * REGION as u64).step_by(geometry.unit() as usize);
            let addresses = offsets.map(|offset| geometry.address(chunk, offset));
            pieces.extend(
                addresses
                    .filter(|&address| address < size)
                    .map(|address| address / CHANGE_BYTES),
            );
        }
    }
}
