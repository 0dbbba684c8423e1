//! What the disks' indexes say about a volume: the records of each epoch, and where two snapshots differ.

use std::collections::BTreeMap;
use std::sync::Arc;

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use unibody_client::snapshots::{CHANGE_BYTES, CHANGE_PART_BYTES, Changes, Survey};
use unibody_dataplane::code::is_column;
use unibody_dataplane::columns::Columns;
use unibody_dataplane::ids::{
    DiskUuid, EXTENT, EXTENTS_PER_CHUNK, EXTENTS_PER_REGION, REGION, REGIONS_PER_CHUNK, VolumeId,
};
use unibody_dataplane::plane::Inspector;
use unibody_dataplane::replica::ChunkRef;
use unibody_dataplane::store::EpochUsage;
use unibody_state::{Disk, Named, Point, ReplicaState, Retained, State, Volume};

use crate::volumes::AnyNode;

/// Limit on the masks for one list of an answer, bytes. It suffices for 8 TiB of regions that differ.
const MASK_BYTES_MAX: usize = 16 << 20;

/// The answer of a node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Surveyed {
    /// Epoch, next newer epoch, number of records.
    records: Vec<(Point, Point, u64)>,
    changes: Regions,
    columns: Regions,
    /// For `changes` and for `columns`, in Base64: the mask of extents of each region that the list names, in its order and
    /// little-endian. Regions beyond the last mask differ as a whole.
    extents: (String, String),
}

/// For each disk: chunk, incarnation, and the regions that differ.
type Regions = Vec<(Disk, Vec<(u32, u32, u64)>)>;

/// The extents of a chunk or column that differ: a mask for each region.
type Extents = [u16; REGIONS_PER_CHUNK];
const NONE: Extents = [0; REGIONS_PER_CHUNK];
const ALL: Extents = [u16::MAX; REGIONS_PER_CHUNK];

/// By chunk or column, disk and incarnation.
type Found = BTreeMap<(u32, Disk, u32), Extents>;

fn union(one: Extents, other: Extents) -> Extents {
    std::array::from_fn(|region| one[region] | other[region])
}

/// Lists the columns or the replicas among what the disks have found.
fn encode(found: &[(DiskUuid, Vec<(ChunkRef, Extents)>)], has_columns: bool) -> (Regions, String) {
    let (mut list, mut masks) = (Regions::new(), Vec::new());
    for (disk, chunks) in found {
        let mut of_disk = Vec::new();
        for (chunk, extents) in chunks
            .iter()
            .filter(|(chunk, _)| is_column(chunk.key.layer) == has_columns)
        {
            let mut regions = 0;
            for (region, mask) in extents.iter().enumerate().filter(|(_, mask)| **mask != 0) {
                regions |= 1 << region;
                masks.extend(mask.to_le_bytes());
            }
            of_disk.push((chunk.key.chunk, chunk.incarnation, regions));
        }
        list.push((Disk(*disk), of_disk));
    }
    masks.truncate(MASK_BYTES_MAX);
    (list, BASE64.encode(&masks))
}

fn decode(list: Regions, masks: &str) -> Found {
    let bytes = BASE64.decode(masks.as_bytes()).unwrap_or_default();
    let mut masks = bytes.as_chunks().0.iter().copied().map(u16::from_le_bytes);
    let mut found = Found::new();
    for (disk, chunks) in list {
        for (chunk, incarnation, regions) in chunks {
            let of_region = |region: usize| match regions >> region & 1 {
                0 => 0,
                _ => masks.next().unwrap_or(u16::MAX),
            };
            found.insert((chunk, disk, incarnation), std::array::from_fn(of_region));
        }
    }
    found
}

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
            let found = disks.find_changes(id, epochs(version), survey.since.map(epochs));
            (answer.changes, answer.extents.0) = encode(&found, false);
            (answer.columns, answer.extents.1) = encode(&found, true);
        }
        answer
    }
}

