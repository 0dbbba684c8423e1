//! Asks guest agents for addresses, and has them freeze file systems for snapshots.
//!
//! Invariant: the file `frozen` exists from before a freeze until the agent has said that its guest is thawed. While it does, each
//! listing tries to thaw the guest, also in a later process of the node, and the VM does not move.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};

use unibody_vmm_adapter::{GuestAgent, VmSpec, freeze_timeout};

use super::node::{Node, lock};

/// Pause between two questions for addresses.
const INTERVAL: Duration = Duration::from_secs(20);
/// How long a stop or a move waits for another use of the agent.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Addresses by MAC.
type Addresses = BTreeMap<String, Vec<String>>;

#[derive(Default)]
struct Known {
    /// Somebody has the [`Turn`].
    is_busy: bool,
    /// When which process was last asked.
    asked: Option<(Instant, u32)>,
    /// `None` if the agent has not answered.
    addresses: Option<Addresses>,
    /// Why the last thaw has failed.
    error: Option<String>,
}

/// How a guest is frozen.
#[derive(Clone, Copy)]
pub(super) struct Freeze {
    /// Its definition says that it is Windows.
    pub(super) is_windows: bool,
    /// Windows may count the freeze as a full backup.
    pub(super) may_be_full: bool,
}

impl Freeze {
    /// Refuses a freeze that could break the chains of a guest's own backups.
    fn check(self, agent: &mut GuestAgent) -> io::Result<()> {
        if self.may_be_full || !(self.is_windows || agent.is_windows()?) || agent.freezes_copy_only()? {
            return Ok(());
        }
        Err(io::Error::other(
            "Windows would count that as a full backup: set its VssOption to 5, or `freeze_as_full_backup` in the VM's definition",
        ))
    }
}

/// The agents of a node's VMs.
pub(super) struct Agents {
    node: Arc<Node>,
    vms: Mutex<BTreeMap<String, Known>>,
}

/// The right to talk to an agent. A guest that may be frozen is thawed when this is dropped.
pub(super) struct Turn {
    agents: Arc<Agents>,
    vm: String,
    /// The connection by which the guest was frozen.
    frozen: Option<GuestAgent>,
}

impl Turn {
    fn connect(&self) -> io::Result<Option<GuestAgent>> {
        GuestAgent::connect(&self.agents.node.root, &self.vm)
    }

    fn freeze(&mut self, how: Freeze) -> io::Result<()> {
        if self.agents.node.is_moving(&self.vm) {
            return Err(io::Error::other("it is being migrated"));
        }
        let Some(mut agent) = self.connect()? else {
            return Ok(());
        };
        how.check(&mut agent)?;
        std::fs::write(self.agents.note(&self.vm), "")?;
        agent.freeze(freeze_timeout(how.is_windows))?;
        self.frozen = Some(agent);
        Ok(())
    }

    fn thaw(&mut self) -> io::Result<()> {
        let has_frozen = self.frozen.is_some();
        let agent = self
            .frozen
            .take()
            .map_or_else(|| self.connect(), |agent| Ok(Some(agent)))?;
        let mut agent = agent.ok_or_else(|| io::Error::other("the agent has ended"))?;
        match agent.thaw().inspect_err(|error| {
            if has_frozen {
                self.agents.not_frozen(&self.vm, error)
            }
        }) {
            Err(error) if error.kind() != ErrorKind::Unsupported || agent.is_frozen()? => return Err(error),
            _ => {}
        }
        std::fs::remove_file(self.agents.note(&self.vm))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let error = self
            .agents
            .note(&self.vm)
            .exists()
            .then(|| self.thaw().err())
            .flatten();
        self.agents.with(&self.vm, |known| {
            (known.is_busy, known.error) = (false, error.map(|error| error.to_string()))
        });
    }
}

impl Agents {
    pub(super) fn new(node: Arc<Node>) -> Arc<Self> {
        Arc::new(Agents {
            node,
            vms: Mutex::default(),
        })
    }

    fn with<T>(&self, vm: &str, look: impl FnOnce(&mut Known) -> T) -> T {
        look(lock(&self.vms).entry(vm.to_owned()).or_default())
    }

    pub(super) fn note(&self, vm: &str) -> PathBuf {
        self.node.file(vm, "frozen")
    }

