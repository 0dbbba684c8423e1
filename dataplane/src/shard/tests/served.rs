//! A volume on memory disks with a guest, on a reactor that a test runs turn by turn.

use super::*;
use crate::config::{Change, Proposal};
use crate::frontend::tests::BUFFER_AT;

pub(super) const VOLUME: VolumeIndex = VolumeIndex(0);
/// The usual [`Served::batch`].
pub(super) const BATCH: u16 = 4;

pub(super) struct Served {
    pub(super) scene: Scene,
    pub(super) config: VolumeConfig,
    pub(super) guest: Guest,
    /// Requests that the guest sends at once.
    pub(super) batch: u16,
    sent: u16,
}

impl Served {
    /// The volume has a replica on each disk.
    pub(super) fn new(disks: u16) -> Self {
        Self::on(disks, true, |device| Box::new(device))
    }

    /// The same on disks that `wrap` makes. With `inline` they must complete all I/O at once.
    pub(super) fn on(disks: u16, inline: bool, mut wrap: impl FnMut(MemoryDisk) -> Box<dyn Disk>) -> Self {
        let mut scene = Scene::new();
        // The scene's reactor has the disks with even numbers.
        let ups: Vec<_> = (0..disks)
            .map(|n| DiskUp {
                null: false,
                inline,
                ..up(2 * n, 1)
            })
            .collect();
        for up in &ups {
            let (store, device) = store(up);
            scene.add_disk(*up, DiskService::Store(store, wrap(device)));
        }
        let replicas: Vec<_> = ups.iter().map(|up| replica(up, ReplicaState::InSync)).collect();
        let config = VolumeConfig {
            chunks: [replicas].into_iter().collect(),
            ..config(&ups[0])
        };
        scene
            .shard
            .command(Command::AddVolume(VOLUME, config.clone(), ups));
        let guest = Guest::new(128, false).unwrap();
        guest.shared.set_capacity(config.size);
        let queue = Box::new(guest.queue(0, false, None));
        scene.shard.command(Command::StartQueue(
            QueueKey { device: 0, index: 0 },
            VOLUME,
            queue,
        ));
        let mut served = Served {
            scene,
            config,
            guest,
            batch: BATCH,
            sent: 0,
        };
        served.offer(true, BLOCK);
        served.until(Served::is_answered);
        served
    }

    /// Puts a batch of reads or writes into the queue, each for other extents.
    pub(super) fn offer(&mut self, write: bool, len: usize) {
        self.offer_kind(write.into(), len);
    }

    /// The same for requests of any virtio type.
    pub(super) fn offer_kind(&mut self, kind: u32, len: usize) {
        for n in 0..self.batch {
            let (head, sector) = (3 * n, u64::from(n) * len.max(EXTENT) as u64 / 512);
            match kind {
                0 | 1 => simple(&self.guest, head, kind, sector, len as u32),
                4 => simple(&self.guest, head, kind, 0, 0),
                _ => {
                    simple(&self.guest, head, kind, 0, 16);
                    let range = [sector, len as u64 / 512].map(u64::to_le_bytes);
                    self.guest
                        .write(BUFFER_AT + u64::from(head) * 0x200, range.as_flattened());
                }
            }
            self.guest.offer(self.sent.wrapping_add(n), head);
        }
        self.sent += self.batch;
        self.guest.set_avail_idx(self.sent);
    }

    /// Puts the request with this first descriptor into the queue.
    pub(super) fn offer_chain(&mut self, head: u16) {
        self.guest.offer(self.sent, head);
        self.sent += 1;
        self.guest.set_avail_idx(self.sent);
    }

    /// Whether all requests were answered, and none with an error.
    pub(super) fn is_answered(&self) -> bool {
        let shard = &self.scene.shard;
        assert_eq!(shard.stats.errors, 0);
        shard.stats.requests == u64::from(self.sent) && shard.ops.active() == 0
    }

    /// Runs turns and commits proposals until a condition holds.
    pub(super) fn until(&mut self, holds: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        while !holds(self) {
            assert!(
                begun.elapsed() < Duration::from_secs(60),
                "the condition timed out"
            );
            self.scene.shard.turn();
            commit_proposal(&mut self.scene, &mut self.config);
        }
    }
}

/// Commits the next event if it is a proposal.
fn commit_proposal(scene: &mut Scene, config: &mut VolumeConfig) {
    if let Ok(Event::Proposal(volume, _, proposal)) = scene.events.try_recv() {
        commit(scene, volume, config, &proposal);
    }
}

