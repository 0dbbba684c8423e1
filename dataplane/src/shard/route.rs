//! Routes requests from owners to replicas, and replies back, within this reactor and between reactors.
//!
//! Nothing here calls back into its caller: effects that would do so are queued for [`Shard::carry`], so the depth of
//! calls is bounded.

use std::mem::{replace, take};

use super::Shard;
use super::address::{Address, To};
use super::directory::Route;
use super::local_disks::LocalDisk;
use super::work::Finish;
use crate::disk::Busy;
use crate::ids::{BLOCKS_PER_EXTENT, BootId, DiskIndex, EXTENTS_PER_REGION, VolumeIndex};
use crate::messages::{DiskUp, Event, Message};
use crate::mirror::{self, Mirror};
use crate::replica::{ExtentDigest, Header, Reply, Request, Sealed, Status};
use crate::store::{self, Store, Tag};

impl Shard {
    /// Processes queued requests, completions and replies until none is left.
    pub(super) fn carry(&mut self) {
        loop {
            let mut moved = false;
            while let Some((volume, name, finish)) = self.work.finished.pop_front() {
                moved = true;
                self.finish(volume, name, finish);
            }
            // Close each batch once per round, so that the round's requests share a journal block.
            while let Some(disk) = self.work.touched.pop() {
                moved = true;
                if let Some(served) = self.local_disks.store_mut(disk) {
                    served.touched = false;
                    served.store.flush_batch(&mut self.work.store_effects);
                    self.apply_store(disk);
                }
                if let Some(served) = self.local_disks.store_mut(disk) {
                    served.disk.end_batch(&mut self.ring);
                }
            }
            while !self.work.arrived.done.is_empty() {
                moved = true;
                self.carry_completions();
            }
            if !self.work.arrived.replies.is_empty() || self.direct.has_answers() {
                moved = true;
                self.carry_answers();
            }
            moved |= self.carry_news();
            if self.lending.is_awaited() {
                self.retry_waiting();
            }
            if !moved && self.work.is_done() && !self.direct.has_answers() {
                return;
            }
        }
    }

    /// Passes the disks' completions on.
    fn carry_completions(&mut self) {
        let work = &mut self.work;
        assert_eq!(
            work.arrived.done.len(),
            work.arrived.done_disks.len(),
            "each completion has its disk"
        );
        let mut done = replace(&mut work.arrived.done, take(&mut work.spare.done));
        let mut disks = replace(&mut work.arrived.done_disks, take(&mut work.spare.done_disks));
        for (completion, &disk) in done.iter().zip(&disks) {
            let direct = Store::direct_number(completion.token);
            if let Some(served) = self.local_disks.store_mut(disk) {
                served.work.ios += 1;
                if direct.is_none() || completion.result.is_err() {
                    served.store.completed(completion, &mut self.work.store_effects);
                    self.apply_store(disk);
                    self.touch(disk);
                }
            }
            if let Some(number) = direct {
                self.direct_completed(number, disk, completion);
            }
        }
        done.clear();
        disks.clear();
        (self.work.spare.done, self.work.spare.done_disks) = (done, disks);
    }

    /// Checks the lease, and passes on the direct reads and replies that had arrived by then. Later ones wait for the next check.
    fn carry_answers(&mut self) {
        self.check_lease();
        let mut replies = replace(&mut self.work.arrived.replies, take(&mut self.work.spare.replies));
        if self.direct.has_answers() {
            self.answer_direct_reads();
        }
        for (address, reply) in replies.drain(..) {
            self.answered(address, reply);
        }
        self.work.spare.replies = replies;
    }

    /// Notes that a store was called, so that its batch is closed in this round.
    #[inline]
    pub(super) fn touch(&mut self, disk: DiskIndex) {
        if let Some(served) = self.local_disks.store_mut(disk)
            && !served.touched
        {
            served.touched = true;
            self.work.touched.push(disk);
        }
    }

