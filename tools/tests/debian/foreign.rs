//! A Debian from another hypervisor, without virtio: its SATA disks, its agent, its TPM and Secure Boot.

use std::fs;
use std::process::Command;

use unibody_harness::guest::debian::Kind;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, stdout, wait, words};

use super::debian;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// Appends random blocks to the second disk and to a file in memory.
const WRITER: &str = "rm -f stop; : >model; (for n in $(seq 0 4000); do [ -e stop ] && break; head -c 12K /dev/urandom >b; \
    dd if=b of=$second bs=12K seek=$n oflag=direct || exit 1; cat b >>model; done) 2>/dev/null & writer=$!";
const GOES_ON: &str = "n=$(wc -c <model); until [ $(wc -c <model) -gt $((n + 40000)) ]; do sleep 0.2; done";

fn start(plan: Plan, nodes: usize) -> Cluster {
    let flags = ["--memory=1G", "--faults", "--out-after=3600"]
        .map(String::from)
        .into();
    let cluster = Plan {
        disk: "3G",
        flags,
        ..plan
    }
    .start(nodes, nodes);
    // A slow restart of a node must not become a failover.
    cluster.run(1, &words("cluster set --vm-timeout 60"));
    cluster
}

fn in_browser(cluster: &Cluster, step: &str, argument: &str) {
    let mut command = Command::new("ip");
    command.args([
        "netns",
        "exec",
        &cluster.space(1),
        "node",
        "tests/foreign.mjs",
        &cluster.address(1),
        &cluster.token(&["--for-api"]),
        step,
        argument,
    ]);
    stdout(command.current_dir(format!("{ROOT}/tools/web")));
}

/// Kills a node with its VM, and waits for the guest elsewhere. The node stays away.
fn fail_over(cluster: &mut Cluster, node: usize, name: &str) {
    cluster.wait_whole(1);
    cluster.kill(node);
    cluster.kill_vmm(node, name);
    let next = wait("it runs elsewhere", || {
        (1..=3).find(|node| cluster.vmm(*node, name).is_some())
    });
    cluster.wait_for_boot(next, name);
}

fn while_writing(cluster: &mut Cluster, event: impl FnOnce(&mut Cluster)) {
    cluster.in_guest("erp", &format!("{WRITER}; {GOES_ON}"));
    event(cluster);
    cluster.wait_whole(1);
    cluster.in_guest(
        "erp",
        &format!("{GOES_ON}; : >stop; wait $writer && cmp -n $(wc -c <model) model $second"),
    );
}

fn restart(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    cluster.restart(node);
}

/// The guest runs on the third node.
fn check_agent(cluster: &mut Cluster) {
    cluster.in_guest("erp", "ip address add 192.0.2.7/32 dev eth0; start_agent");
    cluster.wait(1, "the agent reports", |status| {
        status["vms"][0]["nics"][0]["reported"]
            .to_string()
            .contains("192.0.2.7")
    });
    let point = cluster.stop_at(3, "cut");
    let mut taking = cluster.begin(1, &words("snapshot create erp broken"));
    point.wait();
    cluster.in_guest("erp", "ls qga.state.isfrozen");
    restart(cluster, 3);
    taking.wait().unwrap();
    cluster.wait_whole(1);
    // Only a freeze gets this file to the disk.
    cluster.in_guest(
        "erp",
        "echo 0 >/proc/sys/vm/dirty_writeback_centisecs; echo cached >/boot/unsynced",
    );
    cluster.run(1, &words("snapshot create erp frozen"));
    cluster.in_guest("erp", "rm /boot/unsynced; sync");
}

