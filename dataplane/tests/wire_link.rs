//! Tests both ends of a link together, in memory: requests and answers, connections that break at any byte, and disks that
//! are slow or disappear. Reads must return what was written, no request may be answered twice, and no memory may be used
//! after its request has ended.

use std::collections::VecDeque;

use proptest::prelude::*;
use unibody_dataplane::checksum::crc32c;
use unibody_dataplane::ids::{BLOCK, BootId, DiskUuid, PowerId};
use unibody_dataplane::replica::{Crcs, Reply, Request};
use unibody_dataplane::wire::client::Effect;
use unibody_dataplane::wire::server::CREDITS;

use crate::link_world::{BLOCKS, DISKS, HEADER, World, bytes, chunk, offer, poke, put, read, span};

#[derive(Clone, Debug)]
enum Move {
    Want(u16, u8, u8, u8),
    Carry(usize),
    Work(usize),
    Cut,
    Connect,
    Abandon(u16),
    Reopen(u16),
}

fn moves() -> impl Strategy<Value = Vec<Move>> {
    let one = prop_oneof![
        12 => (0..DISKS, 0..BLOCKS as u8, 1..4u8, prop_oneof![Just(0), 1..250u8]).prop_map(|(disk, first, count, stamp)| {
            Move::Want(disk, first, count.min(BLOCKS as u8 - first), stamp)
        }),
        8 => (1usize..40_000).prop_map(Move::Carry),
        8 => any::<usize>().prop_map(Move::Work),
        1 => Just(Move::Cut),
        3 => Just(Move::Connect),
        1 => (0..DISKS).prop_map(Move::Abandon),
        1 => (0..DISKS).prop_map(Move::Reopen),
    ];
    prop::collection::vec(one, 1..200)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]
    #[test]
    fn reads_return_the_last_write_over_any_number_of_connections(moves in moves()) {
        let mut world = World::connected();
        let mut boots = [1; DISKS as usize];
        for step in moves {
            match step {
                Move::Want(disk, first, count, stamp) => world.want(disk, first, count, stamp),
                Move::Carry(bytes) => world.carry(bytes),
                Move::Work(which) => world.work(which),
                Move::Cut if world.open => world.cut(),
                Move::Connect if !world.open => world.connect(),
                Move::Abandon(disk) => {
                    if world.client.abandon(u32::from(disk), disk, &mut world.effects) && world.open {
                        world.cut();
                    }
                    world.take();
                }
                Move::Reopen(disk) => {
                    // A disk carries out its remaining requests before it goes away.
                    while world.jobs.iter().any(|(_, job)| job.disk == disk) {
                        let at = world.jobs.iter().position(|(_, job)| job.disk == disk).unwrap();
                        world.work(at);
                    }
                    boots[usize::from(disk)] += 1;
                    world.server.offer(disk, None);
                    world.server.offer(disk, Some(offer(disk, boots[usize::from(disk)])));
                }
                Move::Cut | Move::Connect => {}
            }
        }
        world.settle();
        // Read and check everything.
        for disk in 0..DISKS {
            world.want(disk, 0, BLOCKS as u8, 0);
        }
        world.settle();
        prop_assert!(world.server.quiet());
        // The number of credits must be the same as at the beginning.
        world.flood();
        prop_assert_eq!(world.jobs.len(), FLOODED);
        prop_assert_eq!(world.server.counts().mismatches + world.client.counts().mismatches, 0);
        prop_assert_eq!(world.server.counts().bad_frames + world.client.counts().bad_frames, 0);
    }
}

/// Number of credits that two blocked disks can use. Each disk may have only as many as it leaves to the others. One credit
/// more or less would change this number.
const FLOODED: usize = 2 * CREDITS / 3 + 1;

