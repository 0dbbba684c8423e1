//! Judges the links to the other nodes from the outcomes of probes, and finds the nodes that are sick.
//!
//! Each node judges its own links, and reports its verdicts with every probe. A pair of nodes is bad if either of them
//! says so. A node is sick if it lacks good links to a majority of the voters, while a majority without it is well
//! connected. So nobody is sick when the whole network fails, and acting against a sick node never costs the majority.
//! If only a pair is bad, both leave the lead to a voter that reaches them all.
//!
//! The verdicts decide only who takes part. Safety never rests on them: that is the job of terms, leases and
//! generations. Not here: sockets and clocks (`probe`); the caller passes the times.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use unibody_state::{NodeId, hex_u128};

/// The number of outcomes that are kept for each link.
const WINDOW: usize = 20;
/// A link is out once so many probes in a row have failed, for so long.
const OUTAGE: (usize, Duration) = (3, Duration::from_secs(3));
/// A link loses large packets if that happens to so many probes in a row.
const LARGE_LOST: usize = 2;
/// A link is unsteady if it has begun to fail or lost a SYN so often within the window. The second number keeps it so: random loss
/// must not make the verdict come and go.
const BURSTS: (usize, usize) = (4, 2);
/// A link is slow if so many probes in a row take longer than this, and [`SLOW_FACTOR`] times as long as to another node.
const SLOW: (usize, Duration) = (10, Duration::from_millis(200));
const SLOW_FACTOR: u32 = 8;
/// How long a link must work before it is used again. The time doubles with each failure, up to [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// Earlier failures are forgotten after this time without one.
const FORGET_AFTER: Duration = Duration::from_secs(1800);
/// How long the report of a node counts, at the shortest interval between probes.
const FRESH: Duration = Duration::from_secs(4);

/// How long starvation explains that no probe of a link is answered, and how long the operator is told of a probe that was excused so.
const STARVED_FOR: Duration = Duration::from_secs(30);
/// How long a lost SYN is remembered.
const LOSSY_FOR: Duration = Duration::from_secs(15);
/// So many probes in a row confirm that a link works now, or a whole [`WINDOW`] if it has lately lost a packet. The caller asks until
/// it succeeds, so success by chance must be rare.
const CONFIRMING: usize = 8;
/// A node that is unheard for less than this time may be well: a lossy link drops several reports in a row.
const UNHEARD_MAX: Duration = Duration::from_secs(30);

/// A node leaves the lead to a better connected voter after this time: until then that voter may not have noticed a node
/// that has died.
const YIELD_AFTER: Duration = Duration::from_secs(2);
/// A node yields the lead for only 10 of every 30 seconds. The other voter may need this node's log before it can win.
const YIELD_SECONDS: (u64, u64) = (10, 30);

/// The outcome of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The large message and its reply took this time.
    Answered(Duration),
    /// Like `Answered`, but a SYN was lost and sent again.
    Resent(Duration),
    /// The connection was refused or reset.
    Refused,
    /// Not even the small message was answered.
    Silent,
    /// The small message was answered, and the large one was not.
    LargeLost,
}

impl Outcome {
    fn is_clean(self) -> bool {
        matches!(self, Outcome::Answered(_))
    }

    fn time(self) -> Option<Duration> {
        match self {
            Outcome::Answered(time) | Outcome::Resent(time) => Some(time),
            _ => None,
        }
    }
}

/// What is wrong with a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Trouble {
    Refused,
    Silent,
    LargePackets,
    Slow,
    Unsteady,
}

impl Trouble {
    /// Whether a node that is switched off looks the same.
    fn is_outage(self) -> bool {
        matches!(self, Trouble::Refused | Trouble::Silent)
    }
}

/// A node's verdict on one of its links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Verdict {
    pub(super) trouble: Trouble,
    /// The seconds for which the link must work before it is used again. 0 for the first outage.
    pub(super) pause_s: u64,
    /// The link works again, and its pause is running.
    pub(super) is_proving: bool,
}

/// What a node says with every probe, and with every reply to one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    #[serde(with = "hex_u128")]
    pub(super) incarnation: u128,
    /// Its store works, so it can vote and lead.
    pub(super) is_able: bool,
    /// It lacks processor time, so it may answer late.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_starved: bool,
    /// See [`Links::doubts`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) doubts: BTreeSet<NodeId>,
    /// Its links that are not good.
    pub(super) verdicts: BTreeMap<NodeId, Verdict>,
}

