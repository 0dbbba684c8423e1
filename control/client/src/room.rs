//! How much data the disks can still take, by their status.

use std::collections::BTreeMap;

use unibody_state::{ANY_CLASS, FULL_PERCENT};

use crate::api::DiskSummary;
use crate::status::DiskStatus;

/// The disks that are in service.
pub struct Room(Vec<DiskStatus>);

impl Room {
    /// The room on those of these disks that are in service.
    pub fn new(disks: impl IntoIterator<Item = DiskStatus>) -> Self {
        Room(disks.into_iter().filter(|disk| disk.state == "online").collect())
    }

    /// The same for a cluster, without the disks that are being emptied.
    pub fn of_cluster(disks: Vec<DiskSummary>) -> Self {
        Room::new(disks.into_iter().filter(|one| !one.leaving).map(|one| one.disk))
    }

    /// The classes, the fastest first.
    pub fn classes(&self) -> Vec<&str> {
        let mut classes = Vec::from_iter(self.0.iter().map(|disk| disk.class.as_str()));
        classes.sort_by_key(|&class| (unibody_state::planner::classes::rank(class), class));
        classes.dedup();
        classes
    }

    /// The bytes that each failure domain can take in a class, or in [`ANY_CLASS`], until its disks are so many percent full.
    fn by_domain(&self, class: &str, percent: u64) -> Vec<u64> {
        let mut domains = BTreeMap::<_, u64>::new();
        for disk in self
            .0
            .iter()
            .filter(|disk| class == ANY_CLASS || disk.class == class)
        {
            // A null disk never fills.
            let free = disk
                .free
                .unwrap_or(u64::MAX)
                .saturating_sub(disk.capacity / 100 * (100 - percent));
            let sum = domains.entry(&disk.domain).or_default();
            *sum = sum.saturating_add(free);
        }
        domains.into_values().collect()
    }

    /// The number of failure domains of a class.
    pub fn domains(&self, class: &str) -> u32 {
        self.by_domain(class, 100).len() as u32
    }

    /// The most data that fits into a class, with each copy in another failure domain, and no disk over `percent` full.
    pub fn bytes(&self, class: &str, copies: u32, percent: u64) -> u64 {
        let mut domains = self.by_domain(class, percent);
        domains.sort_unstable_by(|a, b| b.cmp(a));
        // However large the first domains are, the others have to hold the remaining copies.
        let without = |large: u32| {
            let others = domains
                .iter()
                .copied()
                .skip(large as usize)
                .fold(0, u64::saturating_add);
            others / u64::from(copies - large)
        };
        (0..copies).map(without).min().unwrap_or(0)
    }

    /// The class for a scratch volume of this size, if there are several: the one with most room, if that is enough.
    pub fn scratch_class(&self, copies: u32, size: u64) -> Option<String> {
        let (classes, room) = (self.classes(), |class| self.bytes(class, copies, FULL_PERCENT));
        let best = classes.iter().copied().rev().max_by_key(|class| room(class));
        (classes.len() > 1).then(|| {
            best.filter(|class| room(class) >= size)
                .unwrap_or(ANY_CLASS)
                .into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_copy_needs_room_in_another_domain() {
        let room = Room::new(
            [("a", 500), ("a", 500), ("b", 200), ("c", 100)].map(|(domain, free)| DiskStatus {
                domain: domain.into(),
                state: "online".into(),
                capacity: 1000,
                free: Some(free),
                ..DiskStatus::default()
            }),
        );
        assert_eq!(
            [1, 2, 3, 4].map(|copies| room.bytes(ANY_CLASS, copies, 100)),
            [1300, 300, 100, 0]
        );
        assert_eq!(room.bytes(ANY_CLASS, 2, 85), 50);
    }
}
