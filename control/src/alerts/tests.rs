//! Days in the life of a cluster, and the messages that they cause.

use unibody_client::alerts::Condition;
use unibody_client::api::{ClusterStatus, DiskSummary, NodeSummary, VmSummary, VolumeSummary};
use unibody_client::backlog::BacklogStatus;
use unibody_dataplane::mirror::ChoreStatus;
use unibody_state::{AlertCommand, Command, FORMAT, State, Told};

use super::conditions;
use super::plan::Watch;

const BEGIN: u64 = 1 << 30;

fn healthy() -> ClusterStatus {
    let mut status = ClusterStatus {
        confirmed: true,
        ..ClusterStatus::default()
    };
    for name in ["n1", "n2", "n3"].map(String::from) {
        let mut disk = DiskSummary {
            node: name.clone(),
            ..DiskSummary::default()
        };
        (disk.disk.name, disk.disk.uuid, disk.disk.state) = ("d".into(), name.clone(), "online".into());
        (disk.disk.capacity, disk.disk.free) = (1000, Some(500));
        status.disks.push(disk);
        status.nodes.push(NodeSummary {
            name,
            alive: true,
            ..NodeSummary::default()
        });
    }
    status.volumes = vec![VolumeSummary::default(); 100];
    status
}

fn without_n3() -> ClusterStatus {
    let mut status = healthy();
    (status.nodes[2].alive, status.disks[2].disk.state) = (false, "unreachable".into());
    status
        .volumes
        .iter_mut()
        .for_each(|one| one.volume.state = "degraded".into());
    status.nodes[0].notices.push("the link to n3 is bad".into());
    status.risks = Some([("n1".into(), vec!["no majority".into()])].into());
    status
}

struct Scene {
    state: State,
    watch: Watch,
    told: Told,
    now: u64,
}

impl Scene {
    fn new() -> Self {
        let mut state = State::default();
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        Scene {
            state,
            watch: Watch::new(BEGIN),
            told: Told::default(),
            now: BEGIN,
        }
    }

    /// The subject of the message that the next look sends.
    fn look(&mut self, present: &[Condition]) -> Option<String> {
        self.now += 15;
        self.watch
            .observe(present.to_vec(), self.state.alerts.delay().into(), self.now);
        let (message, told) = self.watch.message(&self.told)?;
        self.told = told;
        Some(message.subject)
    }

    fn conditions(&self, status: &ClusterStatus) -> Vec<Condition> {
        conditions::all(status, &self.state, Vec::new(), self.now)
    }

    /// The subjects of the messages in so many minutes, each after the minute in which it was sent.
    fn pass(&mut self, minutes: u64, status: &ClusterStatus) -> Vec<String> {
        let present = self.conditions(status);
        (0..4 * minutes)
            .filter_map(|quarter| Some(format!("{} {}", quarter / 4, self.look(&present)?)))
            .collect()
    }
}

#[test]
fn a_dead_node_makes_one_message_a_day_under_any_leader_and_one_at_its_end() {
    let (mut scene, lost) = (Scene::new(), without_n3());
    assert!(
        [scene.pass(1, &lost), scene.pass(60, &healthy())]
            .concat()
            .is_empty()
    );
    assert_eq!(scene.pass(60, &lost), ["2 Node n3 does not answer"]);
    scene.watch = Watch::new(scene.now);
    assert_eq!(
        scene.pass(24 * 60, &lost),
        ["1382 Still open: Node n3 does not answer"]
    );
    scene
        .state
        .apply(&Command::Alerts(AlertCommand::Acknowledge(
            "node-lost/n3".into(),
            true,
        )))
        .unwrap();
    assert!(scene.pass(48 * 60, &lost).is_empty());
    assert_eq!(
        scene.pass(48 * 60, &healthy()),
        ["9 Ended: Node n3 does not answer"]
    );
}

