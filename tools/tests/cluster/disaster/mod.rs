//! A whole cluster is shut down, loses its directories, or fails over to another one.

mod addresses;
mod damage;
mod identity;
mod linux;
mod rescue;
mod shutdown;
mod standby;

use serde_json::Value;
use unibody_harness::{Cluster, can_run, each, program, stamps, stdout};
use unibody_vmm_adapter::VmmKind;

const ALL: [usize; 3] = [1, 2, 3];

/// Fills the first 4 MiB of a volume through the first node.
fn fill(cluster: &Cluster, volume: &str, seed: &str) {
    stamps(&cluster.attach(1, volume), "--fill", seed, "4M");
}

fn verify(cluster: &Cluster, volume: &str, seed: &str) {
    stamps(&cluster.attach(1, volume), "--verify-only", seed, "4M");
}

/// Starts a VM with the built-in guest, which writes its disk.
fn start_guest(cluster: &Cluster, node: usize, name: &str) {
    cluster.create_volume(name);
    // The guest obeys only QEMU's power button.
    let definition = cluster.definition(name, "64M");
    cluster.run(1, &["vm", "define", &definition, "--vmm", "qemu"]);
    cluster.start_vm(node, name).unwrap();
    assert_eq!(cluster.guest_says(name), "wrote");
}

fn passed_checks(drill: &str) -> Vec<Value> {
    let certificate: Value =
        serde_json::from_str(&stdout(program().args(["drill", drill, "--demo", "--json"]))).unwrap();
    each(&certificate["checks"])
        .filter(|check| check["passed"] == true)
        .map(|check| check["name"].clone())
        .collect()
}

mod slow {
    use super::*;

    #[test]
    fn the_rescue_drill_passes() {
        assert_eq!(passed_checks("rescue"), ["volumes", "clone", "VMs"]);
    }

    #[test]
    fn the_site_drill_passes() {
        if can_run(VmmKind::Qemu) {
            assert_eq!(passed_checks("site"), ["test", "failover", "failback"]);
        }
    }
}
