//! Decides when a load has reached a steady state, from samples of its last seconds.

use std::collections::VecDeque;
use std::time::Duration;

/// What has to be steady.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Measure {
    /// Per second.
    Requests,
    /// Per second.
    Bytes,
    /// The mean, in nanoseconds.
    Latency,
}

/// When samples count as steady.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Criterion {
    pub(super) measure: Measure,
    /// The limit is for the slope of the best line through the samples, not for their distance from the mean.
    pub(super) is_slope: bool,
    /// The limit is a percentage of the mean.
    pub(super) is_percent: bool,
    pub(super) limit: f64,
}

/// When a load ends early.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Steady {
    pub(super) criterion: Criterion,
    /// The time before the first sample, and that of each.
    pub(super) ramp: Duration,
    pub(super) interval: Duration,
    /// How many samples in a row have to meet the criterion.
    pub(super) samples: usize,
}

/// What loads have done so far: requests, bytes, and the sum of the latencies.
pub(super) type Totals = [f64; 3];

/// The latest samples of a load.
#[derive(Default)]
pub(super) struct Window {
    last: Option<Totals>,
    samples: VecDeque<f64>,
}

impl Window {
    /// Takes the totals after another interval. Returns whether the load is steady.
    pub(super) fn add(&mut self, steady: &Steady, totals: Totals) -> bool {
        let Some(last) = self.last.replace(totals) else {
            return false;
        };
        let [requests, bytes, latencies] = [0, 1, 2].map(|of| totals[of] - last[of]);
        let (criterion, seconds) = (steady.criterion, steady.interval.as_secs_f64());
        if self.samples.len() == steady.samples {
            self.samples.pop_front();
        }
        self.samples.push_back(match criterion.measure {
            Measure::Requests => requests / seconds,
            Measure::Bytes => bytes / seconds,
            Measure::Latency => latencies / requests.max(1.0),
        });
        let count = self.samples.len() as f64;
        let mean = self.samples.iter().sum::<f64>() / count;
        let distances = self.samples.iter().map(|sample| sample - mean);
        let found = match criterion.is_slope {
            true => {
                let moments = (0u32..)
                    .zip(distances)
                    .map(|(number, distance)| f64::from(number) * distance);
                (moments.sum::<f64>() * 12.0 / (count * (count * count - 1.0)) / seconds).abs()
            }
            false => distances.map(f64::abs).fold(0.0, f64::max),
        };
        let limit = criterion.limit * if criterion.is_percent { mean / 100.0 } else { 1.0 };
        self.samples.len() == steady.samples && found < limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_is_steady_once_a_whole_window_meets_the_criterion() {
        let first_steady = |criterion: &str| {
            let steady = Steady {
                criterion: crate::bench::values::criterion(criterion).unwrap(),
                ramp: Duration::ZERO,
                interval: Duration::from_secs(1),
                samples: 3,
            };
            let (mut window, mut total) = (Window::default(), 0.0);
            [0.0, 400.0, 300.0, 200.0, 100.0, 200.0, 201.0, 202.0]
                .into_iter()
                .position(|requests| {
                    total += requests;
                    window.add(&steady, [total, total * 4096.0, 0.0])
                })
        };
        let found = ["iops:1%", "iops:0.1%", "bw:8k", "iops_slope:1", "iops_slope:101"].map(first_steady);
        assert_eq!(found, [Some(7), None, Some(7), Some(5), Some(3)]);
    }
}
