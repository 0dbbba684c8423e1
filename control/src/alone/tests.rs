//! Tests how a node by itself writes its state.

use std::path::Path;

use super::*;
use crate::disks::format_disk;

fn options(state: &Path, disks: &[&str], volumes: Vec<VolumeSpec>) -> Options {
    Options {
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
fn a_proposal_that_could_not_be_written_is_decided_at_a_later_tick() {
    let dir = tempfile::tempdir().unwrap();
    let volume = VolumeSpec {
        name: "v".into(),
        size: Some(1 << 20),
        mirror: Some(2),
        ..VolumeSpec::default()
    };
    let mut node = Alone::start(options(dir.path(), &["mem:64M"; 2], vec![volume])).unwrap();
    let in_sync = |node: &Alone| {
        let state = node.state();
        state.volumes["v"].chunks[0]
            .iter()
            .filter(|slot| slot.boot != 0)
            .count()
    };
    node.store.stop_appending();
    let obstacle = block(dir.path());
    turn_until(&mut node, |node| node.store.trouble().is_some());
    assert_eq!(in_sync(&node), 0);
    std::fs::remove_dir(&obstacle).unwrap();
    turn_until(&mut node, |node| in_sync(node) == 2);
    assert_eq!(node.store.trouble(), None);
}

fn turn_until(node: &mut Alone, is_done: impl Fn(&Alone) -> bool) {
    let end = Instant::now() + IO_TIMEOUT;
    while !is_done(node) {
        assert!(Instant::now() < end, "the node does not get there");
        node.turn(POLL);
    }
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
    // Each volume has its own chunk, and a disk's chunk table has entries for at least four times the disk's size.
    let uuid = format_disk(&disk, Some(5 << 30), Some(1 << 20), false).unwrap();
    let start = || Alone::start(options(&state, &[disk.to_str().unwrap()], Vec::new())).unwrap();
    // The sender is dropped, so the node shuts down once it has handled the waiting inputs.
    let end = |node: Alone| {
        let (stop, stopped) = mpsc::channel();
        drop(stop);
        node.run(stopped).unwrap();
    };

    let node = start();
    let create = |number: usize| {
        let mut command = Command::small_volume(uuid);
        if let Command::CreateVolume { name, .. } = &mut command {
            *name = format!("v{number}");
        }
        command
    };
    let created = node
        .store
        .execute_all(&(0..VOLUMES).map(create).collect::<Vec<_>>());
    assert!(created.unwrap().iter().all(Result::is_ok));
    end(node);
    let backup = std::fs::read(state.join("state.json")).unwrap();

    let node = start();
    // Keep the appended changes, by preventing that the whole state is written when the node shuts down.
    let obstacle = block(&state);
    // Let all owners make proposals before the agent runs, and put other inputs between them.
    node.agent.interleave(VOLUMES);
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
    assert_eq!(appended.matches("\"report\"").count(), VOLUMES);
    assert!(appended.lines().count() <= WRITES_MAX);
    end(node);
}