/// The link to one node.
#[derive(Debug, Default)]
struct Link {
    /// The latest outcomes with their times, the newest last.
    outcomes: VecDeque<(Instant, Outcome)>,
    /// The verdict, and since when the link has been failing or proving itself.
    verdict: Option<(Verdict, Instant)>,
    /// How often the link has failed, and when it was last failing.
    failures: Option<(u32, Instant)>,
    /// The node's last report, and when it came.
    report: Option<(Report, Instant)>,
    /// Since when no probe has been answered.
    unanswered: Option<Instant>,
    /// The address at which the node last answered.
    address: String,
    /// The first and the last of the latest series of lost SYNs to that address.
    losses: Option<(Instant, Instant)>,
}

impl Link {
    fn recent_losses(&self, now: Instant) -> Option<(Instant, Instant)> {
        self.losses
            .filter(|(_, last)| now.duration_since(*last) < LOSSY_FOR)
    }

    /// What the latest outcomes show. `quickest`: the shortest time of the last probes of all links.
    fn diagnose(&self, quickest: Option<Duration>, now: Instant) -> Option<Trouble> {
        let newest = || self.outcomes.iter().rev().map(|(_, outcome)| *outcome);
        let pairs = newest().zip(newest().skip(1));
        let bursts = pairs.filter(|(later, earlier)| !later.is_clean() && earlier.time().is_some());
        let was_unsteady = (self.verdict).is_some_and(|(verdict, _)| verdict.trouble == Trouble::Unsteady);
        if bursts.count() >= if was_unsteady { BURSTS.1 } else { BURSTS.0 } {
            return Some(Trouble::Unsteady);
        }
        if newest()
            .take_while(|outcome| *outcome == Outcome::LargeLost)
            .count()
            >= LARGE_LOST
        {
            return Some(Trouble::LargePackets);
        }
        let failed = newest().take_while(|outcome| outcome.time().is_none()).count();
        if failed >= OUTAGE.0 && now.duration_since(self.outcomes[self.outcomes.len() - failed].0) >= OUTAGE.1
        {
            return Some(match newest().next()? {
                Outcome::Refused => Trouble::Refused,
                _ => Trouble::Silent,
            });
        }
        let limit = SLOW.1.max(quickest? * SLOW_FACTOR);
        let slow = newest().take_while(|outcome| outcome.time().is_some_and(|time| time > limit));
        (slow.count() >= SLOW.0).then_some(Trouble::Slow)
    }

    fn fail(&mut self, trouble: Trouble, now: Instant) {
        let earlier = self
            .failures
            .filter(|(_, last)| now.duration_since(*last) < FORGET_AFTER);
        let earlier = earlier.map_or(0, |(count, _)| count);
        let (count, since) = match self.verdict {
            Some((verdict, since)) if !verdict.is_proving => (earlier.max(1), since),
            // The link has not completed its pause, so this is the same fault.
            Some(_) => (earlier.max(1), now),
            None => (earlier + 1, now),
        };
        self.failures = Some((count, now));
        let has_pause = self.verdict.is_some_and(|(verdict, _)| verdict.pause_s > 0);
        let pause = match count == 1 && trouble.is_outage() && !has_pause {
            true => Duration::ZERO,
            false => PAUSE
                .saturating_mul(2u32.saturating_pow(count - 1))
                .min(PAUSE_MAX),
        };
        let verdict = Verdict {
            trouble,
            pause_s: pause.as_secs(),
            is_proving: false,
        };
        self.verdict = Some((verdict, since));
    }

    /// Takes an outcome that shows no trouble by itself. The pause begins anew with each probe that fails.
    fn recover(&mut self, is_answered: bool, now: Instant) {
        let Some((verdict, since)) = &mut self.verdict else {
            return;
        };
        if verdict.is_proving != is_answered {
            (verdict.is_proving, *since) = (true, now);
        }
        if is_answered && now.duration_since(*since).as_secs() >= verdict.pause_s {
            self.verdict = None;
        }
    }
}

/// Whether links that are proving themselves count as good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proving {
    Good,
    Bad,
}

/// The links of one node.
#[derive(Debug)]
pub(super) struct Links {
    me: NodeId,
    links: BTreeMap<NodeId, Link>,
    /// Since when another voter has been better connected.
    second_since: Option<Instant>,
    /// This node lacks processor time.
    pub(super) is_starved: bool,
    /// When that last excused a probe.
    excused: Option<Instant>,
}

