//! The state and main loop of one reactor.
//!
//! A *turn* is one iteration of the loop. It receives messages, polls the guests' queues, routes requests and replies
//! between owners and replicas until none is left, publishes completions, and submits I/O to the kernel. A turn runs to
//! completion: it never blocks, takes a lock, or (in steady state) allocates.
//!
//! * `queues`, `ops`: a guest's request from descriptor to completion
//! * `volumes`, `schedule`, `lease`: this reactor's volumes, which of them get ticks, and whether they have the lease
//! * `local_disks`, `disk_activity`: this reactor's disks, and which disks of the node are active
//! * `directory`, `cuts`: which disks a volume can reach
//! * `pacing`: how much the volumes may copy; `waits`: what their requests wait for
//! * `route`: requests from owners to replicas, replies back, on this reactor and across; `address`: where a reply goes
//! * `links`: the connections to and from other nodes
//! * `mailboxes`, `command`: messages to and from other threads, and commands of the control threads
//!
//! Invariant: a request's memory is not reused or freed until the mirror releases it, however long that takes.

mod address;
mod clock;
mod command;
mod directory;
mod disk_activity;
mod isolations;
mod lease;
mod links;
mod local_disks;
mod mailboxes;
mod ops;
mod pacing;
mod queues;
mod route;
mod schedule;
mod snapshots;
mod stalls;
#[cfg(test)]
mod tests;
mod volumes;
mod waits;
mod work;

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use address::Address;
use clock::Clock;
use directory::Directory;
pub(crate) use disk_activity::DiskActivity;
use lease::Lease;
use links::Links;
use local_disks::LocalDisks;
use mailboxes::Mailboxes;
use ops::{DirectReads, Lending, Ops};
use pacing::Pacing;
use queues::Queues;
use schedule::Schedule;
use volumes::Volumes;
use work::Work;

use crate::ids::DiskIndex;
use crate::messages::{Event, Message};
use crate::pace::Pressure;
use crate::reactor::contention::CoreContention;
use crate::reactor::mailbox::{Receiver, Sender, Waker};
use crate::reactor::{self, Idle, IdlePolicy, Prospect, Ring};
use crate::status::ReactorStats;
use crate::waits::ReactorWaits;

/// Size of the ring's submission queue: most requests per turn.
const RING_ENTRIES: u32 = 1024;
/// Most guest requests in flight on one reactor. Further ones wait in the guests' queues.
const OPS_MAX: usize = 4096;
/// Messages taken in a turn, so that a flood of them does not starve the queues.
const MESSAGES_MAX: usize = 256;
/// Longest sleep while requests are in flight at a disk or peer, or a volume waits to copy.
const SLEEP: Duration = Duration::from_millis(50);
/// Longest sleep otherwise.
const SLEEP_IDLE: Duration = Duration::from_millis(500);
/// An idle reactor reads the clock once in this many turns.
const IDLE_BLIND: u32 = 8;

/// A reactor. Each field has its invariants and methods in the file of its type.
///
/// The order of the fields matters: they are dropped in this order, and disk I/O may use memory of the links.
pub(crate) struct Shard {
    number: usize,
    ring: Ring,
    mailboxes: Mailboxes,
    events: mpsc::Sender<Event>,

    local_disks: LocalDisks,
    volumes: Volumes,
    schedule: Schedule,
    lease: Lease,
    directory: Directory,
    links: Links,
    queues: Queues,
    ops: Ops,
    direct: DirectReads,
    lending: Lending,
    work: Work,

    contention: Arc<CoreContention>,
    activity: Arc<DiskActivity>,
    pacing: Pacing,
    clock: Clock,
    /// The wake flag is not watched, so the reactor must not sleep.
    deaf: bool,
    stopping: bool,
    /// Turns without work since the last work or sleep.
    idle_turns: u32,
    stats: ReactorStats,
    waits: ReactorWaits,
}

/// The memory of a reactor that has ended. Disks of other reactors may still be using it.
pub(crate) struct StoppedReactor {
    /// The reactor's disks have no I/O in flight, so they use no memory of any reactor.
    pub(crate) quiet: bool,
    _memory: Vec<Box<dyn Send>>,
}

/// Where a reactor runs.
pub(crate) struct ReactorSetup {
    /// Its number among the reactors.
    pub(crate) number: usize,
    pub(crate) core: usize,
    pub(crate) contention: Arc<CoreContention>,
    /// Shared by all reactors of a node.
    pub(crate) activity: Arc<DiskActivity>,
    pub(crate) pressure: Arc<Pressure>,
}

