//! Handles a control state that was restored from a backup, while the disks have newer data.
//!
//! The volumes of which a disk knows more than the state are held back, until the state has adopted what the disks hold
//! (`held`). A node that shares its state with no other also does the following, before any volume gets an owner.
//!
//! A volume waits until its own disks are in service, and also for all other disks if one of them may have newer data.
//! Until then it has no owner and its record stays as restored, so the next start waits too. Without that wait, newer
//! replicas would look like garbage. In a cluster all volumes wait if one has to. On a node by itself the others go
//! ahead.
//!
//! If no disk in service knows more, a restored state looks like a current one, and volumes get their owners. The node
//! first records what the absent disks can know, and refuses one that comes later and knows more.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::{DiskIndex, DiskService};
use unibody_dataplane::replica::ChunkRef;
use unibody_state::standing::{changed, missing};
use unibody_state::{Changed, Command, Disk, FORMAT, Refused, State};

use super::evidence::{awaits_reports, has_all, is_behind, is_restored, later_volumes};
use super::standing;
use crate::agent::context::Context;
use crate::agent::disks::Disks;
use crate::agent::input::Input;
use crate::agent::notices::Notices;
use crate::disks::{DiskContents, NodeDisk, Opened, Phase, may_use};
use crate::error::NodeError;

/// Pause before updates that did not take effect are proposed again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How long volumes wait for disks that are still being opened, once another disk is in service.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// The topic of the notices about a restored directory.
const TOPIC: &str = "restored";

/// How far the control state has been brought up to date from the disks.
#[derive(Debug, Default)]
pub(in crate::agent::disks) struct CatchingUp {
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
    /// The last updates. Others are proposed without a pause.
    proposed: Vec<Command>,
    /// The state when the node began to open its disks.
    pub(super) at_start: Option<Arc<State>>,
    /// The disks that were put into service since.
    pub(in crate::agent::disks) served: BTreeSet<Disk>,
    /// Number of volumes that were held back and have gone on.
    updated: usize,
    /// The disks have volumes that are newer than the state.
    has_later_volumes: bool,
    /// Volumes must not get owners, except those in `ahead`.
    holds_back: bool,
    /// The volumes that are up to date while others wait.
    ahead: BTreeSet<String>,
    /// Why volumes wait, if the operator has to act.
    why: Option<String>,
    over: bool,
}

/// The next step of catching up.
#[derive(Debug)]
enum Step {
    /// Volumes wait. Holds the notice, if the operator has to act.
    Wait(Option<String>),
    /// These volumes go ahead, and the others wait for this reason.
    Release(Vec<String>, Option<String>),
    Propose(Vec<Command>),
    End,
}

impl CatchingUp {
    /// Collects the outcomes of the proposed updates. Returns whether some are not known yet.
    fn collect_outcomes(&mut self, now: Instant) -> bool {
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

    /// Whether these updates were just proposed in vain.
    fn has_failed(&self, commands: &[Command], now: Instant) -> bool {
        self.retry_at.is_some_and(|at| now < at) && (self.refusal.is_some() || commands == self.proposed)
    }

    /// Whether the outcomes of updates have not been collected yet.
    pub(in crate::agent::disks) fn has_proposed(&self) -> bool {
        self.refusals.is_some()
    }

    /// Whether the state may be about to change to what the disks hold.
    pub(in crate::agent::disks) fn is_adopting(&self) -> bool {
        !self.over && self.why.is_none()
    }

    /// Whether the state has everything that the disks know of a volume.
    fn is_settled(&self, name: &str) -> bool {
        self.over || self.ahead.contains(name)
    }
}

impl Disks {
    /// Whether no other node shares the state.
    fn is_only_node(&self, state: &State) -> bool {
        self.is_alone() || state.nodes.len() == 1
    }

    /// Whether the state has everything that the disks know. No volume may be created before.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.catching_up.over
    }

