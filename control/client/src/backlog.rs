//! The background work that volumes have left, and what to tell an operator about it.

use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::REGION;
use unibody_dataplane::mirror::{Chore, ChoreStatus};
use utoipa::ToSchema;

/// The backlog of one kind of background work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BacklogStatus {
    /// `rebuild`, `merge`, `coding` or `scrub`. Later versions may add kinds.
    pub work: String,
    /// How much of the volume it has yet to pass. It may move far less data.
    pub bytes: u64,
    /// The time until its deadline.
    pub seconds_left: u64,
    /// Whether it has missed its deadline.
    pub behind: bool,
}

impl BacklogStatus {
    /// The backlogs of a volume. Every volume has a scrub, so that is listed only near its deadline.
    pub fn list(chores: [ChoreStatus; Chore::ALL.len()]) -> Vec<Self> {
        let listed = |(chore, status): (Chore, ChoreStatus)| {
            let work = match chore {
                _ if status.regions == 0 => return None,
                Chore::Rebuild => "rebuild",
                Chore::Merge => "merge",
                Chore::Code => "coding",
                Chore::Scrub => status.is_hurried.then_some("scrub")?,
            };
            Some(BacklogStatus {
                work: work.into(),
                bytes: status.regions * REGION as u64,
                seconds_left: status.ms_left / 1_000,
                behind: status.is_behind,
            })
        };
        Chore::ALL.into_iter().zip(chores).filter_map(listed).collect()
    }

    /// For each kind of work: the sum with the nearest deadline, and the names of its volumes.
    pub fn sums<'a>(all: impl Iterator<Item = (&'a str, &'a Self)>) -> Vec<(Self, Vec<&'a str>)> {
        let mut sums: Vec<(Self, Vec<&str>)> = Vec::new();
        for (name, one) in all {
            match sums.iter_mut().find(|(sum, _)| sum.work == one.work) {
                Some((sum, names)) => {
                    sum.bytes += one.bytes;
                    sum.seconds_left = sum.seconds_left.min(one.seconds_left);
                    sum.behind |= one.behind;
                    names.push(name);
                }
                None => sums.push((one.clone(), vec![name])),
            }
        }
        sums
    }

    /// What it means that this work is behind, and what helps.
    pub fn advice(&self) -> &'static str {
        match &*self.work {
            "rebuild" => {
                "Data may lack a copy meanwhile. Look for a slow disk or link, and limit the busiest volumes in `unibody top`"
            }
            "merge" => {
                "Deleted snapshots and discards keep their space meanwhile. Take snapshots and backups less often, or add disks"
            }
            "coding" => {
                "Cold data takes the space of full copies meanwhile. Raise `--cold-after` if it is overwritten again, or add disks"
            }
            "scrub" => {
                "Corruption of unread data is found late. Limit the busiest volumes in `unibody top`, or add disks"
            }
            _ => "Limit the busiest volumes in `unibody top`, or add disks",
        }
    }
}