impl Shard {
    pub(crate) fn new(
        ReactorSetup {
            number,
            core,
            contention,
            activity,
            pressure,
        }: ReactorSetup,
        waker: Arc<Waker>,
        inbox: Receiver<Message>,
        peers: Vec<Sender<Message>>,
        events: mpsc::Sender<Event>,
    ) -> io::Result<Self> {
        let mut ring = Ring::new(RING_ENTRIES)?;
        ring.watch(waker.fd(), queues::wake_tag())
            .map_err(io::Error::other)?;
        let work = Work::new(ring.events_max());
        Ok(Shard {
            number,
            ring,
            mailboxes: Mailboxes::new(waker, inbox, peers),
            events,
            local_disks: LocalDisks::new(),
            volumes: Volumes::new(),
            schedule: Schedule::new(),
            lease: Lease::new(),
            directory: Directory::new(),
            links: Links::new(),
            queues: Queues::new(),
            ops: Ops::new(OPS_MAX),
            direct: DirectReads::new(),
            lending: Lending::new()?,
            work,
            contention,
            activity,
            pacing: Pacing::new(pressure),
            clock: Clock::new(),
            deaf: false,
            stopping: false,
            idle_turns: 0,
            stats: ReactorStats {
                core,
                ..ReactorStats::default()
            },
            waits: ReactorWaits::default(),
        })
    }

    /// Runs the loop until [`Command::Stop`](crate::messages::Command::Stop). The caller must keep the result until all
    /// reactors have stopped, and leak it if any of them is not `quiet`.
    pub(crate) fn run(mut self) -> StoppedReactor {
        let mut idle = IdlePolicy::default();
        while !self.stopping {
            self.turn_or_sleep(&mut idle);
        }
        self.close_links();
        let quiet = self.wait_for_disks();
        let mut memory: Vec<Box<dyn Send>> = vec![Box::new(self.lending), Box::new(self.queues)];
        for served in self.local_disks.into_stores() {
            memory.push(Box::new((served.disk, served.store)));
        }
        for mirror in self.volumes.into_mirrors() {
            memory.push(Box::new(mirror));
        }
        StoppedReactor {
            quiet,
            _memory: memory,
        }
    }

    /// One turn, and then a sleep if it is time for one.
    #[inline]
    fn turn_or_sleep(&mut self, idle: &mut IdlePolicy) {
        let worked = self.turn();
        self.stats.turns += 1;
        self.stats.busy_turns += u64::from(worked);
        self.idle_turns = if worked {
            0
        } else {
            self.idle_turns.wrapping_add(1)
        };
        // Reading the clock costs as much as polling for work, so most idle turns skip it. A shared core is given up sooner,
        // but not in a turn that may have ticked: the next one finds the work that a tick leaves.
        let blind = match self.idle_turns % IDLE_BLIND {
            0 => false,
            1 => true,
            _ => !self.contention.is_shared(),
        };
        if !blind && idle.turn(worked, || self.prospect(), Instant::now) == Idle::Sleep && self.may_sleep() {
            self.sleep();
            // The next turn looks for a due tick.
            self.idle_turns = 0;
        }
    }

    /// One turn; true if there was anything to do.
    fn turn(&mut self) -> bool {
        if self.deaf {
            self.deaf = self
                .ring
                .watch(self.mailboxes.waker().fd(), queues::wake_tag())
                .is_err();
        }
        self.clock.begin_turn();
        let mut worked = self.take_messages();
        worked |= self.take_ring_events();
        worked |= self.poll_queues();
        worked |= self.poll_disks();
        worked |= !self.work.cutting.is_empty() && self.prepare_for_cuts();
        worked |= self.links.has_news() || !self.work.arrived.replies.is_empty();
        if worked {
            self.carry();
        }
        if worked || self.queues.any_dirty() {
            self.publish_queues();
        }
        self.send_all();
        // The clock is read last, so that no request waits for that.
        if worked || self.idle_turns.is_multiple_of(IDLE_BLIND) {
            let began_us = self.clock.now_us();
            self.clock.read();
            if worked {
                self.stats.busy_us += self.clock.now_us() - began_us;
            }
            self.sample_waits_if_due();
            if self.clock.is_tick_due() {
                self.tick();
                self.send_all();
            }
        }
        worked
    }

    /// Passes on what is queued for other reactors, other nodes and the kernel.
    #[inline]
    fn send_all(&mut self) {
        self.mailboxes.flush(&mut self.ring);
        self.poll_links();
        if let Err(error) = self.ring.submit() {
            ring_failed(&error);
        }
    }

    fn take_messages(&mut self) -> bool {
        let mut worked = false;
        for _ in 0..MESSAGES_MAX {
            let Some(message) = self.mailboxes.receive() else {
                break;
            };
            worked = true;
            match message {
                Message::Command(command) => self.command(*command),
                Message::Request {
                    tag,
                    disk,
                    boot,
                    header,
                    request,
                } => {
                    self.stats.mailed += 1;
                    self.serve(tag, (disk, boot), &header, &request);
                }
                Message::Reply { tag, reply } => {
                    self.work.arrived.replies.push((Address::unpack(tag), reply))
                }
            }
        }
        worked
    }

