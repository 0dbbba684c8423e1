//! A Linux guest with ext4 on an encrypted, coded clone goes through a shutdown, a rescue, a failover and a failback.

use std::fs;
use std::time::Duration;

use unibody_harness::guest::boot_files;
use unibody_harness::{Cluster, Plan, can_run, each, skip, wait_within, words};
use unibody_vmm_adapter::VmmKind;

use super::ALL;
use crate::cluster::coded::wait_coded;
use crate::cluster::moves::CMDLINE;
use crate::guest::cache;

/// Each boot checks the file system and the files of all earlier boots, adds one, and then keeps the journal busy.
const SCRIPT: &str = r#"set -e; m="mount -t ext4 /dev/vda /mnt"; $m; umount /mnt; e2fsck -fn /dev/vda; $m; cd /mnt; md5sum -c sums
n=$(wc -l <sums); dd if=/dev/urandom of=f$n bs=1M count=16; md5sum f$n >>sums; sync; echo "boot $n is right"
while date >>busy && mkdir -p d && sync && rmdir d; do sleep 1; done"#;

#[test]
fn a_linux_guest_keeps_its_files_through_every_disaster() {
    let dir = tempfile::tempdir().unwrap();
    let (kernel, initramfs) = match boot_files(&cache(), dir.path()) {
        Ok(files) if can_run(VmmKind::Qemu) => files,
        Ok(_) => return,
        Err(error) => return skip(format!("{error:#}")),
    };
    let (mut first, second) = (Plan::with(&["--memory=1G"]).start(3, 0), Cluster::start(1, "1G"));
    for node in ALL {
        first.run(
            node,
            &[
                "disk",
                "add",
                &first.disk(node),
                "--format-first",
                "--encrypt",
                "--size=1G",
            ],
        );
    }
    let key = first.export_key();
    first.share_repository(&second);
    let image = "mkdir tree; head -c 16M /dev/urandom >tree/f0; (cd tree; md5sum f0 >sums); /sbin/mkfs.ext4 -q -b 4096 -d tree base.raw 256M";
    first.shell(image);
    first.run(
        1,
        &[
            "volume",
            "create",
            "base",
            "--from",
            &first.str("base.raw"),
            "--code=2+1",
            "--cold-after=1",
        ],
    );
    wait_coded(&first, "base", 8);
    first.run(1, &words("volume clone base web"));
    let script: String = SCRIPT.bytes().map(|byte| format!("{byte:02x}")).collect();
    let (path, serial) = (first.str("vm.toml"), first.str("web.serial"));
    let text = format!(
        "name = 'web'\nmemory = '512M'\nvmm = 'qemu'\nserial_log = '{serial}'\n\
         [boot]\nkernel = {kernel:?}\ninitramfs = {initramfs:?}\ncmdline = '{CMDLINE} script={script}'\n[[volumes]]\nname = 'web'\n"
    );
    fs::write(&path, text).unwrap();
    let boots = |number: u32| {
        wait_within(Duration::from_secs(600), &format!("boot {number}"), || {
            let log = String::from_utf8_lossy(&fs::read(&serial).ok()?).into_owned();
            assert!(!log.contains("GUEST FAIL"), "{log}");
            log.contains(&format!("boot {number} is right")).then_some(())
        });
    };
    first.run(1, &["vm", "define", &path]);
    first.start_vm(2, "web").unwrap();
    boots(1);
    first.wait(1, "most of the new file is coded", |status| {
        each(&status["volumes"])
            .any(|one| one["name"] == "web" && one["coded"]["coded"].as_u64() >= Some(8 << 20))
    });
    first.run(1, &words("backup create web"));
    second.run(1, &words("standby follow web --copies 1"));

    first.run(1, &words("cluster shutdown --power-off"));
    assert!(ALL.iter().all(|&node| first.wait_end(node).success()));
    first.come_back(&ALL);
    boots(2);

    first.lose(&ALL);
    assert_eq!(first.rescue_all(&key)["volumes"]["web"]["condition"], "exact");
    first.come_back(&ALL);
    boots(3);
    first.run(1, &words("backup claim --force"));

    for (from, to, boot) in [(&first, &second, 4), (&second, &first, 5)] {
        from.run(1, &words("standby hand-over web"));
        to.run(1, &words("standby fail-over web"));
        boots(boot);
    }
}
