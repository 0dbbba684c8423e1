//! VMs with the tiny guest on a node by itself.

use std::path::PathBuf;
use std::time::Duration;

use unibody_harness::{can_run, each, program, stdout, wait_until};
use unibody_vmm_adapter::{RUNTIME_ENV, RuntimeRoot, VmSpec, Vmm, VmmKind, guest};

use super::common::{Node, Place, create_unmirrored};

/// A guest that writes and verifies in rounds, without an end. It is killed at the end of its test.
struct Worker {
    vmm: Box<dyn Vmm>,
    serial: PathBuf,
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.vmm.kill("worker").ok();
    }
}

impl Worker {
    /// The last completed round.
    fn round(&self) -> Option<u32> {
        let said = guest::verdict(&self.serial)?.expect("the guest should find the data that it has written");
        u32::from_str_radix(said.strip_prefix("round ")?, 16).ok()
    }

    /// Waits for a complete round that starts after this call.
    fn wait_for_round(&self) {
        let begun = self.round().unwrap_or(0) + 1;
        let done = wait_until(Duration::from_secs(300), || self.round() > Some(begun));
        assert!(done, "the guest has stopped after round {:?}", self.round());
    }
}

/// Starts a guest on the socket `v.sock` in the test's directory.
fn work(place: &Place, vmm: VmmKind) -> Worker {
    std::fs::write(place.path("guest"), guest::KERNEL).unwrap();
    let worker = Worker {
        vmm: vmm.adapter(RuntimeRoot::new(place.path("run"))),
        serial: place.path("serial"),
    };
    let spec = VmSpec::parse(&format!(
        "name = 'worker'\nmemory = '64M'\nserial_log = '{}'\n[boot]\nkernel = '{}'\ncmdline = 'work x'\n[[volumes]]\n\
         name = 'root'\nsocket = '{}'\n",
        worker.serial.display(),
        place.str("guest"),
        place.str("v.sock"),
    ));
    worker.vmm.start(&spec.unwrap()).unwrap();
    worker
}

