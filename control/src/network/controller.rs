//! The thread that keeps the machine's taps and networks as the VMs of this node need them.
//!
//! Each round compares the kernel with the records of the VMs and the control state. A node that has nothing in the
//! kernel runs no rounds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Weak, mpsc};
use std::time::{Duration, Instant};

use unibody_state::State;

use super::firewall::Firewalls;
use super::machine::{Link, Links};
use super::plan::{Key, Kind, Owner};
use super::provider::{self, Provider, Round, disable_ipv6};
use super::records::{Record, RecordDir, Records};
use super::report::SharedReport;
use super::tool::{IP, ip};
use super::tunnel::Resolver;
use super::{devices, fence};
use crate::raft::Cluster;
use crate::state_store::Follower;

/// Pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long the devices of a network stay after its last VM, which may be about to start again.
const LINGER: Duration = Duration::from_secs(60);
/// Rounds in which a VM may be connected. One can fail because another node in the namespace made the same device.
const ATTEMPTS: u32 = 3;

pub(super) type Reply = mpsc::Sender<Result<(), String>>;

/// An input of the thread.
pub(super) enum Message {
    /// The node's state is current, and these VMs run. Nothing is changed before this message.
    Adopt(Records),
    /// A VM is about to start. The reply comes when its taps are fenced and joined.
    Connect(String, Record, Reply),
    /// A VM has ended. The reply comes when its taps are deleted.
    Disconnect(String, Reply),
    /// All VMs have ended, and the node leaves the cluster.
    Leave(Reply),
}

/// The state of the thread.
pub(super) struct Controller {
    owner: Owner,
    dir: RecordDir,
    records: Records,
    fence: mpsc::Sender<fence::Message>,
    report: SharedReport,
    follower: Follower,
    resolver: Resolver,
    web_resolver: Resolver,
    filters: super::filters::Filters,
    providers: BTreeMap<Key, Provider>,
    /// Since when each network on the machine has had no VM.
    unused: BTreeMap<Key, Instant>,
    /// The kernel may have devices that this node has to repair or remove.
    has_devices: bool,
    linger: Duration,
    /// The lines that are in the log already.
    logged: BTreeSet<String>,
}

impl Controller {
    /// `records` are those of an earlier process, if that may have left devices.
    pub(super) fn new(
        owner: Owner,
        dir: RecordDir,
        records: Option<Records>,
        fence: mpsc::Sender<fence::Message>,
        report: SharedReport,
    ) -> Self {
        Controller {
            owner,
            dir,
            has_devices: records.is_some() && IP.find().is_ok(),
            records: records.unwrap_or_default(),
            fence,
            report,
            follower: Follower::default(),
            resolver: Resolver::default(),
            web_resolver: Resolver::default(),
            filters: Default::default(),
            providers: BTreeMap::new(),
            unused: BTreeMap::new(),
            linger: LINGER,
            logged: BTreeSet::new(),
        }
    }

