//! The wall clock, and how far it can be trusted.
//!
//! A bad time server or a dead battery can set a clock to any time. What is kept until a time must outlast that, so it is judged by a
//! [`Time`]: the clocks of the other nodes outvote this one, and the machine's uptime exposes a jump.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::SystemTime;

use rustix::time::{ClockId, clock_gettime};
use unibody_state::NodeId;

/// Clocks that differ by no more than this agree, seconds.
const TOLERANCE: u64 = 60;
/// A clock that has jumped is trusted again after it has run evenly for so long, seconds.
const JUMP_SECONDS: u64 = 24 * 3600;
/// A clock that was wrong at the start has no jump to show. A time server gets so long to correct it, seconds.
const START_SECONDS: u64 = 3600;

static WATCH: LazyLock<Mutex<Watch>> = LazyLock::new(|| Mutex::new(Watch::new(Reading::now())));

/// Seconds since 1970.
pub(crate) fn now() -> u64 {
    LazyLock::force(&WATCH);
    Reading::now().wall
}

/// The wall clock and the machine's uptime at one instant, seconds.
#[derive(Clone, Copy, Debug)]
struct Reading {
    wall: u64,
    uptime: u64,
}

impl Reading {
    fn now() -> Self {
        Reading {
            wall: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            uptime: clock_gettime(ClockId::Boottime).tv_sec.cast_unsigned(),
        }
    }

    /// What the wall clock would show at a later reading, if it had not jumped.
    fn continued(self, later: Reading) -> u64 {
        self.wall + later.uptime.saturating_sub(self.uptime)
    }

    fn leads_to(self, later: Reading) -> bool {
        self.continued(later).abs_diff(later.wall) <= TOLERANCE
    }
}

/// What is known about the present time, seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Time {
    /// What most clocks show.
    pub(crate) shown: u64,
    /// It is at least so late. What is kept until a time ends by this.
    pub(crate) earliest: u64,
    /// It is at most so late. What is kept for a duration begins by this.
    pub(crate) latest: u64,
    /// What was made before this time cannot be judged yet: the only clock may have been wrong since the node started.
    unjudged_before: u64,
}

impl Time {
    /// By this node's clock alone.
    pub(crate) fn now() -> Self {
        let mut watch = WATCH.lock().unwrap_or_else(PoisonError::into_inner);
        watch.judge(Reading::now(), &[])
    }

    /// By all clocks. `others` has each other node, and the time that it has just reported, if it has.
    pub(crate) fn among(others: &[(NodeId, Option<u64>)]) -> Self {
        let (mut watch, now) = (
            WATCH.lock().unwrap_or_else(PoisonError::into_inner),
            Reading::now(),
        );
        let ahead = watch.hear(now, others);
        watch.judge(now, &ahead)
    }

    /// A time that is beyond doubt.
    #[cfg(test)]
    pub(crate) fn exactly(seconds: u64) -> Self {
        Time {
            shown: seconds,
            earliest: seconds,
            latest: seconds,
            unjudged_before: 0,
        }
    }

    /// The time that has certainly come, for something that was made at `made`.
    pub(crate) fn reached_since(&self, made: u64) -> u64 {
        if made < self.unjudged_before {
            made
        } else {
            self.earliest
        }
    }

    /// The time by which old backups may be forgotten, unless the clocks are in doubt.
    pub(crate) fn sure(&self) -> Option<u64> {
        (self.latest - self.earliest <= TOLERANCE).then_some(self.earliest)
    }
}

/// Compares the wall clock with the uptime.
#[derive(Debug)]
struct Watch {
    start: Reading,
    trusted: Reading,
    /// The first reading after the last jump, while the clock has not returned.
    jumped: Option<Reading>,
    /// What the clock of each other node has last shown. It still counts while that node is silent.
    heard: BTreeMap<NodeId, Reading>,
}

impl Watch {
    fn new(start: Reading) -> Self {
        Watch {
            start,
            trusted: start,
            jumped: None,
            heard: BTreeMap::new(),
        }
    }

    /// Notes the times that nodes have reported. Returns by how much each known clock is ahead of this one.
    fn hear(&mut self, now: Reading, others: &[(NodeId, Option<u64>)]) -> Vec<i64> {
        let latest = |&(node, reported): &(NodeId, Option<u64>)| {
            let reading = reported.map(|wall| Reading { wall, ..now });
            Some((node, reading.or(self.heard.get(&node).copied())?))
        };
        self.heard = others.iter().filter_map(latest).collect();
        let ahead = |heard: &Reading| heard.continued(now).cast_signed() - now.wall.cast_signed();
        self.heard.values().map(ahead).collect()
    }

    /// What the wall clock should show.
    fn expected(&mut self, now: Reading) -> u64 {
        let jumped = self.jumped.take().filter(|jumped| jumped.leads_to(now));
        if jumped.is_some_and(|jumped| now.uptime >= jumped.uptime + JUMP_SECONDS) {
            self.trusted = now;
        }
        if self.trusted.leads_to(now) {
            return now.wall;
        }
        self.jumped = jumped.or(Some(now));
        self.trusted.continued(now)
    }

