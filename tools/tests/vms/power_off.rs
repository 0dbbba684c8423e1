//! A guest that powers itself off, and the exits that must not pass for that.

use unibody_harness::words;
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm, wait};

#[test]
fn only_a_guest_that_powers_off_unasked_stays_stopped() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(1, "256M");
    cluster.run(1, &words("volume create web --size 4M --copies 1"));
    let path = cluster.definition("web", "32M");
    let live = std::fs::read_to_string(&path).unwrap();
    let define = |text: &str| {
        std::fs::write(&path, text).unwrap();
        cluster.run(1, &["vm", "define", &path, "--vmm", "qemu"]);
    };
    let boots = || {
        let log = std::fs::read_to_string(cluster.str("web.serial")).unwrap_or_default();
        log.matches("OK wrote").count() + log.matches("OK verified").count()
    };
    let wait_for_boots = |count| wait("the guest boots", || (boots() >= count).then_some(()));
    define(&live);
    cluster.run(1, &words("vm start web"));
    wait_for_boots(1);
    cluster.kill_vmm(1, "web");
    wait_for_boots(2);

    // The guest powers off for the reboot, and then by itself. The command may see either state.
    let once = live.replace("live web", "write web");
    define(&once);
    cluster.command(1, &words("vm reboot web")).output().unwrap();
    cluster.wait(1, "the VM stops", |status| {
        vm(status, "web")["state"] == "stopped"
    });
    assert_eq!(boots(), 3);
    wait("an event says so", || {
        cluster.run(1, &["events"]).find("has powered off")
    });

    define(&format!("stay_off = false\n{once}"));
    define(&once);
    cluster.command(1, &words("vm start web")).output().unwrap();
    wait_for_boots(5);
}
