//! Requests to the stores of disks, and the I/O of these disks.

use unibody_dataplane::disk::{Io, Token};
use unibody_dataplane::ids::{BLOCK, PowerId};
use unibody_dataplane::mirror::RequestId;
use unibody_dataplane::replica::{Header, Reply, Request, Status};
use unibody_dataplane::store::{self, Store, Tag};

use super::{Cluster, Event, Job};
use crate::sim::common::disk::Area;
use crate::sim::common::run::{Checked, note};

/// A misdirected write ends at most this many blocks after its intended start.
const MISDIRECTED_MAX: u64 = 64;

impl Cluster {
    /// Submits a request to the store of a disk.
    pub(super) fn ask_store(&mut self, drive: usize, header: Header, request: Request, job: Job) -> Checked {
        let tag = self.fresh();
        self.mark(&[1, self.now, drive as u64, tag]);
        if self.drives[drive].store.is_none() {
            return self.job_done(drive, job, Reply::Refused(Status::DiskFailed));
        }
        if let &Request::Digest {
            chunk,
            region,
            verify: true,
            ..
        } = &request
            && self.victim == Some(drive)
            && !unibody_dataplane::code::is_column(chunk.key.layer)
        {
            self.looking.insert(tag, (chunk.key.chunk, region));
        }
        self.drives[drive].jobs.insert(tag, job);
        self.store(drive, |store, out| store.submit(Tag(tag), header, request, out))
    }

    pub(super) fn store(
        &mut self,
        drive: usize,
        f: impl FnOnce(&mut Store, &mut Vec<store::Effect>),
    ) -> Checked {
        let Some(store) = &mut self.drives[drive].store else {
            return Ok(());
        };
        let mut out = Vec::new();
        f(store, &mut out);
        let position = store.position();
        let entry = &mut self.drives[drive];
        entry.position = entry.position.max(position);
        let turn = entry.turn;
        for effect in out {
            match effect {
                store::Effect::Io { token, io } => self.begin_io(drive, token, io),
                store::Effect::Reply { tag, reply } => {
                    let job = self.drives[drive].jobs.remove(&tag.0);
                    let job = job.ok_or("a store answered a request twice")?;
                    self.note_verified(tag.0, &reply);
                    self.job_done(drive, job, reply)?;
                }
                // The simulator ignores this, so that the next opening has to detect it.
                store::Effect::Forgot => {}
                store::Effect::Failed(failure) => {
                    if !self.profile.base.has_io_errors() {
                        return Err(format!("disk {drive} failed without cause: {failure:?}"));
                    }
                    note!(self, "disk {drive} failed {failure:?}");
                    self.count("disk stopped after an error");
                    self.drives[drive].failed = true;
                    let delay = self.random.range(1_000, 2_000_000);
                    self.after(delay, Event::Distrust { drive, turn });
                }
                store::Effect::Closed => self.drives[drive].failed = true,
            }
        }
        if !self.drives[drive].batched {
            self.drives[drive].batched = true;
            self.after(1, Event::Batch { drive, turn });
        }
        Ok(())
    }

    /// Records whether a region of the victim had bad blocks when it was last read.
    fn note_verified(&mut self, tag: u64, reply: &Reply) {
        let Some((chunk, region)) = self.looking.remove(&tag) else {
            return;
        };
        let sound =
            matches!(reply, Reply::Digest { extents, .. } if extents.iter().all(|extent| extent.bad == 0));
        let regions = self.sound.entry(chunk).or_default();
        *regions = *regions & !(1 << region) | u64::from(sound) << region;
    }

    fn begin_io(&mut self, drive: usize, token: Token, io: Io) {
        let mut delay = self.delay(self.profile.base.latency);
        if self.faulty && self.random.one_in(self.profile.base.slow) {
            delay *= 100;
            self.count("slow I/O");
            let entry = &mut self.drives[drive];
            entry.slow_until = entry.slow_until.max(self.now + delay);
        }
        let turn = self.drives[drive].turn;
        let mishap = if self.faulty && !self.loss_pending {
            let (base, strays) = (self.profile.base, self.may_stray(drive, &io));
            base.mishap(&io, strays.then_some(Area::Data), &mut self.random)
        } else {
            None
        };
        if let Some((name, _)) = mishap {
            self.count(name);
            // The disk may be given up when this I/O ends.
            let entry = &mut self.drives[drive];
            entry.slow_until = entry.slow_until.max(self.now + delay);
        }
        let mishap = mishap.map(|(_, mishap)| mishap);
        let serial = self.drives[drive]
            .disk
            .submit(token, io, mishap, &mut self.random);
        self.after(delay, Event::Done { drive, turn, serial });
    }

    /// Whether a write may be lost or misdirected. That happens only to data, on the victim.
    fn may_stray(&self, drive: usize, io: &Io) -> bool {
        let &Io::Write { offset, .. } = io else {
            return false;
        };
        let first = offset / BLOCK as u64;
        // A misdirected write must still hit only data.
        self.victim == Some(drive) && {
            let data = self.data(drive);
            data.contains(&first) && data.contains(&(first + MISDIRECTED_MAX))
        }
    }

    /// Completes an I/O of a device.
    pub(super) fn io_done(&mut self, drive: usize, turn: u64, serial: u64) -> Checked {
        let entry = &mut self.drives[drive];
        if entry.turn != turn || !entry.disk.is_in_flight(serial) {
            return Ok(());
        }
        if entry.stuck_until > self.now {
            let (until, later) = (entry.stuck_until, self.random.below(1_000));
            self.at(until + later, Event::Done { drive, turn, serial });
            return Ok(());
        }
        if entry.disk.loses_writes(serial) {
            // This has the same effect as a power loss: completed writes may be gone.
            entry.span = PowerId(self.random.name());
            if self.profile.base.volatile {
                self.count("flush error that lost writes");
            }
        }
        let completion = self.drives[drive].disk.complete(serial, &mut self.random);
        self.stats.device_ios += 1;
        self.mark(&[2, self.now, drive as u64, serial, u64::from(completion.crcs[0])]);
        self.store(drive, |store, out| store.completed(&completion, out))
    }

    fn job_done(&mut self, drive: usize, job: Job, reply: Reply) -> Checked {
        match job {
            Job::Local { owner, id } => {
                let turn = self.drives[drive].turn;
                let delay = self.random.range(1, 50);
                let time = (self.now + delay).max(self.drives[drive].last_out + 1);
                self.drives[drive].last_out = time;
                self.at(
                    time,
                    Event::LocalAnswer {
                        drive,
                        turn,
                        owner,
                        id,
                        reply,
                    },
                );
                Ok(())
            }
            Job::Remote {
                from,
                to,
                session,
                place,
                order,
                memory,
            } => self.remote_done((from, to), session, (place, order), memory, reply),
            Job::Oracle => {
                self.oracle_reply = Some(reply);
                Ok(())
            }
        }
    }

    /// Sends an owner's request to a disk of the same node.
    pub(super) fn send_local(
        &mut self,
        owner: u64,
        drive: usize,
        id: RequestId,
        header: Header,
        request: Request,
    ) {
        let turn = self.drives[drive].turn;
        let delay = self.random.range(1, 50);
        let time = (self.now + delay).max(self.drives[drive].last_in + 1);
        self.drives[drive].last_in = time;
        note!(
            self,
            "local {owner} disk {drive} {id:?} {}",
            crate::sim::common::trace::brief_request(&request)
        );
        self.at(
            time,
            Event::Local {
                drive,
                turn,
                owner,
                id,
                header,
                request,
            },
        );
    }
}