    fn judge(&mut self, now: Reading, others: &[i64]) -> Time {
        // Only clocks that have not jumped are reported. If most of them agree, a jump has corrected this one.
        let agreeing = others.iter().filter(|ahead| ahead.unsigned_abs() <= TOLERANCE);
        if 2 * agreeing.count() > others.len() {
            self.trusted = now;
        }
        let (expected, (low, high)) = (self.expected(now), medians(others));
        let [low, high] = [low, high].map(|ahead| now.wall.saturating_add_signed(ahead));
        let is_new = others.is_empty() && now.uptime < self.start.uptime + START_SECONDS;
        Time {
            shown: low,
            earliest: low.min(expected),
            latest: high.max(expected),
            unjudged_before: if is_new { self.start.wall } else { 0 },
        }
    }
}

/// The two middle ones of all clocks, with this node's own, by how much they are ahead. Small differences count as none.
fn medians(others: &[i64]) -> (i64, i64) {
    let rounded = |&ahead: &i64| {
        if ahead.unsigned_abs() > TOLERANCE {
            ahead
        } else {
            0
        }
    };
    let mut all = Vec::from_iter(others.iter().map(rounded).chain([0]));
    all.sort_unstable();
    (all[(all.len() - 1) / 2], all[all.len() / 2])
}

/// The notice that this node's clock has jumped.
pub(crate) fn jump_notice() -> Option<String> {
    let time = Time::now();
    let jump = time.latest - time.earliest;
    (jump > 0).then(|| {
        format!(
            "its clock has jumped by {jump} s: check its time server. For a day, or until the clock returns, snapshots and backups may stay longer than they are to be kept"
        )
    })
}

/// The notice for a node whose clock shows `own`, while the clocks of all nodes show `all`.
pub(crate) fn difference_notice(own: u64, all: &[u64]) -> Option<String> {
    let agreeing = all
        .iter()
        .filter(|other| other.abs_diff(own) <= TOLERANCE)
        .count();
    let most = all.iter().map(|other| other.abs_diff(own)).max()?;
    (2 * agreeing <= all.len()).then(|| {
        format!("its clock differs from those of other nodes by up to {most} s: check its time server")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;
    const YEAR: i64 = 365 * 24 * 3600;

    fn reading(uptime: u64, jump: i64) -> Reading {
        let wall = (START + uptime).saturating_add_signed(jump);
        Reading { wall, uptime }
    }

    #[test]
    fn a_jump_neither_shortens_nor_ends_a_time_until_it_has_lasted_for_a_day() {
        for jump in [YEAR, -YEAR] {
            let mut watch = Watch::new(reading(0, 0));
            let mut span = |uptime, jump| {
                let time = watch.judge(reading(uptime, jump), &[]);
                [time.earliest, time.latest].map(|end| end.cast_signed() - (START + uptime).cast_signed())
            };
            let both = [jump.min(0), jump.max(0)];
            assert_eq!(
                [span(10, jump), span(20, 0), span(30, jump)],
                [both, [0; 2], both]
            );
            assert_eq!(span(29 + JUMP_SECONDS, jump), both);
            assert_eq!(span(30 + JUMP_SECONDS, jump), [jump; 2]);
        }
    }

    #[test]
    fn the_other_nodes_outvote_a_clock_that_has_always_been_wrong() {
        let mut watch = Watch::new(reading(0, YEAR));
        for others in [&[-YEAR][..], &[-YEAR, -YEAR], &[-YEAR, 0, -YEAR]] {
            let time = watch.judge(reading(5, YEAR), others);
            assert_eq!(
                (time.shown, time.reached_since(0), time.sure()),
                (START + 5, START + 5, None)
            );
        }
        let time = watch.judge(reading(5, YEAR), &[-2 * YEAR, 3]);
        assert_eq!(time.sure(), Some(reading(5, YEAR).wall));
        let notices = [0, 500].map(|own| difference_notice(own, &[0, 3, 500]).is_some());
        assert_eq!(notices, [false, true]);
    }

    #[test]
    fn a_node_outvotes_a_wrong_clock_while_it_is_silent_and_until_it_is_removed() {
        let mut watch = Watch::new(reading(0, YEAR));
        let mut earliest = |uptime, others: &[_]| {
            let ahead = watch.hear(reading(uptime, YEAR), others);
            watch.judge(reading(uptime, YEAR), &ahead).earliest
        };
        assert_eq!(earliest(5, &[(NodeId(2), Some(START + 5))]), START + 5);
        assert_eq!(earliest(9000, &[(NodeId(2), None)]), START + 9000);
        assert_eq!(earliest(9001, &[]), reading(9001, YEAR).wall);
    }

    #[test]
    fn a_jump_to_the_time_of_the_other_nodes_is_trusted_at_once() {
        let mut watch = Watch::new(reading(0, -YEAR));
        assert_eq!(watch.judge(reading(5, 0), &[-YEAR, 0]).sure(), None);
        assert_eq!(watch.judge(reading(6, 0), &[1, -1]).sure(), Some(START + 6));
        assert_eq!(watch.judge(reading(7, 0), &[]).sure(), Some(START + 7));
    }

    #[test]
    fn a_lone_clock_judges_nothing_from_before_its_start_for_an_hour() {
        let mut watch = Watch::new(reading(0, 0));
        let time = watch.judge(reading(10, 0), &[]);
        assert_eq!([7, START].map(|made| time.reached_since(made)), [7, START + 10]);
        let time = watch.judge(reading(START_SECONDS, 0), &[]);
        assert_eq!(time.reached_since(7), START + START_SECONDS);
    }
}