    fn turn(self: &Arc<Self>, vm: &str, timeout: Duration) -> Option<Turn> {
        let end = Instant::now() + timeout;
        while self.with(vm, |known| std::mem::replace(&mut known.is_busy, true)) {
            (Instant::now() < end).then(|| sleep(Duration::from_millis(10)))?;
        }
        Some(Turn {
            agents: Arc::clone(self),
            vm: vm.to_owned(),
            frozen: None,
        })
    }

    /// Keeps a guest from being frozen. `None` if it may be frozen now.
    pub(super) fn keep_thawed(self: &Arc<Self>, vm: &str) -> Option<Turn> {
        self.turn(vm, TURN_TIMEOUT).filter(|_| !self.note(vm).exists())
    }

    fn not_frozen(&self, vm: &str, why: &dyn std::fmt::Display) {
        self.node.record(vm, format!("a snapshot of VM {vm} is only crash-consistent, because its file systems were not frozen: {why}"));
    }

    /// Freezes a guest that runs an agent, until the result is dropped. A failure becomes an event.
    pub(super) fn freeze(self: &Arc<Self>, vm: &str, how: Freeze) -> Option<Turn> {
        // This waits as long as the freeze of another snapshot may take: two schedules often fall on the same minute.
        let mut turn = self.turn(vm, freeze_timeout(how.is_windows));
        if let Err(why) = turn.as_mut().map_or_else(
            || Err(io::Error::other("the agent is busy")),
            |turn| turn.freeze(how),
        ) {
            self.not_frozen(vm, &why);
        }
        turn
    }

    /// Asks or thaws a running VM on another thread, if that is due. Returns the trouble of one that may be frozen.
    pub(super) fn look_after(self: &Arc<Self>, spec: &VmSpec, pid: u32) -> Option<String> {
        let (vm, may_be_frozen) = (&spec.name, self.note(&spec.name).exists());
        let is_due = self.with(vm, |known| {
            known
                .asked
                .is_none_or(|(at, asked)| asked != pid || at.elapsed() >= INTERVAL)
        });
        if may_be_frozen || is_due {
            let (agents, vm, macs) = (
                Arc::clone(self),
                vm.clone(),
                Vec::from_iter(spec.networks.iter().filter_map(|nic| nic.mac.clone())),
            );
            let ask = move || {
                let turn = agents
                    .turn(&vm, Duration::ZERO)
                    .filter(|_| !may_be_frozen && !agents.node.is_moving(&vm))?;
                let addresses = turn
                    .connect()
                    .ok()
                    .flatten()
                    .map(|mut agent| agent.addresses(&macs).unwrap_or_default());
                agents.with(&vm, |known| {
                    (known.asked, known.addresses) = (Some((Instant::now(), pid)), addresses)
                });
                Some(())
            };
            // Without a thread, the next listing tries again.
            Builder::new().name("guest-agent".into()).spawn(ask).ok();
        }
        let why = self
            .with(vm, |known| known.error.clone())
            .filter(|_| may_be_frozen)?;
        Some(format!(
            "the file systems of VM {vm} may be frozen ({why}): start its guest agent again, or restart it with `unibody vm reboot {vm}`"
        ))
    }

    /// What the agent of a VM has last reported, if it answers.
    pub(super) fn addresses(&self, vm: &str) -> Option<Addresses> {
        lock(&self.vms).get(vm)?.addresses.clone()
    }

    /// Forgets all VMs but these, which are sorted.
    pub(super) fn retain(&self, running: &[String]) {
        lock(&self.vms).retain(|vm, known| known.is_busy || running.binary_search(vm).is_ok());
    }
}

#[cfg(test)]
mod tests {
    use unibody_vmm_adapter::RuntimeRoot;

    use super::*;

    #[test]
    fn a_guest_counts_as_frozen_until_its_agent_denies_it_and_is_not_frozen_while_it_moves() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("a")).unwrap();
        let node = Arc::new(Node {
            root: RuntimeRoot::new(dir.path()),
            volumes: Default::default(),
            events: Mutex::default(),
        });
        let agents = Agents::new(Arc::clone(&node));
        assert!(agents.keep_thawed("a").is_some());

        std::fs::write(node.move_note("a"), "").unwrap();
        let how = Freeze {
            is_windows: false,
            may_be_full: false,
        };
        drop(agents.freeze("a", how));
        assert!(lock(&node.events)[0].1.ends_with("it is being migrated"));

        // An earlier process of the node has frozen it, and no agent answers now.
        std::fs::write(agents.note("a"), "").unwrap();
        assert!(agents.keep_thawed("a").is_none());
        assert!(agents.note("a").exists() && agents.with("a", |known| known.error.is_some()));
    }
}
