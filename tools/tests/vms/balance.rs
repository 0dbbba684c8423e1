//! The balancer moves a real VM. It measures for six minutes first, in which the guest sleeps.

use std::time::Duration;

use unibody_harness::retry;
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm};

mod slow {
    use super::*;

    #[test]
    fn the_balancer_moves_a_guest_that_breaks_its_rule_and_says_why() {
        if !can_run(VmmKind::Qemu) {
            return;
        }
        let cluster = Cluster::start(2, "256M");
        cluster.create_volume("web");
        let path = cluster.definition("web", "32M");
        cluster.run(1, &["vm", "define", &path, "--vmm", "qemu"]);
        cluster.start_vm(1, "web").unwrap();
        assert_eq!(cluster.guest_says("web"), "wrote");
        std::fs::write(
            &path,
            format!("nodes = ['n2']\n{}", std::fs::read_to_string(&path).unwrap()),
        )
        .unwrap();
        cluster.run(1, &["vm", "define", &path, "--vmm", "qemu"]);
        let has_moved = || {
            let events = cluster.run(1, &["events"]);
            if events.contains("to node n2 without a restart") {
                Ok(events)
            } else {
                Err(events)
            }
        };
        let events = retry(Duration::from_secs(840), Duration::from_secs(5), has_moved).unwrap();
        assert!(
            events
                .lines()
                .any(|line| line.contains("balance") && line.contains("web")),
            "{events}"
        );
        cluster.wait(1, "the VM runs", |status| vm(status, "web")["state"] == "running");
        assert!(cluster.guest_is_silent("web"), "it has booted again");
    }
}
