//! This node's part in the move of a running VM. It runs on a thread of its own, in sequence.
//!
//! * `source`: copies the guest, and proposes the switch; `target`: loads it; `link`: the stream between them
//!
//! Invariants:
//! * A node writes its [`Note`] before it touches a VMM, and removes it after its guest runs or its VMM is killed. A process
//!   that finds a note ends that move.
//! * The source lets its guest go on without asking only if it has not proposed the switch. In every other case a guest
//!   goes on only by [`Verdict::Run`].
//! * A guest goes on only with the instances of its volumes that it had. A new VMM has no in-flight log that would tell.

mod link;
mod source;
mod target;

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
pub(super) use source::Departure;
use unibody_dataplane::frontend::{DeviceConfig, Handle};
use unibody_state::{Command, EventKind, Link, MigrationCommand, Verdict};

use super::context::Context;
use crate::vm_host::{VmHost, VmMover};

/// Time for the other node to do its next step while the guest runs, or waits for its disks.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// Time for a VMM to connect to its disks again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Attempts to let a guest go on, and the pause between them.
const RESUMES: (u32, Duration) = (3, Duration::from_secs(1));

/// The work on one VM.
pub(super) struct Move<'a> {
    pub(super) context: &'a Context,
    pub(super) host: &'a dyn VmHost,
    pub(super) name: &'a str,
    /// A user's request waits for the VM.
    pub(super) cancelled: &'a AtomicBool,
}

/// What a node needs to end its part. The source also sends it to the target.
#[derive(Serialize, Deserialize)]
struct Note {
    /// The move.
    number: u32,
    /// The placement of this node's VMM. On the target it is the number of the move.
    placement: u32,
    volumes: Vec<NotedVolume>,
    nics: Vec<Link>,
    /// For each NIC, the addresses to which the source has bound the guest.
    bound: Vec<Option<crate::network::Binding>>,
    /// For each NIC, only the MAC to which the source has bound the guest.
    macs: Vec<Option<unibody_state::Mac>>,
}

/// A volume as the guest has it.
#[derive(Serialize, Deserialize)]
struct NotedVolume {
    config: DeviceConfig,
    write_back: bool,
    /// The VMM is connected to it, and not a worker.
    is_disk: bool,
}

impl Note {
    fn is_target(&self) -> bool {
        self.placement == self.number
    }

    fn volume_names(&self) -> Vec<String> {
        self.volumes
            .iter()
            .map(|volume| volume.config.name.clone())
            .collect()
    }

    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a note has string keys only")
    }
}

/// Repeats a look until it finds something or fails. The pauses begin short, since a guest may stand still.
fn poll<T>(mut look: impl FnMut(Duration) -> Result<Option<T>, String>) -> Result<T, String> {
    let began = Instant::now();
    loop {
        if let Some(found) = look(began.elapsed())? {
            return Ok(found);
        }
        std::thread::sleep(
            (began.elapsed() / 50).clamp(Duration::from_micros(500), Duration::from_millis(100)),
        );
    }
}

