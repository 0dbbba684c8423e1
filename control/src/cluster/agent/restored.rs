//! Handles a cluster of one node whose directory was restored from a backup. Its disks then know more than its control
//! state. The state is brought up to date from the disks before volumes get their owners, as on a node without a
//! cluster (`node/restored.rs`).
//!
//! If no disk in service knows more, a restored state looks like a current one, and volumes get their owners. The node
//! first records what the absent disks can know, and refuses one that comes later and knows more.
//!
//! This is not done in a cluster of several nodes, because a single node can not tell which of them has the newest
//! state. There, a node that has lost a part of its state does not take part in Raft (`raft::restored`).

use std::sync::mpsc;
use std::time::{Duration, Instant};

use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::DiskIndex;
use unibody_dataplane::replica::ChunkRef;
use unibody_state::{Command, Disk, FORMAT, State};

use super::context::Context;
use super::disks::Disks;
use super::input::Input;
use super::reach::Notices;
use crate::disks::restored::{Updates, has_all, is_restored, later_volumes, skip_numbers};
use crate::disks::{NodeDisk, Opened, Phase, may_use, standing};

/// Pause before updates that did not take effect are proposed again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How long volumes wait for disks that are still being opened, once another disk is in service.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// The topic of the notices about a restored directory.
const TOPIC: &str = "restored";

/// How far the control state has been brought up to date from the disks.
#[derive(Debug, Default)]
pub(super) struct CatchingUp {
    /// Since when a disk is in service while others are still being opened.
    since: Option<Instant>,
    /// A disk has shown that the state is an older one.
    is_restored: bool,
    /// Since when disks are being opened while none is in service.
    opening_since: Option<Instant>,
    /// Receives the reasons for refused updates. It is disconnected when all outcomes are known.
    refusals: Option<mpsc::Receiver<String>>,
    /// The reason for a refusal among the last updates.
    refusal: Option<String>,
    /// When updates may be proposed again.
    retry_at: Option<Instant>,
    /// Number of volumes that needed an update.
    updated: usize,
    over: bool,
}

/// The next step of catching up.
#[derive(Debug)]
enum Step {
    /// Volumes wait. Holds the notice, if the operator has to act.
    Wait(Option<String>),
    /// The updates of volumes, and the command that skips the numbers of later ones.
    Propose(Updates, Option<Box<Command>>),
    End,
}

impl CatchingUp {
    /// Collects the outcomes of the proposed updates. Returns whether some are not known yet.
    fn is_undecided(&mut self, now: Instant) -> bool {
        while let Some(refusals) = &self.refusals {
            match refusals.try_recv() {
                Ok(why) => self.refusal = Some(why),
                Err(mpsc::TryRecvError::Empty) => return true,
                Err(mpsc::TryRecvError::Disconnected) => {
                    (self.refusals, self.retry_at) = (None, Some(now + RETRY_PAUSE));
                }
            }
        }
        false
    }

    /// Whether volumes still wait for disks that are being opened. As long as no disk is in service there is no limit,
    /// because nothing is known yet and a large disk takes minutes to open.
    fn waits_for_opening(&mut self, is_any_up: bool, now: Instant) -> bool {
        !is_any_up || now.duration_since(*self.since.get_or_insert(now)) < OPENING_TIMEOUT
    }

    /// Whether the state has everything that the disks know.
    pub(super) fn is_over(&self) -> bool {
        self.over
    }
}

impl Disks {
    /// Brings the state up to date from the disks. Returns whether volumes must still wait for their owners.
    /// `is_current`: the state includes everything that was committed before this process started.
    pub(super) fn is_catching_up(
        &mut self,
        context: &Context,
        state: &State,
        is_current: bool,
        notices: &Notices,
    ) -> bool {
        if self.catching_up.over {
            return false;
        }
        if state.nodes.len() != 1 || !is_current {
            self.catching_up.over = is_current;
            return !is_current && state.nodes.len() == 1;
        }
        match self.next_step(state, Instant::now()) {
            Step::Wait(None) => {}
            Step::Wait(notice) => notices.set(TOPIC, notice),
            Step::Propose(updates, skip) => self.propose_updates(context, updates, skip),
            Step::End => self.end_catching_up(context, state, notices),
        }
        !self.catching_up.over
    }

    /// The disks in service.
    pub(super) fn up(&self) -> Vec<&NodeDisk> {
        let disks = self.entries.iter().map(|entry| &entry.disk);
        disks.filter(|disk| disk.up.is_some()).collect()
    }