/// Two disks do not answer five hundred requests. The third one must still work.
#[test]
fn blocked_disks_leave_credits_for_the_others() {
    let mut world = World::connected();
    world.flood();
    assert_eq!(world.jobs.len(), FLOODED);
    for stamp in 1..9 {
        world.want(2, 0, 1, stamp);
        world.carry(1 << 20);
        let at = world.jobs.iter().position(|(_, job)| job.disk == 2);
        world.work(at.expect("the third disk should get its request"));
        world.carry(1 << 20);
    }
    assert_eq!((world.answers, world.disks[2][0]), (8, 8));
}

/// After a new connection, a request waits until the disk has ended its requests of the old one. Other disks do not wait for
/// that disk.
#[test]
fn requests_of_a_new_connection_wait_only_for_their_own_disk() {
    let mut world = World::connected();
    world.want(0, 0, 1, 7);
    world.want(1, 0, 1, 8);
    world.carry(1 << 20);
    assert_eq!(world.jobs.len(), 2);
    // The first disk does not answer.
    let stuck = world.jobs.pop_front().unwrap();
    world.cut();
    world.connect();
    world.carry(1 << 20);
    world.carry(1 << 20);
    // On the second disk, the new request waits until the old one has ended.
    assert_eq!(world.jobs.len(), 1);
    world.work(0);
    assert_eq!((world.jobs.len(), world.carried_out), (1, 1));
    world.work(0);
    world.carry(1 << 20);
    assert_eq!((world.answers, world.wants.len()), (1, 1));
    assert_eq!(world.client.counts().resent, 2);
    world.jobs.push_back(stuck);
    world.settle();
    assert_eq!((world.answers, world.carried_out), (2, 4));
}

/// A damaged write is not carried out, and the data of a damaged answer is not used.
#[test]
fn a_damaged_write_ends_the_connection_and_a_damaged_read_has_a_bad_block() {
    let mut world = World::connected();
    world.want(0, 0, 1, 7);
    let all = bytes(world.client.gather(&mut world.effects).unwrap());
    world.client.sent(all.len(), &mut world.effects);
    let mut damaged: VecDeque<u8> = all.into();
    *damaged.back_mut().unwrap() ^= 1;
    let (ptr, room) = world.server.room();
    let now = put(&mut damaged, ptr, room);
    assert!(world.server.received(now, &mut world.ready).is_err());
    assert!(world.ready.is_empty());
    assert_eq!(world.server.counts().mismatches, 1);
    world.cut();
    world.settle();
    assert_eq!(world.disks[0][0], 7);

    // In an answer, only the damaged block is marked bad.
    let data = world.memory.payload(0);
    let request = read(span(0, 1), data);
    world.client.ask(1 << 40, 0, (0, 1), HEADER, request);
    world.carry(1 << 20);
    let (_, job) = world.jobs.pop_front().unwrap();
    let Request::Read { data, .. } = job.request else {
        unreachable!()
    };
    poke(data, 7);
    let mut crcs = Crcs::default();
    crcs[0] = crc32c(&[7; BLOCK]);
    let reply = Reply::Read {
        holes: 0,
        bad: 0,
        lost: 0,
        crcs,
        absent: 0,
        crc_u: 0,
        stripe: Default::default(),
    };
    world.server.answered(job.slot, reply, &mut world.ready);
    let all = bytes(world.server.gather().unwrap());
    let mut damaged: VecDeque<u8> = all.into();
    *damaged.back_mut().unwrap() ^= 1;
    world.asker_gets(damaged);
    let [
        Effect::Answer {
            reply: Reply::Read { bad, .. },
            ..
        },
    ] = &world.effects[..]
    else {
        panic!("{:?}", world.effects)
    };
    assert_eq!(*bad, 1);
    assert_eq!(world.client.counts().mismatches, 1);
}

