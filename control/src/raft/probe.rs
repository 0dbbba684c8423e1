//! Probes the links to the other nodes, and acts on what `links` concludes from that.
//!
//! A probe opens a new connection, as a node must after any fault. It exchanges a small message and then a large one.
//! Both carry the sender's verdicts. A handshake costs more than all else that an idle node does, so while a link is flawless, most
//! probes only send the large message over the last connection. A sick node does not lead or ask for votes, and gets no votes and no lease.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use unibody_state::{EventKind, NodeId, State};

use super::core::Core;
use super::frame::Link;
use super::lease::LEASE;
use super::links::{Links, Map, Outcome, Proving, Report, Trouble, Verdict};
use super::net::{Call, DialError, Reply, exchange};
use crate::trust::{Proof, Stream};

/// Bytes of a large message: more than two jumbo frames.
const LARGE: usize = 20_000;
/// Timeout for each half of a probe. It allows for the loss of one SYN, which is sent again after a second.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// A link is flawless after so many probes in a row that were too quick for TCP to have sent anything twice.
const FLAWLESS: (u32, Duration) = (6, Duration::from_millis(100));
/// Of so many probes of a flawless link, one opens a new connection.
const PROBES_PER_CONNECTION: u32 = 20;
/// Pause between two looks at the verdicts.
const TICK: Duration = Duration::from_millis(200);

type Connection = (Proof, Link<Stream>);