/// The records of a volume on all disks. `None` if a node does not answer.
pub(super) fn usage(any_node: &dyn AnyNode, state: &Arc<State>, volume: &Named) -> Option<EpochUsage> {
    let mut usage = EpochUsage::new();
    for answer in any_node.survey(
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

/// Where a snapshot may differ from an earlier one, or without that from zeros. All of a chunk counts as changed if none of its
/// in-sync replicas answers.
pub(super) fn changes(
    any_node: &dyn AnyNode,
    state: &Arc<State>,
    name: &str,
    snapshot: &Retained,
    since: Option<Point>,
) -> Changes {
    let size = snapshot.size;
    let (mut parts, mut next) = (BTreeMap::new(), Some((name, snapshot.version)));
    if since.is_some_and(|since| since <= state.volumes[name].verification.distrusted) {
        // What was read from that snapshot may have come from a replica that had diverged.
        let pieces = changes(any_node, state, name, snapshot, None).pieces;
        parts.extend(pieces.into_iter().map(|piece| (piece, u16::MAX)));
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
        let ask = |list: fn(Surveyed) -> Found| -> Found {
            any_node
                .survey(state, &survey)
                .into_iter()
                .flatten()
                .flat_map(list)
                .collect()
        };
        // In this order, a record that sinks meanwhile is seen.
        let replicas = ask(|answer| decode(answer.changes, &answer.extents.0));
        let columns = if record.columns.is_empty() {
            Found::new()
        } else {
            ask(|answer| decode(answer.columns, &answer.extents.1))
        };
        let later = any_node
            .state()
            .ok()
            .and_then(|later| Some(later.volumes.get(name)?.columns.clone()));
        let beneath = |chunk| {
            // The replicas of a withheld chunk do not know which writes they have missed.
            if record
                .salvage
                .withheld
                .get(&chunk)
                .is_some_and(|age| age.latest < version)
            {
                return ALL;
            }
            later
                .as_ref()
                .map_or(ALL, |later| in_stripes(&record.columns, later, &columns, chunk))
        };
        add_parts(&mut parts, record, &replicas, beneath, size);
        // Two snapshots of a clone have the same base.
        next = record
            .past
            .base
            .as_ref()
            .filter(|_| since.is_none())
            .map(|origin| (&*origin.volume, origin.version));
    }
    let (pieces, parts) = parts.into_iter().unzip();
    Changes { size, pieces, parts }
}

/// The extents of a chunk above stripes that differ: all, unless k whole columns have answered, and the group is still the same.
fn in_stripes(columns: &Columns<Disk>, later: &Columns<Disk>, found: &Found, chunk: u32) -> Extents {
    let in_use = |columns: &Columns<Disk>| columns.group(chunk).filter(|&group| !columns.is_new(group));
    let Some(group) = in_use(columns).or(in_use(later)) else {
        return NONE;
    };
    let answers = group.columns().filter_map(|column| {
        let location = columns
            .whole(column)
            .filter(|location| later.whole(column) == Some(location))?;
        found.get(&(column, location.disk, location.incarnation))
    });
    let (count, stripes) = answers.fold((0, NONE), |(count, all), stripes| {
        (count + 1, union(all, *stripes))
    });
    if count < group.scheme.data() {
        return ALL;
    }
    // A stripe counts as a whole, since the column with the extent itself may not have answered.
    let mut extents = NONE;
    if stripes != NONE {
        for extent in 0..EXTENTS_PER_CHUNK {
            let stripe = usize::from(group.scheme.locate(chunk, extent as u16).1);
            let differs = stripes[stripe / EXTENTS_PER_REGION] >> (stripe % EXTENTS_PER_REGION) & 1;
            extents[extent / EXTENTS_PER_REGION] |= differs << (extent % EXTENTS_PER_REGION);
        }
    }
    extents
}

/// Adds what differs in a volume to the masks of its pieces.
fn add_parts(
    parts: &mut BTreeMap<u64, u16>,
    volume: &Volume,
    found: &Found,
    beneath: impl Fn(u32) -> Extents,
    size: u64,
) {
    let geometry = volume.geometry();
    // The number of consecutive extents that lie in one part.
    let run = geometry.unit().min(CHANGE_PART_BYTES) as usize / EXTENT;
    let run_mask = u16::MAX >> (EXTENTS_PER_REGION - run);
    for (chunk, replicas) in (0..geometry.chunks(size)).zip(&volume.chunks) {
        let in_sync = replicas
            .iter()
            .filter(|replica| replica.state == ReplicaState::InSync && !replica.lost);
        let answers = in_sync.filter_map(|replica| found.get(&(chunk, replica.disk, replica.incarnation)));
        let extents = union(answers.copied().reduce(union).unwrap_or(ALL), beneath(chunk));
        for (region, mask) in extents.into_iter().enumerate().filter(|(_, mask)| *mask != 0) {
            for first in (0..EXTENTS_PER_REGION).step_by(run) {
                let address = geometry.address(chunk, (region * REGION + first * EXTENT) as u64);
                if mask >> first & run_mask != 0 && address < size {
                    *parts.entry(address / CHANGE_BYTES).or_default() |=
                        1 << (address % CHANGE_BYTES / CHANGE_PART_BYTES);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_state::fixtures::DISK;

    use super::*;

    #[test]
    fn a_region_without_a_mask_counts_as_changed() {
        let with = |first, last| {
            let mut extents = NONE;
            (extents[1], extents[63]) = (first, last);
            extents
        };
        let found = vec![(crate::fixtures::replica(1), with(0x0102, 0x8000))];
        let (list, masks) = encode(&[(DISK, found)], false);
        let decoded = |masks: &str| decode(list.clone(), masks)[&(0, Disk(DISK), 1)];
        assert_eq!(decoded(&masks), with(0x0102, 0x8000));
        assert_eq!(decoded(&BASE64.encode(&[2, 1])), with(0x0102, u16::MAX));
        assert_eq!(decoded(""), with(u16::MAX, u16::MAX));
    }
}