    /// Calls into a volume's mirror and applies its effects.
    pub(super) fn with_mirror(
        &mut self,
        index: VolumeIndex,
        call: impl FnOnce(&mut Mirror, &mut Vec<mirror::Effect>),
    ) {
        self.wake(index);
        if let Some(volume) = self.volumes.get_mut(index) {
            call(&mut volume.mirror, &mut self.work.mirror_effects);
            self.apply_mirror(index);
        }
    }

    /// Applies the effects of the volume's mirror, in order.
    #[inline(always)]
    pub(super) fn apply_mirror(&mut self, index: VolumeIndex) {
        if !self.work.mirror_effects.is_empty() {
            self.apply_mirror_effects(index);
        }
    }

    #[inline(never)]
    fn apply_mirror_effects(&mut self, index: VolumeIndex) {
        let mut effects = take(&mut self.work.mirror_effects);
        // Effects are large, so they are not moved.
        for effect in &effects {
            match *effect {
                mirror::Effect::Send {
                    disk,
                    id,
                    ref header,
                    ref request,
                } => self.send(index, disk, id, header, request),
                mirror::Effect::Done { op, result, released } => {
                    self.work
                        .finished
                        .push_back((index, op, Finish::Done { result, released }));
                }
                _ => self.apply_rare(index, effect),
            }
        }
        effects.clear();
        self.work.mirror_effects = effects;
        if !self.work.merges.is_empty() {
            self.merge_edges(index);
        }
    }

    /// Applies an effect that a plain read or write does not have.
    #[inline(never)]
    fn apply_rare(&mut self, index: VolumeIndex, effect: &mirror::Effect) {
        match *effect {
            mirror::Effect::Send { .. } | mirror::Effect::Done { .. } => {
                unreachable!("the caller applies it")
            }
            mirror::Effect::Release { op } => self.work.finished.push_back((index, op, Finish::Released)),
            mirror::Effect::ZeroFill { data, len } => {
                // SAFETY: the payload is private or guest memory of an operation, which keeps it at least until its
                // `Done` effect. No device writes these bytes, because they are holes.
                let missing = unsafe { data.pieces(len as usize, |ptr, n| ptr.write_bytes(0, n)) };
                assert_eq!(missing, 0, "a read's memory is as long as the read");
            }
            // SAFETY: as above, and the mirror keeps `from` unchanged until it is called again.
            mirror::Effect::Copy { from, to, len } => unsafe { to.copy_from(from, len as usize) },
            mirror::Effect::Merge { op, head, tail } => self.work.merges.push((op, head, tail)),
            mirror::Effect::Propose(ref proposal) => {
                let volume = self.volumes.get(index).expect("a volume with effects exists").id;
                self.tell(Event::Proposal(index, volume, proposal.clone()));
            }
            mirror::Effect::Attached { power_lost } => self.tell(Event::Attached {
                volume: index,
                power_lost,
            }),
            mirror::Effect::Abandon { disk } => self.abandon(index, disk),
            mirror::Effect::NewGeneration => self.tell(Event::NewGeneration(index)),
            mirror::Effect::Cut(version) => self.report_cut(index, version),
            mirror::Effect::Damaged(damage) => self.tell(Event::Damaged(index, damage)),
            mirror::Effect::Fenced => self.tell(Event::Fenced(index)),
            mirror::Effect::Failed => self.tell(Event::Failed(index)),
            // `forget_volumes` sees the new phase at the next tick.
            mirror::Effect::Detached => {}
        }
    }

    #[inline(never)]
    fn merge_edges(&mut self, index: VolumeIndex) {
        while let Some((name, head, tail)) = self.work.merges.pop() {
            let Some(volume) = self.volumes.get_mut(index) else {
                return;
            };
            let op = volume.names.operation(name);
            let (head, tail) = self.merge(op, head, tail);
            self.with_mirror(index, |mirror, out| mirror.merged(name, head, tail, out));
        }
    }

    fn finish(&mut self, index: VolumeIndex, name: mirror::OpId, finish: Finish) {
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        match finish {
            Finish::Done { result, released } => {
                let op = volume.names.operation(name);
                if released {
                    volume.names.release(name);
                }
                self.done(op, result, released);
            }
            Finish::Released => {
                let holder = volume.names.release(name);
                self.released(holder);
            }
        }
    }

