//! A guest that is paused while its node restarts.

use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run};

#[test]
fn a_guest_that_was_paused_in_one_restart_of_its_node_works_after_the_next_ones() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = Cluster::start(2, "256M");
    cluster.start_worker(1, "web", VmmKind::Qemu);
    cluster.run(1, &["vm", "pause", "web"]);
    for is_paused in [true, false, false] {
        cluster.kill(1);
        cluster.restart(1);
        if is_paused {
            cluster.wait_whole(1);
            cluster.run(1, &["vm", "resume", "web"]);
        }
        assert_eq!(cluster.boots_after_work("web"), 1);
    }
}