    fn take_ring_events(&mut self) -> bool {
        let mut events = std::mem::take(&mut self.work.ring_events);
        self.ring.reap(&mut events);
        let worked = !events.is_empty();
        for event in events.drain(..) {
            match event.tag.kind {
                reactor::Kind::Disk => {
                    let disk = DiskIndex(event.tag.owner as u16);
                    if let Some(served) = self.local_disks.store_mut(disk) {
                        let done = &mut self.work.arrived.done;
                        served
                            .disk
                            .complete(&mut self.ring, event.tag.index, event.result, done);
                        self.work.done_by(disk);
                    }
                }
                reactor::Kind::Kick => self.kicked(event),
                reactor::Kind::Call => self.called(event),
                reactor::Kind::Connection => self.connection_event(event),
                reactor::Kind::Wake if !event.more => {
                    // The watch ended (the kernel may drop one under pressure): watch again.
                    self.deaf = true;
                }
                _ => {}
            }
        }
        self.work.ring_events = events;
        worked
    }

    /// Ticks the stores and mirrors, and runs other periodic work.
    fn tick(&mut self) {
        self.sample_disks();
        self.clock.begin_tick();
        let keeps_snapshots = self.pacing.pressure.keeps_snapshots.load(Ordering::Relaxed);
        let mut position = 0;
        while let Some(disk) = self.local_disks.nth_store(position) {
            position += 1;
            if let Some(served) = self.local_disks.store_mut(disk) {
                let out = &mut self.work.store_effects;
                served.store.spare_room(keeps_snapshots);
                served.store.tick(self.clock.now(), out);
                served.drop_some(out);
                served.disk.tick(&mut self.ring, &mut self.work.arrived.done);
                self.work.done_by(disk);
                self.apply_store(disk);
                self.touch(disk);
            }
        }
        self.check_lease();
        self.sample_disk_activity();
        self.tick_gates();
        self.tick_volumes();
        self.attempt_waiting();
        self.submit_late_reads();
        self.pace();
        if self.clock.take_connect() {
            self.connect_incomplete();
        }
        self.lending.look_again();
        self.carry();
        self.publish_queues();
        self.forget_volumes();
    }

    /// Sends an event to the control threads. A failure is ignored: if they have exited, the reactor is about to be
    /// stopped.
    #[cold]
    fn tell(&self, event: Event) {
        self.events.send(event).ok();
    }

    /// Whether requests are in flight at a disk or peer.
    fn has_in_flight(&self) -> bool {
        self.ops.active() > 0 || self.local_disks.has_in_flight()
    }

    fn prospect(&self) -> Prospect {
        if self.contention.is_shared() {
            Prospect::Shared
        } else if self.has_in_flight() {
            Prospect::InFlight
        } else {
            Prospect::Nothing
        }
    }

    /// Whether all pending work will wake the reactor through the ring or the wake flag.
    fn may_sleep(&self) -> bool {
        !self.deaf
            && !self.queues.any_dirty()
            && self.mailboxes.is_flushed()
            && self.links.may_sleep()
            && self.work.arrived.replies.is_empty()
            && !self
                .local_disks
                .stores()
                .any(|(_, served)| served.disk.must_poll())
    }

    /// Arms all wake-ups, checks for work once more, and blocks.
    fn sleep(&mut self) {
        debug_assert!(self.work.is_done() && !self.direct.has_answers());
        // A detach does not wait for the next tick.
        self.forget_volumes();
        self.mailboxes.waker().arm();
        let found = self.arm_queues();
        if found || !self.mailboxes.is_empty() {
            self.mailboxes.waker().disarm();
            return;
        }
        self.stats.sleeps += 1;
        let limited = self.until_a_gate_opens();
        self.clock.read();
        let is_busy = self.has_in_flight() || self.pacing.is_awaited();
        self.wait(limited.min(if is_busy { SLEEP } else { SLEEP_IDLE }));
        self.sample_disks();
        // The completions are not taken yet, so the requests are as they were during the sleep.
        self.sample_waits_if_due();
        self.clock.begin_turn();
        self.mailboxes.waker().disarm();
    }

    /// Blocks until the ring has a completion, for at most `limit`.
    fn wait(&mut self, limit: Duration) {
        if let Err(error) = self.ring.wait(Some(limit)) {
            ring_failed(&error);
        }
    }
}

/// Panics, because without its ring a reactor can neither complete nor fail its requests in flight.
#[cold]
fn ring_failed(error: &io::Error) -> ! {
    panic!("io_uring has failed: {error}");
}
