//! The disks that a Linux guest sees, by their serial numbers.

use std::time::Duration;

use unibody_harness::guest::small_boot_files;
use unibody_harness::{skip, wait_within, words};
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm};
use crate::guest::cache;

/// Prints the serial number and the size in sectors of each disk.
const SCRIPT: &str = r#"while sleep 0.5; do
    echo DISKS $(for disk in /sys/block/vd*; do echo $(cat $disk/serial)=$(cat $disk/size); done | sort).
done"#;

/// A node with the volumes `a`, `b` and `c`, and the stopped VM `web`, which has the first two.
fn start() -> Option<Cluster> {
    let cluster = can_run(VmmKind::Qemu).then(|| Cluster::start(1, "512M"))?;
    let files = small_boot_files(&cache(), cluster.str("").as_ref());
    let (kernel, initramfs) = files.map_err(|error| skip(format!("{error:#}"))).ok()?;
    for (name, mib) in [("a", 4), ("b", 8), ("c", 12)] {
        cluster.run(
            1,
            &words(&format!("volume create {name} --size {mib}M --copies 1")),
        );
    }
    let script: String = SCRIPT.bytes().map(|byte| format!("{byte:02x}")).collect();
    let text = format!(
        "name = 'web'\nmemory = '192M'\nvmm = 'qemu'\nvolumes = [{{ name = 'a' }}, {{ name = 'b' }}]\n\
         [boot]\nkernel = {kernel:?}\ninitramfs = {initramfs:?}\ncmdline = 'console=ttyS0 quiet cryptomgr.notests script={script}'"
    );
    std::fs::write(cluster.str("web.toml"), text).unwrap();
    cluster.run(1, &["vm", "define", &cluster.str("web.toml")]);
    Some(cluster)
}

/// Waits until a guest says anew that it has these disks.
fn sees(cluster: &Cluster, name: &str, disks: &str) {
    let log = || std::fs::read(cluster.runtime(1).serial_log(name)).unwrap_or_default();
    let (before, line) = (log().len(), format!("DISKS {disks}."));
    wait_within(Duration::from_secs(300), &line, || {
        String::from_utf8_lossy(log().get(before..)?).find(&line)
    });
}

#[test]
fn serial_numbers_stay_with_the_data_in_renames_clones_and_restarts_of_the_node() {
    let Some(mut cluster) = start() else { return };
    for line in [
        "volume rename a x",
        "volume rename b a",
        "volume rename x b",
        "vm clone web twin --start",
    ] {
        cluster.run(1, &words(line));
    }
    sees(&cluster, "twin", "a=8192 b=16384");
    cluster.run(1, &words("vm add-volume twin c"));
    cluster.kill(1);
    cluster.restart(1);
    sees(&cluster, "twin", "a=8192 b=16384 c=24576");
}

#[test]
fn a_removal_that_the_guest_follows_late_is_known_and_completed() {
    let Some(cluster) = start() else { return };
    let run = |line| cluster.run(1, &words(line));
    run("vm start web");
    sees(&cluster, "web", "a=8192 b=16384");
    run("vm pause web");
    for _ in 0..2 {
        cluster.refuses(
            1,
            &words("vm remove-volume web b --timeout 0"),
            "can not be taken back",
        );
    }
    let status = cluster.wait(1, "the status says so", |status| {
        vm(status, "web")["error"].is_string()
    });
    assert_eq!(vm(&status, "web")["volumes"], serde_json::json!(["a"]));

    run("vm resume web");
    run("vm add-volume web c");
    sees(&cluster, "web", "a=8192 c=24576");
    cluster.wait(1, "the removal is complete", |status| {
        vm(status, "web")["error"].is_null()
    });
    run("vm add-volume web b");
    sees(&cluster, "web", "a=8192 b=16384 c=24576");
    run("vm remove-volume web b");
}
