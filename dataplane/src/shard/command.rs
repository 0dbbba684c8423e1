//! Handles commands from the control threads. Commands are rare and must not block the reactor, so slow work is only
//! started here.

use crate::messages::Command;
use crate::status::ShardStatus;

use super::Shard;

impl Shard {
    pub(super) fn command(&mut self, command: Command) {
        match command {
            Command::AddDisk(up, service, reply) => {
                reply.send(self.add_disk(up, service)).ok();
            }
            Command::DiskUp(up) => self.disk_up(up),
            Command::DiskDown(disk) => self.disk_down(disk),
            Command::OutAfter(ms) => self.volumes.out_after_ms = ms,
            Command::CacheAppeared(disk) => {
                if let Some(served) = self.local_disks.store_mut(disk) {
                    served.store.set_write_through(false);
                    self.touch(disk);
                }
            }
            Command::FailDisk(disk) => self.fail_disk(disk),
            Command::CloseDisk(disk, reply) => self.close_disk(disk, reply),
            Command::DropChunks(disk, chunks, generation) => self.drop_chunks(disk, chunks, generation),
            Command::TellStanding(disk, replicas) => {
                if let Some(served) = self.local_disks.store_mut(disk) {
                    served.store.tell_standing(replicas);
                }
            }
            Command::Ledger(disk, request) => self.begin_ledger_request(disk, request),
            Command::Extents(disk, reply) => {
                let served = self.local_disks.store(disk);
                let extents = served.map_or(Vec::new(), |served| served.store.extents().collect());
                reply.send(extents).ok();
            }
            Command::AddVolume(index, config, disks) => self.add_volume(index, config, disks),
            Command::Decided(index, outcome) => {
                self.with_mirror(index, |mirror, out| mirror.decided(outcome, out));
                self.connect(index);
            }
            Command::Reconfigured(index, config) => {
                self.with_mirror(index, |mirror, out| mirror.reconfigured(config, out));
                self.connect(index);
            }
            Command::Renewed(index, config) => {
                self.with_mirror(index, |mirror, out| mirror.renewed(config, out));
                self.connect(index);
            }
            Command::Bases(index, bases) => {
                self.with_mirror(index, |mirror, out| mirror.set_bases(bases, out));
                self.connect(index);
            }
            Command::Cut(orders) => self.cut(orders),
            Command::OpenDoor(index, id, version, reply) => self.open_door(index, id, version, &reply),
            Command::WithdrawCut(index, id, version) => self.withdraw_cut(index, id, version),
            Command::Inspect(disk, inspect) => {
                if let Some(served) = self.local_disks.store(disk) {
                    inspect(&served.store);
                }
            }
            Command::Verify(passes, reply) => drop(reply.send(self.verify(&passes))),
            Command::Correct(index, id, corrections) => self.with_mirror(index, |mirror, out| {
                if mirror.config().id == id {
                    mirror.correct(corrections, out);
                }
            }),
            Command::Disowned(index, config) => self.disown(index, config),
            Command::Rehearse(index, rehearsal) => self.rehearse(index, &rehearsal),
            Command::Hurry(index) => self.with_mirror(index, |mirror, _| mirror.hurry()),
            Command::Lease(until) => self.set_lease(until),
            Command::RemoveVolume(index, reply) => self.remove_volume(index, reply),
            Command::StartQueue(key, volume, queue) => {
                self.queues.start(key, volume, queue, self.clock.now());
            }
            Command::StopQueue(key, back) => {
                self.queues.stop(key, back);
                // If the queue has no request in flight, this returns it at once.
                self.publish_queues();
            }
            Command::AddNode(node, reply) => {
                reply.send(self.add_client(node, 0)).ok();
            }
            Command::Dialed(fd, peer, lane) => self.dialed(fd, peer, lane),
            Command::Accepted(fd, peer, lane, lanes) => self.accepted(fd, peer, lane, lanes),
            Command::ForgetNode(node) => self.forget_node(node),
            Command::Disconnect(node) => self.disconnect(node),
            Command::Limit(index, limit) => {
                if let Some(volume) = self.volumes.get_mut(index) {
                    volume.gate.set_limit(limit);
                }
            }
            Command::Status(reply) => {
                let mut status = self.status_without_volumes();
                status.volumes = self.volume_status();
                reply.send(status).ok();
            }
            Command::StatusWithoutVolumes(reply) => {
                reply.send(self.status_without_volumes()).ok();
            }
            Command::Waits(volumes, reply) => drop(reply.send(self.report_waits(&volumes))),
            Command::Stop => self.stopping = true,
        }
    }

    fn status_without_volumes(&self) -> ShardStatus {
        let mut reactor = self.stats;
        reactor.enters = self.ring.stats().enters;
        (reactor.queues_polled, reactor.queues_idle) = self.queues.counts();
        reactor.buffers_lent = u64::from(self.lending.large());
        let stores = || self.local_disks.stores();
        ShardStatus {
            reactor,
            disks: stores()
                .map(|(disk, served)| (disk, served.store.stats(), served.device_work()))
                .collect(),
            devices: stores()
                .map(|(disk, served)| (disk, served.disk.info().clone()))
                .collect(),
            links: self.links.status(),
            is_yielding: self.pacing.is_yielding(),
            volumes: Vec::new(),
        }
    }
}
