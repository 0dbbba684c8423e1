//! Cuts a VM off from the network before another node starts it.
//!
//! The kernel passes frames from the tap of such a VM only while the tap is in an nftables set, where it has a timeout.
//! This thread renews the timeouts after each lease. So the kernel needs no help to cut the VM off when the node's
//! process dies, hangs or loses the majority.
//!
//! Invariants:
//! * A timeout ends no later than the cluster's VM timeout after the node asked for its last lease. The leader counts
//!   from its answer, and waits longer.
//! * A tap is renewed only for the placement that its VM was started for, by a state that is as new as the lease.
//! * Until its first lease, a process leaves the timeouts of its predecessor alone.
//!
//! The thread has a raised priority. It waits for no other thread, and writes neither files nor the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Weak, mpsc};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use unibody_state::{Command, EventKind, MoveOutcome, NodeId, State, Vm};

use super::records::Records;
use super::report::SharedReport;
use super::rules;
use super::tool::{NFT, check_rights, nft};
use crate::raft::Cluster;

/// Longest pause between two writes of the rules. Leases come more often.
const INTERVAL: Duration = Duration::from_secs(2);
/// The kernel starts a timeout when `nft` commits. Timeouts are shortened by the time that this may take.
const NFT_TIME: Duration = Duration::from_millis(500);
/// The nice value of the threads that renew leases and timeouts, and of their `nft`.
const NICE: i32 = -10;

/// A time by the clock of leases, which keeps running while the machine is suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Uptime(Duration);

impl Uptime {
    pub(crate) fn now() -> Self {
        let now = clock_gettime(ClockId::Boottime);
        Uptime(Duration::new(now.tv_sec as u64, now.tv_nsec as u32))
    }
}

/// Lets the calling thread run ahead of guests and other processes, if the process has the right to.
pub(crate) fn raise_priority() {
    rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE).ok();
}

/// An input of the thread.
pub(super) enum Message {
    /// The node has got a lease, for which it asked at this time.
    Leased(Uptime),
    /// The taps have changed. The reply comes when the kernel has them.
    Taps(Records, mpsc::Sender<Result<(), String>>),
    /// The taps of all running VMs have been sent, including those that an older version has started.
    Complete,
}

/// The taps that the kernel checks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fenced {
    /// The VMs that may send until the timeout ends.
    pub(super) timed: BTreeSet<String>,
    /// The VMs whose placement has ended.
    pub(super) moved: BTreeSet<String>,
    /// For each of their taps, whether it may send.
    pub(super) taps: BTreeMap<String, bool>,
    /// The operator's taps may be routed, and not in a bridge.
    has_operator_taps: bool,
    timeout: Duration,
}

impl Fenced {
    pub(super) fn new(state: &State, me: NodeId, records: &Records) -> Self {
        let mut fenced = Fenced::default();
        for (name, record) in records {
            let vm = state.vms.get(name);
            // The guest of a VM that arrives stands still until the switch, so its taps can be open already.
            let arrives = |vm: &Vm| {
                vm.moving()
                    .is_some_and(|open| (open.order.to, open.number) == (me, record.epoch))
            };
            let placed = vm.filter(|vm| vm.node == Some(me) && vm.epoch == record.epoch || arrives(vm));
            // What a move leaves behind is fenced, but no guest is cut off by that.
            let is_left_over = |vm: &Vm| {
                vm.last_move.as_ref().is_some_and(|last| match last.outcome {
                    MoveOutcome::Switched => last.from == me && last.number == vm.epoch,
                    _ => last.order.to == me,
                })
            };
            match placed.map(|vm| state.tap_timeout(vm)) {
                Some(None) => continue,
                Some(Some(seconds)) => {
                    fenced.timeout = Duration::from_secs(seconds.into());
                    fenced.timed.insert(name.clone())
                }
                None if vm.is_some_and(|vm| is_left_over(vm)) => false,
                None => fenced.moved.insert(name.clone()),
            };
            for tap in &record.taps {
                *fenced.taps.entry(tap.name.clone()).or_insert(true) &= placed.is_some();
                fenced.has_operator_taps |= tap.network.is_none();
            }
        }
        fenced
    }

