//! Requests of guests that lack room or copies.

use super::*;
use crate::frontend::Lack;
use crate::frontend::tests::recovery::logged;

/// A time after all real ticks of a test, milliseconds.
const LATER: u64 = 3_600_000;
const WRITE: u32 = 1;
const READ: u32 = 0;

/// A reactor in virtual time.
struct Rig {
    scene: Scene,
    now: u64,
    configs: Vec<VolumeConfig>,
}

impl Rig {
    fn new() -> Self {
        let mut scene = Scene::new();
        scene.stop_ticks();
        Rig {
            scene,
            now: LATER,
            configs: Vec::new(),
        }
    }

    fn add_disk(&mut self, index: u16) -> DiskUp {
        let up = DiskUp {
            null: false,
            ..up(index, 1)
        };
        let (store, device) = store(&up);
        self.scene
            .add_disk(up, DiskService::Store(store, Box::new(device)));
        up
    }

    /// Adds the volume with the next `number` on a disk, and starts its queue.
    fn serve(&mut self, number: u16, disk: DiskUp, is_up: bool, queue: crate::frontend::Queue) -> QueueKey {
        let config = VolumeConfig {
            id: VolumeId(u32::from(number) + 1),
            head: LayerId(u32::from(number) + 1),
            ..config(&disk)
        };
        queue.shared().set_capacity(config.size);
        self.configs.push(config.clone());
        let ups = Vec::from_iter(is_up.then_some(disk));
        self.scene
            .shard
            .command(Command::AddVolume(VolumeIndex(2 * number), config, ups));
        self.start(number, queue)
    }

    fn start(&mut self, number: u16, queue: crate::frontend::Queue) -> QueueKey {
        let key = QueueKey {
            device: number.into(),
            index: 0,
        };
        self.scene
            .shard
            .command(Command::StartQueue(key, VolumeIndex(2 * number), Box::new(queue)));
        key
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.now += 50;
            // Each turn reads the real clock at its end.
            for _ in 0..10 {
                self.scene.shard.clock.set(self.now);
                self.scene.shard.turn();
                self.commit_proposals();
            }
            self.scene.shard.clock.set(self.now);
            self.scene.shard.tick();
        }
    }

    fn commit_proposals(&mut self) {
        while let Ok(event) = self.scene.events.try_recv() {
            if let Event::Proposal(volume, _, proposal) = event {
                let config = &mut self.configs[usize::from(volume.0) / 2];
                served::commit(&mut self.scene, volume, config, &proposal);
            }
        }
    }

    /// Stops a queue. The result tells whether it has stopped.
    fn stop(&mut self, key: QueueKey) -> impl Fn() -> bool + use<> {
        let (reply, stopped) = mpsc::channel();
        let back = Return::new(move |queue| _ = reply.send(queue.is_some()));
        self.scene.shard.command(Command::StopQueue(key, back));
        move || stopped.try_recv() == Ok(true)
    }
}

/// Offers requests for two blocks of each of these extents, after the `sent` ones.
fn offer(guest: &Guest, sent: u16, kind: u32, extents: std::ops::Range<u16>) {
    for (n, extent) in (sent..).zip(extents.clone()) {
        let head = 3 * (extent - extents.start) + if kind == READ { 120 } else { 0 };
        simple(
            guest,
            head,
            kind,
            u64::from(extent) * EXTENT as u64 / 512,
            2 * BLOCK as u32,
        );
        guest.offer(n, head);
    }
    guest.set_avail_idx(sent + extents.len() as u16);
}

#[test]
fn twenty_full_volumes_hold_nothing_of_their_reactor_and_go_on_when_there_is_room() {
    const EACH: u16 = 32;
    let mut rig = Rig::new();
    let (full, other) = (rig.add_disk(0), rig.add_disk(2));
    let guests = Vec::from_iter((0..22).map(|_| Guest::new(128, false).unwrap()));
    for (number, guest) in (0..).zip(&guests) {
        guest.shared.set_has_guest(number != 20);
        rig.serve(
            number,
            if number == 21 { other } else { full },
            true,
            guest.queue(0, false, None),
        );
    }
    let (hog, free, waiting) = (&guests[20], &guests[21], &guests[..20]);
    for guest in waiting {
        offer(guest, 0, WRITE, 0..1);
    }
    for batch in 0..32 {
        offer(hog, batch * EACH, WRITE, batch * EACH..(batch + 1) * EACH);
        rig.pass(200);
    }
    let errors = rig.scene.shard.stats.errors;
    assert!(errors > 0 && hog.used_idx() == 32 * EACH, "a job does not wait");

    for guest in waiting {
        offer(guest, 1, WRITE, 1..1 + EACH);
    }
    rig.pass(130_000);
    for guest in waiting {
        assert_eq!(
            (guest.used_idx(), guest.shared.waiting(Lack::Room)),
            (1, EACH.into())
        );
        offer(guest, 1 + EACH, READ, 1..2);
    }
    offer(free, 0, WRITE, 0..EACH);
    rig.pass(200);
    assert!(waiting.iter().all(|guest| guest.used_idx() == 2), "reads pass");
    assert_eq!(free.used_idx(), EACH);
    assert!(rig.scene.shard.ops.active() <= waiting.len());

    simple(hog, 0, 11, 0, 16);
    hog.write(
        crate::frontend::tests::BUFFER_AT,
        [0, CHUNK / 512].map(u64::to_le_bytes).as_flattened(),
    );
    hog.offer(32 * EACH, 0);
    hog.set_avail_idx(32 * EACH + 1);
    rig.pass(30_000);
    for guest in waiting {
        assert_eq!(
            (guest.used_idx(), guest.shared.waiting(Lack::Room)),
            (2 + EACH, 0)
        );
    }
    assert_eq!(rig.scene.shard.stats.errors, errors);
}

#[test]
fn requests_without_a_copy_outlast_the_timeout_and_a_stop_of_their_queue() {
    let (mut rig, (guest, start)) = (Rig::new(), logged());
    let key = rig.serve(
        0,
        DiskUp {
            null: false,
            ..up(0, 1)
        },
        false,
        start(&guest),
    );
    offer(&guest, 0, WRITE, 0..3);
    rig.pass(130_000);
    assert_eq!((guest.used_idx(), guest.shared.waiting(Lack::Copies)), (0, 3));
    assert!(
        rig.scene.shard.lending.large() <= 1,
        "only the one that is being tried has a buffer"
    );

    let has_stopped = rig.stop(key);
    rig.pass(3_000);
    assert!(has_stopped());
    assert_eq!((guest.used_idx(), guest.shared.waiting(Lack::Copies)), (0, 0));

    rig.start(0, start(&guest));
    rig.pass(3_000);
    rig.add_disk(0);
    rig.pass(5_000);
    assert_eq!((guest.used_idx(), rig.scene.shard.stats.errors), (3, 0));
}

#[test]
fn a_queue_without_a_log_stops_only_when_its_requests_are_served() {
    let (mut rig, guest) = (Rig::new(), Guest::new(16, false).unwrap());
    guest.shared.set_has_guest(true);
    let key = rig.serve(
        0,
        DiskUp {
            null: false,
            ..up(0, 1)
        },
        false,
        guest.queue(0, false, None),
    );
    offer(&guest, 0, WRITE, 0..3);
    rig.pass(5_000);
    let has_stopped = rig.stop(key);
    rig.pass(30_000);
    assert!(!has_stopped());
    rig.add_disk(0);
    rig.pass(5_000);
    assert!(has_stopped());
    assert_eq!((guest.used_idx(), rig.scene.shard.stats.errors), (3, 0));
}
