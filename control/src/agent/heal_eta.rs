//! Estimates when volumes will be healthy again.
//!
//! The pace is the number of regions that were healed in the last half minute. Regions that failing writes add
//! meanwhile are not subtracted from the pace, but they count as remaining. So if a volume gets damaged faster than it
//! heals, its estimate grows.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use unibody_client::status::VolumeStatus;

/// The window over which the pace is measured.
const WINDOW: Duration = Duration::from_secs(30);
/// Pause between two samples while a volume heals.
const SAMPLE_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two samples while no volume heals, so that an idle node can sleep.
const IDLE_PAUSE: Duration = Duration::from_secs(5);

/// Samples: the time, and how much remained.
pub(super) type Samples = VecDeque<(Instant, u64)>;

/// Adds a sample. One that is older than the window is kept, so that the samples always cover all of it.
pub(super) fn push(samples: &mut Samples, now: Instant, remaining: u64) {
    samples.push_back((now, remaining));
    while samples
        .get(1)
        .is_some_and(|(at, _)| now.duration_since(*at) >= WINDOW)
    {
        samples.pop_front();
    }
}

/// The samples of each volume that heals.
#[derive(Default)]
pub(crate) struct HealEta {
    volumes: BTreeMap<String, Samples>,
    next: Option<Instant>,
}

impl HealEta {
    /// Whether the next sample is due.
    pub(crate) fn due(&self, now: Instant) -> bool {
        self.next.is_none_or(|next| now >= next)
    }

    /// Adds a sample. `healing` has the number of remaining regions of each volume that heals.
    pub(crate) fn add_sample(&mut self, now: Instant, healing: &BTreeMap<&str, u64>) {
        self.volumes.retain(|name, _| healing.contains_key(&**name));
        for (name, remaining) in healing {
            push(
                self.volumes.entry((*name).to_owned()).or_default(),
                now,
                *remaining,
            );
        }
        let pause = if self.volumes.is_empty() {
            IDLE_PAUSE
        } else {
            SAMPLE_PAUSE
        };
        self.next = Some(now + pause);
    }

    /// Sets `heal_seconds` of each volume.
    pub(crate) fn set_estimates(&self, volumes: &mut [VolumeStatus]) {
        for volume in volumes {
            let samples = self.volumes.get(&volume.name);
            volume.heal_seconds = samples.and_then(|samples| seconds(samples, volume.regions_to_heal));
        }
    }
}

/// The time that `remaining` regions will take at the pace of these samples, in seconds; `None` if nothing was healed
/// in them.
pub(super) fn seconds(samples: &Samples, remaining: u64) -> Option<u64> {
    let (first, last) = (samples.front()?.0, samples.back()?.0);
    let pairs = samples.iter().zip(samples.iter().skip(1));
    let healed: u64 = pairs
        .map(|(before, after)| before.1.saturating_sub(after.1))
        .sum();
    let elapsed = last.duration_since(first).as_secs_f64();
    (healed > 0 && remaining > 0).then(|| (elapsed * remaining as f64 / healed as f64).ceil() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(regions_to_heal: u64) -> VolumeStatus {
        VolumeStatus {
            name: "v".into(),
            regions_to_heal,
            ..VolumeStatus::default()
        }
    }

    fn healing(remaining: u64) -> BTreeMap<&'static str, u64> {
        (remaining > 0).then_some(("v", remaining)).into_iter().collect()
    }

    /// The estimate after samples that were taken one second apart.
    fn estimate(eta: &mut HealEta, begun: Instant, samples: &[u64]) -> Option<u64> {
        let mut last = volume(0);
        for (second, &remaining) in samples.iter().enumerate() {
            last = volume(remaining);
            eta.add_sample(begun + Duration::from_secs(second as u64), &healing(remaining));
        }
        eta.set_estimates(std::slice::from_mut(&mut last));
        last.heal_seconds
    }

    #[test]
    fn the_estimate_follows_the_pace_of_healing() {
        let begun = Instant::now();
        let estimate_after = |samples: &[u64]| estimate(&mut HealEta::default(), begun, samples);
        assert_eq!(estimate_after(&[100]), None, "there is no pace yet");
        assert_eq!(estimate_after(&[100, 90]), Some(9));
        assert_eq!(
            estimate_after(&[100, 90, 90, 80]),
            Some(12),
            "a second without progress does not end the estimate"
        );
        assert_eq!(estimate_after(&[100, 100]), None);
        assert_eq!(estimate_after(&[100, 120]), None);
        assert_eq!(
            estimate_after(&[100, 90, 120, 110]),
            Some(17),
            "20 in 3 s, 110 remain"
        );
        assert_eq!(estimate_after(&[100, 0]), None, "the volume is healthy");
        assert_eq!(
            estimate_after(&[100, 0, 50]),
            None,
            "the pace before the volume was healthy does not count"
        );
        let mut slow: Vec<u64> = (0..40).map(|second| 1_000 - 10 * second).collect();
        slow.extend((0..40).map(|second| 600 - second));
        assert_eq!(
            estimate_after(&slow),
            Some(561),
            "the pace is now one region a second"
        );
    }

    #[test]
    fn a_healthy_node_is_sampled_less_often() {
        let (mut eta, now) = (HealEta::default(), Instant::now());
        assert!(eta.due(now));
        eta.add_sample(now, &healing(0));
        assert!(!eta.due(now + SAMPLE_PAUSE) && eta.due(now + IDLE_PAUSE));
        eta.add_sample(now, &healing(1));
        assert!(eta.due(now + SAMPLE_PAUSE));
    }
}
