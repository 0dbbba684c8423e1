//! Searches for the greatest depth at which a load meets a target for its latency.
//!
//! Each depth is tried for one window. It doubles until it misses the target, and then the interval is halved. The
//! result is measured for one more window.

use std::time::Duration;

/// What has to be met.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Target {
    pub(super) latency: Duration,
    /// The share of requests that take no longer.
    pub(super) percent: f64,
    pub(super) window: Duration,
}

/// What follows a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Window,
    Done,
    /// Even one request at a time is too slow.
    Missed,
}

pub(super) struct Search {
    /// The depth of this window.
    pub(super) depth: usize,
    /// The greatest depth that has met the target, and the least one that is out of the question.
    good: usize,
    bad: usize,
    has_missed: bool,
    /// The requests of this window, and those that were too slow.
    requests: u64,
    slow: u64,
}

impl Search {
    pub(super) fn new(depth_max: usize) -> Self {
        Search {
            depth: 1,
            good: 0,
            bad: depth_max + 1,
            has_missed: false,
            requests: 0,
            slow: 0,
        }
    }

    pub(super) fn count(&mut self, is_slow: bool) {
        self.requests += 1;
        self.slow += u64::from(is_slow);
    }

    /// Ends a window, and chooses the depth of the next.
    pub(super) fn end_window(&mut self, percent: f64) -> Next {
        let (requests, slow) = (std::mem::take(&mut self.requests), std::mem::take(&mut self.slow));
        if self.depth == self.good {
            return Next::Done;
        }
        match (requests - slow) as f64 * 100.0 >= requests as f64 * percent {
            true => self.good = self.depth,
            false => (self.bad, self.has_missed) = (self.depth, true),
        }
        self.depth = match self.has_missed {
            true => self.good.midpoint(self.bad),
            false => (2 * self.good).min(self.bad - 1),
        };
        if self.depth == 0 {
            Next::Missed
        } else {
            Next::Window
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greatest_depth_that_meets_the_target_is_found() {
        for best in 0..=110 {
            let mut search = Search::new(100);
            let mut window = |_| {
                for request in 0..100 {
                    search.count(request < if search.depth > best { 2 } else { 1 });
                }
                search.end_window(99.0)
            };
            let end = (0..16).map(&mut window).find(|next| *next != Next::Window);
            let expected = if best == 0 { Next::Missed } else { Next::Done };
            assert_eq!((end, search.depth), (Some(expected), best.min(100)));
        }
    }
}
