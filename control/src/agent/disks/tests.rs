//! Tests of the controller of disks.

use unibody_state::fixtures::{add_disk, disk_up, numbered_node, state_with};

use unibody_dataplane::store::Position;

use super::*;
use crate::agent::{Agent, Cause, IO_TIMEOUT, Setup, Turn};
use crate::fixtures::replica;
use crate::state_store::file::FileStore;

#[test]
fn the_number_of_a_disk_that_never_was_in_service_is_reused() {
    let mut disks = Disks::new(NodeId(1), 0, false);
    let add = |disks: &mut Disks, n: usize| disks.add(format!("/d{n}").parse().unwrap());
    for n in 0..DISKS_MAX {
        assert_eq!(add(&mut disks, n).unwrap().0 as usize, n);
    }
    add(&mut disks, DISKS_MAX).unwrap_err();
    for n in [7, 8] {
        disks.entries[n]
            .disk
            .failed("there is no such file".into(), Instant::now());
        disks.forget(&format!("/d{n}")).unwrap();
    }
    disks.entries[7].was_in_service = true;
    assert_eq!(add(&mut disks, DISKS_MAX).unwrap().0, 8);
    add(&mut disks, DISKS_MAX + 1).unwrap_err();
}

/// A disk is taken out of service when the cluster forgets it, even if some of its replicas are not deleted yet.
#[test]
fn a_forgotten_disk_can_return_with_replicas_that_were_not_deleted_yet() {
    let (disk, spare) = (DiskUuid(7), DiskUuid(8));
    let mut state = state_with([disk, spare]);
    let create = Command::small_volume(spare);
    state.apply(&create).unwrap();
    state.apply(&Command::ForgetDisk { disk }).unwrap();
    let mut disks = Disks::new(NodeId(1), 0, false);
    let index = disks.add("/d".parse().unwrap()).unwrap();
    let known = state.volumes["v"].id;
    let is_ours = |disks: &Disks, volume| disks.is_ours(&state, index, disk, &[replica(volume)]);
    assert!(
        !is_ours(&disks, known),
        "the disk was not in service on this node"
    );
    let entry = disks.entry(index);
    (entry.was_in_service, entry.disk.uuid) = (true, Some(disk));
    assert!(is_ours(&disks, known));
    assert!(!is_ours(&disks, known + 1), "the state has never had this volume");
    disks.entry(index).disk.uuid = Some(spare);
    assert!(!is_ours(&disks, known), "the entry belongs to another disk");
}

/// A disk was moved from one node to another, and the proposals of the first node are committed last.
#[test]
fn a_late_proposal_of_its_former_node_does_not_take_a_disk_out_of_service() {
    let mut state = State::default();
    let (disk, before, here) = (DiskUuid(1), NodeId(1), NodeId(2));
    state.apply_all([before, here].map(|node| numbered_node(node.0, 0)));
    let add = |node| add_disk(disk, node, "");
    let mut match_after = |command: Command| {
        state.apply(&command).unwrap();
        record_match(&state.disks[&Disk(disk)], here, BootId(7))
    };
    let up = |boot| disk_up(disk, boot, Position::default());
    assert_eq!(match_after(add(here)), RecordMatch::OldBoot);
    assert_eq!(match_after(up(7)), RecordMatch::Right);
    assert_eq!(match_after(add(before)), RecordMatch::OtherNode);
    assert_eq!(match_after(add(here)), RecordMatch::Right);
    assert_eq!(match_after(add(before)), RecordMatch::OtherNode);
    assert_eq!(
        match_after(up(8)),
        RecordMatch::Twin,
        "the other node has opened the disk"
    );
}

/// An agent without disks, over a state in memory.
fn agent(me: NodeId) -> (Agent, Arc<FileStore>) {
    let store = Arc::new(FileStore::open(None).unwrap());
    let (plane, events) = unibody_dataplane::plane::Plane::start(&[0]).unwrap();
    let setup = Setup {
        me,
        store: Arc::clone(&store) as _,
        plane: (Arc::new(plane), events),
        dir: None,
        host: None,
        cache_bytes: 1 << 20,
        faults: false,
        tick: Duration::from_millis(20),
    };
    (Agent::new(setup).unwrap(), store)
}

fn take(agent: &mut Agent, spec: &str) -> Result<(), NodeError> {
    let index = agent.disks.add(spec.parse().unwrap()).unwrap();
    let opened = agent.disks.opener(&agent.context, index)().unwrap();
    agent.disks.take(&agent.context, index, opened)
}

fn turn_until(agent: &mut Agent, reconciles: bool, is_done: impl Fn(&Agent) -> bool) {
    let end = Instant::now() + IO_TIMEOUT;
    while !is_done(agent) {
        assert!(Instant::now() < end, "the agent does not get there");
        if matches!(agent.turn(Duration::MAX), Turn::Reconcile(_)) && reconciles {
            agent.reconcile(agent.context.store.view(), Cause::Input);
        }
    }
}

#[test]
fn a_copy_is_refused_while_the_disk_itself_waits_for_its_record() {
    let dir = tempfile::tempdir().unwrap();
    let [disk, copy] = ["disk", "copy"].map(|name| dir.path().join(name));
    disks::format_disk(&disk, Some(64 << 20), Some(1 << 20), false).unwrap();
    std::fs::copy(&disk, &copy).unwrap();
    let (mut agent, _) = agent(NodeId(1));
    take(&mut agent, disk.to_str().unwrap()).unwrap();
    assert!(agent.disks.in_service().is_empty(), "nothing is flushed yet");
    let refused = take(&mut agent, copy.to_str().unwrap()).unwrap_err();
    assert!(refused.to_string().contains("copies of one disk"), "{refused}");
}

/// Otherwise a write could reach a disk before the record that another replica has missed it.
#[test]
fn the_disks_hear_of_a_change_before_the_owner_that_proposed_it() {
    let (mut agent, store) = agent(NodeId::LOCAL);
    agent.is_current = true;
    take(&mut agent, "mem:64M").unwrap();
    turn_until(&mut agent, true, |agent| agent.disks.has_caught_up());
    store
        .execute(&Command::small_volume(agent.disks.in_service()[0].uuid))
        .unwrap();
    turn_until(&mut agent, true, |agent| agent.volumes.is_attached("v"));
    let boot = |state: &State| state.volumes["v"].chunks[0][0].boot;
    assert_eq!(
        boot(&agent.disks.last_state),
        0,
        "the owner has yet to propose the boot"
    );
    // From here on the agent only handles inputs, among them the outcome that it passes to the owner.
    turn_until(&mut agent, false, |agent| {
        boot(&agent.context.store.view().state) != 0
    });
    while !matches!(agent.turn(Duration::ZERO), Turn::Nothing) || !agent.is_between_batches() {}
    assert_ne!(boot(&agent.disks.last_state), 0);
}
