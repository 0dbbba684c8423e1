//! `unibody cluster shutdown`.

use unibody_harness::{Cluster, Signal, can_run, each, wait, words};
use unibody_vmm_adapter::VmmKind;

use super::{ALL, fill, start_guest, verify};

#[test]
fn a_cluster_powers_off_and_comes_back_without_a_rebuild() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = Cluster::start_with(3, "256M", &["--out-after=10"]);
    start_guest(&cluster, 3, "web");
    cluster.run(1, &words("volume create v --size 4M --copies 3"));
    fill(&cluster, "v", "1");
    cluster.wait_whole(1);
    cluster.refuses(1, &words("cluster shutdown --within 1s"), "10");
    cluster.run(2, &words("cluster shutdown --power-off"));
    assert_eq!(cluster.guest_says("web"), "stopped");
    assert!(ALL.iter().all(|&node| cluster.wait_end(node).success()));

    // The last server is slower than the time after which its data would be rebuilt.
    cluster.launch(1);
    cluster.launch(2);
    wait("the cluster misses the last server", || {
        cluster
            .try_status(1)
            .filter(|status| status["shutdown"].to_string().contains("Waiting for node n3 to"))
    });
    std::thread::sleep(std::time::Duration::from_secs(15));
    assert!(
        each(&cluster.status(1)["volumes"]).all(|volume| volume["stale"] == 0 && volume["rebuilding"] == 0)
    );
    cluster.refuses(1, &words("volume attach v"), "cluster resume");
    assert!(cluster.guest_is_silent("web"));
    cluster.come_back(&[3]);
    assert_eq!(cluster.guest_says("web"), "verified");
    assert!(cluster.vmm(3, "web").is_some());
    verify(&cluster, "v", "1");
    let status = cluster.status(1);
    assert!(
        each(&status["volumes"]).all(|volume| volume["in_sync"] == volume["replicas"]),
        "{status}"
    );

    // A guest that hangs, and a node that is away.
    let vmm = rustix::process::Pid::from_raw(cluster.vmm(3, "web").unwrap().pid as i32).unwrap();
    rustix::process::kill_process(vmm, Signal::STOP).unwrap();
    cluster.kill(if cluster.leader(1) == Some(2) { 1 } else { 2 });
    let mut command = cluster.begin(3, &words("cluster shutdown --within 10s --stay"));
    cluster.wait(3, "power may be cut", |status| {
        status["shutdown"]["phase"] == "off"
    });
    wait("the guest is killed", || {
        cluster.vmm(3, "web").is_none().then_some(())
    });
    command.wait().unwrap();
    cluster.run(3, &words("cluster resume"));
    assert_eq!(cluster.guest_says("web"), "verified");
}
