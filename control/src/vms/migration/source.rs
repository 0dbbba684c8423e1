//! The source of a move: it copies the guest, holds its exports, and proposes the switch.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use unibody_client::moves::MoveProgress;
use unibody_client::text::size;
use unibody_client::vm_control::NicLink;
use unibody_dataplane::frontend::Handle;
use unibody_state::{Command, MigrationCommand, MoveCause, Verdict, VmMove};

use super::link::{FRAME_MAX, Link, Word, within};
use super::{CONNECT_TIMEOUT, Context, Move, Note, NotedVolume, STEP_TIMEOUT, poll};
use crate::vm_host::{Progress, not_served};
use crate::vms::placed::placement;

/// A copy is given up when it has sent so many times the guest's memory, and has lasted so long.
const COPY_MAX: (u64, Duration) = (10, Duration::from_secs(60));
/// How far a copy may fall behind its rate, and make up for that.
const RATE_SLACK: Duration = Duration::from_millis(20);

/// The progress of a move off this node.
pub(in crate::vms) struct Departure {
    number: u32,
    progress: Progress,
    is_done: AtomicBool,
}

impl Departure {
    pub(in crate::vms) fn new(number: u32) -> Self {
        Departure {
            number,
            progress: Progress::default(),
            is_done: AtomicBool::new(false),
        }
    }

    pub(in crate::vms) fn report(&self) -> MoveProgress {
        let (
            Progress {
                sent,
                left,
                stopped,
                resumed,
            },
            done,
        ) = (&self.progress, self.is_done.load(Ordering::Acquire));
        MoveProgress {
            number: self.number,
            sent: sent.load(Ordering::Relaxed),
            left: left.load(Ordering::Relaxed),
            pause_ms: stopped
                .get()
                .zip(resumed.get())
                .map(|(from, to)| to.duration_since(*from).as_millis() as u64),
            done,
        }
    }
}

/// The export of a volume, as it was when the copy began.
struct Watched {
    handle: Handle,
    generation: u32,
    disturbances: u64,
    /// Whether the volume is a disk whose queues were running.
    ran: bool,
}

struct Source<'a> {
    part: &'a Move<'a>,
    open: &'a VmMove,
    progress: &'a Progress,
    /// The guest's memory, bytes.
    memory: u64,
    note: Note,
    /// In the order of the note.
    exports: Vec<Watched>,
}

/// The exports and generations of these volumes, if all their data is available. Otherwise the target could not attach them.
fn available(context: &Context, names: Vec<String>) -> Result<Vec<(Handle, u32)>, String> {
    context.with_volumes(move |volumes| match volumes.unavailable(&names) {
        Some(name) => Err(format!(
            "a part of volume {name} is not available: see `unibody status`"
        )),
        None => names
            .iter()
            .map(|name| volumes.handle(name).ok_or_else(|| not_served(name).error))
            .collect(),
    })
}

impl Move<'_> {
    /// Does the part of the source.
    pub(in crate::vms) fn depart(&self, open: &VmMove, departure: &Departure) -> Result<(), String> {
        let source = Source::new(self, open, &departure.progress);
        let source = source.inspect_err(|why| self.keep(open.number, why));
        let outcome = source.map_or(Ok(()), Source::run);
        departure.is_done.store(true, Ordering::Release);
        outcome
    }
}

