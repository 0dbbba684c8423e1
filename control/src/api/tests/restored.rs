//! Tests a cluster of one node whose directory is restored from a backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use unibody_client::status::NodeStatus;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::Refused;
use unibody_state::fixtures::{create_volume, disk_out};

use super::fake_vms::FakeVms;
use crate::cluster::{Member, MemberHandle, NodeConfig};
use crate::fixtures::{free_address, node_setup, raft_options, wait_until};
use crate::raft::{Cluster, FILE, ProposeError, Start};

/// Runs a node until `act` returns, then stops it. The node closes its disks, but its state store stays open until the
/// process ends.
fn run(dir: &Path, start: &Start, act: impl FnOnce(&Cluster, &MemberHandle)) {
    let mut config = NodeConfig::load(dir).unwrap();
    config.listen = free_address();
    config.address = config.listen.clone();
    let agent = Member::start(dir, config, start, &[], Arc::new(FakeVms::default())).unwrap();
    let (handle, cluster) = (agent.handle(), agent.cluster());
    let running = std::thread::spawn(move || agent.run());
    act(&cluster, &handle);
    handle.stop();
    running.join().unwrap().unwrap();
}

/// Copies the files of a node's directory.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in [FILE, "node.json", "positions.json"] {
        // The store is still open, and may be written meanwhile.
        wait_until("the copy is consistent", || {
            let bytes = std::fs::read(from.join(file)).unwrap();
            std::fs::write(to.join(file), &bytes).unwrap();
            std::fs::read(from.join(file)).unwrap() == bytes
        });
    }
}

fn wait_for_status(handle: &MemberHandle, what: &str, is_so: impl Fn(&NodeStatus) -> bool) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    wait_until(what, || is_so(&runtime.block_on(handle.status()).unwrap()));
}

/// Waits until the node serves volume `v` in this state, and returns the volume's generation.
fn served(cluster: &Cluster, handle: &MemberHandle, state: &str) -> u32 {
    wait_for_status(handle, state, |status| {
        status
            .volumes
            .iter()
            .any(|volume| volume.name == "v" && volume.state == state)
    });
    cluster.view().state.volumes["v"].generation
}

fn healthy(cluster: &Cluster, handle: &MemberHandle) -> u32 {
    served(cluster, handle, "healthy")
}

/// Waits for a notice with this text. No volume may be attached until then.
fn blocked(handle: &MemberHandle, text: &str) {
    wait_for_status(handle, text, |status| {
        assert!(status.volumes.is_empty(), "a volume is attached");
        status.notices.iter().any(|notice| notice.contains(text))
    });
}

/// Waits until disk `b` is refused with this text. It may not come into service.
fn refused(handle: &MemberHandle, text: &str) {
    wait_for_status(handle, text, |status| {
        assert_ne!(status.disks[1].state, "online", "the newer disk is used");
        serde_json::to_string(&status.disks[1]).unwrap().contains(text)
    });
}

fn hide(dir: &Path, disk: &str) {
    std::fs::rename(dir.join(disk), dir.join(disk).with_extension("hidden")).unwrap();
}

fn put_back(dir: &Path, disk: &str) {
    std::fs::rename(dir.join(disk).with_extension("hidden"), dir.join(disk)).unwrap();
}

fn uuid(cluster: &Cluster, name: &str) -> DiskUuid {
    let view = cluster.view();
    let mut disks = view.state.disks.iter();
    disks.find(|(_, record)| record.domain == name).unwrap().0.0
}

fn remove(cluster: &Cluster, name: &str) {
    let out = disk_out(uuid(cluster, name));
    cluster.propose(cluster.request(), &out).unwrap();
}

/// Creates a volume, and waits until these disks have its replicas.
fn create(cluster: &Cluster, name: &str, on: Vec<DiskUuid>) {
    let created = cluster.propose(cluster.request(), &create_volume(name, vec![on]));
    // The leader may have attached the volume before the answer is read.
    let is_created = matches!(
        created,
        Ok(_) | Err(ProposeError::Refused(Refused::Overtaken { .. }))
    );
    assert!(is_created, "{created:?}");
    wait_until("the replicas exist", || {
        cluster.view().state.volumes[name].chunks[0]
            .iter()
            .all(|slot| slot.boot != 0)
    });
}

/// Creates a node in `dir` that has a healthy volume with copies on the disks `a` and `b`, and stops it. Returns the
/// node's directory.
fn stopped_node_with_volume(dir: &Path) -> PathBuf {
    let disks = ["a", "b"].map(|name| {
        let path = dir.join(name);
        let uuid = crate::disks::format_disk(&path, Some(256 << 20), None, false).unwrap();
        (format!("{},domain={name}", path.display()), uuid)
    });
    let specs = disks.each_ref().map(|(spec, _)| spec.as_str());
    let setup = node_setup("n1", &free_address(), &specs);
    let state = dir.join("state");
    NodeConfig::make(&state, setup, None).unwrap();
    run(&state, &Start::Init, |cluster, handle| {
        wait_for_status(handle, "both disks are in service", |status| {
            status.disks.iter().all(|disk| disk.state == "online")
        });
        create(cluster, "v", disks.iter().map(|(_, uuid)| *uuid).collect());
        healthy(cluster, handle);
    });
    state
}