/// Applies a proposal to the configuration of its volume, and tells the reactor.
pub(super) fn commit(scene: &mut Scene, volume: VolumeIndex, config: &mut VolumeConfig, proposal: &Proposal) {
    let (Change::MarkStale { disk, chunks, .. }
    | Change::StartRebuild { disk, chunks }
    | Change::MarkInSync { disk, chunks, .. }) = &proposal.change
    else {
        unreachable!("the volume has no snapshots")
    };
    for &chunk in chunks {
        let mut replicas = config.chunks.edit(chunk as usize);
        for replica in replicas.iter_mut().filter(|replica| replica.disk == *disk) {
            match proposal.change {
                Change::MarkStale { .. } => replica.state = ReplicaState::Stale,
                Change::Swept { .. } | Change::Columns(_) | Change::Lifted(_) | Change::Missing(..) => {}
                Change::StartRebuild { .. } => replica.state = ReplicaState::Rebuilding,
                Change::MarkInSync { boot, power, .. } => {
                    (replica.state, replica.boot, replica.power) = (ReplicaState::InSync, boot, power)
                }
            }
        }
    }
    config.config += 1;
    let outcome = Outcome::Committed(config.clone());
    scene.shard.command(Command::Decided(volume, outcome));
}

#[test]
fn an_isolation_keeps_writes_from_its_disk_until_it_is_lifted_or_runs_out() {
    for (is_silent, is_lifted) in [(false, true), (true, true), (true, false)] {
        let mut served = Served::new(2);
        let writes = |served: &Served| {
            served
                .scene
                .shard
                .local_disks
                .store(DiskIndex(2))
                .unwrap()
                .store
                .stats()
                .writes
        };
        let state = |served: &Served| served.config.chunks[0][1].state;
        let isolate = |seconds| {
            let (isolated, lasts) = (vec![up(2, 1).uuid], Duration::from_secs(seconds));
            Command::Rehearse(
                VOLUME,
                crate::messages::Rehearsal {
                    isolated,
                    is_silent,
                    lasts,
                    hash_pass: None,
                },
            )
        };
        let before = writes(&served);
        served.scene.shard.command(isolate(3_600));
        served.offer(true, 2 * BLOCK);
        served.until(Served::is_answered);
        assert_eq!((writes(&served), state(&served)), (before, ReplicaState::Stale));
        served.scene.shard.command(if is_lifted {
            Command::Rehearse(VOLUME, Default::default())
        } else {
            isolate(1)
        });
        served.until(|served| state(served) == ReplicaState::InSync);
        let copied = served
            .scene
            .shard
            .volumes
            .get(VOLUME)
            .unwrap()
            .mirror
            .status()
            .bytes_synced;
        assert!(copied >= u64::from(BATCH) * BLOCK as u64, "{copied}");
    }
}

#[test]
fn a_cut_becomes_stable_without_the_ticks_that_would_prepare_its_chunks() {
    let (mut scene, up) = (Scene::new(), up(0, 1));
    scene.add_disk(up, DiskService::Null);
    let count = 3 * crate::mirror::Limits::default().prepare as usize;
    let mut config = VolumeConfig {
        size: count as u64 * CHUNK,
        chunks: vec![vec![replica(&up, ReplicaState::InSync)]; count]
            .into_iter()
            .collect(),
        ..config(&up)
    };
    scene.stop_ticks();
    scene
        .shard
        .command(Command::AddVolume(VOLUME, config.clone(), vec![up]));
    scene.shard.carry();
    let ((made, _made), (stable, is_stable)) = (mpsc::channel(), mpsc::channel());
    scene.shard.command(Command::Cut(vec![crate::messages::CutOrder {
        index: VOLUME,
        volume: config.id,
        door: false,
        made,
        stable,
    }]));
    scene.until(|scene| {
        commit_proposal(scene, &mut config);
        is_stable.try_recv().ok()
    });
    scene.shard.turn();
    assert!(scene.shard.work.cutting.is_empty());
}

#[test]
fn beside_a_quiet_volume_a_turn_takes_few_requests() {
    let mut served = Served::new(1);
    served.batch = 20;
    let taken_in_a_turn = |served: &mut Served| {
        served.offer(true, BLOCK);
        let shard = &mut served.scene.shard;
        let before = shard.stats.requests;
        shard.turn();
        let taken = shard.stats.requests - before;
        served.until(Served::is_answered);
        taken
    };
    assert_eq!(taken_in_a_turn(&mut served), 20);
    let shard = &mut served.scene.shard;
    shard.pacing.pressure.neighbours.note_quiet_elsewhere();
    shard.wake(VOLUME);
    shard.tick_gates();
    assert_eq!(taken_in_a_turn(&mut served), 4);
}

