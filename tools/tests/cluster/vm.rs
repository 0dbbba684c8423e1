//! A VM's node loses its network while all of its processes still run. The VM starts on another node. The old process
//! ends when the node is reachable again, even if the node only learns that it was removed.

use std::path::Path;

use unibody_harness::{Cluster, can_run, each};
use unibody_vmm_adapter::{VmmKind, guest};

use crate::cluster::{begin, wait_until};

/// The node on which the VM runs, according to the other nodes.
fn place(cluster: &Cluster) -> Option<usize> {
    let status = cluster.try_status(1)?;
    let vm = &status["vms"][0];
    let node = vm["node"].as_str().filter(|_| vm["state"] == "running")?;
    node.strip_prefix('n')?.parse().ok()
}

/// Starts the VM on the second node and disconnects that node. Returns the node on which the VM runs afterwards.
fn leave_behind(cluster: &Cluster, serial: &Path) -> usize {
    // The log must not have the result of an earlier guest.
    std::fs::write(serial, "").unwrap();
    cluster.run(1, &["vm", "start", "web", "--on", "n2"]);
    wait_until("the guest has written its data", || {
        guest::verdict(serial).is_some()
    });
    cluster.wait_until_healthy();
    cluster.net().isolate(2, [1, 3]);
    let mut to = None;
    wait_until("the VM runs elsewhere", || {
        to = place(cluster).filter(|node| *node != 2);
        to.is_some()
    });
    assert!(
        cluster.vmm(2, "web").is_some(),
        "the old process should run until its node is reachable"
    );
    to.unwrap()
}

mod slow {
    use super::*;

    #[test]
    fn the_old_process_of_a_moved_vm_ends_when_its_node_reconnects_or_was_removed() {
        if ![VmmKind::Qemu, VmmKind::CloudHypervisor].into_iter().any(can_run) {
            return;
        }
        let Some(mut cluster) = begin(3, 3) else {
            return;
        };
        let dir = tempfile::tempdir().unwrap();
        let [kernel, serial, spec] = ["guest", "serial", "web.toml"].map(|name| dir.path().join(name));
        std::fs::write(&kernel, guest::KERNEL).unwrap();
        let text = format!(
            "name = 'web'\nmemory = '64M'\nserial_log = '{}'\n[boot]\nkernel = '{}'\ncmdline = 'live x'\n[[volumes]]\nname = 'v'\n",
            serial.display(),
            kernel.display()
        );
        std::fs::write(&spec, text).unwrap();
        cluster.run(1, &["vm", "define", spec.to_str().unwrap()]);

        let to = leave_behind(&cluster, &serial);
        let runs = cluster.vmm(to, "web");
        cluster.net().reconnect();
        wait_until("the old process ends", || cluster.vmm(2, "web").is_none());
        cluster.wait_until_healthy();
        assert!(
            runs.is_some() && cluster.vmm(to, "web") == runs,
            "the VM on its new node should keep running"
        );

        cluster.run(1, &["vm", "kill", "web"]);
        leave_behind(&cluster, &serial);
        cluster.remove_disk(&cluster.disk_id(2));
        wait_until("the node can be removed", || {
            let status = cluster.try_status(1);
            status.is_some_and(|status| each(&status["disks"]).all(|disk| disk["node"] != "n2"))
        });
        cluster.run(1, &["node", "remove", "n2", "--force"]);
        assert!(
            cluster.vmm(2, "web").is_some(),
            "the node can not know yet that it was removed"
        );
        cluster.net().reconnect();
        cluster.wait_end(2);
        assert!(
            cluster.vmm(2, "web").is_none(),
            "the node should end the old process before it ends itself"
        );
        cluster.wait_until_healthy();
        cluster.end();
    }
}