impl Move<'_> {
    fn mover(&self) -> Result<&dyn VmMover, String> {
        self.host
            .mover()
            .ok_or_else(|| "the node can not migrate VMs".into())
    }

    fn verdict(&self, number: u32, placement: u32) -> Verdict {
        self.context
            .cluster
            .view()
            .state
            .verdict(self.name, number, self.context.me, placement)
    }

    /// Fails if the move is not to go on.
    fn check_open(&self, number: u32) -> Result<(), String> {
        match self.verdict(number, number) {
            Verdict::Wait if self.mover()?.is_stopping() => Err("it is being stopped".into()),
            Verdict::Wait => Ok(()),
            _ => Err("the migration has ended".into()),
        }
    }

    fn record(&self, text: String) {
        tracing::warn!(vm = self.name, "{text}");
        self.context.cluster.record(EventKind::Vm, self.name, text);
    }

    /// Ends a move without a switch, unless it has ended. Afterwards this node's state shows which.
    fn keep(&self, number: u32, why: &str) {
        while self.verdict(number, number) == Verdict::Wait {
            let view = self.context.cluster.view();
            let node = view
                .state
                .nodes
                .get(&self.context.me)
                .map_or("", |node| &node.name);
            let (name, why) = (self.name.to_owned(), format!("node {node}: {why}"));
            let text = format!("VM {name} was not migrated: {why}");
            match self
                .context
                .commit(Command::Migration(MigrationCommand::Keep { name, number, why }))
            {
                Ok(_) => self.record(text),
                Err(_) => drop(self.context.cluster.wait_beyond(view.applied, RESUMES.1)),
            }
        }
    }

    /// Ends the part that an earlier process has begun.
    pub(super) fn recover(&self) -> Result<(), String> {
        let Some(bytes) = self.mover()?.note(self.name) else {
            return Ok(());
        };
        // Only a loss of power damages a note, and no guest survives that.
        let Ok(note) = serde_json::from_slice::<Note>(&bytes) else {
            return self.kill().and_then(|()| self.mover()?.end(self.name, false));
        };
        self.keep(note.number, "its process was restarted");
        self.settle(&note, || ())
    }

    /// Lets this node's guest go on, or kills its VMM, after the move has ended.
    fn settle(&self, note: &Note, on_resume: impl FnOnce()) -> Result<(), String> {
        let resumed =
            (self.verdict(note.number, note.placement) == Verdict::Run).then(|| self.resume(note, on_resume));
        self.finish(note, resumed)
    }

    /// Lets the guest go on as soon as its volumes are served here.
    fn resume(&self, note: &Note, on_resume: impl FnOnce()) -> Result<(), String> {
        self.context.fault_point("resume");
        let mut disks = Vec::new();
        for volume in &note.volumes {
            let handle = self.await_export(note, &volume.config.name)?;
            if handle.config().instance != volume.config.instance {
                return Err(format!(
                    "volume {} may have lost writes that were not flushed",
                    volume.config.name
                ));
            }
            if note.is_target() {
                handle.inherit_write_back(volume.write_back);
            }
            handle.release();
            disks.extend(volume.is_disk.then_some(handle));
        }
        self.go_on()?;
        on_resume();
        self.context.fault_point("resumed");
        poll(
            |waited| match disks.iter().all(|disk| disk.connected() || disk.has_failed()) {
                false if waited > CONNECT_TIMEOUT => Err("its VMM has lost its disks".into()),
                are_connected => Ok(are_connected.then_some(())),
            },
        )
    }

    fn await_export(&self, note: &Note, volume: &str) -> Result<Handle, String> {
        poll(|waited| {
            let name = volume.to_owned();
            let found = self.context.with_volumes(move |volumes| volumes.handle(&name));
            let view = self.context.cluster.view();
            let vm = view.state.vms.get(self.name);
            let is_wanted =
                vm.is_some_and(|vm| vm.spec.run && vm.spec.volumes.iter().any(|has| has == volume));
            match found {
                _ if self.verdict(note.number, note.placement) == Verdict::End => {
                    Err("it was placed anew".into())
                }
                None if !is_wanted && waited > CONNECT_TIMEOUT => {
                    Err(format!("volume {volume} is not served"))
                }
                found => Ok(found.map(|(handle, _)| handle)),
            }
        })
    }

    fn go_on(&self) -> Result<(), String> {
        let mut outcome = self.mover()?.go_on(self.name);
        for _ in 1..RESUMES.0 {
            if outcome.is_err() && self.host.pid(self.name).is_some() {
                std::thread::sleep(RESUMES.1);
                outcome = self.mover()?.go_on(self.name);
            }
        }
        outcome
    }

    fn kill(&self) -> Result<(), String> {
        self.host.stop(self.name, Duration::ZERO, &AtomicBool::new(false))
    }

    /// Ends this node's part. `resumed` is `None` if its guest is not to go on.
    fn finish(&self, note: &Note, resumed: Option<Result<(), String>>) -> Result<(), String> {
        if let Some(Err(why)) = &resumed {
            self.record(format!(
                "the guest of VM {} cannot resume after a migration, and is restarted: {why}",
                self.name
            ));
        }
        let runs = resumed == Some(Ok(()));
        if !runs {
            self.kill()?;
        }
        let names = note.volume_names();
        let (view, me) = (self.context.cluster.view(), self.context.me);
        self.context.with_volumes(move |volumes| {
            names
                .iter()
                .for_each(|name| volumes.end_move(&view.state, me, name))
        });
        self.mover()?
            .end(self.name, runs || resumed.is_some() && !note.is_target())
    }
}