/// A disk is abandoned while a request to it is being sent. The request's memory is still being read, so it is released only
/// when the send or the connection has ended.
#[test]
fn memory_is_not_released_while_it_is_being_sent() {
    let mut world = World::connected();
    world.want(1, 0, 4, 9);
    let all = bytes(world.client.gather(&mut world.effects).unwrap());
    assert!(!world.client.sent(1_000, &mut world.effects));
    assert!(
        world.client.abandon(1, 1, &mut world.effects),
        "the caller must be told to end the connection"
    );
    assert_eq!(world.effects, []);
    // First case: the rest of the request is sent after all.
    assert!(world.client.sent(all.len() - 1_000, &mut world.effects));
    assert_eq!(world.effects, [Effect::Abandoned { group: 1, disk: 1 }]);
    world.effects.clear();
    // Second case: the connection ends.
    world.want(2, 0, 4, 9);
    world.client.gather(&mut world.effects).unwrap();
    assert!(world.client.abandon(2, 2, &mut world.effects));
    assert_eq!(world.effects, []);
    world.client.end(&mut world.effects);
    assert_eq!(world.effects, [Effect::Abandoned { group: 2, disk: 2 }]);
}

/// The answer to a seal lists a hundred thousand chunks. It is far longer than any buffer, and arrives in pieces.
#[test]
fn a_long_answer_to_a_seal_arrives_complete() {
    use unibody_dataplane::replica::{Held, Sealed};
    let mut world = World::connected();
    assert!(world.client.ask(7, 0, (0, 1), HEADER, Request::Seal));
    world.carry(1 << 20);
    let (_, job) = world.jobs.pop_front().unwrap();
    assert_eq!(job.request, Request::Seal);
    let mut sealed = Sealed {
        disk: DiskUuid(1),
        boot: BootId(1),
        power: PowerId(1),
        stable: Default::default(),
        ages: Vec::new(),
        chunks: Vec::new(),
    };
    for n in 0..100_000 {
        let mut chunk = chunk();
        chunk.key.chunk = n;
        sealed.chunks.push(Held {
            chunk,
            doubtful: u64::from(n) << 20 | 1,
            suspect: n % 3 == 0,
        });
    }
    let reply = Reply::Sealed(Box::new(sealed));
    world.server.answered(job.slot, reply.clone(), &mut world.ready);
    let mut all: VecDeque<u8> = bytes(world.server.gather().unwrap()).into();
    assert!(world.server.sent(all.len()));
    assert!(all.len() > 2_000_000);
    while !all.is_empty() {
        let (ptr, room) = world.client.room();
        let now = put(&mut all, ptr, room.min(77_777));
        world.client.received(now, &mut world.effects).unwrap();
    }
    assert_eq!(world.effects, [Effect::Answer { tag: 7, reply }]);
}

/// A disk is opened again while a request to it is in flight. The request was for the earlier boot, so the disk must not get it.
#[test]
fn a_disk_gets_no_requests_of_an_earlier_boot() {
    let mut world = World::connected();
    world.want(0, 0, 1, 7);
    let mut all: VecDeque<u8> = bytes(world.client.gather(&mut world.effects).unwrap()).into();
    world.client.sent(all.len(), &mut world.effects);
    world.server.offer(0, None);
    world.server.offer(0, Some(offer(0, 2)));
    let (ptr, room) = world.server.room();
    let now = put(&mut all, ptr, room);
    world.server.received(now, &mut world.ready).unwrap();
    assert!(world.ready.is_empty());
    assert_eq!(world.server.counts().refused, 1);
    let all = bytes(world.server.gather().unwrap());
    world.asker_gets(all);
    // The announcement comes first. It takes the old boot down, with its request, so the answer after it is late.
    let [Effect::Down(uuid), Effect::Up(notice), ..] = &world.effects[..] else {
        panic!("{:?}", world.effects)
    };
    assert_eq!((*uuid, notice.boot), (DiskUuid(1), BootId(2)));
    let answers = world
        .effects
        .iter()
        .filter(|effect| matches!(effect, Effect::Answer { .. }))
        .count();
    assert_eq!((answers, world.client.counts().late), (0, 1));
}