    /// Handles a disk timeout. Only this volume does without the disk, until it answers again. A local disk that does not is
    /// taken out of service (`stalls`).
    #[cold]
    fn abandon(&mut self, index: VolumeIndex, disk: mirror::VolumeDisk) {
        let volume = self.volumes.get_mut(index).expect("a volume with effects exists");
        let uuid = volume.mirror.disk(disk);
        if volume.isolations.abandoned(uuid, volume.mirror.outstanding(uuid)) {
            return;
        }
        match volume.routes.get(usize::from(disk.0)).copied().flatten() {
            Some(Route::Near(disk, _)) => volume.stalls.begin(uuid, disk, self.clock.now()),
            Some(Route::Far { link, disk, .. }) => self.abandon_far(index, link, disk),
            None => {}
        }
    }

    /// Prefetches the store records for one request of a batch, so that they load while the other requests are
    /// processed.
    #[inline]
    pub(super) fn prefetch_hint(&self, index: VolumeIndex, request: &crate::frontend::Request) {
        use crate::frontend::{Kind, SECTOR};
        let Some(volume) = self.volumes.get(index) else {
            return;
        };
        if volume.null || !matches!(request.kind, Kind::In | Kind::Out) {
            return;
        }
        let write = request.kind == Kind::Out;
        volume
            .mirror
            .prefetch_hint(request.sector * SECTOR, write, |disk, chunk, extent| {
                if let Some(Some(Route::Near(disk, _))) = volume.routes.get(usize::from(disk.0))
                    && let Some(served) = self.local_disks.store(*disk)
                {
                    served.store.prefetch_hint(&chunk, extent);
                }
            });
    }

    #[inline(never)]
    fn send(
        &mut self,
        index: VolumeIndex,
        disk: mirror::VolumeDisk,
        id: mirror::RequestId,
        header: &Header,
        request: &Request,
    ) {
        let tag = Address {
            shard: self.number,
            to: To::Volume {
                volume: index,
                request: id.0,
            },
        }
        .pack();
        let volume = self.volumes.get_mut(index).expect("the sending volume exists");
        match volume.routes.get(usize::from(disk.0)).copied().flatten() {
            Some(_) if !volume.isolations.is_empty() && volume.isolations.drops(volume.mirror.disk(disk)) => {
            }
            Some(Route::Near(disk, boot)) => self.route(tag, (disk, boot), header, request),
            Some(Route::Far { link, disk, stay }) => {
                if !self.send_far(tag, index, (link, disk, stay), *header, *request) {
                    self.reply(tag, Reply::Refused(Status::DiskFailed));
                }
            }
            None => self.reply(tag, Reply::Refused(Status::DiskFailed)),
        }
    }

    /// Routes a request to a specific boot of a disk of this node.
    #[inline(always)]
    pub(super) fn route(
        &mut self,
        tag: u64,
        (disk, boot): (DiskIndex, BootId),
        header: &Header,
        request: &Request,
    ) {
        let owner = self.mailboxes.owner(disk.0);
        if owner == self.number {
            self.serve(tag, (disk, boot), header, request);
        } else {
            self.mailboxes.post(
                owner,
                Message::Request {
                    tag,
                    disk,
                    boot,
                    header: *header,
                    request: *request,
                },
            );
        }
    }

    /// Serves a request for a replica on this reactor.
    #[inline(always)]
    pub(super) fn serve(
        &mut self,
        tag: u64,
        (disk, boot): (DiskIndex, BootId),
        header: &Header,
        request: &Request,
    ) {
        match self.local_disks.get_mut(disk) {
            LocalDisk::Store(served) if served.boot == boot => {
                served
                    .store
                    .take(Tag(tag), header, request, &mut self.work.store_effects);
                self.apply_store(disk);
                self.touch(disk);
            }
            LocalDisk::Null(up) if up.boot == boot => {
                let reply = null_reply(up, request);
                self.reply(tag, reply);
            }
            _ => self.reply(tag, Reply::Refused(Status::DiskFailed)),
        }
    }