#[test]
fn a_limit_leaves_requests_in_their_queue_and_bounds_the_sleep() {
    let mut served = Served::new(1);
    let limit = |bandwidth| Command::Limit(VOLUME, crate::gate::Limit { iops: 0, bandwidth });
    served.scene.shard.command(limit(1));
    served.offer(true, BLOCK);
    served.until(|served| served.scene.shard.stats.waits > 100 && served.scene.shard.ops.active() == 0);
    let shard = &mut served.scene.shard;
    assert_eq!(shard.stats.requests, u64::from(BATCH) + 1);
    assert!(!shard.arm_queues() && shard.until_a_gate_opens() <= Duration::from_secs(BLOCK as u64));
    let (_guest, queue) = crate::frontend::tests::recovery::resuming(3);
    shard.command(Command::StartQueue(
        QueueKey { device: 1, index: 0 },
        VOLUME,
        Box::new(queue),
    ));
    shard.poll_queues();
    assert_eq!(
        shard.stats.requests,
        u64::from(BATCH) + 4,
        "a move would lose recovered requests that wait"
    );
    served.sent += 3;
    shard.command(limit(0));
    served.until(Served::is_answered);
}

#[test]
fn a_stop_answers_the_recovered_requests_and_takes_no_others() {
    let (mut served, key) = (Served::new(1), QueueKey { device: 1, index: 0 });
    let (guest, queue) = crate::frontend::tests::recovery::resuming(3);
    simple(&guest, 9, 1, 0, 512);
    guest.offer(3, 9);
    guest.set_avail_idx(4);
    let (reply, stopped) = mpsc::channel();
    let back = Return::new(move |queue| reply.send(queue.unwrap().next_avail()).unwrap());
    served
        .scene
        .shard
        .command(Command::StartQueue(key, VOLUME, Box::new(queue)));
    served.scene.shard.command(Command::StopQueue(key, back));
    let base = served.scene.until(|_| stopped.try_recv().ok());
    assert_eq!((base, guest.used_idx()), (3, 3));
    served.offer(true, BLOCK);
    served.sent += 3;
    served.until(Served::is_answered);
}

#[test]
fn beside_a_quiet_volume_a_large_request_is_served_in_parts() {
    let mut faults = Vec::new();
    let mut served = Served::on(1, false, |disk| {
        let (disk, handle) = FaultyDisk::new(Box::new(disk));
        faults.push(handle);
        Box::new(disk)
    });
    served.scene.stop_ticks();
    let shard = &mut served.scene.shard;
    shard.pacing.pressure.neighbours.note_quiet_elsewhere();
    shard.wake(VOLUME);
    shard.tick_gates();
    shard.stats.copied_in = 0;
    let data = Vec::from_iter((0..2 * EXTENT + 512).map(|at| (at % 251) as u8));
    served.guest.write(BUFFER_AT, &data);
    served.batch = 1;
    faults[0].add(Rule::always(
        Kinds::WRITES,
        Fault::Delay(Duration::from_millis(20)),
    ));
    served.offer(true, data.len());
    served.scene.shard.poll_queues();
    assert_eq!(served.scene.shard.stats.copied_in, EXTENT as u64);
    served.scene.shard.carry();
    served.until(Served::is_answered);
    served.guest.write(BUFFER_AT, &vec![0; data.len()]);
    served.offer(false, data.len());
    served.until(Served::is_answered);
    assert!(served.guest.read(BUFFER_AT, data.len() as u64) == data);
}

#[test]
fn a_volume_that_sleeps_between_its_reads_counts_as_quiet() {
    let mut served = Served::new(1);
    served.offer_kind(4, 0);
    served.until(Served::is_answered);
    while !served.scene.shard.schedule.awake().is_empty() {
        let shard = &mut served.scene.shard;
        shard.clock.set(shard.clock.now() + 1000);
        shard.tick();
        assert!(shard.clock.now() < 3_600_000, "the volume should fall asleep");
    }
    let before = served.scene.shard.pacing.pressure.neighbours.quiet_here();
    served.offer(false, BLOCK);
    let shard = &mut served.scene.shard;
    shard.poll_queues();
    shard.carry();
    shard.tick();
    assert!(shard.schedule.awake().is_empty());
    assert_eq!(shard.pacing.pressure.neighbours.quiet_here(), before + 1);
}
