//! The progress of the cluster's rebuild.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::text::{rough_time, size};

/// A node's part in a rebuild.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeRebuild {
    /// An estimate of the stored bytes that its volumes have left to copy.
    pub bytes: u64,
    /// Seconds until then, at the pace of the last 30 s. Null if nothing was copied in that time.
    pub seconds: Option<u64>,
    /// Regions of its volumes with a block that cannot be copied for now.
    pub unreadable: u64,
    /// Whether guests hold the rate down.
    pub is_yielding: bool,
    /// Its busiest disk among those that copy: the name, and the percentage of its time that it is busy.
    #[schema(value_type = Option<Vec<Object>>)]
    pub busiest: Option<(String, u64)>,
}

/// The rebuild of the whole cluster. Moves for balance are not part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RebuildStatus {
    /// An estimate of the stored bytes that are left to copy or to compare.
    pub bytes: u64,
    /// Seconds until the last node is done. Null while that is not known.
    pub seconds: Option<u64>,
    /// What limits it, in words. Null while that is not known.
    pub limited_by: Option<String>,
    /// What is not being copied, and why.
    pub waits: Vec<String>,
}

/// A disk that is busy for so many percent of its time is the bottleneck.
const BUSY_PERCENT: u64 = 80;

impl RebuildStatus {
    /// Combines the reports of nodes, each with its name. `None` if nothing is copied, and nothing waits.
    pub fn of<'a>(
        nodes: impl Iterator<Item = (String, &'a NodeRebuild)>,
        mut waits: Vec<String>,
    ) -> Option<Self> {
        let nodes: Vec<_> = nodes.collect();
        let owners = || nodes.iter().filter(|(_, node)| node.bytes > 0);
        let last = owners().max_by_key(|(_, node)| node.seconds.unwrap_or(u64::MAX));
        let disks = (nodes.iter()).filter_map(|(name, node)| Some((name, node.busiest.as_ref()?)));
        let busiest = disks.max_by_key(|(_, (_, percent))| *percent);
        let limited_by = last
            .filter(|(_, node)| node.seconds.is_some())
            .map(|(owner, node)| match busiest {
                _ if node.is_yielding => "the latency of guests".into(),
                Some((node, (disk, BUSY_PERCENT..))) => format!("disk {disk} of node {node}"),
                _ => format!("the link or the reactors of node {owner}"),
            });
        let unreadable: u64 = nodes.iter().map(|(_, node)| node.unreadable).sum();
        waits.extend((unreadable > 0).then(|| {
            format!("{unreadable} MiB cannot be copied, because no disk in service can read a block there. The block is given up unless a disk that is away returns within `--out-after`")
        }));
        (last.is_some() || !waits.is_empty()).then(|| RebuildStatus {
            bytes: owners().map(|(_, node)| node.bytes).sum(),
            seconds: last.and_then(|(_, node)| node.seconds),
            limited_by,
            waits,
        })
    }

    /// The progress in one line, if anything is left to copy.
    pub fn line(&self) -> Option<String> {
        let end = match (self.seconds, &self.limited_by) {
            (Some(seconds), Some(by)) => format!("done in about {}, limited by {by}", rough_time(seconds)),
            _ => "the end is not known yet".into(),
        };
        (self.bytes > 0).then(|| format!("{} left, {end}", size(self.bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_owner_gives_the_time_and_the_first_cause_that_applies_is_the_limit() {
        let owner = |gib: u64, seconds| NodeRebuild {
            bytes: gib << 30,
            seconds,
            ..NodeRebuild::default()
        };
        let line = |nodes: &[NodeRebuild]| {
            let named = (1..).map(|n| format!("n{n}")).zip(nodes);
            RebuildStatus::of(named, Vec::new()).and_then(|status| status.line())
        };
        let mut nodes = [owner(1, Some(20)), owner(2, Some(9_000)), owner(0, None)];
        nodes[2].busiest = Some(("sda".into(), 79));
        let start = "3 GiB left, done in about 2.5 h, limited by";
        assert_eq!(
            line(&nodes),
            Some(format!("{start} the link or the reactors of node n2"))
        );
        nodes[2].busiest = Some(("sda".into(), 80));
        assert_eq!(line(&nodes), Some(format!("{start} disk sda of node n3")));
        nodes[1].is_yielding = true;
        assert_eq!(line(&nodes), Some(format!("{start} the latency of guests")));
        nodes[0].seconds = None;
        assert_eq!(line(&nodes).unwrap(), "3 GiB left, the end is not known yet");
        assert_eq!(line(&nodes[2..]), None);
    }
}
