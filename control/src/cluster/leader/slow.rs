//! Finds a disk that has been so much slower than the others of its class, for so long, that its data should move.
//!
//! The measure is the time for which a device was busy per completed I/O, within a sliding window. It is the same under
//! light and heavy load, so a disk does not count as slow because it has more to do. The comparison is fair because all
//! disks get the flushes and writes of the same guests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use unibody_client::status::NodeStatus;
use unibody_state::{Disk, NodeId, State};

/// Length of the sliding window.
const WINDOW: Duration = Duration::from_secs(30);
/// After so long without a report the samples are discarded, because another node has led in the meantime.
const REPORT_GAP_MAX: Duration = Duration::from_secs(20);
/// How long a disk must have been slow. This is longer than a single pause of the disk can affect the window.
const SLOW_TIME_MIN: Duration = Duration::from_secs(60);
/// A disk counts as slow only if it needs longer than this for an I/O, microseconds. No working disk does.
const SLOW_US: u64 = 20_000;
/// A disk counts as slow only if it needs more than this many times as long as the median of the others.
const SLOW_FACTOR: u64 = 8;
/// A disk with fewer I/Os in the window is not judged.
const IOS_MIN: u64 = 10;
/// A disk counts as slow only if it was busy for at least 1/`BUSY_SHARE` of the window.
const BUSY_SHARE: u32 = 3;
/// Fewest other disks that allow a comparison.
const OTHERS_MIN: usize = 2;

/// Samples of a disk: the time, the total time for which the device was busy (microseconds), and the total number of
/// completed I/Os.
type Samples = VecDeque<(Instant, u64, u64)>;

/// Collects samples of all disks, and compares their speeds.
#[derive(Debug, Default)]
pub(crate) struct Speeds {
    disks: BTreeMap<Disk, Samples>,
    /// The slowest disk, and since when it has been slow.
    slow_since: Option<(Disk, Instant)>,
    last_report: Option<Instant>,
}

impl Speeds {
    /// Adds the samples of a report. Returns the disk that has been slow for long enough, if there is one.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        state: &State,
        reported: &BTreeMap<NodeId, NodeStatus>,
    ) -> Option<Disk> {
        if self
            .last_report
            .is_some_and(|last| now.duration_since(last) > REPORT_GAP_MAX)
        {
            *self = Speeds::default();
        }
        self.last_report = Some(now);
        let mut before = std::mem::take(&mut self.disks);
        for (&disk, record) in &state.disks {
            let uuid = disk.to_string();
            let mut disks = reported
                .get(&record.node)
                .into_iter()
                .flat_map(|node| &node.disks);
            let Some(found) = disks.find(|found| found.uuid == uuid) else {
                continue;
            };
            let counter = |name| found.counters.get(name);
            let (Some(busy), Some(ios)) = (counter("device_busy_us"), counter("device_ios")) else {
                continue;
            };
            let mut samples = before.remove(&disk).unwrap_or_default();
            let has_decreased =
                |&(_, busy_then, ios_then): &(_, u64, u64)| busy < busy_then || ios < ios_then;
            if samples.back().is_some_and(has_decreased) {
                // The disk was opened again, so its counters have restarted.
                samples.clear();
            }
            samples.push_back((now, busy, ios));
            while samples
                .get(1)
                .is_some_and(|(at, ..)| now.duration_since(*at) >= WINDOW)
            {
                samples.pop_front();
            }
            self.disks.insert(disk, samples);
        }
        let classes: BTreeSet<_> = self.disks.keys().map(|disk| state.class_of(*disk)).collect();
        let slow = classes.into_iter().find_map(|class| {
            slowest(
                self.disks
                    .iter()
                    .filter(|(disk, _)| state.class_of(**disk) == class),
            )
        });
        self.slow_since = slow.map(|slow| match self.slow_since {
            Some((disk, since)) if disk == slow => (disk, since),
            _ => (slow, now),
        });
        let is_long = |since| now.duration_since(since) >= SLOW_TIME_MIN;
        self.slow_since
            .filter(|(_, since)| is_long(*since))
            .map(|(disk, _)| disk)
    }
}

/// The disk that needs the longest time for an I/O, if that is much longer than on the others.
fn slowest<'a>(disks: impl IntoIterator<Item = (&'a Disk, &'a Samples)>) -> Option<Disk> {
    let measure = |(disk, samples): (&Disk, &Samples)| {
        let ((start, busy, ios), (now, busy_now, ios_now)) = (*samples.front()?, *samples.back()?);
        let (busy, ios) = (busy_now - busy, ios_now - ios);
        let is_full_window = now.duration_since(start) >= WINDOW;
        (is_full_window && ios >= IOS_MIN).then(|| (busy / ios, busy, *disk))
    };
    let mut measured: Vec<_> = disks.into_iter().filter_map(measure).collect();
    measured.sort_unstable();
    let (time_per_io, busy, disk) = measured.pop()?;
    if measured.len() < OTHERS_MIN {
        return None;
    }
    let median = measured[measured.len() / 2].0;
    let slow = time_per_io > SLOW_US && time_per_io > SLOW_FACTOR * median;
    (slow && u128::from(busy) >= (WINDOW / BUSY_SHARE).as_micros()).then_some(disk)
}

#[cfg(test)]
mod tests {
    use unibody_client::status::DiskStatus;
    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::fixtures::state_with;

    use super::*;

    fn disk(n: u128) -> Disk {
        Disk(DiskUuid(n))
    }

    /// A cluster whose disks report given counters.
    struct Cluster {
        state: State,
        speeds: Speeds,
        start: Instant,
        /// Seconds since `start`.
        second: u64,
        /// For each disk, the total busy time (microseconds) and the total number of I/Os.
        counts: BTreeMap<u128, (u64, u64)>,
    }

