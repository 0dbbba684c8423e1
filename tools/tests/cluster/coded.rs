//! Coded volumes in a cluster.

use unibody_harness::{Cluster, Plan, can_run, is_coded, stamps, taken, words};
use unibody_vmm_adapter::VmmKind;

use crate::cluster::wait_until;

pub(super) fn wait_coded(cluster: &Cluster, name: &str, mib: u64) {
    wait_until("it is coded", || is_coded(&cluster.status(1), name, mib));
}

#[test]
fn columns_are_balanced_drained_and_rebuilt() {
    let mut cluster = Plan::with(&["--out-after=10"]).start(3, 3);
    cluster.refuses(2, &words("cluster set --code 4+1"), "use 2+1");
    cluster.run(2, &words("cluster set --code 2+1"));
    cluster.run(
        2,
        &words("volume create v --size 512M --stripe-width 8 --cold-after 1"),
    );
    let socket = cluster.attach(1, "v");
    stamps(&socket, "--fill", "1", "32M");
    wait_coded(&cluster, "v", 32);
    let wait_taken = |cluster: &Cluster, mib: &[u64]| {
        wait_until(&format!("the disks have {mib:?} MiB"), || {
            let mut taken = taken(&cluster.status(1));
            taken.sort_unstable();
            taken.into_iter().eq(mib.iter().map(|mib| mib << 20))
        });
        wait_coded(cluster, "v", 32);
        stamps(&socket, "--verify-only", "1", "32M");
    };
    cluster.join(4, true);
    wait_taken(&cluster, &[12; 4]);
    cluster.run(1, &words("node drain n2 --wait"));
    wait_taken(&cluster, &[0, 16, 16, 16]);
    cluster.run(1, &words("node drain n2 --off"));
    cluster.kill(3);
    stamps(&socket, "--verify-only", "1", "32M");
    wait_taken(&cluster, &[16; 3]);
    cluster.restart(3);
    cluster.kill(4);
    stamps(&socket, "--verify-only", "1", "32M");
}

#[test]
fn a_guest_moves_above_stripes() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(3, "256M");
    cluster.start_worker(1, "web", VmmKind::Qemu);
    cluster.run(1, &words("volume set web --vm --code 2+1 --cold-after 1"));
    cluster.run(1, &words("vm stop web --timeout 0"));
    stamps(&cluster.attach(1, "web"), "--fill", "1", "128M");
    wait_coded(&cluster, "web", 128);
    cluster.start_vm(1, "web").unwrap();
    let boots = cluster.boots_after_work("web");
    cluster.move_and_compare("web", 1, 2);
    assert_eq!(cluster.boots_after_work("web"), boots);
}
