//! The least time in which disks and links could carry a rebuild, from each source straight to its target. The real way through
//! the owner is not in it, so a rebuild cannot look better for taking that.

use std::collections::BTreeMap;

use serde::Serialize;
use unibody_dataplane::ids::CHUNK;
use unibody_state::planner::forecast::{self, Part};

/// Shorter rebuilds are mostly their start and their end, seconds.
pub(super) const COPYING_MIN: f64 = 5.0;

/// The way of the drill's own volume from the failure to full redundancy.
#[derive(Serialize)]
pub(super) struct Rebuild {
    pub(super) noticed_s: f64,
    pub(super) decided_s: f64,
    pub(super) copied_s: f64,
    pub(super) bytes: u64,
    pub(super) bound: Option<Bound>,
}

/// The disks of each chunk.
pub(super) type Placement = Vec<Vec<String>>;

/// What was measured of the disks and of the nodes' links.
#[derive(Default)]
pub(super) struct Rates {
    pub(super) parts: forecast::Rates,
    pub(super) node_of: BTreeMap<String, String>,
    pub(super) class_of: BTreeMap<String, String>,
    /// What the certificate calls each disk.
    pub(super) name_of: BTreeMap<String, String>,
    /// Seconds for which each disk was busy during the rebuild. It needs no longer, whatever its rates were before.
    pub(super) busy: BTreeMap<String, f64>,
}

impl Rates {
    /// What the certificate calls a part.
    pub(super) fn name(&self, part: Part<'_>) -> String {
        match part {
            Part::Disk(disk) => format!("disk {}", self.name_of.get(disk).map_or(disk, String::as_str)),
            Part::From(node) => format!("the link from node {node}"),
            Part::To(node) => format!("the link to node {node}"),
            Part::Owner(node) => format!("the reactors of node {node}"),
        }
    }
}

/// What a coded volume adds. Each byte of a column is decoded on the owner's node, from k that are read.
pub(super) struct Coded {
    /// The disks of each group.
    pub(super) before: Placement,
    pub(super) after: Placement,
    pub(super) reads: u32,
    pub(super) owner: String,
    /// All that was rebuilt. The columns are full, and the replicas have the rest.
    pub(super) bytes: u64,
}

/// Each new disk of a chunk or group, with those that have stayed.
fn moves<'a>(
    before: &'a Placement,
    after: &'a Placement,
) -> impl Iterator<Item = (Vec<&'a String>, &'a String)> + Clone {
    before.iter().zip(after).flat_map(|(old, new)| {
        let (sources, targets): (Vec<_>, Vec<_>) = new.iter().partition(|disk| old.contains(disk));
        targets.into_iter().map(move |target| (sources.clone(), target))
    })
}

/// The part that takes longest.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Bound {
    pub(super) seconds: f64,
    pub(super) by: String,
}

/// `None` if no replica has moved, or no rate is known.
pub(super) fn bound(
    before: &Placement,
    after: &Placement,
    coded: Option<&Coded>,
    rates: &Rates,
) -> Option<Bound> {
    let mut seconds: BTreeMap<String, f64> = BTreeMap::new();
    let name = |disk: &String| rates.name(Part::Disk(disk));
    let mut add = |part: String, bytes: f64, rate: Option<&f64>| {
        if let Some(rate) = rate {
            *seconds.entry(part).or_default() += bytes / rate;
        }
    };
    let columns = coded.iter().flat_map(|coded| moves(&coded.before, &coded.after));
    let in_columns = columns.clone().count() as u64 * CHUNK;
    let replica = coded.map_or(CHUNK, |coded| {
        coded.bytes.saturating_sub(in_columns) / moves(before, after).count().max(1) as u64
    });
    let replicas = moves(before, after).map(|copy| (copy, replica.min(CHUNK), None));
    for ((sources, target), bytes, coded) in replicas.chain(columns.map(|copy| (copy, CHUNK, coded))) {
        let (written, to) = (bytes as f64 / sources.len() as f64, rates.node_of.get(target));
        let (read, via) = coded.map_or((written, to), |coded| {
            (written * f64::from(coded.reads), Some(&coded.owner))
        });
        for source in sources {
            add(name(source), read, rates.parts.read.get(source));
            add(name(target), written, rates.parts.write.get(target));
            for hop in [(rates.node_of.get(source), via, read), (via, to, written)] {
                if let (Some(from), Some(to), bytes) = hop
                    && from != to
                {
                    add(rates.name(Part::From(from)), bytes, rates.parts.link.get(from));
                    add(rates.name(Part::To(to)), bytes, rates.parts.link.get(to));
                }
            }
        }
    }
    for (disk, &busy) in &rates.busy {
        seconds
            .entry(name(disk))
            .and_modify(|seconds| *seconds = seconds.min(busy));
    }
    let longest = seconds.into_iter().max_by(|a, b| a.1.total_cmp(&b.1));
    longest.map(|(by, seconds)| Bound { seconds, by })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_is_the_busiest_disk_or_direction_of_a_link() {
        let placement = |chunks: [&str; 3]| {
            chunks
                .map(|disks| disks.chars().map(String::from).collect())
                .to_vec()
        };
        let (before, after) = (placement(["ax", "ax", "bx"]), placement(["ab", "ab", "ba"]));
        let chunks_a_second =
            |a: f64, b: f64| [("a".into(), a * CHUNK as f64), ("b".into(), b * CHUNK as f64)].into();
        let mut rates = Rates {
            parts: forecast::Rates {
                read: chunks_a_second(2.0, 2.0),
                write: chunks_a_second(1.0, 1.0),
                link: chunks_a_second(8.0, 0.5),
                owner: None,
            },
            ..Rates::default()
        };
        let longest =
            |rates: &Rates| bound(&before, &after, None, rates).map(|bound| (bound.seconds, bound.by));
        assert_eq!(longest(&rates), Some((2.5, "disk b".into())));
        rates.busy = [("a".into(), 9.0), ("b".into(), 1.5)].into();
        assert_eq!(longest(&rates), Some((2.0, "disk a".into())));
        rates.name_of = [("a".into(), "/dev/sda".into())].into();
        assert_eq!(longest(&rates), Some((2.0, "disk /dev/sda".into())));
        rates.node_of = ["a", "b"].map(|disk| (disk.into(), disk.into())).into();
        assert_eq!(longest(&rates), Some((4.0, "the link to node b".into())));
        assert_eq!(bound(&before, &before, None, &rates), None);
    }
}
