//! The data plane as its control threads see it: a handle that starts reactors and sends them commands.
//!
//! Every disk and every volume belongs to one reactor, given round-robin by its index. Control threads send it commands
//! through its mailbox, and get [`Event`]s back. None of this is on the path of a guest's request.

mod disks;
mod ledger;
mod links;
mod snapshots;
mod verifier;
mod volumes;

use std::io;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

pub use crate::ids::{DISKS_MAX, DiskIndex, VOLUMES_MAX, VolumeIndex};
pub use crate::messages::{DiskService, DiskUp, Event, Pass, QueueKey, Rehearsal, Verified};
pub use crate::status::{DeviceWork, LinkStatus, ReactorStats, ShardStatus};
pub use crate::wire::lane::Lane;
pub use ledger::LedgerPort;
pub use snapshots::{CutError, Cutter, Inspector};
pub use verifier::Verifier;
pub use volumes::Removed;

use crate::messages::{Command, Message};
use crate::pace::Pressure;
use crate::reactor::abort::AbortOnPanic;
use crate::reactor::contention::{ContentionMonitor, CoreContention, own_waiting};
use crate::reactor::mailbox::{Sender, Waker, mailbox};
use crate::reactor::pin::{Pinned, spawn_pinned};
use crate::shard::{DiskActivity, ReactorSetup, Shard, StoppedReactor};
use crate::waits::{ReactorWaits, Waits};

/// Messages a reactor's mailbox holds.
const MAILBOX: usize = 4096;

struct Port {
    mailbox: Sender<Message>,
    thread: Option<Pinned<Option<StoppedReactor>>>,
}

/// Sends a command. Control threads may wait for room; a reactor never does.
fn post(mailbox: &Sender<Message>, command: Command) {
    let mut message = Message::Command(Box::new(command));
    while let Err(back) = mailbox.send(message) {
        message = back;
        std::thread::sleep(Duration::from_micros(50));
    }
}

/// The handle to a node's reactors. Dropping it stops them.
pub struct Plane {
    ports: Vec<Port>,
    pressure: Arc<Pressure>,
    _monitor: ContentionMonitor,
}

impl Plane {
    /// Starts one pinned reactor on each of `cores`. The receiver gets their events.
    ///
    /// # Errors
    /// When a core does not exist or this process may not use it, or the kernel refuses a ring.
    pub fn start(cores: &[usize]) -> io::Result<(Self, mpsc::Receiver<Event>)> {
        let (events, receiver) = mpsc::channel();
        let wakers = cores
            .iter()
            .map(|_| Waker::new())
            .collect::<io::Result<Vec<_>>>()?;
        let (senders, receivers): (Vec<_>, Vec<_>) = wakers
            .iter()
            .map(|waker| mailbox::<Message>(MAILBOX, waker))
            .unzip();
        let (mut ports, mut monitored) = (Vec::new(), Vec::new());
        let activity = Arc::new(DiskActivity::default());
        let pressure = Arc::new(Pressure::default());
        for (number, (receiver, &core)) in receivers.into_iter().zip(cores).enumerate() {
            let (peers, waker, events) = (senders.clone(), Arc::clone(&wakers[number]), events.clone());
            let contention = Arc::new(CoreContention::default());
            let setup = ReactorSetup {
                number,
                core,
                contention: Arc::clone(&contention),
                activity: Arc::clone(&activity),
                pressure: Arc::clone(&pressure),
            };
            let (started, outcome) = mpsc::channel();
            let thread = spawn_pinned(&format!("reactor{number}"), core, move || {
                match Shard::new(setup, waker, receiver, peers, events) {
                    Ok(shard) => {
                        started.send(Ok(own_waiting().ok())).ok();
                        let _guard = AbortOnPanic;
                        Some(shard.run())
                    }
                    Err(error) => {
                        started.send(Err(error)).ok();
                        None
                    }
                }
            })
            .map_err(io::Error::other)?;
            let waiting = outcome
                .recv()
                .unwrap_or_else(|_| Err(io::Error::other("the reactor died while it started")))?;
            // If the kernel does not report run-queue wait times, assume that the core is not shared.
            monitored.extend(waiting.map(|waiting| (waiting, contention)));
            ports.push(Port {
                mailbox: senders[number].clone(),
                thread: Some(thread),
            });
        }
        let monitor = ContentionMonitor::start(monitored)?;
        let plane = Plane {
            ports,
            pressure,
            _monitor: monitor,
        };
        Ok((plane, receiver))
    }

    /// How much copying slows the guests down. Nodes of a cluster exchange this.
    pub fn pressure(&self) -> &Arc<Pressure> {
        &self.pressure
    }

    fn send(&self, shard: usize, command: Command) {
        post(&self.ports[shard].mailbox, command);
    }

    fn send_all(&self, command: impl Fn() -> Command) {
        for shard in 0..self.ports.len() {
            self.send(shard, command());
        }
    }

    fn ask<T>(&self, shard: usize, make: impl FnOnce(mpsc::Sender<T>) -> Command) -> Option<T> {
        let (sender, receiver) = mpsc::channel();
        self.send(shard, make(sender));
        receiver.recv().ok()
    }

    /// The reactor that a disk or a volume with this number belongs to.
    fn owner(&self, index: u16) -> usize {
        usize::from(index) % self.ports.len()
    }

    /// The status of all reactors, without their volumes. Its cost does not depend on the number of volumes.
    pub fn status_without_volumes(&self) -> Vec<ShardStatus> {
        (0..self.ports.len())
            .filter_map(|shard| self.ask(shard, Command::StatusWithoutVolumes))
            .collect()
    }

    /// For each reactor: what its requests have waited for, and those of the volumes among `volumes` that it has.
    pub fn waits(&self, volumes: &[VolumeIndex]) -> Vec<(ReactorWaits, Vec<(VolumeIndex, Waits)>)> {
        (0..self.ports.len())
            .filter_map(|shard| self.ask(shard, |reply| Command::Waits(volumes.to_vec(), reply)))
            .collect()
    }

    /// The status of all reactors.
    pub fn status(&self) -> Vec<ShardStatus> {
        (0..self.ports.len())
            .filter_map(|shard| self.ask(shard, Command::Status))
            .collect()
    }
}

#[cfg(test)]
impl Plane {
    /// One reactor without a thread, for tests that determine the order of events.
    pub(crate) fn by_hand() -> (Self, Shard) {
        let waker = Waker::new().unwrap();
        let (mailbox, inbox) = mailbox(MAILBOX, &waker);
        let setup = ReactorSetup {
            number: 0,
            core: 0,
            contention: Arc::default(),
            activity: Arc::default(),
            pressure: Arc::default(),
        };
        let shard = Shard::new(setup, waker, inbox, vec![mailbox.clone()], mpsc::channel().0);
        let ports = vec![Port {
            mailbox,
            thread: None,
        }];
        let _monitor = ContentionMonitor::start(Vec::new()).unwrap();
        (
            Plane {
                ports,
                pressure: Arc::default(),
                _monitor,
            },
            shard.unwrap(),
        )
    }
}

impl Drop for Plane {
    fn drop(&mut self) {
        self.send_all(|| Command::Stop);
        let threads = self.ports.iter_mut().filter_map(|port| port.thread.take());
        // A reactor panic aborts the process, so the joins do not fail.
        let left: Vec<StoppedReactor> = threads.filter_map(|thread| thread.join().ok()?).collect();
        if left.iter().any(|left| !left.quiet) {
            // Leak the memory of all reactors, because a hung disk may access any of it at any time.
            std::mem::forget(left);
        }
    }
}