/// The node is killed while a disk works on a request of the guest. The restarted node carries the request out again.
fn requests_survive_a_restart(vmm: VmmKind) {
    let place = Place::new();
    let (disk, state) = (place.disk("a.img", "256M"), place.str("state"));
    let volume = place.volume("v", "size=64M,copies=1");
    let flags = [
        "--faults", "--disk", &disk, "--state", &state, "--volume", &volume,
    ];
    let mut node = Node::start(&flags);
    let worker = work(&place, vmm);
    for _ in 0..3 {
        worker.wait_for_round();
        node.run(&["disk", "fault", &disk, "stuck"]);
        node.wait("the disk has a request of the guest", |status| {
            let stuck = &status["disks"][0]["counters"]["faults_injected"];
            let asked = &status["volumes"][0]["counters"]["operations"];
            stuck.as_u64() > Some(0) && asked.as_u64() > Some(0)
        });
        node.kill();
        node = Node::start(&flags);
    }
    worker.wait_for_round();
    drop(worker);
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn requests_of_a_guest_under_qemu_survive_a_restart_of_the_data_plane() {
    if can_run(VmmKind::Qemu) {
        requests_survive_a_restart(VmmKind::Qemu);
    }
}

#[test]
fn requests_of_a_guest_under_cloud_hypervisor_survive_a_restart_of_the_data_plane() {
    if can_run(VmmKind::CloudHypervisor) {
        requests_survive_a_restart(VmmKind::CloudHypervisor);
    }
}

/// QEMU does not notice the end of its connection while the guest is paused. It then continues with the features that it has
/// negotiated before.
#[test]
fn a_paused_guest_continues_after_a_restart_of_the_data_plane() {
    for vmm in VmmKind::ALL {
        if !can_run(vmm) {
            continue;
        }
        let place = Place::new();
        let (disk, state) = (place.disk("a.img", "256M"), place.str("state"));
        let volume = place.volume("v", "size=64M,copies=1");
        let flags = ["--disk", &disk, "--state", &state, "--volume", &volume];
        let node = Node::start(&flags);
        let worker = work(&place, vmm);
        worker.wait_for_round();
        worker.vmm.pause("worker").unwrap();
        node.kill();
        let node = Node::start(&flags);
        worker.vmm.resume("worker").unwrap();
        worker.wait_for_round();
        drop(worker);
        assert_eq!(node.terminate(), Some(0));
    }
}

#[test]
fn a_vm_with_more_queues_than_its_volume_is_refused() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let place = Place::new();
    std::fs::write(place.path("guest"), guest::KERNEL).unwrap();
    let (control, volume) = (
        place.str("c.sock"),
        place.volume("v", "size=64M,copies=1,queues=2"),
    );
    let node = Node::start(&["--disk", "mem:128M", "--control", &control, "--volume", &volume]);
    let vmm = VmmKind::Qemu.adapter(RuntimeRoot::new(place.path("run")));
    let start = |queues: u16| {
        let spec = VmSpec::parse(&format!(
            "name = 'v'\nvcpus = 3\nmemory = '64M'\n[boot]\nkernel = '{}'\ncmdline = 'hold x'\n[[volumes]]\nname = 'root'\n\
             socket = '{}'\nqueues = {queues}\n",
            place.str("guest"),
            place.str("v.sock"),
        ));
        vmm.start(&spec.unwrap())
    };
    let refused = start(3).unwrap_err().to_string();
    assert!(refused.contains("is served with 2"), "{refused}");
    start(2).unwrap();
    vmm.kill("v").unwrap();
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_vm_keeps_running_after_vm_start_exits_and_the_node_is_killed() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let place = Place::new();
    std::fs::write(place.path("guest"), guest::KERNEL).unwrap();
    let (serial, spec) = (place.path("serial"), place.str("vm.toml"));
    std::fs::write(
        &spec,
        format!(
            "name = 'hold'\nvmm = 'qemu'\nmemory = '64M'\nserial_log = '{}'\n[boot]\nkernel = '{}'\ncmdline = 'hold x'\n\
             [[volumes]]\nname = 'root'\nsocket = '{}'\n",
            serial.display(),
            place.str("guest"),
            place.str("v.sock"),
        ),
    )
    .unwrap();
    let (a, state) = (place.disk("a.img", "256M"), place.str("state"));
    let volume = place.volume("v", "size=64M,copies=1");
    let flags = ["--disk", &a, "--state", &state, "--volume", &volume];
    let node = Node::start(&flags);
    let root = place.str("run");
    let vm = |arguments: &[&str]| stdout(program().arg("vm").args(arguments).env(RUNTIME_ENV, &root));
    let running = || vm(&["list"]).contains("Running");
    let json = |arguments: &[&str]| -> serde_json::Value {
        serde_json::from_str(&vm(&[arguments, &["--json"]].concat())).unwrap()
    };
    vm(&["start", &spec]);
    let has_reported = wait_until(Duration::from_secs(60), || guest::verdict(&serial).is_some());
    assert!(has_reported, "the guest has reported no result");
    assert!(running());
    let confinement = &json(&["status", "hold"])["status"]["confinement"];
    let can_give_users = rustix::process::geteuid().is_root() && !unibody_vmm_adapter::lacks_free_ids();
    assert_eq!(confinement["user"].is_u64(), can_give_users, "{confinement}");
    node.kill();
    assert!(running());
    let node = Node::start(&flags);
    node.wait("the VM's front end is back", |status| {
        status["volumes"][0]["counters"]["connected"] == 1
    });
    assert!(running());
    vm(&["pause", "hold"]);
    assert_eq!(json(&["status", "hold"])["status"]["phase"], "paused");
    vm(&["resume", "hold"]);
    assert_eq!(json(&["status", "hold"])["status"]["phase"], "running");

    // `vm swap` keeps a volume that was added at run time and is not in vm.toml.
    let more = place.str("more.sock");
    create_unmirrored(&node, "more", "64M", &more);
    assert_eq!(json(&["add-volume", "hold", "more", &more])["added"], "more");
    let vmms = json(&["vmms"]);
    let other = each(&vmms).find(|vmm| vmm["vmm"] == "cloud-hypervisor");
    if other.unwrap()["error"].is_string() {
        eprintln!(
            "SKIPPED the swap of a VM: it needs Cloud Hypervisor: {}",
            other.unwrap()["error"]
        );
    } else {
        let swapped = json(&["swap", "hold", "--vmm", "cloud-hypervisor", "--timeout", "1"]);
        assert_eq!(swapped["stopped"], "killed", "this guest ignores the button");
        assert_eq!(json(&["status", "hold"])["vmm"], "cloud-hypervisor");
        node.wait("both volumes are in use", |status| {
            let volumes = status["volumes"].as_array().unwrap();
            volumes.iter().all(|volume| volume["counters"]["connected"] == 1)
        });
    }
    vm(&["kill", "hold"]);
    assert!(!running());
    assert_eq!(node.terminate(), Some(0));
}