impl Links {
    pub(super) fn new(me: NodeId) -> Self {
        Links {
            me,
            links: BTreeMap::new(),
            second_since: None,
            is_starved: false,
            excused: None,
        }
    }

    /// The interval between two probes of a link. It grows in large clusters, so that a node makes at most 16 probes a
    /// second.
    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(500) * self.scale()
    }

    fn scale(&self) -> u32 {
        self.links.len().div_ceil(8).max(1) as u32
    }

    /// Sets the nodes of the cluster.
    pub(super) fn set_nodes(&mut self, nodes: &BTreeSet<NodeId>) {
        self.links.retain(|node, _| nodes.contains(node));
        for node in nodes.iter().filter(|node| **node != self.me) {
            self.links.entry(*node).or_default();
        }
    }

    /// Takes the report of a node. A new process of the node starts without a past: that it was down is no fault of the
    /// link.
    pub(super) fn heard(&mut self, from: NodeId, report: Report, now: Instant) {
        let Some(link) = self.links.get_mut(&from) else {
            return;
        };
        if (link.report.as_ref()).is_none_or(|(last, _)| last.incarnation != report.incarnation) {
            *link = Link::default();
        }
        link.report = Some((report, now));
    }

    /// Records the address at which a node has answered.
    pub(super) fn reached_at(&mut self, to: NodeId, address: String) {
        if let Some(link) = self.links.get_mut(&to) {
            link.address = address;
        }
    }

    /// Records a lost SYN. It counts only at the address that answered last: the node's others may never have worked.
    pub(super) fn lost_packet(&mut self, to: NodeId, address: &str, now: Instant) {
        if let Some(link) = self.links.get_mut(&to).filter(|link| link.address == address) {
            link.losses = Some((link.recent_losses(now).map_or(now, |(first, _)| first), now));
        }
    }

    /// Whether a probe was late or missing, and that says nothing about the link: either node is starved, some probes are answered,
    /// and the link has not lost packets for longer than a short interruption.
    fn excuses(&self, to: NodeId, outcome: Outcome, now: Instant) -> bool {
        let Some(link) = self.links.get(&to) else {
            return false;
        };
        let is_other_starved = (link.report.as_ref())
            .is_some_and(|(report, at)| report.is_starved && now.duration_since(*at) < STARVED_FOR);
        let is_late = outcome != Outcome::Refused && outcome.time().is_none_or(|time| time > SLOW.1);
        let is_lossy = (link.recent_losses(now)).is_some_and(|(first, last)| last - first >= OUTAGE.1);
        let is_dead = (link.unanswered).is_some_and(|since| now.duration_since(since) >= STARVED_FOR);
        is_late
            && (outcome.time().is_some() || !is_dead)
            && !is_lossy
            && (self.is_starved || is_other_starved)
    }

    /// Whether a series of probes shows that a link works now. `None` if that takes more probes.
    pub(super) fn is_confirmed(&self, to: NodeId, outcomes: &[Outcome], now: Instant) -> Option<bool> {
        let has_lost = self
            .links
            .get(&to)
            .is_some_and(|link| link.recent_losses(now).is_some());
        let passes = |outcome: &Outcome| outcome.is_clean() || !has_lost && self.excuses(to, *outcome, now);
        if !outcomes.iter().all(passes) {
            return Some(false);
        }
        let needed = if has_lost { WINDOW } else { CONFIRMING };
        (outcomes.len() >= needed).then(|| outcomes.iter().any(|outcome| outcome.is_clean()))
    }

    /// Takes the outcome of a probe.
    pub(super) fn probed(&mut self, to: NodeId, mut outcome: Outcome, now: Instant) {
        let is_excused = self.excuses(to, outcome, now);
        let last_times = (self.links.values()).filter_map(|link| link.outcomes.back()?.1.time());
        let quickest = last_times.min();
        let Some(link) = self.links.get_mut(&to) else {
            return;
        };
        link.unanswered = outcome.time().is_none().then(|| link.unanswered.unwrap_or(now));
        if is_excused {
            self.excused = self.is_starved.then_some(now).or(self.excused);
            if link.unanswered.is_some() {
                return;
            }
            outcome = Outcome::Answered(SLOW.1);
        }
        if link.outcomes.len() == WINDOW {
            link.outcomes.pop_front();
        }
        link.outcomes.push_back((now, outcome));
        match link.diagnose(quickest, now) {
            Some(trouble) => link.fail(trouble, now),
            None => link.recover(outcome.time().is_some(), now),
        }
    }

    /// Whether this node's lack of processor time has lately made a probe late.
    pub(super) fn is_overloaded(&self, now: Instant) -> bool {
        self.excused
            .is_some_and(|at| now.duration_since(at) < STARVED_FOR)
    }

    /// This node's verdicts.
    pub(super) fn verdicts(&self) -> BTreeMap<NodeId, Verdict> {
        let links = self.links.iter();
        links
            .filter_map(|(node, link)| Some((*node, link.verdict?.0)))
            .collect()
    }

    /// While this node is starved: the nodes that have not answered its last probe. It is slow to reach a verdict on them.
    pub(super) fn doubts(&self) -> BTreeSet<NodeId> {
        let links = self.links.iter();
        links
            .filter_map(|(node, link)| (self.is_starved && link.unanswered.is_some()).then_some(*node))
            .collect()
    }

    fn fresh(&self) -> Duration {
        FRESH * self.scale()
    }

    /// The verdicts of the other nodes whose reports are recent. A starved node is slow to notice that another has died, so it is taken to
    /// share this node's verdicts on those that neither of the two hears.
    fn reports(&self, now: Instant) -> impl Iterator<Item = (NodeId, Cow<'_, BTreeMap<NodeId, Verdict>>)> {
        let recent = move |link: &Link| {
            (link.report.as_ref()).is_some_and(|(_, at)| now.duration_since(*at) < self.fresh())
        };
        self.links
            .iter()
            .filter(move |(_, link)| recent(link))
            .filter_map(move |(node, link)| {
                let (report, _) = link.report.as_ref()?;
                let mut verdicts = Cow::Borrowed(&report.verdicts);
                if !report.doubts.is_empty() {
                    let doubted = report
                        .doubts
                        .iter()
                        .filter_map(|node| self.links.get_key_value(node));
                    let unheard = doubted.filter(|(_, link)| !recent(link));
                    verdicts
                        .to_mut()
                        .extend(unheard.filter_map(|(node, link)| Some((*node, link.verdict?.0))));
                }
                Some((*node, verdicts))
            })
    }

    /// Whether this node should neither lead nor ask for votes now. Call it regularly.
    pub(super) fn steps_back(&mut self, voters: &BTreeSet<NodeId>, now: Instant) -> bool {
        let map = self.map(voters, Proving::Bad, now);
        self.second_since = map.has_better_leader().then(|| self.second_since.unwrap_or(now));
        let due = (self.second_since).and_then(|since| now.checked_duration_since(since + YIELD_AFTER));
        map.is_sick() || due.is_some_and(|time| time.as_secs() % YIELD_SECONDS.1 < YIELD_SECONDS.0)
    }

    /// The nodes whose disks this node should do without. The data plane deals with a first outage by itself. The other
    /// faults would let it connect again and again, and each time it would wait for a timeout.
    pub(super) fn avoided(&self, voters: &BTreeSet<NodeId>, now: Instant) -> BTreeSet<NodeId> {
        let mut avoided = BTreeSet::new();
        if self.map(voters, Proving::Bad, now).has_majority(self.me) {
            let theirs = (self.reports(now)).filter_map(|(node, all)| Some((node, *all.get(&self.me)?)));
            let all = self.verdicts().into_iter().chain(theirs);
            avoided.extend(all.filter_map(|(node, verdict)| (verdict.pause_s > 0).then_some(node)));
        }
        avoided
    }

    /// The verdicts that the operator should see. A node that is simply down is not among them, and a fault that both
    /// ends see is left to the one with the lower id.
    pub(super) fn findings(&self, now: Instant) -> BTreeMap<NodeId, Verdict> {
        let mut findings = BTreeMap::new();
        for (&node, link) in &self.links {
            let Some((verdict, since)) = link.verdict else {
                continue;
            };
            // The reports of a node that has died, and those of the others about it, need time to show that.
            let is_alive = now.duration_since(since) > self.fresh()
                && (self.reports(now)).any(|(from, all)| from == node || !all.contains_key(&node));
            let theirs = self.reports(now).find(|(from, _)| *from == node);
            let theirs = theirs.and_then(|(_, all)| all.get(&self.me).copied());
            let is_theirs = node < self.me && theirs.is_some_and(|theirs| theirs.trouble == verdict.trouble);
            if !is_theirs && (is_alive || verdict.is_proving || !verdict.trouble.is_outage()) {
                findings.insert(node, verdict);
            }
        }
        findings
    }

    /// The links between all nodes, as far as this node knows them.
    pub(super) fn map<'a>(&self, voters: &'a BTreeSet<NodeId>, proving: Proving, now: Instant) -> Map<'a> {
        self.map_of(self.reports(now), voters, proving)
    }

    /// The map for a node that must reckon with a fault of its own. It keeps older reports, and lends its verdicts to no other node.
    pub(super) fn map_if_at_fault<'a>(&self, voters: &'a BTreeSet<NodeId>, now: Instant) -> Map<'a> {
        let reports = self.links.iter().filter_map(|(node, link)| {
            let (report, at) = link.report.as_ref()?;
            (now.duration_since(*at) < UNHEARD_MAX).then_some((*node, Cow::Borrowed(&report.verdicts)))
        });
        self.map_of(reports, voters, Proving::Good)
    }

    fn map_of<'a, 'r>(
        &self,
        reports: impl Iterator<Item = (NodeId, Cow<'r, BTreeMap<NodeId, Verdict>>)>,
        voters: &'a BTreeSet<NodeId>,
        proving: Proving,
    ) -> Map<'a> {
        let own = self.verdicts();
        let mut map = Map {
            me: self.me,
            voters,
            able: BTreeSet::new(),
            bad: BTreeSet::new(),
        };
        for (node, verdicts) in reports.chain([(self.me, Cow::Owned(own))]) {
            let report = self.links.get(&node).and_then(|link| link.report.as_ref());
            if report.is_none_or(|(report, _)| report.is_able) {
                map.able.insert(node);
            }
            for (&other, verdict) in &*verdicts {
                if !verdict.is_proving || proving == Proving::Bad {
                    map.bad.extend([(node, other), (other, node)]);
                }
            }
        }
        map
    }
}