    fn next_step(&mut self, state: &State, now: Instant) -> Step {
        if state.disks.is_empty() {
            // The cluster is new, and other nodes may join at once.
            return Step::End;
        }
        let is_behind = is_restored(state, &self.up());
        self.catching_up.is_restored |= is_behind;
        if self.catching_up.is_undecided(now) {
            return Step::Wait(None);
        }
        if self.waits_for_disks(now) {
            return Step::Wait(self.slow_opening(now));
        }
        if let Some(why) = self.needed_disk(state) {
            return Step::Wait(Some(why));
        }
        let skip = skip_numbers(state, &self.up());
        if !is_behind && skip.is_none() {
            return Step::End;
        }
        if self.catching_up.retry_at.is_some_and(|at| now < at) {
            return Step::Wait(self.catching_up.refusal.clone());
        }
        if state.format < FORMAT {
            // The leader, which is this node, is about to raise it. The updates need that.
            return Step::Wait(None);
        }
        let (up, mut updates) = (self.up(), Updates::default());
        for (name, volume) in state.volumes.iter() {
            updates.add(&up, name, volume);
        }
        Step::Propose(updates, skip.map(Box::new))
    }

    /// Whether volumes wait for disks that are on their way into service.
    fn waits_for_disks(&mut self, now: Instant) -> bool {
        let is_any_up = !self.up().is_empty();
        let mut own = self.entries.iter().filter(|entry| !entry.gone);
        // An opened disk has passed `refusal` because the state could still adopt its records. So it must adopt them.
        own.clone().any(|entry| entry.opened.is_some())
            || own.any(|entry| entry.disk.phase == Phase::Opening)
                && self.catching_up.waits_for_opening(is_any_up, now)
    }

    /// The notice for the operator, if volumes have waited long for the first disk.
    fn slow_opening(&mut self, now: Instant) -> Option<String> {
        let opening = self
            .entries
            .iter()
            .find(|entry| entry.disk.phase == Phase::Opening)?;
        let since = *self.catching_up.opening_since.get_or_insert(now);
        (now.duration_since(since) >= OPENING_TIMEOUT && self.up().is_empty()).then(|| {
            format!(
                "volumes wait for disk {}, which is still being opened. A large disk takes minutes; if it hangs, the kernel's \
                 log says more",
                opening.disk.name
            )
        })
    }

    /// The notice for the operator, if volumes need a disk that is not in service.
    fn needed_disk(&self, state: &State) -> Option<String> {
        let up = self.up();
        let is_up = |disk: &Disk| up.iter().any(|found| found.uuid == Some(disk.0));
        let mut counted = state.disks.iter().filter(|(_, record)| !record.out);
        let (missing, _) = counted.find(|(disk, _)| !is_up(disk))?;
        if up.is_empty() && !state.volumes.is_empty() {
            return Some(
                "no disk of this node is in service: volumes wait until a disk returns or is added, and no node can join".into(),
            );
        }
        let mut volumes = state.volumes.values();
        let is_needed = self.catching_up.is_restored && !volumes.all(|volume| has_all(state, &up, volume));
        is_needed.then(|| {
            format!(
                "the node's directory was restored from a backup, and disk {missing}, which is not in service, may have newer data: volumes wait \
                 for it. If it is gone for good, remove it with `unibody disk remove {missing}`, with `--lost` if it has \
                 the only copy of some data"
            )
        })
    }

    fn propose_updates(&mut self, context: &Context, updates: Updates, skip: Option<Box<Command>>) {
        self.positions.record_adopted(&updates.owners);
        self.catching_up.updated = self.catching_up.updated.max(updates.names.len());
        let subjects = updates.names.iter().map(|name| format!("volume {name}"));
        let mut commands: Vec<_> = subjects.zip(updates.commands).collect();
        commands.extend(skip.map(|skip| ("the list of volumes".into(), *skip)));
        let (sender, refusals) = mpsc::channel();
        (self.catching_up.refusals, self.catching_up.refusal) = (Some(refusals), None);
        for (subject, command) in commands {
            let sender = sender.clone();
            context.propose(command, move |outcome| {
                if let Err(refused) = outcome {
                    let why = format!(
                        "the node's directory was restored from a backup, and {subject} cannot be updated from the \
                         disks: {refused}. No volume is served, and no data was changed. Stop the node, and put back the \
                         newest copy of its directory"
                    );
                    // Sending fails only if the agent has ended.
                    sender.send(why).ok();
                }
                Input::Changed
            });
        }
    }

    /// Records that the state is up to date and what the absent disks can know, and tells the other disks which of
    /// their replicas are in sync.
    fn end_catching_up(&mut self, context: &Context, state: &State, notices: &Notices) {
        let present: Vec<Disk> = self.in_service().iter().map(|up| Disk(up.uuid)).collect();
        self.positions.record_absent(state, &present);
        self.catching_up.over = true;
        notices.set("later volumes", later_volumes(state, &self.up()));
        for entry in &mut self.entries {
            standing::tell_all(&context.plane, state, &mut entry.disk);
        }
        let updated = self.catching_up.updated;
        let notice = format!(
            "the node's directory was restored from a backup: {updated} volumes continue with the data on the disks, and all copies are compared"
        );
        notices.set(TOPIC, (updated > 0).then_some(notice));
    }

