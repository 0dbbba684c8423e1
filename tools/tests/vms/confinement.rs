//! A real QEMU under its own user. `vmm-adapter/src/jail/tests.rs` has what such a process cannot do.

use std::fs;

use unibody_harness::skip;
use unibody_vmm_adapter::{VmmKind, lacks_free_ids};

use super::common::{Cluster, can_run, wait};

#[test]
fn a_vm_has_its_own_user_and_keeps_its_disk_when_its_node_restarts() {
    if !can_run(VmmKind::Qemu) || !rustix::process::geteuid().is_root() || lacks_free_ids() {
        return skip("it needs qemu and root");
    }
    let mut cluster = Cluster::start(2, "256M");
    cluster.start_worker(1, "web", VmmKind::Qemu);
    let is_confined = |cluster: &Cluster, node| {
        let status = &cluster.json(1, &["vm", "status", "web"])["process"]["status"];
        let process =
            fs::read_to_string(format!("/proc/{}/status", cluster.vmm(node, "web").unwrap().pid)).unwrap();
        let user = format!("Uid:\t{}", status["confinement"]["user"]);
        for line in [
            &user,
            "CapPrm:\t0000000000000000",
            "NoNewPrivs:\t1",
            "Seccomp:\t2",
        ] {
            assert!(process.contains(line), "{line}: {status} {process}");
        }
    };
    is_confined(&cluster, 1);
    cluster.kill(1);
    cluster.restart(1);
    assert_eq!(cluster.boots_after_work("web"), 1);
    cluster.wait_until_healthy();
    cluster.move_vm("web", 2);
    is_confined(&cluster, 2);

    let dir = cluster.runtime(2).path().join("web");
    let log = fs::File::options().write(true).open(dir.join("vmm.log")).unwrap();
    log.set_len(17 << 20).unwrap();
    wait("the node rotates the log", || {
        dir.join("vmm.log.old").exists().then_some(())
    });

    // The state as an older version writes it.
    let state = fs::read_to_string(dir.join("state")).unwrap();
    fs::write(dir.join("state.new"), state.replace("confinement", "unknown")).unwrap();
    fs::rename(dir.join("state.new"), dir.join("state")).unwrap();
    let text = cluster.run(1, &["vm", "status", "web"]);
    assert!(text.contains("not fully confined: an older version"), "{text}");
}