impl<'a> Source<'a> {
    /// Checks that the VM can move, and writes the note.
    fn new(part: &'a Move<'a>, open: &'a VmMove, progress: &'a Progress) -> Result<Self, String> {
        let (context, name, view) = (part.context, part.name, part.context.cluster.view());
        let (needs, disks) = part.mover()?.inspect(name)?;
        let vm = view
            .state
            .vms
            .get(name)
            .filter(|vm| placement(&context.state_dir, name) == Some(vm.epoch));
        let vm = vm.ok_or("it is about to be restarted")?;
        // An edit that waits for a restart may have added and removed volumes.
        let is_free = |has: &String| view.state.vm_using(has).is_none_or(|user| user == name);
        if !needs.volumes.iter().all(is_free) {
            return Err(format!(
                "it runs with other volumes than its definition has: `unibody vm reboot {name}` gives it those"
            ));
        }
        let handles = available(context, needs.volumes.clone())?;
        // After a restart of the node, the VMM takes a moment to connect again.
        let is_awaited = |(handle, _): &(Handle, u32)| {
            disks.contains(&handle.config().name) && !handle.connected() && !handle.has_failed()
        };
        poll(|waited| {
            let gives_up = waited > CONNECT_TIMEOUT || part.cancelled.load(Ordering::Relaxed);
            Ok((gives_up || !handles.iter().any(is_awaited)).then_some(()))
        })?;
        let link = |link| match link {
            NicLink::Network(name) => unibody_state::Link::Network(name),
            NicLink::Tap(name) => unibody_state::Link::Tap(name),
        };
        let nics = needs.nics.into_iter().map(|nic| link(nic.link)).collect();
        let note = Note {
            number: open.number,
            placement: vm.epoch,
            volumes: Vec::new(),
            nics,
            bound: crate::network::bindings(&context.state_dir, part.name),
            macs: crate::network::macs(&context.state_dir, part.name),
        };
        let mut source = Source {
            part,
            open,
            progress,
            memory: needs.memory,
            note,
            exports: Vec::new(),
        };
        for (handle, generation) in handles {
            let (config, write_back) = (handle.config(), handle.write_back());
            let is_disk = disks.contains(&config.name);
            if handle.has_failed() || is_disk && !handle.connected() {
                return Err(format!(
                    "its disk {} has failed, or is not connected yet",
                    config.name
                ));
            }
            source.note.volumes.push(NotedVolume {
                config,
                write_back,
                is_disk,
            });
            source.exports.push(Watched {
                generation,
                disturbances: handle.disturbances(),
                ran: is_disk && handle.runs(),
                handle,
            });
        }
        progress.left.store(needs.memory, Ordering::Relaxed);
        part.mover()?.begin(name, &source.note.to_json())?;
        Ok(source)
    }

    fn run(mut self) -> Result<(), String> {
        let (part, number, progress) = (self.part, self.open.number, self.progress);
        let on_resume = || _ = progress.resumed.set(Instant::now());
        // The link stays open until the move has ended, so that the reason in the state is the first one.
        let mut link = None;
        if let Err(why) = self.copy(&mut link) {
            let resumed = match part.verdict(number, self.note.placement) {
                Verdict::End => None,
                _ if self.stopped().is_some() => Some(part.resume(&self.note, on_resume)),
                // A guest that runs is left alone, even if its VMM does not answer.
                _ => Some(part.go_on().or(Ok(()))),
            };
            part.keep(number, &why);
            return part.finish(&self.note, resumed);
        }
        let volumes = self.note.volumes.iter().zip(&self.exports);
        let generations: BTreeMap<_, _> = volumes
            .map(|(volume, export)| (volume.config.name.clone(), export.generation))
            .collect();
        part.context.fault_point("switch");
        let name = part.name.to_owned();
        match part.context.commit(Command::Migration(MigrationCommand::Switch {
            name,
            number,
            generations,
        })) {
            Err(refused) => part.keep(number, &refused.to_string()),
            Ok(_) => {
                if link.is_some_and(|mut link| {
                    link.hear(Word::Runs, &|waited| within(waited, CONNECT_TIMEOUT))
                        .is_ok()
                }) {
                    on_resume();
                }
            }
        }
        part.settle(&self.note, on_resume)
    }

    /// Does all before the switch. Afterwards the guest stands still, no request of it is in flight, and the target has it.
    fn copy(&mut self, link: &mut Option<Link>) -> Result<(), String> {
        let (Move { context, name, .. }, order) = (self.part, self.open.order);
        let names = self.note.volume_names();
        context.with_volumes(move |volumes| names.iter().for_each(|name| volumes.keep_for_move(name)));
        let offer = self.part.mover()?.offer(name)?;
        // The offer may have given the guest a new VMM.
        for (export, volume) in self.exports.iter_mut().zip(&mut self.note.volumes) {
            export.disturbances = export.handle.disturbances();
            export.ran = volume.is_disk && export.handle.runs();
            volume.write_back = export.handle.write_back();
        }
        // Cloud Hypervisor disconnects while the guest is paused, and the unmapping would delay its return after a failure.
        self.exports
            .iter()
            .for_each(|export| export.handle.shed_page_tables());
        let check = |waited| self.check().and_then(|()| within(waited, STEP_TIMEOUT));
        let view = context.cluster.view();
        let addresses = view
            .state
            .nodes
            .get(&order.to)
            .map_or(&[][..], |node| &node.addresses);
        let path = format!("/v1/vms/{name}/arrival");
        let link = link.insert(Link::open(
            context.client.get().connection().0,
            addresses,
            &path,
            &check,
        )?);
        link.send(&self.note.to_json(), &check)?;
        link.send(&offer, &check)?;
        let rate = order
            .bandwidth
            .or_else(|| Some(context.networks.speed(&view.state)? / 2));
        link.hear(Word::Ready, &check)?;

        let mut sink = Sink {
            source: self,
            link,
            rate,
            began: Instant::now(),
            due: Instant::now(),
        };
        self.part
            .mover()?
            .send(name, &mut sink, order.cause != MoveCause::Balance, self.progress)?;
        self.progress.left.store(0, Ordering::Relaxed);
        context.fault_point("sent");
        link.send(&[], &check)?;
        self.exports.iter().for_each(|export| export.handle.hold());
        // Without a majority the guest would stand still until there is one.
        let ((reply, confirmation), confirmed) = (mpsc::channel(), context.cluster.confirmed_async());
        context
            .runtime
            .spawn(async move { reply.send(confirmed.await.is_ok()).ok() });
        available(context, self.note.volume_names())?;
        link.hear(Word::Loaded, &check)?;
        poll(|_| {
            self.check().map(|()| {
                self.exports
                    .iter()
                    .all(|export| export.handle.is_still())
                    .then_some(())
            })
        })?;
        match poll(|_| self.check().map(|()| confirmation.try_recv().ok()))? {
            true => Ok(()),
            false => Err("no majority of the nodes answers".into()),
        }
    }