    /// Whether any volume must wait for its owner.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.catching_up.holds_back
    }

    /// Whether this volume must wait for its owner.
    pub(crate) fn holds_back(&self, name: &str) -> bool {
        !self.catching_up.is_settled(name) || self.last_state.is_held(name)
    }

    /// Why volumes wait, if the operator has to act.
    pub(crate) fn why_held_back(&self) -> Option<&str> {
        self.catching_up.why.as_deref()
    }

    /// Whether the disks have volumes that were created after the backup.
    pub(crate) fn has_later_volumes(&self) -> bool {
        self.catching_up.has_later_volumes
    }

    /// Takes the next step in bringing the state up to date from the disks. Returns whether volumes need no longer wait
    /// that had to. `is_current`: the state includes everything that was committed before this process started.
    pub(in crate::agent) fn catch_up(
        &mut self,
        context: &Context,
        state: &Arc<State>,
        is_current: bool,
        notices: &Notices,
    ) -> bool {
        let now = Instant::now();
        if self.catching_up.collect_outcomes(now) || !is_current {
            self.catching_up.holds_back = !self.catching_up.over && self.is_only_node(state);
            return false;
        }
        self.catching_up.at_start.get_or_insert_with(|| Arc::clone(state));
        if self.catching_up.over || !self.is_only_node(state) {
            let reports = self.reports(context, state);
            if !reports.is_empty() && !self.catching_up.has_failed(&reports, now) {
                self.propose_updates(context, reports);
            }
            notices.set(TOPIC, self.outcome_notice());
            self.catching_up.holds_back = false;
            return !std::mem::replace(&mut self.catching_up.over, true);
        }
        self.catching_up.holds_back = true;
        let step = self.next_step(state, now, |disks| disks.reports(context, state));
        let is_new = match &step {
            Step::Wait(_) => false,
            Step::Release(ahead, _) => !ahead.is_empty(),
            Step::Propose(..) | Step::End => true,
        };
        if is_new {
            let present: Vec<Disk> = self.in_service().iter().map(|up| Disk(up.uuid)).collect();
            self.positions.record_absent(state, &present);
        }
        if is_new || matches!(&step, Step::Release(_, why) if *why != self.catching_up.why) {
            let later = later_volumes(state, &self.up());
            self.catching_up.has_later_volumes = later.is_some();
            notices.set("later volumes", later);
        }
        let notice = match step {
            Step::Wait(None) => return false,
            Step::Propose(commands) => {
                self.propose_updates(context, commands);
                return false;
            }
            Step::Wait(why) => {
                self.catching_up.why.clone_from(&why);
                why
            }
            Step::Release(ahead, why) => {
                self.catching_up.ahead.extend(ahead);
                self.catching_up.why = why;
                None
            }
            Step::End => {
                self.end_catching_up(context, state);
                self.outcome_notice()
            }
        };
        // A node by itself gives the reason with each volume.
        notices.set(TOPIC, notice.filter(|_| !self.is_alone()));
        is_new
    }

    /// The disks in service.
    fn up(&self) -> Vec<&NodeDisk> {
        let disks = self.entries.iter().map(|entry| &entry.disk);
        disks.filter(|disk| disk.up.is_some()).collect()
    }

    fn next_step(
        &mut self,
        state: &State,
        now: Instant,
        reports: impl FnOnce(&mut Self) -> Vec<Command>,
    ) -> Step {
        if state.disks.is_empty() {
            // The cluster is new, and other nodes may join at once.
            return Step::End;
        }
        self.catching_up.is_restored = self.catching_up.is_restored || is_restored(state, &self.up());
        if self.waits_for_disks(now) {
            return Step::Wait(self.slow_opening(now).filter(|_| !self.is_alone()));
        }
        if self.catching_up.is_restored && state.format < FORMAT {
            // The updates need the newest format. The leader, which is this node, is about to raise the format.
            return Step::Wait(None);
        }
        let awaited = self.awaited(state);
        let mut commands = Vec::from_iter(self.up().iter().find_map(|disk| disk.contents.hold(state, state)));
        if commands.is_empty() {
            commands = reports(self);
        }
        let up = self.up();
        if commands.is_empty() && awaited.is_none() {
            commands = self.consented(state);
            commands.extend(up.iter().filter_map(|disk| disk.contents.skip_numbers(state)));
        }
        let why = match commands.is_empty() {
            false if !self.catching_up.has_failed(&commands, now) => return Step::Propose(commands),
            false => self.catching_up.refusal.clone(),
            true if awaited.is_none() => return Step::End,
            true => awaited.clone(),
        };
        if !self.is_alone() {
            return Step::Wait(why);
        }
        let ahead = state.volumes.iter().filter(|(name, volume)| {
            !self.catching_up.is_settled(name)
                && !awaits_reports(volume)
                && !is_behind(&up, volume)
                && (awaited.is_none() || has_all(state, &up, volume))
        });
        // A clone waits for its bases.
        let ahead = ahead.filter(|(_, volume)| {
            state
                .bases_of(volume)
                .all(|(base, _)| !is_behind(&up, base) && (awaited.is_none() || has_all(state, &up, base)))
        });
        Step::Release(ahead.map(|(name, _)| name.clone()).collect(), why)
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

    /// The notice for the operator, if the node needs a disk that is not in service. A node by itself needs all of a
    /// restored state, since each may know numbers of volumes that must not be used again.
    fn awaited(&self, state: &State) -> Option<String> {
        let up = self.up();
        let is_up = |disk: &Disk| up.iter().any(|found| found.uuid == Some(disk.0));
        let mut counted = state.disks.iter().filter(|(_, record)| !record.out);
        let (missing, _) = counted.find(|(disk, _)| !is_up(disk))?;
        if self.is_alone() {
            return self.catching_up.is_restored.then(|| {
                format!(
                    "the state directory was restored from a backup, and disk {0}, which is not in service, may have newer data. Put it into \
                     service; if it is gone for good, replace it with another (`unibody disk replace {0} NEW`)",
                    self.name_of(*missing)
                )
            });
        }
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

    fn propose_updates(&mut self, context: &Context, commands: Vec<Command>) {
        let (sender, refusals) = mpsc::channel();
        (self.catching_up.refusals, self.catching_up.refusal) = (Some(refusals), None);
        for command in commands.clone() {
            let sender = sender.clone();
            context.propose(command, move |outcome| {
if let Err(refused) = outcome && !matches!(refused, Refused::Overtaken { .. }) {
// Sending fails only if the agent has ended.
drop(sender.send(format!(
                        "the node's directory was restored from a backup, and its volumes cannot be updated from the \
                         disks: {refused}. No data was changed. Stop the node, and put back the newest copy of its \
                         directory"
                    )));
}
Input::Changed
});
        }
        self.catching_up.proposed = commands;
    }

    /// Records that the state is up to date, and tells the disks which of their replicas are in sync.
    fn end_catching_up(&mut self, context: &Context, state: &State) {
        for entry in &mut self.entries {
            standing::tell_all(&context.plane, state, &mut entry.disk);
        }
        self.catching_up = CatchingUp {
            over: true,
            has_later_volumes: self.catching_up.has_later_volumes,
            updated: self.catching_up.updated,
            served: std::mem::take(&mut self.catching_up.served),
            ..CatchingUp::default()
        };
    }

    /// The notice about the updates of a restored state, if there were any.
    fn outcome_notice(&self) -> Option<String> {
        let CatchingUp { updated, refusal, .. } = &self.catching_up;
        refusal.clone().or_else(|| (*updated > 0 && !self.is_alone()).then(|| {
format!("the node's directory was restored from a backup: {updated} volumes continue with the data on the disks, and all copies are compared")
}))
    }

    /// Tells a disk that is put into service what has changed for its replicas while it was out of service. While the
    /// disk may know more than the control state, this is postponed, and the records of the disk are returned.
    pub(in crate::agent::disks) fn tell_missed(&self, opened: &mut Opened) -> DiskContents {
        let (holds, state) = (std::mem::take(&mut opened.contents), &self.last_state);
        let CatchingUp { over, ahead, .. } = &self.catching_up;
        if let (DiskService::Store(store, _), true) = (&mut opened.service, *over || !ahead.is_empty()) {
            let ahead: BTreeSet<u32> = ahead
                .iter()
                .filter_map(|name| Some(state.volumes.get(name)?.id))
                .collect();
            let missing = missing(state, opened.uuid, &holds).into_iter();
            store.tell_standing(missing.filter(|(chunk, _)| *over || ahead.contains(&chunk.key.volume.0)));
        }
        if *over { DiskContents::default() } else { holds }
    }

    /// Tells the disks in service which replicas have changed since `last_state`. `changes`: what has changed in the
    /// state, or `None` if everything may have changed.
    pub(in crate::agent::disks) fn tell_changed(
        &mut self,
        context: &Context,
        state: &State,
        changes: Option<&Changed>,
    ) {
        let names: Box<dyn Iterator<Item = &String>> = match changes {
            Some(changes) => Box::new(changes.volumes.iter()),
            None => Box::new(state.volumes.keys()),
        };
        let (up, mut updated) = (self.up(), 0);
        for name in names.take_while(|_| !up.is_empty()) {
            let (Some(current), before) = (state.volumes.get(name), self.last_state.volumes.get(name)) else {
                continue;
            };
            if before.is_some_and(|before| std::sync::Arc::ptr_eq(before, current)) {
                continue;
            }
            if before.is_some_and(|before| before.held.is_some()) && current.held.is_none() {
                updated += 1;
                tracing::warn!(
                    volume = name,
                    "volume {name} was in use after this state was saved: the state directory was restored from a backup. It continues with the data on its disks; all copies are compared"
                );
            }
            // Keep the records of the disks until the state has adopted them.
            let waits = self.is_alone() && self.catching_up.why.is_some();
            if !self.catching_up.is_settled(name) && (waits || is_behind(&up, current)) {
                continue;
            }
            let chunks = changed(before.map(|before| &**before), current);
            if !chunks.is_empty() {
                standing::tell(&context.plane, up.iter().copied(), current, &chunks);
            }
        }
        self.catching_up.updated += updated;
    }

    /// Whether the replicas on a disk belong to this state. A disk that was in service here may still have replicas
    /// that the state no longer has, because a cluster may forget a disk before all of them are deleted. Until the
    /// state of an only node has caught up, and among several nodes, a disk may also
    /// have volumes that were created after the backup.
    pub(crate) fn is_ours(
        &self,
        state: &State,
        index: DiskIndex,
        disk: DiskUuid,
        found: &[ChunkRef],
    ) -> bool {
        let may_be_older = !self.is_only_node(state) || !self.catching_up.over;
        let entry = &self.entries[usize::from(index.0)];
        let was_known = entry.was_in_service && entry.disk.uuid == Some(disk);
        let mut volumes = found.iter().map(|chunk| chunk.key.volume);
        may_use(state, disk, found, may_be_older)
            || was_known && volumes.all(|volume| state.has_assigned(volume))
    }

    /// Refuses an opened disk that has data which the state does not know and cannot adopt. A node of a cluster retries
    /// the disk: if its state is only lagging, it has the volumes by then.
    pub(in crate::agent::disks) fn check_contents(
        &self,
        state: &State,
        index: DiskIndex,
        opened: &Opened,
    ) -> Result<(), NodeError> {
        let (disk, name) = (Disk(opened.uuid), &self.get(index).name);
        // An empty disk from another control state would refuse the volume owners of this state.
        let is_foreign = !state.disks.contains_key(&disk) && opened.contents.hold(state, state).is_some();
        if !is_foreign && self.is_ours(state, index, opened.uuid, &opened.chunks) {
            // Among several nodes, the state of this one may lag behind a disk that was moved here.
            let is_settled = |volume: &str| self.is_only_node(state) && self.catching_up.is_settled(volume);
            let Some(volume) = self.positions.diverged(state, disk, &opened.contents, is_settled) else {
                return Ok(());
            };
            let why = |directory, others, unneeded| {
                format!(
                    "it has data of volume {volume} that no other disk has: {directory} was restored from a backup, and the \
                     volume was used without this disk. Its data was not changed. To get its data back, and lose what was \
                     written since, stop the node, restore {directory} from the backup again, start the node with only this \
                     disk, and {others}. Only if the data is not needed, format this disk with --force{unneeded}"
                )
            };
            let alone = why(
                "the state directory",
                "replace the others with new ones",
                ", and replace it with itself",
            );
            let cluster = why(
                "the node's directory",
                "remove the others with `unibody disk remove`",
                "",
            );
            return Err(self.words(
                NodeError::Ahead(format!("{name} is not used: {alone}")),
                NodeError::Wrong(cluster),
            ));
        }
        let why = self.words(
            format!(
                "{name} holds copies of volumes that are not in this node's state; they were not changed. Is --state \
                 the right directory, and up to date?"
            ),
            "it has copies of volumes that this cluster does not know. They were not changed.".into(),
        );
        // If the state has a record of the disk, the disk was used with a later version of this state. Otherwise nothing
        // follows about the state's age.
        if state.disks.contains_key(&disk) {
            let why = format!(
                "{why} The disk was used with a later version of this state, and may have the newest data of other volumes \
                 too: do not format it. {} the node with all its disks",
                self.words("Restart", "If the node's directory was restored, restart")
            );
            return Err(self.words(NodeError::Ahead(why.clone()), NodeError::Wrong(why)));
        }
        let advice = self.words(
            "If it is a backup from before this disk was added, restore a newer one. Only if the disk's contents",
            "The disk may belong to another cluster, or may have been removed from this one. If the node's directory was \
             restored from a backup, the disk may have the newest data: restore a backup that was made after the disk \
             was added. Only if its contents",
        );
        Err(NodeError::Wrong(format!(
            "{why} {advice} may be destroyed, format it with --force"
        )))
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::{Generation, VolumeId};
    use unibody_state::NodeId;
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn volumes_wait_until_a_refused_update_has_taken_effect() {
        let mut disks = Disks::new(NodeId(1), 0, false);
        let index = disks.add("mem:64M".parse().unwrap()).unwrap();
        let disk = &mut disks.entry(index).disk;
        let opened = crate::disks::open(
            "mem",
            &disk.spec,
            1 << 20,
            false,
            &|_| None,
            crate::disks::Keying::PLAIN,
        )
        .unwrap();
        disk.enter_service(std::time::Instant::now());
        (disk.uuid, disk.up) = (Some(opened.uuid), Some(opened.up(index)));
        let mut state = state_with([opened.uuid]);
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        state.apply(&Command::small_volume(opened.uuid)).unwrap();
        disk.contents
            .seals
            .insert(VolumeId(state.volumes["v"].id), Generation(5));
        let now = Instant::now();
        let next_step = |disks: &mut Disks, state: &State, now| disks.next_step(state, now, |_| Vec::new());
        assert!(matches!(next_step(&mut disks, &state, now), Step::Propose(..)));
        let (sender, refusals) = mpsc::channel();
        disks.catching_up.refusals = Some(refusals);
        assert!(disks.catching_up.collect_outcomes(now));
        sender.send("too long".into()).unwrap();
        drop(sender);
        assert!(!disks.catching_up.collect_outcomes(now));
        assert!(matches!(next_step(&mut disks, &state, now), Step::Wait(Some(why)) if why == "too long"));
        let Step::Propose(commands) = next_step(&mut disks, &state, now + RETRY_PAUSE) else {
            panic!("the update is not proposed again");
        };
        state.apply(&commands[0]).unwrap();
        assert!(matches!(next_step(&mut disks, &state, now), Step::End));
        assert!(state.is_held("v"));
    }

    #[test]
    fn the_operator_is_told_that_volumes_wait_for_a_disk_that_does_not_open() {
        let mut disks = Disks::new(NodeId(1), 0, false);
        let index = disks.add("mem:64M".parse().unwrap()).unwrap();
        disks.entry(index).disk.phase = Phase::Opening;
        let (state, now) = (state_with([DiskUuid(1)]), Instant::now());
        assert!(matches!(
            disks.next_step(&state, now, |_| Vec::new()),
            Step::Wait(None)
        ));
        let step = disks.next_step(&state, now + OPENING_TIMEOUT, |_| Vec::new());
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