impl Core {
    fn links(&self) -> MutexGuard<'_, Links> {
        // A panic leaves at worst a wrong verdict, which the next probes correct.
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.raft
            .metrics()
            .borrow_watched()
            .membership_config
            .voter_ids()
            .collect()
    }

    fn ask<T>(&self, proving: Proving, question: impl FnOnce(&Map<'_>) -> T) -> T {
        let voters = self.voters();
        question(&self.links().map(&voters, proving, Instant::now()))
    }

    /// Whether this node treats another one as absent. A link that is proving itself keeps a node out whose lease is
    /// over. It does not end a lease: that would move VMs although the fault has passed.
    pub(super) fn shuns(&self, node: NodeId) -> bool {
        let age = self.leases().age(node, Instant::now());
        let proving = match age.is_ok_and(|age| age >= LEASE) {
            true => Proving::Bad,
            false => Proving::Good,
        };
        self.ask(proving, |map| map.shuns(node))
    }

    pub(super) fn avoided(&self) -> BTreeSet<NodeId> {
        let voters = self.voters();
        self.links().avoided(&voters, Instant::now())
    }

    /// See [`super::Cluster::is_in_touch`].
    pub(super) async fn is_in_touch(self: Arc<Self>) -> bool {
        let by_verdicts = async {
            loop {
                let voters = self.voters();
                let map = self.links().map_if_at_fault(&voters, Instant::now());
                match (map.can_do_without(self.identity.node), map.is_sick()) {
                    (false, _) => return true,
                    (_, true) => return false,
                    _ => sleep(TICK).await,
                }
            }
        };
        // The verdicts lag behind a fault by some seconds. Probes are quicker, unless a node is starved or far away.
        tokio::select! {
            biased;
            answer = by_verdicts => answer,
            answer = self.reaches_leader_and_majority() => answer,
        }
    }

    async fn reaches_leader_and_majority(self: &Arc<Self>) -> bool {
        let (me, voters) = (self.identity.node, self.voters());
        let Some(leader) = self.leader() else {
            return false;
        };
        let mut probes = JoinSet::new();
        for &voter in &voters {
            let core = Arc::clone(self);
            probes.spawn(async move { (voter == me || core.reaches(voter).await).then_some(voter) });
        }
        let reaches_enough = async {
            let mut reached = BTreeSet::new();
            while reached.len() <= voters.len() / 2 || voters.contains(&leader) && !reached.contains(&leader)
            {
                reached.extend(probes.join_next().await?.ok()?);
            }
            Some(())
        };
        self.while_leader_unchanged(reaches_enough)
            .await
            .flatten()
            .is_some()
    }

    /// Whether the link to a node works now. A name that is not resolved does not count against it.
    async fn reaches(&self, node: NodeId) -> bool {
        let mut outcomes = Vec::new();
        while let Some(outcome) = self.probe(node, &mut None).await {
            outcomes.push(outcome);
            if let Some(is_confirmed) = self.links().is_confirmed(node, &outcomes, Instant::now()) {
                return is_confirmed;
            }
        }
        true
    }

    /// Keeps a task for each link, and publishes what they find.
    pub(super) async fn watch_links(self: Arc<Self>) {
        let mut tasks: BTreeMap<NodeId, JoinHandle<()>> = BTreeMap::new();
        let (mut told, mut was_overloaded) = (BTreeSet::new(), false);
        loop {
            self.links().is_starved = self.overload.is_starved(Instant::now());
            let overload = self.overload_notice();
            if !std::mem::replace(&mut was_overloaded, overload.is_some())
                && let Some(text) = overload
            {
                tracing::warn!("{text}");
                self.record(EventKind::Link, &self.options.name, text);
            }
            let state = Arc::clone(&self.view().state);
            let mut nodes: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
            nodes.retain(|node| *node != self.identity.node);
            self.links().set_nodes(&nodes);
            for (_, task) in tasks.extract_if(.., |node, _| !nodes.contains(node)) {
                task.abort();
            }
            for &node in &nodes {
                (tasks.entry(node)).or_insert_with(|| tokio::spawn(Arc::clone(&self).watch_link(node)));
            }
            let voters = self.voters();
            let steps_back = self.links().steps_back(&voters, Instant::now()) || *self.resigns.borrow();
            (self.steps_back).send_if_modified(|known| std::mem::replace(known, steps_back) != steps_back);
            told.retain(|node| nodes.contains(node));
            self.record_changes(&state, &mut told);
            sleep(TICK).await;
        }
    }

    /// Records an event when a link is found bad, and when it is good again. `told`: the links with only the first.
    fn record_changes(&self, state: &State, told: &mut BTreeSet<NodeId>) {
        let (findings, verdicts) = {
            let links = self.links();
            (links.findings(Instant::now()), links.verdicts())
        };
        let me = &self.options.name;
        for (node, record) in &state.nodes {
            let text = match findings.get(node) {
                Some(verdict) if told.insert(*node) => describe(me, &record.name, *verdict),
                _ if !verdicts.contains_key(node) && told.remove(node) => {
                    format!("the link between {me} and {} works again", record.name)
                }
                _ => continue,
            };
            tracing::warn!("{text}");
            self.record(EventKind::Link, &record.name, text);
        }
    }

    /// The notices about this node's links.
    pub(super) fn link_notices(&self) -> Vec<String> {
        let (state, me) = (&self.view().state, &self.options.name);
        let findings = self.links().findings(Instant::now()).into_iter();
        let links =
            findings.filter_map(|(node, verdict)| Some(describe(me, &state.nodes.get(&node)?.name, verdict)));
        let sick = self.ask(Proving::Bad, |map| map.is_sick()).then(|| {
            format!("{me} has good links to too few nodes: the others go on without it, and take over its volumes and VMs as if it were down")
        });
        links.chain(sick).chain(self.overload_notice()).collect()
    }

    fn overload_notice(&self) -> Option<String> {
        self.links().is_overloaded(Instant::now()).then(|| {
            format!(
                "{} is overloaded: it waits so long for a processor that it answers other nodes late. Migrate VMs off it, cap them with \
                 `unibody vm limit NAME --cpu`, or stop other programs on its machine",
                self.options.name
            )
        })
    }

    async fn watch_link(self: Arc<Self>, node: NodeId) {
        let (mut kept, mut quick) = (None, 0u32);
        loop {
            let next = tokio::time::Instant::now() + self.links().interval();
            let outcome = self.probe(node, &mut kept).await;
            let is_quick = matches!(outcome, Some(Outcome::Answered(time)) if time < FLAWLESS.1);
            quick = if is_quick { quick.wrapping_add(1) } else { 0 };
            kept.take_if(|_| quick < FLAWLESS.0 || quick.is_multiple_of(PROBES_PER_CONNECTION));
            if let Some(outcome) = outcome {
                let mut links = self.links();
                if !is_quick {
                    links.is_starved = self.overload.is_starved(Instant::now());
                }
                links.probed(node, outcome, Instant::now());
            }
            tokio::time::sleep_until(next).await;
        }
    }

    /// Probes a link once. `None` if the node's address is not known: a name server that fails is no fault of the link.
    /// `kept` has the connection of the last probe, if that is to be used, and gets that of this one.
    async fn probe(&self, node: NodeId, kept: &mut Option<Connection>) -> Option<Outcome> {
        let (me, peers) = (self.identity.node, &self.peers);
        if !peers.is_open(me, node) || !peers.is_open(node, me) {
            return Some(Outcome::Silent);
        }
        if let Some((proof, mut link)) = kept.take().filter(|(proof, _)| self.me.keyring.admits(proof)) {
            match self.send_large(node, &mut link).await {
                // The node may have been restarted.
                Outcome::Refused => {}
                // Only a small message can tell whether the size matters. The next probe sends one.
                Outcome::LargeLost => return Some(Outcome::Silent),
                answered => {
                    *kept = Some((proof, link));
                    return Some(answered);
                }
            }
        }
        let address = peers.resolved_address(node, TIMEOUT).await?;
        let is_resent = AtomicBool::new(false);
        let on_loss = || {
            is_resent.store(true, Ordering::Relaxed);
            self.links().lost_packet(node, &address, Instant::now());
        };
        let small = async {
            let (proof, mut link) = peers.dial(&address, Some(node), on_loss).await?;
            self.exchange_reports(node, &mut link, 0).await?;
            Ok((proof, link))
        };
        let (proof, mut link) = match timeout(TIMEOUT, small).await.unwrap_or(Err(DialError::TimedOut)) {
            Ok(connection) => connection,
            Err(error) => {
                peers.skip_address(node, &address);
                return Some(match error {
                    DialError::System(error) if error.kind() == ErrorKind::ConnectionRefused => {
                        Outcome::Refused
                    }
                    _ => Outcome::Silent,
                });
            }
        };
        self.links().reached_at(node, address);
        let outcome = self.send_large(node, &mut link).await;
        *kept = Some((proof, link));
        Some(match outcome {
            Outcome::Answered(time) if is_resent.into_inner() => Outcome::Resent(time),
            outcome => outcome,
        })
    }

    async fn send_large(&self, node: NodeId, link: &mut Link<Stream>) -> Outcome {
        let began = Instant::now();
        match timeout(TIMEOUT, self.exchange_reports(node, link, LARGE)).await {
            Ok(Ok(())) => Outcome::Answered(began.elapsed()),
            Ok(Err(_)) => Outcome::Refused,
            Err(_) => Outcome::LargeLost,
        }
    }

    async fn exchange_reports(
        &self,
        node: NodeId,
        link: &mut Link<Stream>,
        bytes: usize,
    ) -> std::io::Result<()> {
        let call = Call::Probe {
            report: self.report(),
            padding: "0".repeat(bytes),
        };
        let Reply::Probe { report, .. } = exchange(link, &call, &[]).await? else {
            return Err(ErrorKind::InvalidData.into());
        };
        self.links().heard(node, report, Instant::now());
        Ok(())
    }

    pub(super) fn answer_probe(&self, from: NodeId, report: Report, padding: String) -> Reply {
        self.links().heard(from, report, Instant::now());
        Reply::Probe {
            report: self.report(),
            padding,
        }
    }

    fn report(&self) -> Report {
        self.overload.watch_this_thread();
        let (is_able, links) = (self.store.trouble().is_none(), self.links());
        Report {
            incarnation: self.me.incarnation,
            is_able,
            is_starved: links.is_starved,
            doubts: links.doubts(),
            verdicts: links.verdicts(),
        }
    }
}

/// Names the pair and the likely cause.
fn describe(me: &str, other: &str, verdict: Verdict) -> String {
    let text = match verdict.trouble {
        Trouble::Refused => {
            format!("{other} runs, but refuses connections from {me}: check the firewall of {other}")
        }
        Trouble::Silent => {
            format!("{other} runs, but {me} does not reach it: check firewalls and routes between them")
        }
        Trouble::LargePackets => format!(
            "large packets are lost between {me} and {other}, and small ones arrive: check that the MTU is the same on both, and on the switch"
        ),
        Trouble::Slow => format!(
            "the link between {me} and {other} is many times slower than others: check its speed, and the load of both nodes"
        ),
        Trouble::Unsteady => {
            format!("the link between {me} and {other} fails again and again: check cables, ports and bonds")
        }
    };
    match (verdict.is_proving, verdict.pause_s) {
        (true, pause) => format!(
            "the link between {me} and {other} had failed: it is used again once it has worked for {pause} s"
        ),
        (false, _) => text,
    }
}