    /// Runs until the node ends.
    pub(super) fn run(mut self, cluster: &Weak<Cluster>, messages: &mpsc::Receiver<Message>) {
        let mut pause = Duration::MAX;
        loop {
            let first = match messages.recv_timeout(pause) {
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            let Some(cluster) = cluster.upgrade() else { return };
            let waiting = self.handle(first.into_iter().chain(messages.try_iter()));
            let mut failed = BTreeMap::new();
            for _ in 0..ATTEMPTS {
                failed = self.round(&cluster);
                if !waiting.iter().any(|(name, _)| failed.contains_key(name)) {
                    break;
                }
            }
            pause = INTERVAL;
            if !self.has_devices && self.records.is_empty() {
                self.dir.delete_all();
                pause = Duration::MAX;
            }
            for (name, reply) in waiting {
                reply.send(failed.remove(&name).map_or(Ok(()), Err)).ok();
            }
            self.log_news();
        }
    }

    /// Updates the records and the fence. Returns the VMs that wait for the next round.
    fn handle(&mut self, messages: impl Iterator<Item = Message>) -> Vec<(String, Reply)> {
        let (mut waiting, mut is_adopted) = (Vec::new(), false);
        for message in messages {
            match message {
                Message::Adopt(running) => {
                    is_adopted = true;
                    for (name, record) in running {
                        // Without the file, the next process adopts the VM again.
                        self.dir.save(&name, &record).ok();
                        self.records.insert(name, record);
                    }
                }
                Message::Connect(name, record, reply) => match self.dir.save(&name, &record) {
                    Ok(()) => {
                        self.records.insert(name.clone(), record);
                        waiting.push((name, reply));
                    }
                    error => drop(reply.send(error)),
                },
                Message::Disconnect(name, reply) => {
                    self.dir.delete(&name);
                    self.records.remove(&name);
                    waiting.push((name, reply));
                }
                Message::Leave(reply) => {
                    self.records.clear();
                    self.linger = Duration::ZERO;
                    waiting.push((String::new(), reply));
                }
            }
        }
        if waiting.is_empty() && !is_adopted {
            return waiting;
        }
        let (reply, answer) = mpsc::channel();
        self.fence
            .send(fence::Message::Taps(self.records.clone(), reply))
            .ok();
        if is_adopted {
            self.fence.send(fence::Message::Complete).ok();
        }
        if let Err(why) = answer
            .recv()
            .unwrap_or_else(|_| Err("the node has no lease".into()))
        {
            // A VM that has only the operator's taps runs without a fence, and the status says so.
            let needs_fence = |name: &String| self.records.get(name).is_some_and(Record::has_networks);
            for (_, reply) in waiting.extract_if(.., |(name, _)| needs_fence(name)) {
                reply.send(Err(format!("its taps can not be fenced: {why}"))).ok();
            }
        }
        waiting
    }

    /// Runs one round. Returns the VMs that are not connected, each with the reason.
    fn round(&mut self, cluster: &Cluster) -> BTreeMap<String, String> {
        self.has_devices |= self.records.values().any(Record::has_networks);
        let mut notices = BTreeSet::new();
        let failed = match self.has_devices {
            false => BTreeMap::new(),
            true => self.reconcile(cluster, &mut notices).unwrap_or_else(|why| {
                let affected = self.records.iter().filter(|(_, record)| record.has_networks());
                affected.map(|(name, _)| (name.clone(), why.clone())).collect()
            }),
        };
        notices.extend(failed.values().cloned());
        self.report.lock().notices = notices;
        failed
    }

    fn reconcile(
        &mut self,
        cluster: &Cluster,
        notices: &mut BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>, String> {
        let (mut links, firewalls) = (Links::read()?, Firewalls::read());
        let view = cluster.view();
        let state = &*view.state;
        let changes = self.follower.changes(&view);
        if changes.is_none_or(|changes| !changes.vms.is_empty() || !changes.networks.is_empty()) {
            self.providers.values_mut().for_each(Provider::state_changed);
        }
        let taps = self.records.values().flat_map(|record| &record.taps);
        let used: BTreeMap<_, _> = taps
            .filter_map(|tap| state.networks.get_key_value(tap.network.as_ref()?))
            .collect();
        let keys = used.values().map(|network| Key(network.id)).collect();
        let removed = self.remove_unused(state, &keys, &links, &firewalls);
        self.has_devices = !used.is_empty() || !self.unused.is_empty() || removed.is_err();
        if removed != Ok(false) {
            notices.extend(
                removed
                    .err()
                    .map(|why| format!("unused network devices can not be removed: {why}")),
            );
            links = Links::read()?;
        }
        self.filters
            .reconcile(self.owner.node, state, &self.records, notices)?;
        let addresses = self.resolver.resolve(state, |node| &node.addresses);
        let web = self.web_resolver.resolve(state, |node| &node.web);
        let round = Round {
            cluster,
            state,
            owner: &self.owner,
            links: &links,
            firewalls: &firewalls,
            surroundings: provider::surroundings(&self.owner, &links, state, &addresses, &web),
            addresses,
        };
        let mut bridges = BTreeMap::new();
        for (name, network) in used {
            let key = Key(network.id);
            let provider = self
                .providers
                .entry(key)
                .or_insert_with(|| Provider::new(name, key));
            bridges.insert(
                name,
                provider.reconcile(&round, Kind::of(network, self.owner.node)),
            );
            notices.extend(
                provider
                    .warnings
                    .iter()
                    .map(|warning| format!("network {name}: {warning}")),
            );
        }
        let mut failed = BTreeMap::new();
        for (vm, record) in &self.records {
            for (tap, network) in record
                .taps
                .iter()
                .filter_map(|tap| Some((&tap.name, tap.network.as_ref()?)))
            {
                let bridge = bridges
                    .get(network)
                    .cloned()
                    .unwrap_or_else(|| Err("it was deleted".into()));
                if let Err(why) = bridge.and_then(|bridge| self.join(&links, tap, &bridge)) {
                    failed.insert(vm.clone(), format!("network {network}: {why}"));
                }
            }
        }
        Ok(failed)
    }

    fn join(&self, links: &Links, tap: &str, bridge: &devices::Bridge) -> Result<(), String> {
        let commands = devices::tap(&self.owner, links, tap, bridge);
        if !commands.is_empty() {
            ip(&commands)?;
            disable_ipv6(tap);
        }
        Ok(())
    }

    /// Removes the taps of VMs that have ended, and the networks that no node on the machine needs. Returns whether
    /// there were any.
    fn remove_unused(
        &mut self,
        state: &State,
        used: &BTreeSet<Key>,
        links: &Links,
        firewalls: &Firewalls,
    ) -> Result<bool, String> {
        let taps = self.records.values().flat_map(|record| &record.taps);
        let taps: BTreeSet<_> = taps.map(|tap| &tap.name).collect();
        let (alias, owner) = (self.owner.tap_alias(), &self.owner);
        let is_ended = |link: &Link| link.alias == alias && !taps.contains(&link.name);
        let ended = links.0.iter().filter(|link| is_ended(link));
        let commands = devices::delete(links, ended.map(|link| link.name.clone()));
        ip(&commands)?;

        let ours = || links.0.iter().filter(|link| owner.is_of_cluster(link));
        let remaining = ours().filter(|link| link.name.starts_with("ubt") && !is_ended(link));
        let busy: BTreeSet<_> = remaining
            .filter_map(|tap| Key::of_bridge(tap.master.as_ref()?))
            .collect();
        let bridges = ours().filter_map(|link| Key::of_bridge(&link.name));
        // A provider may have written rules, and then failed to make its bridge.
        for key in bridges.chain(self.providers.keys().copied()) {
            self.unused.entry(key).or_insert_with(Instant::now);
        }
        self.unused
            .retain(|key, _| !used.contains(key) && !busy.contains(key));
        self.providers.retain(|key, _| used.contains(key));

        let is_current = |key: Key| {
            let network = state.networks.values().find(|network| network.id == key.0);
            network
                .zip(links.get(&key.bridge()))
                .is_some_and(|(network, bridge)| {
                    network
                        .subnet()
                        .is_none_or(|subnet| bridge.has_gateway_of(subnet))
                })
        };
        let due = self
            .unused
            .iter()
            .filter(|(key, since)| since.elapsed() >= self.linger || !is_current(**key));
        let due: Vec<Key> = due.map(|(key, _)| *key).collect();
        for key in &due {
            provider::remove(&self.owner, *key, links, firewalls)?;
            self.unused.remove(key);
        }
        Ok(!commands.is_empty() || !due.is_empty())
    }

    /// Logs each problem once. This includes those of the fence, whose thread must not wait for the log.
    fn log_news(&mut self) {
        let report = self.report.lock().clone();
        let cuts = report
            .cut_off
            .iter()
            .map(|(vm, why)| format!("VM {vm} is cut off from the network: {why}"));
        let lines: BTreeSet<_> = cuts.chain(report.fence_notice).chain(report.notices).collect();
        for line in lines.difference(&self.logged) {
            tracing::warn!("{line}");
        }
        self.logged = lines;
    }
}