    /// The rules with which the taps may send for `left`. Without `create`, they fail if the table does not exist.
    pub(super) fn rules(&self, table: &str, left: Duration, create: bool) -> String {
        let mut text = if create {
            rules::delete(table)
        } else {
            String::new()
        };
        let all: Vec<_> = self.taps.keys().map(|tap| format!("\"{tap}\"")).collect();
        // The kernel rounds down to its ticks, and takes a timeout of zero for none.
        let is_over = left < Duration::from_millis(100);
        let live = self.taps.iter().filter(|(_, may_send)| **may_send && !is_over);
        let live: Vec<_> = live
            .map(|(tap, _)| format!("\"{tap}\" timeout {}ms", left.as_millis()))
            .collect();
        for family in ["bridge"]
            .into_iter()
            .chain(self.has_operator_taps.then_some("inet"))
        {
            let table = format!("{family} {table}");
            if create {
                text += &format!(
                    "table {table} {{\n set live {{ type ifname; flags timeout; }}\n \
                     chain guests {{ type filter hook prerouting priority -310; }}\n}}\n"
                );
            }
            // Before Linux 6.12, adding an element that exists does not renew its timeout.
            text += &format!("flush chain {table} guests\nflush set {table} live\n");
            text += &format!(
                "add rule {table} guests iifname {{ {} }} iifname != @live drop\n",
                all.join(", ")
            );
            if !live.is_empty() {
                text += &format!("add element {table} live {{ {} }}\n", live.join(", "));
            }
        }
        text
    }
}

/// Sets timeouts that end by `end`, and returns the earliest time at which they end. If `write` takes longer than was
/// allowed for, it has set them too late, and is repeated.
fn write_in_time(
    end: Duration,
    now: impl Fn() -> Duration,
    mut write: impl FnMut(Duration) -> Result<(), String>,
) -> Result<Duration, String> {
    let mut allowed = NFT_TIME;
    loop {
        let started = now();
        let left = end.saturating_sub(started + allowed);
        write(left)?;
        if left.is_zero() || now() <= started + allowed {
            return Ok(started + left);
        }
        allowed *= 2;
    }
}

/// The state of the thread.
pub(super) struct Fence {
    me: NodeId,
    table: String,
    records: Records,
    report: SharedReport,
    /// When the node asked for its last lease.
    asked: Option<Uptime>,
    /// What the kernel has, and when the timeouts end. `None` while it has the rules of an earlier process.
    written: Option<(Fenced, Uptime)>,
}

impl Fence {
    /// `records` are those of an earlier process, if that may have left rules.
    pub(super) fn new(me: NodeId, records: Option<Records>, report: SharedReport) -> Self {
        Fence {
            me,
            table: format!("unibody_fence_{:016x}", me.0),
            written: records.is_none().then(|| (Fenced::default(), Uptime::now())),
            records: records.unwrap_or_default(),
            report,
            asked: None,
        }
    }