#[test]
fn an_ova_is_imported_in_the_browser_and_boots_migrates_and_fails_over() {
    let Some((debian, net)) = debian(Kind::Foreign).zip(Net::new(3)) else {
        return;
    };
    let mut cluster = start(Plan::on(net), 3);
    cluster.run(1, &words("network create office"));
    cluster.allow_plain_tunnel("office");
    cluster.shell(&format!(
        "cp '{ROOT}/tests/fuzz/corpus/vm_description/vmware.ovf' erp.ovf; truncate -s 64M second
        pack() {{ qemu-img convert -O vmdk -o subformat=streamOptimized \"$1\" erp-disk$2.vmdk; }}; pack {:?} 1; pack second 2
        tar cf erp.ova erp.ovf erp-disk?.vmdk", debian.image()));
    in_browser(&cluster, "import", &cluster.str("erp.ova"));
    cluster.start_vm(2, "erp").unwrap();
    cluster.wait_for_boot(2, "erp");
    let facts = cluster.in_guest("erp", "! grep virtio /proc/modules && nproc && cat /sys/class/dmi/id/product_uuid /sys/class/net/eth0/address");
    assert_eq!(
        facts,
        "2\n03020142-0504-0706-0809-0a0b0c0d0e0f\n00:50:56:ab:cd:ef"
    );
    let lease = "ip link set eth0 up; busybox udhcpc -nqt 30";
    cluster.in_guest("erp", lease);

    while_writing(&mut cluster, |cluster| {
        _ = cluster.shell(&format!(
            "pkill -KILL -P {} -f 'worker disk'",
            cluster.process(2).pid()
        ))
    });
    while_writing(&mut cluster, |cluster| restart(cluster, 2));
    while_writing(&mut cluster, |cluster| {
        _ = cluster.run(1, &words("node upgrade n2"))
    });
    while_writing(&mut cluster, |cluster| _ = cluster.move_vm("erp", 3));
    cluster.in_guest("erp", lease);
    check_agent(&mut cluster);
    let sum = cluster.in_guest("erp", "md5sum <$second");

    cluster.run(1, &words("vm set erp --nic e1000e"));

    // As if the volume had got a new instance while its node was down.
    cluster.in_guest(
        "erp",
        "while dd if=/dev/sda of=/dev/null count=1 iflag=direct; do sleep 1; done 2>/dev/null &",
    );
    cluster.kill(3);
    cluster.shell(&format!(
        "sed -Ei 's/(sock\"),[0-9]+/\\1,1/g' {:?}",
        cluster.runtime(3).path().join("erp/services.json")
    ));
    cluster.restart(3);
    cluster.wait_for_boot(3, "erp");
    assert!(
        cluster
            .run(1, &["events"])
            .contains("may have lost writes of VM erp")
    );

    fail_over(&mut cluster, 3, "erp");
    assert_eq!(cluster.in_guest("erp", "md5sum <$second"), sum);
    cluster.in_guest(
        "erp",
        &format!("readlink /sys/class/net/eth0/device/driver | grep e1000e && {{ {lease}; }}"),
    );
    // This guest ignores its power button.
    cluster.in_guest("erp", "start_agent");
    cluster.wait(1, "the agent answers", |status| status["vms"][0]["agent"] == true);
    cluster.run(1, &words("vm stop erp"));
    assert!([1, 2].iter().any(|node| {
        fs::read(cluster.runtime(*node).serial_log("erp"))
            .is_ok_and(|log| String::from_utf8_lossy(&log).contains("the agent shuts down"))
    }));
    in_browser(&cluster, "files", "cached");
}

#[test]
fn a_key_that_is_sealed_in_the_tpm_follows_its_guest_everywhere() {
    let Some(debian) = debian(Kind::Foreign) else {
        return;
    };
    let mut cluster = start(Plan::with(&[]), 3);
    cluster.shell("truncate -s 64M data; printf 'name: safe\nmemory: 384\nbios: ovmf\nefidisk0: a,pre-enrolled-keys=1\ntpmstate0: b\nscsi0: c.qcow2\nscsi1: lvm:data' >1.conf");
    cluster.run(
        1,
        &[
            "vm",
            "import",
            &cluster.str("1.conf"),
            &format!("--map-disk=scsi0={}", debian.image().display()),
        ],
    );
    let boot = |cluster: &Cluster, node, name| {
        cluster.start_vm(node, name).unwrap();
        cluster.wait_for_boot(node, name);
    };
    let set = |cluster: &Cluster, value| {
        cluster.in_guest("safe", &format!("printf {value} | tpm2_nvwrite 1 -C o -i -"))
    };
    let get = |cluster: &Cluster, name| {
        cluster.in_guest(name, "dmesg | grep -q 'Secure boot enabled' && head -c 7 /dev/mapper/secret && tpm2_nvread 1 -C o -s 1")
    };
    boot(&cluster, 2, "safe");
    let tpm = fs::read_to_string(format!(
        "/proc/{}/status",
        cluster.runtime(2).tpm_process("safe").unwrap().pid
    ))
    .unwrap();
    assert!(tpm.contains("Seccomp:\t2") && !tpm.contains("Uid:\t0"), "{tpm}");
    cluster.in_guest(
        "safe",
        "seal && printf sealed- >/dev/mapper/secret && tpm2_nvdefine 1 -C o -s 2 && sync",
    );
    set(&cluster, 1);
    cluster.run(1, &words("snapshot create safe one"));

    // The target dies when it has all of the guest, and then a move is cancelled.
    let point = cluster.stop_at(2, "sent");
    let mut moving = cluster.begin_move("safe", 3, &[]);
    point.wait();
    cluster.kill_vmm(3, "safe");
    drop(point);
    assert!(!moving.wait().unwrap().success());
    let mut moving = cluster.begin_move("safe", 1, &["--bandwidth=64K"]);
    cluster.wait(1, "the copy has begun", |status| {
        status["vms"][0]["moving"]["progress"]["sent"].as_u64() > Some(100)
    });
    set(&cluster, 2);
    cluster.run(1, &words("vm migrate safe --cancel"));
    assert!(!moving.wait().unwrap().success());
    cluster.move_vm("safe", 3);
    assert_eq!(get(&cluster, "safe"), "sealed-2");

    // A failover has what was saved. No snapshot or move saves this value.
    let flushes = |status: &serde_json::Value| {
        unibody_harness::each(&status["volumes"])
            .find(|one| one["name"] == "safe.tpm")
            .unwrap()["counters"]["flushes"]
            .as_u64()
            .unwrap_or(0)
    };
    set(&cluster, 3);
    cluster.in_guest(
        "safe",
        "while head -c 1 /dev/urandom | tpm2_nvwrite 1 -C o --offset 1 -i -; do :; done &",
    );
    let before = flushes(&cluster.status(1));
    cluster.wait(1, "the TPM is saved", |status| flushes(status) > before + 4);
    fail_over(&mut cluster, 3, "safe");
    assert_eq!(get(&cluster, "safe"), "sealed-3");

    let other = start(Plan::with(&[]), 1);
    cluster.share_repository(&other);
    set(&cluster, 4);
    cluster.run(1, &words("backup create safe"));
    cluster.run(1, &words("vm kill safe"));
    cluster.restart(3);
    cluster.wait_whole(1);
    cluster.run(1, &words("vm clone safe twin --copy-tpm"));
    cluster.run_after(1, &words("snapshot restore safe one"), "in use");
    // The third node still has a later state of its own.
    for (name, value) in [("safe", "sealed-1"), ("twin", "sealed-4")] {
        boot(&cluster, 3, name);
        assert_eq!(get(&cluster, name), value);
        cluster.run(1, &["vm", "kill", name]);
    }

    other.run(1, &words("backup restore safe --copies 1"));
    boot(&other, 1, "safe");
    assert_eq!(get(&other, "safe"), "sealed-4");
    other.in_guest("safe", "mount -t vfat /dev/sd?2 /mnt && cp /mnt/EFI/BOOT/UNSIGNED.EFI /mnt/EFI/BOOT/BOOTX64.EFI && umount /mnt");
    other.run(1, &words("vm reboot safe --timeout 0"));
    other.console_shows(1, "safe", "Access Denied");
}