    /// Whether the replicas on a disk belong to this cluster. A disk that was in service here may still have replicas
    /// that the state no longer has, because the cluster may forget a disk before all of them are deleted. Until the
    /// state has caught up, a disk may also have volumes that were created after the backup.
    pub(super) fn is_ours(
        &self,
        state: &State,
        index: DiskIndex,
        disk: DiskUuid,
        found: &[ChunkRef],
    ) -> bool {
        let may_be_older = !self.catching_up.over && state.nodes.len() == 1;
        let entry = &self.entries[usize::from(index.0)];
        let was_known = entry.was_in_service && entry.disk.uuid == Some(disk);
        let mut volumes = found.iter().map(|chunk| chunk.key.volume);
        may_use(state, disk, found, may_be_older)
            || was_known && volumes.all(|volume| state.has_assigned(volume))
    }

    /// The reason for refusing an opened disk, if it has data that the state does not know and cannot adopt.
    pub(super) fn refusal(&self, state: &State, index: DiskIndex, opened: &Opened) -> Option<String> {
        let disk = Disk(opened.uuid);
        if self.is_ours(state, index, opened.uuid, &opened.chunks) {
            // Among several nodes, the state of this one may lag behind a disk that was moved here.
            let is_settled = self.catching_up.over && state.nodes.len() == 1;
            let name = self
                .positions
                .diverged(state, disk, &opened.contents, |_| is_settled)?;
            return Some(format!(
                "it has data of volume {name} that no other disk has: the node's directory was restored from a backup, and \
                 the volume was used without this disk. Its data was not changed. To get its data back, and lose what was \
                 written since, stop the node, restore its directory again, start it with only this disk, and remove the \
                 others with `unibody disk remove`. Only if the data is not needed, format this disk with --force"
            ));
        }
        let advice = if state.disks.contains_key(&disk) {
            "The disk was used with a later version of the control state, and may have the newest data of other volumes \
             too: do not format it. If the node's directory was restored, restart the node with all its disks"
        } else {
            "The disk may belong to another cluster, or may have been removed from this one. If the node's directory was \
             restored from a backup, the disk may have the newest data: restore a backup that was made after the disk \
             was added. Only if its contents may be destroyed, format it with --force"
        };
        Some(format!(
            "it has replicas of volumes that this cluster does not know. They were not changed. {advice}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use unibody_dataplane::ids::{Generation, VolumeId};
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn volumes_wait_until_a_refused_update_has_taken_effect() {
        let mut disks = Disks::new(0, false);
        let index = disks.add("mem:64M".parse().unwrap()).unwrap();
        let disk = &mut disks.entry(index).disk;
        let opened = crate::disks::open("mem", &disk.spec, 1 << 20, false, &BTreeMap::new()).unwrap();
        (disk.phase, disk.uuid, disk.up) = (Phase::Online, Some(opened.uuid), Some(opened.up(index)));
        let mut state = state_with([opened.uuid]);
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        state.apply(&Command::small_volume(opened.uuid)).unwrap();
        disk.contents
            .seals
            .insert(VolumeId(state.volumes["v"].id), Generation(5));
        let now = Instant::now();
        assert!(matches!(disks.next_step(&state, now), Step::Propose(..)));
        let (sender, refusals) = mpsc::channel();
        disks.catching_up.refusals = Some(refusals);
        assert!(matches!(disks.next_step(&state, now), Step::Wait(None)));
        sender.send("too long".into()).unwrap();
        drop(sender);
        assert!(matches!(disks.next_step(&state, now), Step::Wait(Some(why)) if why == "too long"));
        let Step::Propose(updates, None) = disks.next_step(&state, now + RETRY_PAUSE) else {
            panic!("the update is not proposed again");
        };
        state.apply(&updates.commands[0]).unwrap();
        assert!(matches!(disks.next_step(&state, now), Step::End));
    }

    #[test]
    fn the_operator_is_told_that_volumes_wait_for_a_disk_that_does_not_open() {
        let mut disks = Disks::new(0, false);
        let index = disks.add("mem:64M".parse().unwrap()).unwrap();
        disks.entry(index).disk.phase = Phase::Opening;
        let (state, now) = (state_with([DiskUuid(1)]), Instant::now());
        assert!(matches!(disks.next_step(&state, now), Step::Wait(None)));
        let step = disks.next_step(&state, now + OPENING_TIMEOUT);
        assert!(
            matches!(&step, Step::Wait(Some(why)) if why.contains("still being opened")),
            "{step:?}"
        );
    }

    #[test]
    fn volumes_wait_for_a_slow_disk_only_while_no_other_is_in_service() {
        let mut catching_up = CatchingUp::default();
        let start = Instant::now();
        let mut waits = |is_any_up, seconds| {
            catching_up.waits_for_opening(is_any_up, start + Duration::from_secs(seconds))
        };
        assert!(waits(false, 0) && waits(false, 300));
        assert!(waits(true, 301) && waits(true, 310));
        assert!(
            !waits(true, 311),
            "a disk that hangs does not block the volumes for ever"
        );
    }
}