    fn pause_max(&self) -> Duration {
        Duration::from_millis(self.open.order.pause_max_ms.into())
    }

    /// Since when the guest stands still.
    fn stopped(&self) -> Option<Instant> {
        if self
            .exports
            .iter()
            .any(|export| export.ran && !export.handle.runs())
        {
            self.progress.stopped.get_or_init(Instant::now);
        }
        self.progress.stopped.get().copied()
    }

    /// Fails if the move is not to go on.
    fn check(&self) -> Result<(), String> {
        let stopped = self.stopped();
        self.part.check_open(self.open.number)?;
        if self.part.cancelled.load(Ordering::Relaxed) {
            return Err("another request to the VM has come".into());
        }
        for (export, volume) in self.exports.iter().zip(&self.note.volumes) {
            if export.handle.has_waiting() {
                // The VMM may be stopping a queue, which for a move would last until these requests are served.
                self.exports
                    .iter()
                    .for_each(|export| export.handle.set_moving(false));
                return Err(format!(
                    "requests to its disk {} wait for room or copies: see `unibody status`",
                    volume.config.name
                ));
            }
            // A worker does not touch the memory of the guest, and may come and go.
            if volume.is_disk && export.handle.disturbances() != export.disturbances
                || export.handle.has_failed()
            {
                return Err(format!(
                    "disk {} was reset or disconnected during the copy, as when a guest boots: try again",
                    volume.config.name
                ));
            }
        }
        match stopped.is_some_and(|since| since.elapsed() > self.pause_max()) {
            true => Err(format!(
                "the guest would have been paused for more than {} ms: try again, or raise --pause-max",
                self.open.order.pause_max_ms
            )),
            false => Ok(()),
        }
    }
}

/// Sends the guest to the target, at a limited rate while it runs.
struct Sink<'a> {
    source: &'a Source<'a>,
    link: &'a mut Link,
    rate: Option<u64>,
    began: Instant,
    /// When the next bytes may be sent.
    due: Instant,
}

impl Sink<'_> {
    fn send(&mut self, bytes: &[u8]) -> Result<(), String> {
        let source = self.source;
        self.link.send(bytes, &|waited| {
            source
                .check()
                .and_then(|()| within(waited, CONNECT_TIMEOUT.max(source.pause_max())))
        })?;
        let sent = source
            .progress
            .sent
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        if sent > COPY_MAX.0 * source.memory
            && self.began.elapsed() > COPY_MAX.1
            && source.stopped().is_none()
        {
            let rate = size(sent / self.began.elapsed().as_secs());
            return Err(format!(
                "the guest writes its memory faster than the {rate} a second that are copied: raise --bandwidth, or try again later"
            ));
        }
        if let Some(rate) = self.rate {
            self.due = self.due.max(Instant::now() - RATE_SLACK)
                + Duration::from_secs(bytes.len() as u64).div_f64(rate as f64);
        }
        while self.due > Instant::now() && source.stopped().is_none() {
            std::thread::sleep(
                self.due
                    .saturating_duration_since(Instant::now())
                    .min(RATE_SLACK / 4),
            );
            source.check()?;
        }
        Ok(())
    }
}

impl Write for Sink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let frame = &bytes[..bytes.len().min(FRAME_MAX)];
        // An empty frame is the last one.
        if !frame.is_empty() {
            self.send(frame).map_err(io::Error::other)?;
        }
        Ok(frame.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
