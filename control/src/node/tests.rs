//! Tests the agent of a node by itself.

use super::*;

fn options(state: &Path, disks: &[&str], volumes: Vec<VolumeSpec>) -> NodeOptions {
    NodeOptions {
        cores: vec![0],
        disks: disks.iter().map(|disk| disk.parse().unwrap()).collect(),
        volumes,
        state: Some(state.into()),
        control: None,
        cache_bytes: 1 << 20,
        faults: false,
    }
}

#[test]
fn a_proposal_that_could_not_be_written_is_repeated_at_the_next_tick() {
    let dir = tempfile::tempdir().unwrap();
    let volume = VolumeSpec {
        name: "v".into(),
        size: Some(1 << 20),
        mirror: Some(2),
        stripe_width: None,
        stripe_unit: None,
        socket: None,
        queues: None,
        read_only: false,
    };
    let mut node = Node::start(options(dir.path(), &["mem:64M"; 2], vec![volume])).unwrap();
    let next_proposal = |node: &mut Node| {
        loop {
            match node.inputs.recv_timeout(SHUTDOWN_TIMEOUT) {
                Ok(Input::Plane(event @ Event::Proposal(..))) => return event,
                Ok(Input::Plane(event)) => node.event(event),
                _ => panic!("the owner makes no proposal"),
            }
        }
    };
    let in_sync = |node: &Node| {
        let slots = &node.control.state().volumes["v"].chunks[0];
        slots.iter().filter(|slot| slot.boot != 0).count()
    };
    node.control.stop_appending();
    let obstacle = block(dir.path());
    let event = next_proposal(&mut node);
    node.event(event);
    assert_eq!((in_sync(&node), node.undecided.len()), (0, 1));
    std::fs::remove_dir(&obstacle).unwrap();
    node.tick();
    let event = next_proposal(&mut node);
    node.event(event);
    assert_eq!((in_sync(&node), node.undecided.len()), (1, 0));
}

/// Puts a directory in the place where the next version of the state is written, for which space is already reserved.
/// Returns its path.
fn block(state: &Path) -> PathBuf {
    let obstacle = state.join("state.new");
    std::fs::remove_file(&obstacle).unwrap();
    std::fs::create_dir(&obstacle).unwrap();
    obstacle
}

/// Each write is flushed, and a machine with a thousand volumes must not wait for a thousand flushes.
#[test]
fn starting_with_many_volumes_needs_few_writes() {
    const VOLUMES: usize = 300;
    /// This limit does not depend on the number of volumes.
    const WRITES_MAX: usize = 8;
    let dir = tempfile::tempdir().unwrap();
    let (disk, state) = (dir.path().join("a.img"), dir.path().join("state"));
    // Each volume has its own chunk, and a disk's chunk table has entries for four times the disk's size.
    let uuid = format_disk(&disk, Some(5 << 30), Some(1 << 20), false).unwrap();
    let start = || Node::start(options(&state, &[disk.to_str().unwrap()], Vec::new())).unwrap();
    // The sender is dropped, so the node shuts down once it has handled the waiting inputs.
    let end = |node: Node| {
        let (stop, stopped) = mpsc::channel();
        drop(stop);
        node.run(stopped).unwrap();
    };

    let mut node = start();
    let create = |number: usize| {
        let mut command = Command::small_volume(uuid);
        if let Command::CreateVolume { name, .. } = &mut command {
            *name = format!("v{number}");
        }
        command
    };
    let created = node
        .control
        .execute_all(&(0..VOLUMES).map(create).collect::<Vec<_>>());
    assert!(created.unwrap().iter().all(Result::is_ok));
    end(node);
    let backup = std::fs::read(state.join("state.json")).unwrap();

    let node = start();
    // Keep the appended changes, by preventing that the whole state is written when the node shuts down.
    let obstacle = block(&state);
    // Let all owners make proposals before the agent runs, and put other events between them.
    let (mut inputs, mut asked) = (Vec::new(), 0);
    while asked < VOLUMES {
        let input = node.inputs.recv_timeout(SHUTDOWN_TIMEOUT).unwrap();
        asked += usize::from(matches!(input, Input::Plane(Event::Proposal(..))));
        inputs.extend([input, Input::Found(Vec::new())]);
    }
    for input in inputs {
        node.sender.send(input).unwrap();
    }
    end(node);
    let appended = std::fs::read_to_string(state.join("changes.jsonl")).unwrap();
    let count = appended.lines().count();
    assert!(
        (1..=WRITES_MAX).contains(&count),
        "{count} writes for {VOLUMES} volumes"
    );

    // The same holds after a restore.
    std::fs::remove_dir(obstacle).unwrap();
    std::fs::write(state.join("state.json"), backup).unwrap();
    std::fs::write(state.join("changes.jsonl"), "").unwrap();
    let node = start();
    let appended = std::fs::read_to_string(state.join("changes.jsonl")).unwrap();
    assert_eq!(appended.matches("\"raise\"").count(), VOLUMES);
    assert!(appended.lines().count() <= WRITES_MAX);
    end(node);
}