#[test]
fn a_restored_node_continues_from_the_data_on_its_disks() {
    let dir = tempfile::tempdir().unwrap();
    let state = stopped_node_with_volume(dir.path());
    let backup = dir.path().join("backup");
    copy(&state, &backup);
    let mut last = 0;
    let second = run_copy(&state, "second", |cluster, handle| {
        last = healthy(cluster, handle)
    });
    run_copy(&second, "third", |cluster, handle| {
        last = healthy(cluster, handle)
    });
    run_copy(&backup, "restored", |cluster, handle| {
        assert!(healthy(cluster, handle) > last);
    });
}

/// A new member could become the leader with the old state, and a new volume could get the number of a volume on the
/// missing disk.
#[test]
fn while_a_restored_node_waits_for_a_disk_no_node_joins_and_no_volume_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let state = stopped_node_with_volume(dir.path());
    let [newer, restored, joins] = ["newer", "restored", "joins"].map(|name| dir.path().join(name));
    copy(&state, &newer);
    copy(&state, &restored);
    let (resume, mut last) = (Start::Resume(vec![]), 0);
    run(&newer, &resume, |cluster, handle| last = healthy(cluster, handle));
    hide(dir.path(), "b");
    run(&restored, &resume, |cluster, handle| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        blocked(handle, "may have newer data");
        let first = cluster.identity().node;
        let keyring = NodeConfig::load(&state).unwrap().keyring(&state);
        let options = raft_options(joins, "n2", vec![free_address()], keyring);
        let seeds = cluster.view().state.nodes[&first].addresses.clone();
        let second = Cluster::start(options, &Start::Join(seeds)).unwrap();
        wait_until("the new node is refused", || {
            let why = second
                .wait_member(Duration::from_millis(100))
                .unwrap_err()
                .to_string();
            assert!(!why.contains("the cluster has admitted it"), "{why}");
            why.contains("no node can join")
        });
        second.stop();
        assert!(
            runtime.block_on(cluster.growth_refusal()).is_some(),
            "a volume could be created"
        );
        put_back(dir.path(), "b");
        assert!(healthy(cluster, handle) > last);
        assert_eq!(runtime.block_on(cluster.growth_refusal()), None);
    });
}

/// Runs a node on a copy of the directory `from`, and returns that copy.
fn run_copy(from: &Path, name: &str, act: impl FnOnce(&Cluster, &MemberHandle)) -> PathBuf {
    let to = from.with_file_name(name);
    copy(from, &to);
    run(&to, &Start::Resume(vec![]), act);
    to
}

/// Makes a backup, and then serves the volume from disk `b` alone while `act` runs. Returns the backup.
fn backup_before_a_failed(dir: &Path, act: impl FnOnce(&Cluster)) -> PathBuf {
    let backup = stopped_node_with_volume(dir);
    hide(dir, "a");
    run_copy(&backup, "newer", |cluster, handle| {
        served(cluster, handle, "degraded");
        act(cluster);
    });
    put_back(dir, "a");
    backup
}

#[test]
fn a_newer_disk_that_comes_late_is_not_rebuilt_from_an_older_one() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let backup = backup_before_a_failed(dir, |_| ());
    hide(dir, "b");
    let restored = run_copy(&backup, "restored", |cluster, handle| {
        served(cluster, handle, "degraded");
        put_back(dir, "b");
        refused(handle, "that no other disk has");
    });
    run_copy(&restored, "restarted", |cluster, handle| {
        refused(handle, "that no other disk has");
        served(cluster, handle, "degraded");
    });
    // Do what the message advises.
    hide(dir, "a");
    run_copy(&backup, "again", |cluster, handle| {
        blocked(handle, "may have newer data");
        remove(cluster, "a");
        served(cluster, handle, "degraded");
    });
}

#[test]
fn a_disk_that_comes_late_is_used_if_nothing_was_restored() {
    let dir = tempfile::tempdir().unwrap();
    let state = stopped_node_with_volume(dir.path());
    hide(dir.path(), "b");
    let second = run_copy(&state, "second", |cluster, handle| {
        served(cluster, handle, "degraded");
        put_back(dir.path(), "b");
        healthy(cluster, handle);
    });
    run_copy(&second, "third", |cluster, handle| {
        healthy(cluster, handle);
    });
}

#[test]
fn a_restored_node_without_any_disk_waits() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let backup = backup_before_a_failed(dir, |_| ());
    hide(dir, "a");
    hide(dir, "b");
    run_copy(&backup, "restored", |cluster, handle| {
        blocked(handle, "no disk of this node is in service");
        put_back(dir, "b");
        blocked(handle, "may have newer data");
        put_back(dir, "a");
        healthy(cluster, handle);
    });
}

#[test]
fn a_volume_that_is_newer_than_the_backup_is_kept_and_its_number_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let backup = backup_before_a_failed(dir, |cluster| create(cluster, "w", vec![uuid(cluster, "b")]));
    hide(dir, "a");
    run_copy(&backup, "restored", |cluster, handle| {
        blocked(handle, "may have newer data");
        put_back(dir, "a");
        healthy(cluster, handle);
        wait_for_status(handle, "the notice", |status| {
            let mut notices = status.notices.iter();
            notices.any(|notice| notice.contains("hold 1 volumes that are newer"))
        });
        create(cluster, "x", vec![uuid(cluster, "b")]);
        assert_eq!(cluster.view().state.volumes["x"].id, 3);
    });
}
