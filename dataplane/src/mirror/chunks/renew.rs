//! Takes a new generation under a running guest, before the versions of the present one are used up.
//!
//! After [`Limits::versions`](crate::mirror::Limits::versions) versions the owner asks for the next generation ([`Effect::NewGeneration`])
//! while I/O goes on. After twice as many, requests wait for it, so no version is used twice or exceeds its
//! bits.
//!
//! The control state gives the next generation to the same owner. Proposals carry it from then on, because the old one
//! is refused. The replicas are still sealed with the old one, so new requests are held back (`versions`) until every
//! trusted disk has answered its outstanding requests. Then each disk is sealed again and gets its held requests in
//! order, so no request of the old generation follows the new seal. A held write keeps its version, which sorts after
//! all earlier writes and before all writes of the new generation.
//!
//! The switch does not wait for lost disks: they are sealed when they return. A late reply to a seal of the old
//! generation is ignored, and the seal is repeated.
//!
//! Replicas are deliberately not compared: the owner is the same, so its knowledge of them stays valid.

use std::collections::VecDeque;

use crate::config::VolumeConfig;
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Effect, Mirror, Phase, RequestId};
use crate::planted::{self, Bug};
use crate::replica::Request;

impl Mirror {
    /// The control state has given this owner the next generation, as [`Effect::NewGeneration`] asked.
    pub fn renewed(&mut self, config: VolumeConfig, out: &mut Vec<Effect>) {
        if config.generation > self.config.generation
            && matches!(self.phase, Phase::Attaching | Phase::Serving | Phase::Draining)
        {
            self.versions.quiescing = true;
            self.take_config(config, out);
        }
        self.pump(out);
    }

    /// Whether a request to the disk has to be held back. Seals and stamps go out at once.
    #[inline]
    pub(in crate::mirror) fn must_wait(&self, disk: u16, purpose: Purpose) -> bool {
        let disk = &self.disks[usize::from(disk)];
        (self.versions.quiescing
            || self.cuts.is_closed() && !planted::on(Bug::DoorLeaks)
            || disk.resealing
            || disk.awaits_stamp
            || disk.held > 0)
            && !matches!(purpose, Purpose::Seal | Purpose::Stamp)
    }

    /// Holds a request back.
    pub(in crate::mirror) fn hold(&mut self, disk: u16, id: RequestId, request: Request) {
        self.disks[usize::from(disk)].held += 1;
        self.versions.held.push_back((id, request));
    }

    /// Asks for the next generation, or begins to wait for it, when enough versions are used.
    #[inline]
    pub(in crate::mirror) fn watch_versions(&mut self, out: &mut Vec<Effect>) {
        if self.versions.used() < self.limits.versions
            || !matches!(self.phase, Phase::Attaching | Phase::Serving)
        {
            return;
        }
        if !self.versions.asked && self.config.generation == self.versions.generation() {
            self.versions.asked = true;
            out.push(Effect::NewGeneration);
        }
        // A draining owner skips this: it takes no new operations, and there are enough versions for the
        // present ones.
        self.versions.quiescing |= self.versions.used() >= 2 * self.limits.versions;
    }

    /// Switches to the new generation once no request of the old one is outstanding.
    #[cold]
    pub(in crate::mirror) fn switch_generation(&mut self, out: &mut Vec<Effect>) {
        let quiet = self.disks.iter().all(|disk| !disk.sealed || disk.out == 0);
        if !self.versions.quiescing || self.config.generation == self.versions.generation() || !quiet {
            return;
        }
        self.versions.switch(self.config.generation);
        self.counts.renewals += 1;
        let now = self.now;
        // Time spent waiting for the switch does not count towards timeouts.
        self.ops.iter_mut().for_each(|op| op.progress = now);
        for disk_no in 0..self.disks.len() {
            self.disks[disk_no].resealing = self.disks[disk_no].sealed;
            if self.disks[disk_no].sealed {
                self.seal(disk_no, out);
            }
        }
        self.repeat_early_seals(out);
    }

    /// Sends requests that need not be held back any more. Requests to a disk that was lost meanwhile end
    /// unanswered.
    #[cold]
    pub(in crate::mirror) fn let_through(&mut self, out: &mut Vec<Effect>) {
        let mut moved = !self.versions.held.is_empty();
        while std::mem::take(&mut moved) {
            // Ending a request may add others, which come after those that wait already.
            let mut kept = VecDeque::new();
            for (id, request) in std::mem::take(&mut self.versions.held) {
                let disk = self.requests.named(id).disk;
                let state = &mut self.disks[usize::from(disk)];
                if self.versions.quiescing || self.cuts.is_closed() || state.resealing || state.awaits_stamp {
                    kept.push_back((id, request));
                    continue;
                }
                moved = true;
                state.held -= 1;
                if state.sealed {
                    self.emit(disk, id, request, out);
                } else {
                    self.unsent(id, out);
                }
            }
            kept.append(&mut self.versions.held);
            self.versions.held = kept;
        }
    }

    /// Ends the held requests to a disk, or to all disks.
    pub(in crate::mirror) fn drop_held(&mut self, of: Option<usize>, out: &mut Vec<Effect>) {
        if self.versions.held.is_empty() {
            return;
        }
        let mut kept = VecDeque::new();
        for (id, request) in std::mem::take(&mut self.versions.held) {
            let disk = usize::from(self.requests.named(id).disk);
            if of.is_none_or(|disk_no| disk_no == disk) {
                self.disks[disk].held -= 1;
                self.unsent(id, out);
            } else {
                kept.push_back((id, request));
            }
        }
        kept.append(&mut self.versions.held);
        self.versions.held = kept;
    }

    /// Called on detach. Operations in flight finish under the current generation, unless the next one is already
    /// committed.
    pub(in crate::mirror) fn stop_renewing(&mut self) {
        if self.versions.quiescing && self.config.generation == self.versions.generation() {
            self.versions.quiescing = false;
        }
    }
}
