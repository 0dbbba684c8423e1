//! A Linux guest moves from machine to machine while it verifies its disk and talks to another guest.
//! `UNIBODY_MOVES` sets the number of moves.

use std::path::Path;

use unibody_harness::guest::small_boot_files;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, can_run, skip};
use unibody_vmm_adapter::VmmKind;

use crate::guest::cache;

/// Accepts one connection, and then reads and writes without a cache. It sends only when it is asked, so the bridges learn
/// its new place only from the VMM's announcement.
const MOVER: &str = r#"nc -l -p 7 -e cat &
while dd if=/dev/vda of=/dev/null bs=1M count=$MIB iflag=direct 2>/dev/null; do $REST; done &
while dd if=/dev/urandom of=/tmp/a bs=64k count=4 2>/dev/null && at=$((n * 4 % 1024)) &&
    dd if=/tmp/a of=/dev/vda bs=64k seek=$at oflag=direct 2>/dev/null &&
    dd if=/dev/vda bs=64k skip=$at count=4 iflag=direct 2>/dev/null | cmp - /tmp/a
do n=$((n + 1)); printf 'UNIBODY-GUEST OK round %x\n' $n; $REST; done"#;
/// Sends numbers over that connection, and checks what comes back.
const TALKER: &str = r#"until ping -c 1 192.0.2.1; do :; done; sleep 2
while usleep 100000; do $REST; n=$((n + 1)); echo "this is number $n"; done | nc 192.0.2.1 7 |
while read line && n=$((n + 1)) && [ "$line" = "this is number $n" ]; do printf 'UNIBODY-GUEST OK round %x\n' $n; done"#;

pub(crate) const CMDLINE: &str =
    "console=ttyS0 quiet loglevel=0 mitigations=off no_timer_check cryptomgr.notests";

/// Whether this runs in the emulated machine, which has KVM and vhost-net, and is slow.
fn is_nested() -> bool {
    std::env::var_os("UNIBODY_IN_MACHINE").is_some()
}

/// Checks that a VMM lacks no part of its confinement. Cloud Hypervisor adds its own seccomp filter.
pub(super) fn check_confined(cluster: &Cluster, node: usize, name: &str) {
    let state = cluster.runtime(node).running(name).unwrap().unwrap();
    assert_eq!(state.confinement.gaps, [""; 0]);
    let threads = std::fs::read_dir(format!("/proc/{}/task", state.process.pid))
        .unwrap()
        .flatten();
    let mut threads = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    let has_own =
        |status: String| status.starts_with("Name:\tvcpu0") && !status.contains("Seccomp_filters:\t1\n");
    assert!(state.vmm.kind() == Some(VmmKind::Qemu) || threads.any(has_own));
}

fn start(cluster: &Cluster, name: &str, node: usize, boot: &str, script: &str) {
    let script = format!("ip link set eth0 up; ip address add 192.0.2.{node}/24 dev eth0\n{script}");
    let hex: String = script.bytes().map(|byte| format!("{byte:02x}")).collect();
    let (path, serial) = (cluster.str("vm.toml"), cluster.str(&format!("{name}.serial")));
    let vhost = is_nested();
    let text = format!(
        "name = '{name}'\nmemory = '128M'\nha = false\nserial_log = '{serial}'\n\
         {boot}\ncmdline = '{CMDLINE} script={hex}'\n[cloud_init]\ninstance = 'i'\n\
         [[volumes]]\nname = '{name}'\n[[networks]]\nnetwork = 'default'\nvhost = {vhost}\n"
    );
    std::fs::write(&path, text).unwrap();
    cluster.create_volume(name);
    cluster.run(1, &["vm", "define", &path]);
    cluster.start_vm(node, name).unwrap();
}

#[test]
fn a_linux_guest_keeps_its_memory_its_disk_and_a_connection_while_it_moves() {
    let dir = tempfile::tempdir().unwrap();
    match small_boot_files(&cache(), dir.path()) {
        Ok((kernel, initramfs)) => move_around(VmmKind::Qemu, &kernel, &initramfs),
        Err(error) => skip(format!("{error:#}")),
    }
}

pub(crate) fn move_around(vmm: VmmKind, kernel: &Path, initramfs: &Path) {
    let boot = format!("vmm = '{vmm}'\n[boot]\nkernel = {kernel:?}\ninitramfs = {initramfs:?}");
    let Some(net) = can_run(vmm).then(|| Net::new(3)).flatten() else {
        return;
    };
    let mut plan = Plan::on(net);
    plan.flags.extend(["--faults", "--memory=2G"].map(String::from));
    let cluster = plan.start(3, 3);
    // The guests choose their addresses.
    cluster.run(1, &["network", "set", "default", "--strict", "off"]);
    // Cloud Hypervisor does not slow a guest down, and the emulated machine copies a few MB a second.
    let pace = if !is_nested() {
        "MIB=64 REST=:"
    } else {
        "MIB=1 REST='sleep 1'"
    };
    start(&cluster, "mover", 1, &boot, &format!("{pace}\n{MOVER}"));
    start(&cluster, "talker", 3, &boot, &format!("{pace}\n{TALKER}"));
    let boots = || ["mover", "talker"].map(|name| cluster.boots_after_work(name));
    assert_eq!(boots(), [1, 1]);
    let moves = std::env::var("UNIBODY_MOVES").map_or(3, |text| text.parse().unwrap());
    for (number, from) in (1..=moves).zip((1..=3).cycle()) {
        cluster.move_and_compare("mover", from, from % 3 + 1);
        assert_eq!(boots(), [1, 1]);
        check_confined(&cluster, from % 3 + 1, "mover");
        println!("move {number} is verified");
    }
    // The target's VMM gets the ports that the guest has booted with, and the disk that was added since.
    cluster.create_volume("added");
    cluster.run(1, &["vm", "add-volume", "talker", "added"]);
    cluster.run(1, &["snapshot", "create", "talker"]);
    cluster.wait(1, "the guest uses the disk", |status| {
        status["volumes"][0]["counters"]["reads"].as_u64() > Some(0)
    });
    cluster.move_vm("talker", 2);
    assert_eq!(boots(), [1, 1]);
    let events = cluster.run(1, &["events"]);
    assert!(!events.contains("cut off"), "{events}");
}