    impl Cluster {
        fn new(disks: u128) -> Self {
            Cluster {
                state: state_with((1..=disks).map(|n| disk(n).0)),
                speeds: Speeds::default(),
                start: Instant::now(),
                second: 0,
                counts: BTreeMap::new(),
            }
        }

        /// Lets some seconds pass, in each of which the disks do `work`: busy time in microseconds, and I/Os. Stops
        /// when a disk is found to be slow, and returns the second and the disk.
        fn pass(&mut self, seconds: u64, work: &[(u64, u64)]) -> Option<(u64, Disk)> {
            let end = self.second + seconds;
            while self.second < end {
                self.second += 5;
                for (n, (busy, ios)) in (1..).zip(work) {
                    let count = self.counts.entry(n).or_default();
                    *count = (count.0 + 5 * busy, count.1 + 5 * ios);
                }
                let disk_status = |(n, (busy, ios)): (&u128, &(u64, u64))| DiskStatus {
                    uuid: disk(*n).to_string(),
                    counters: [("device_busy_us", *busy), ("device_ios", *ios)]
                        .into_iter()
                        .collect(),
                    ..DiskStatus::default()
                };
                let node = NodeStatus {
                    disks: self.counts.iter().map(disk_status).collect(),
                    ..NodeStatus::default()
                };
                let now = self.start + Duration::from_secs(self.second);
                let reported = [(NodeId::LOCAL, node)].into();
                if let Some(slow) = self.speeds.update(now, &self.state, &reported) {
                    return Some((self.second, slow));
                }
            }
            None
        }
    }

    /// The work of a healthy disk.
    const HEALTHY: (u64, u64) = (100_000, 1000);

    #[test]
    fn a_disk_that_is_many_times_slower_than_the_others_for_long_is_found() {
        let mut cluster = Cluster::new(4);
        let slow_work = (1_000_000, 20);
        let (when, slow) = cluster
            .pass(300, &[HEALTHY, HEALTHY, slow_work, HEALTHY])
            .unwrap();
        assert_eq!(slow, disk(3));
        assert!(when >= 90, "after {when} s");
    }

    #[test]
    fn a_disk_is_compared_only_with_its_class() {
        let found = |hard: &[u128]| {
            let mut cluster = Cluster::new(6);
            for &n in hard {
                cluster.state.disks.get_mut(&disk(n)).unwrap().class = Some("hdd".into());
            }
            let mut work = [HEALTHY; 6];
            work[0] = (1_000_000, 20);
            cluster.pass(300, &work).map(|(_, slow)| slow)
        };
        assert_eq!([found(&[1]), found(&[1, 2, 3])], [None, Some(disk(1))]);
    }

    #[test]
    fn disks_that_only_seem_slow_are_left_alone() {
        let is_fine = |work: &[(u64, u64)]| Cluster::new(work.len() as u128).pass(300, work).is_none();
        assert!(
            is_fine(&[HEALTHY, HEALTHY, (1_000_000, 60), HEALTHY]),
            "17 ms for an I/O is not slow enough"
        );
        assert!(
            is_fine(&[(1_000_000, 200), HEALTHY, HEALTHY]),
            "the disk only has more to do"
        );
        let slow = (1_000_000, 20);
        assert!(is_fine(&[slow; 4]), "all disks are slow");
        assert!(is_fine(&[slow, slow, slow, HEALTHY]), "most disks are slow");
        assert!(is_fine(&[slow, HEALTHY]), "there is only one other disk");
        assert!(
            is_fine(&[(100_000, 1), HEALTHY, HEALTHY]),
            "the disk is busy for less than a third of the window"
        );
        assert!(
            is_fine(&[slow, (0, 0), (0, 0), (0, 0)]),
            "the other disks are idle"
        );
    }

    #[test]
    fn a_disk_that_was_slow_for_a_short_time_is_left_alone() {
        let mut cluster = Cluster::new(3);
        let all = |first| [first, HEALTHY, HEALTHY];
        assert_eq!(cluster.pass(60, &all(HEALTHY)), None);
        for _ in 0..5 {
            assert_eq!(cluster.pass(10, &all((1_000_000, 0))), None);
            assert_eq!(cluster.pass(60, &all((100_000, 10))), None);
        }
        assert_eq!(cluster.pass(60, &all((1_000_000, 20))), None);
        // The disk is opened again, so its counters restart.
        cluster.counts.insert(1, (0, 0));
        assert_eq!(cluster.pass(85, &all((1_000_000, 20))), None);
        assert!(cluster.pass(10, &all((1_000_000, 20))).is_some());
    }

    #[test]
    fn samples_from_before_a_disk_was_opened_again_are_discarded() {
        let mut cluster = Cluster::new(3);
        assert_eq!(cluster.pass(30, &[(1_000_000, 1), HEALTHY, HEALTHY]), None);
        // The disk was opened again. It has already completed more I/Os than before, and was hardly busy.
        cluster.counts.insert(1, (0, 1_000));
        assert_eq!(cluster.pass(60, &[HEALTHY; 3]), None);
    }

    #[test]
    fn samples_from_before_another_node_led_are_discarded() {
        let mut cluster = Cluster::new(3);
        let slow_work = [(1_000_000, 20), HEALTHY, HEALTHY];
        assert_eq!(cluster.pass(85, &slow_work), None);
        cluster.second += 600;
        assert_eq!(cluster.pass(85, &slow_work), None);
        assert!(cluster.pass(10, &slow_work).is_some());
    }
}