/// The links between all nodes, as one of them knows them.
pub(super) struct Map<'a> {
    me: NodeId,
    voters: &'a BTreeSet<NodeId>,
    /// The nodes whose verdicts are known, and whose stores work.
    able: BTreeSet<NodeId>,
    /// The bad pairs, in both orders.
    bad: BTreeSet<(NodeId, NodeId)>,
}

impl Map<'_> {
    fn is_good(&self, one: NodeId, other: NodeId) -> bool {
        !self.bad.contains(&(one, other))
    }

    /// Whether a node has good links to a majority of the voters. If it is one of them, it counts itself.
    fn has_majority(&self, node: NodeId) -> bool {
        let good = self.voters.iter().filter(|voter| self.is_good(node, **voter));
        good.count() > self.voters.len() / 2
    }

    /// Whether a majority of the voters is known to be well connected without a node. Each two of them must have a good
    /// link, since only the one with the newest log may be able to win an election.
    pub(super) fn can_do_without(&self, node: NodeId) -> bool {
        let others = self.voters.intersection(&self.able).copied();
        let others: Vec<NodeId> = others.filter(|other| *other != node).collect();
        self.are_connected(&others, self.voters.len() / 2 + 1)
    }

    /// Whether `count` of the nodes have good links among each other.
    fn are_connected(&self, nodes: &[NodeId], count: usize) -> bool {
        let with_first = |at: usize| {
            let rest = nodes[at + 1..].iter().copied();
            let rest: Vec<NodeId> = rest.filter(|other| self.is_good(nodes[at], *other)).collect();
            self.are_connected(&rest, count - 1)
        };
        count == 0 || (0..nodes.len()).any(with_first)
    }

    /// Whether this node is sick.
    pub(super) fn is_sick(&self) -> bool {
        !self.has_majority(self.me) && self.can_do_without(self.me)
    }

    /// Whether this node has a bad link to a node that is not sick, and another voter has none.
    fn has_better_leader(&self) -> bool {
        let reaches_all = |node: NodeId| {
            let mut bad = self.bad.iter().filter(|(one, _)| *one == node);
            self.has_majority(node) && !bad.any(|(_, other)| self.has_majority(*other))
        };
        !reaches_all(self.me)
            && self
                .voters
                .intersection(&self.able)
                .any(|voter| reaches_all(*voter))
    }

    /// Whether this node should treat another one as absent: that node is sick, or the link to it is bad and no other
    /// leader would do better.
    pub(super) fn shuns(&self, node: NodeId) -> bool {
        let is_bad = !self.has_majority(node) || !self.is_good(self.me, node) && !self.has_better_leader();
        is_bad && self.has_majority(self.me) && self.can_do_without(node)
    }
}