#[test]
fn vms_that_stay_down_share_the_message_of_their_node() {
    let (mut scene, mut lost) = (Scene::new(), without_n3());
    assert!(scene.pass(1, &lost).is_empty());
    lost.vms = vec![
        VmSummary {
            error: Some("it fits on no node".into()),
            ..VmSummary::default()
        };
        100
    ];
    assert_eq!(scene.pass(60, &lost), ["1 Node n3 does not answer, and 1 more"]);
}

#[test]
fn trouble_of_a_single_look_is_in_no_message() {
    let (mut unavailable, mut vm_down) = (without_n3(), without_n3());
    unavailable.volumes[7].volume.state = "unavailable".into();
    vm_down.vms.push(VmSummary {
        error: Some("it fits on no node".into()),
        ..VmSummary::default()
    });
    for trouble in [unavailable, vm_down] {
        for at in 0..40 {
            let mut scene = Scene::new();
            let (usual, worse) = (scene.conditions(&without_n3()), scene.conditions(&trouble));
            let sent = (0..120).filter_map(|look| scene.look(if look == at { &worse } else { &usual }));
            assert_eq!(Vec::from_iter(sent), ["Node n3 does not answer"], "at look {at}");
        }
    }
}

#[test]
fn unreadable_data_that_misses_a_message_is_sent_at_its_second_look() {
    let (mut scene, mut lost) = (Scene::new(), without_n3());
    assert!(scene.pass(2, &lost).is_empty());
    lost.volumes[7].volume.state = "unavailable".into();
    let present = scene.conditions(&lost);
    assert_eq!(scene.look(&present).unwrap(), "Node n3 does not answer");
    assert_eq!(scene.look(&present).unwrap(), "Some data cannot be read");
}

#[test]
fn maintenance_is_silent_for_half_an_hour_and_unreadable_data_never() {
    let (mut scene, mut lost) = (Scene::new(), without_n3());
    lost.nodes[2].maintenance = true;
    assert_eq!(scene.pass(31, &lost), ["30 Node n3 does not answer"]);
    lost.volumes[7].volume.state = "unavailable".into();
    assert_eq!(scene.pass(60, &lost), ["0 Some data cannot be read"]);
}

#[test]
fn each_trouble_of_a_disk_is_told_and_endless_news_are_limited() {
    let (mut scene, mut status) = (Scene::new(), healthy());
    status.disks[0].disk.free = Some(140);
    assert_eq!(scene.pass(3, &status), ["2 Disk d of node n1 is 86 % full"]);
    (status.disks[1].disk.state, status.volumes[0].volume.state) = ("failed".into(), "degraded".into());
    assert_eq!(scene.pass(20, &status), ["4 Disk d of node n2 is out of service"]);
    let another = |number: u32| {
        status.disks[1].disk.uuid = number.to_string();
        scene.pass(5, &status).len()
    };
    assert_eq!((0..250).map(another).sum::<usize>(), 46);
}

#[test]
fn a_backlog_makes_one_message_once_it_is_behind() {
    let (mut scene, mut status) = (Scene::new(), healthy());
    let on_time = ChoreStatus {
        regions: 1024,
        ..ChoreStatus::default()
    };
    let behind = ChoreStatus {
        is_behind: true,
        ..on_time
    };
    status.volumes[0].volume.backlog = BacklogStatus::list([on_time; 4]);
    assert!(scene.pass(60, &status).is_empty());
    for (one, name) in status.volumes[1..].iter_mut().zip(["a", "b"]) {
        one.volume.name = name.into();
        one.volume.backlog = BacklogStatus::list([on_time, behind, on_time, on_time]);
    }
    assert_eq!(scene.pass(60, &status), ["2 The merge is behind by 2 GiB"]);
    let warnings = conditions::backlog_warnings(status.volumes.iter().map(|one| &one.volume));
    assert!(warnings[0].ends_with("add disks. Volumes: a, b"), "{warnings:?}");
}