    /// Applies the effects of a store, in order.
    #[inline(always)]
    pub(super) fn apply_store(&mut self, disk: DiskIndex) {
        if !self.work.store_effects.is_empty() {
            self.apply_store_effects(disk);
        }
    }

    fn apply_store_effects(&mut self, disk: DiskIndex) {
        let mut effects = take(&mut self.work.store_effects);
        for effect in &mut effects {
            match *effect {
                store::Effect::Io { token, io } => {
                    let Some(served) = self.local_disks.store_mut(disk) else {
                        continue;
                    };
                    if !served.waiting.is_empty() {
                        served.waiting.push_back((token, io));
                        continue;
                    }
                    // SAFETY: the store's own pages and the operations' memory are kept until the I/O has completed:
                    // the store answers a request only then, and the request's sender keeps the memory until the
                    // answer.
                    match unsafe {
                        served
                            .disk
                            .submit(&mut self.ring, token, io, &mut self.work.arrived.done)
                    } {
                        Ok(()) => self.work.done_by(disk),
                        Err(Busy) => served.waiting.push_back((token, io)),
                    }
                }
                store::Effect::Reply { tag, ref mut reply } if tag.0 < Address::LEDGER => {
                    self.reply(tag.0, replace(reply, Reply::Done))
                }
                _ => self.apply_rare_effect(disk, effect),
            }
        }
        effects.clear();
        self.work.store_effects = effects;
    }

    #[cold]
    #[inline(never)]
    fn apply_rare_effect(&mut self, disk: DiskIndex, effect: &store::Effect) {
        match *effect {
            store::Effect::Io { .. } => unreachable!("the caller applies it"),
            store::Effect::Reply {
                tag: Address::NOBODY, ..
            } => {}
            store::Effect::Reply { ref reply, .. } => self.end_ledger_request(disk, reply.clone()),
            store::Effect::Forgot => self.tell(Event::Distrusted(disk)),
            store::Effect::Failed(reason) => {
                if let Some(served) = self.local_disks.store_mut(disk) {
                    served.fail(|| reason.to_string());
                }
            }
            store::Effect::Closed => {
                if let Some(served) = self.local_disks.store_mut(disk) {
                    served.closed();
                }
            }
        }
    }

    #[inline(always)]
    pub(super) fn reply(&mut self, tag: u64, reply: Reply) {
        let address = Address::unpack(tag);
        if address.shard == self.number {
            self.work.arrived.replies.push((address, reply));
        } else {
            self.mailboxes.post(address.shard, Message::Reply { tag, reply });
        }
    }

    fn answered(&mut self, address: Address, reply: Reply) {
        match address.to {
            To::Volume { volume, request } => {
                let id = mirror::RequestId(request);
                self.with_mirror(volume, |mirror, out| mirror.replied(id, reply, out));
            }
            To::Link { link, slot } => self.answer_far(link, slot, reply),
        }
    }
}

/// The reply of a null disk.
#[inline(never)]
fn null_reply(up: &DiskUp, request: &Request) -> Reply {
    match request {
        Request::Seal => Reply::Sealed(Box::new(Sealed {
            disk: up.uuid,
            boot: up.boot,
            power: up.power,
            stable: Default::default(),
            ages: Vec::new(),
            chunks: Vec::new(),
        })),
        Request::Read { .. } => Reply::Read {
            holes: 0,
            absent: 0,
            bad: 0,
            lost: 0,
            crcs: [0; BLOCKS_PER_EXTENT],
            crc_u: 0,
            stripe: crate::ids::Version::ZERO,
        },
        Request::Digest { .. } => Reply::Digest {
            given_up: false,
            suspect: false,
            in_doubt: false,
            others: Default::default(),
            extents: Box::new([ExtentDigest::default(); EXTENTS_PER_REGION]),
        },
        _ => Reply::Done,
    }
}