/// A disk is opened again while a batch with one of its requests is being sent. It goes down only after the send. New
/// requests until then end with it: they must not be sent later, when their memory may have another use. The new boot must
/// come up.
#[test]
fn requests_to_a_disk_that_is_going_down_end_with_it() {
    let mut world = World::connected();
    world.want(0, 0, 1, 7);
    let all = bytes(world.client.gather(&mut world.effects).unwrap());
    assert!(!world.client.sent(1_000, &mut world.effects));
    for news in [None, Some(offer(0, 2))] {
        world.server.offer(0, news);
        let batch = bytes(world.server.gather().unwrap());
        assert!(world.server.sent(batch.len()));
        world.asker_gets(batch);
        assert_eq!(world.effects, [], "the memory of its request is still being read");
    }
    world.want(0, 1, 1, 8);
    assert!(world.client.sent(all.len() - 1_000, &mut world.effects));
    let [Effect::Down(uuid), Effect::Up(notice)] = &world.effects[..] else {
        panic!("{:?}", world.effects)
    };
    assert_eq!((*uuid, notice.boot), (DiskUuid(1), BootId(2)));
    world.take();
    assert!(world.wants.is_empty());
    assert!(
        world.client.gather(&mut world.effects).is_none(),
        "a request was sent after its owner had been told that it has ended"
    );
    // The first request was sent completely, and its answer is late.
    world.to_server.extend(&all);
    world.settle();
    assert_eq!(world.client.counts().late, 1);
    assert!(world.client.disks().any(|(notice, _)| notice.uuid == DiskUuid(1)));
    for block in [0, 1] {
        world.want(0, block, 1, 0);
    }
    world.settle();
    assert_eq!(world.client.counts().mismatches, 0);
}

/// A disk is opened again, and its owner sends a request before it knows. The link must refuse it: the owner is about to drop
/// all its requests to the old boot and to reuse their memory, and it has not sealed the new boot.
#[test]
fn requests_are_refused_until_the_owner_knows_of_a_new_boot() {
    for another_process in [false, true] {
        let mut world = World::connected();
        world.want(0, 0, 1, 7);
        world.settle();
        if another_process {
            world.cut();
            world.client.lose(&mut world.effects);
            world.connect();
        }
        world.server.offer(0, None);
        world.server.offer(0, Some(offer(0, 2)));
        let batch = bytes(world.server.gather().unwrap());
        world.asker_gets(batch);
        assert!(matches!(world.effects[0], Effect::Down(uuid) if uuid == DiskUuid(1)));
        let pending = world.client.pending();
        world.want(0, 0, 1, 0);
        assert!(
            world.wants.is_empty(),
            "a request was accepted for a boot that its owner has not sealed"
        );
        assert_eq!(world.client.pending(), pending);
        // Now the owner learns of the new boot.
        let sent: usize = world.server.gather().map_or(0, |batch| bytes(batch).len());
        assert!(world.server.sent(sent));
        world.take();
        world.want(0, 0, 1, 0);
        assert_eq!(world.wants.len(), 1);
    }
}

/// Here the request of the earlier boot has waited for one of an earlier connection.
#[test]
fn a_waiting_request_is_refused_if_the_disk_was_opened_again() {
    let mut world = World::connected();
    world.want(0, 0, 1, 7);
    world.carry(1 << 20);
    assert_eq!(world.jobs.len(), 1);
    world.cut();
    world.connect();
    for _ in 0..3 {
        world.carry(1 << 20);
    }
    assert_eq!(
        world.jobs.len(),
        1,
        "the repeated request must wait for the first one"
    );
    world.server.offer(0, None);
    world.server.offer(0, Some(offer(0, 2)));
    world.work(0);
    assert!(world.jobs.is_empty());
    assert_eq!(world.server.counts().refused, 1);
}
