//! Coded volumes in a cluster.

use unibody_harness::{Cluster, Plan, can_run, is_coded, stamps, taken, words};
use unibody_vmm_adapter::VmmKind;

use crate::cluster::wait_until;

pub(super) fn wait_coded(cluster: &Cluster, name: &str, mib: u64) {
    wait_until("it is coded", || is_coded(&cluster.status(1), name, mib));
}

#[test]
fn a_disk_that_goes_back_and_joins_anew_is_detected_and_rebuilt() {
    let mut cluster = Plan {
        disk: "256M",
        ..Plan::with(&[])
    }
    .start(3, 3);
    cluster.run(1, &words("volume create m --size 8M --copies 3"));
    cluster.run(1, &words("volume create v --size 8M --code 2+1 --cold-after 1"));
    let both = |cluster: &Cluster, mode, seed, size| {
        for name in ["m", "v"] {
            stamps(&cluster.attach(1, name), mode, seed, size);
        }
    };
    both(&cluster, "--fill", "1", "4M");
    cluster.stop(3);
    // The kernel completes the writes that the node has submitted.
    std::thread::sleep(std::time::Duration::from_millis(200));
    std::fs::copy(cluster.disk(3), cluster.str("older.img")).unwrap();
    cluster.resume(3);
    both(&cluster, "--fill", "2", "8M");
    wait_coded(&cluster, "v", 8);

    (1..=3).for_each(|node| cluster.kill(node));
    std::fs::rename(cluster.str("older.img"), cluster.disk(3)).unwrap();
    for file in ["n3/positions.json", "n3/cluster.redb"] {
        std::fs::remove_file(cluster.str(file)).unwrap();
    }
    let config = std::fs::read_to_string(cluster.str("n3/node.json")).unwrap();
    std::fs::write(
        cluster.str("n3/node.json"),
        config.replace(r#""n3""#, r#""anew""#),
    )
    .unwrap();
    (1..=2).for_each(|node| cluster.launch(node));
    wait_until("there is a leader", || cluster.leader(1).is_some());
    cluster.launch(3);
    wait_until("the copy is found", || cluster.log(3).contains("older copy"));
    cluster.wait_until_healthy();
    both(&cluster, "--verify-only", "2", "8M");
    wait_coded(&cluster, "v", 8);
}

mod slow {
    use super::*;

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
        cluster.run(1, &words("volume set web --is-vm --code 2+1 --cold-after 1"));
        cluster.run(1, &words("vm stop web --timeout 0"));
        stamps(&cluster.attach(1, "web"), "--fill", "1", "128M");
        wait_coded(&cluster, "web", 128);
        cluster.start_vm(1, "web").unwrap();
        let boots = cluster.boots_after_work("web");
        cluster.move_and_compare("web", 1, 2);
        assert_eq!(cluster.boots_after_work("web"), boots);
    }
}