    /// Runs until the node ends. `propose` must not block.
    pub(super) fn run(
        mut self,
        cluster: &Weak<Cluster>,
        messages: &mpsc::Receiver<Message>,
        propose: impl Fn(Command),
    ) {
        raise_priority();
        let mut is_complete = false;
        loop {
            let first = match messages.recv_timeout(INTERVAL) {
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            let Some(cluster) = cluster.upgrade() else { return };
            // The timeouts may have ended while this process was stopped.
            self.report_cuts(&cluster);
            let mut replies = Vec::new();
            for message in first.into_iter().chain(messages.try_iter()) {
                match message {
                    Message::Leased(asked) => self.asked = Some(asked),
                    Message::Complete => is_complete = true,
                    Message::Taps(records, reply) => {
                        self.records = records;
                        replies.push(reply);
                    }
                }
            }
            if self.asked.is_none() && !self.records.is_empty() {
                continue;
            }
            let view = cluster.view();
            let outcome = self.write(&cluster, Fenced::new(&view.state, self.me, &self.records));
            // A node without root or nftables runs VMs on the operator's taps without fencing, and they fail over.
            if is_complete
                && (outcome.is_ok() || check_rights().and(NFT.find()).is_err())
                && let Some(confirmation) = view.state.confirm_timeouts(self.me)
            {
                propose(confirmation);
            }
            self.report.lock().fence_notice = outcome.as_ref().err().map(|why| {
                format!("the taps of VMs can not be fenced, so after a failover two guests may use one address: {why}")
            });
            self.report_cuts(&cluster);
            for reply in replies {
                reply.send(outcome.clone()).ok();
            }
        }
    }

    fn write(&mut self, cluster: &Cluster, fenced: Fenced) -> Result<(), String> {
        let before = self.written.as_ref().map(|(before, _)| before);
        let is_possible = || check_rights().and_then(|()| NFT.find());
        let Some(asked) = self.asked.filter(|_| !fenced.taps.is_empty()) else {
            if before.is_none_or(|before| !before.taps.is_empty()) && is_possible().is_ok() {
                nft(&rules::delete(&self.table))?;
            }
            self.written = Some((fenced, Uptime::now()));
            return Ok(());
        };
        is_possible()?;
        let exists = before
            .is_some_and(|old| !old.taps.is_empty() && old.has_operator_taps == fenced.has_operator_taps);
        let write = |create| {
            let write = |left| nft(&fenced.rules(&self.table, left, create));
            write_in_time(asked.0 + fenced.timeout, || Uptime::now().0, write)
        };
        let end = match write(!exists) {
            Err(_) if exists => {
                let end = write(true)?;
                let text = "the nftables rules that fence VMs were missing, and the node has recreated them";
                cluster.record(EventKind::Network, &self.table, text.into());
                end
            }
            end => end?,
        };
        self.written = Some((fenced, Uptime(end)));
        Ok(())
    }

    /// The VMs that the kernel cuts off now, each with the reason.
    fn cuts(&self) -> BTreeMap<String, String> {
        let Some((fenced, end)) = &self.written else {
            // A tap that may send is listed twice: in the rule, and in the set.
            let listing = NFT
                .run(&["list", "table", "bridge", &self.table])
                .unwrap_or_default();
            let is_cut = |tap: &str| listing.matches(&format!("\"{tap}\"")).count() == 1;
            let cut = self
                .records
                .iter()
                .filter(|(_, record)| record.taps.iter().any(|tap| is_cut(&tap.name)));
            let why = "its node was restarted, and did not get a lease within the VM timeout";
            return cut.map(|(name, _)| (name.clone(), why.to_owned())).collect();
        };
        let moved = fenced
            .moved
            .iter()
            .map(|name| (name.clone(), "it is no longer placed on this node".to_owned()));
        let mut cuts: BTreeMap<_, _> = moved.collect();
        if Uptime::now() >= *end {
            let why = match self.report.lock().fence_notice {
                Some(_) => {
                    "its node can not renew the timeout in nftables: see the node's notices".to_owned()
                }
                None => format!(
                    "its node has had no lease for {} s: the node was stalled, or does not reach a majority of the nodes",
                    fenced.timeout.as_secs()
                ),
            };
            cuts.extend(fenced.timed.iter().map(|name| (name.clone(), why.clone())));
        }
        cuts
    }

    fn report_cuts(&self, cluster: &Cluster) {
        let cuts = self.cuts();
        let before = std::mem::replace(&mut self.report.lock().cut_off, cuts.clone());
        for (name, why) in cuts.iter().filter(|(name, _)| !before.contains_key(*name)) {
            cluster.record(
                EventKind::CutOff,
                name,
                format!("VM {name} is cut off from the network: {why}"),
            );
        }
        for name in before
            .keys()
            .filter(|name| !cuts.contains_key(*name) && self.records.contains_key(*name))
        {
            cluster.record(
                EventKind::Reconnected,
                name,
                format!("VM {name} is connected to the network again"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_slow_nft_does_not_lengthen_the_timeout() {
        let end = Duration::from_secs(20);
        for millis in [0, 499, 501, 3_000, 19_000, 60_000] {
            let (now, mut in_kernel) = (Cell::new(Duration::ZERO), None);
            let write = |left: Duration| {
                now.set(now.get() + Duration::from_millis(millis));
                in_kernel = (!left.is_zero()).then(|| now.get() + left);
                Ok(())
            };
            write_in_time(end, || now.get(), write).unwrap();
            assert!(in_kernel <= Some(end), "{millis} ms: {in_kernel:?}");
            assert_eq!(in_kernel > Some(now.get()), millis <= 3_000, "{millis} ms");
        }
    }
}
