//! A Linux guest gives its free memory back, moves, and fails over with all that it has flushed.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use unibody_harness::guest::small_boot_files;
use unibody_harness::moves::guest_memory;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, can_run, skip, wait_within};
use unibody_vmm_adapter::VmmKind;

use super::moves::{CMDLINE, check_confined};
use crate::guest::cache;

const TIMEOUT: Duration = Duration::from_secs(600);
/// The guest has 256 MiB, and needs half of that at most when it is idle.
const FILLED_MIB: u64 = 96;

/// Prints the round that is on the disk. At its first boot it fills its memory for a while. Then it flushes a round each second.
const SCRIPT: &str = r#"found=$(dd if=/dev/vda bs=512 count=1 2>/dev/null | tr -d '\0'); echo "found ${found:-nothing}"
[ -n "$found" ] || { mount -o remount,size=200m /tmp; dd if=/dev/zero of=/tmp/big bs=1M count=$MIB 2>/dev/null; sleep 5; rm /tmp/big; }
while n=$((n + 1)) && echo $n | dd of=/dev/vda bs=512 conv=sync,fsync 2>/dev/null; do printf 'UNIBODY-GUEST OK round %x\n' $n; sleep 1; done"#;

#[test]
fn a_linux_guest_gives_memory_back_moves_and_fails_over() {
    let dir = tempfile::tempdir().unwrap();
    match small_boot_files(&cache(), dir.path()) {
        Ok((kernel, initramfs)) => live(VmmKind::Qemu, &kernel, &initramfs),
        Err(error) => skip(format!("{error:#}")),
    }
}

/// Starts the VM `web` on the second node, with a new volume and a shell script. Returns the path of its serial log.
pub(super) fn start(
    cluster: &Cluster,
    vmm: VmmKind,
    (kernel, initramfs): (&Path, &Path),
    script: &str,
) -> String {
    let script: String = script.bytes().map(|byte| format!("{byte:02x}")).collect();
    let (path, serial) = (cluster.str("vm.toml"), cluster.str("web.serial"));
    let text = format!(
        "name = 'web'\nmemory = '256M'\nvmm = '{vmm}'\nfree_page_reporting = true\nserial_log = '{serial}'\n\
         [boot]\nkernel = {kernel:?}\ninitramfs = {initramfs:?}\ncmdline = '{CMDLINE} script={script}'\n\
         [[volumes]]\nname = 'web'\n[[networks]]\nnetwork = 'default'\n"
    );
    std::fs::write(&path, text).unwrap();
    cluster.create_volume("web");
    cluster.run(1, &["vm", "define", &path]);
    cluster.start_vm(2, "web").unwrap();
    serial
}

pub(crate) fn live(vmm: VmmKind, kernel: &Path, initramfs: &Path) {
    let Some(net) = can_run(vmm).then(|| Net::new(3)).flatten() else {
        return;
    };
    let mut plan = Plan::on(net);
    plan.flags.push("--memory=2G".into());
    let mut cluster = plan.start(3, 3);
    let serial = start(
        &cluster,
        vmm,
        (kernel, initramfs),
        &format!("MIB={FILLED_MIB}\n{SCRIPT}"),
    );
    let log = || String::from_utf8_lossy(&std::fs::read(&serial).unwrap_or_default()).into_owned();

    let memory = guest_memory(cluster.vmm(2, "web").unwrap().pid);
    let held = || memory.metadata().unwrap().blocks() * 512;
    let mut most = 0;
    wait_within(
        TIMEOUT,
        "the guest has filled its memory, and given that back",
        || {
            most = most.max(held());
            (log().contains("round") && held() + (FILLED_MIB << 19) < most).then_some(())
        },
    );
    let shown = cluster.json(1, &["top", "--interval", "1"])["vms"][0]["memory"]
        .as_u64()
        .unwrap();
    println!(
        "the guest held {} MiB, and now {}; with its VMM {}",
        most >> 20,
        held() >> 20,
        shown >> 20
    );
    assert!(shown > held() / 2);
    drop(memory);

    cluster.move_vm("web", 3);
    assert_eq!(cluster.boots_after_work("web"), 1);
    check_confined(&cluster, 3, "web");
    println!("it has moved");

    cluster.wait_whole(1);
    let before = log();
    cluster.kill(3);
    cluster.kill_vmm(3, "web");
    let flushed = before.matches("OK round").count();
    let found = wait_within(TIMEOUT, "the guest boots on another node", || {
        let found = log()[before.len()..]
            .split_once("found ")?
            .1
            .split_once('\n')?
            .0
            .trim()
            .to_owned();
        Some(found)
    });
    assert!(
        found.parse().is_ok_and(|found: usize| found >= flushed),
        "{found}, after round {flushed}"
    );
    assert_eq!(cluster.boots_after_work("web"), 2);
    let node = [1, 2]
        .into_iter()
        .find(|node| cluster.vmm(*node, "web").is_some())
        .unwrap();
    check_confined(&cluster, node, "web");
    println!("it has failed over to n{node}, and found round {found}");
}
