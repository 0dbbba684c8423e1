//! VMs that boot from CD-ROMs, and their UEFI variables.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use unibody_harness::guest::boot_disk;
use unibody_harness::net::Net;
use unibody_harness::{Plan, skip, stdout, words};
use unibody_vmm_adapter::{VmmKind, find};

use crate::vms::common::{Cluster, can_run, wait};
use crate::vms::viewer::{DOWN, ENTER, Screen, Viewer};

/// A file that a test needs, and its Debian package.
type Need = (&'static str, &'static str);
const XORRISO: Need = ("/usr/bin/xorriso", "xorriso");
const MTOOLS: Need = ("/usr/bin/mformat", "mtools");
const OVMF: Need = ("/usr/share/OVMF/OVMF_CODE_4M.fd", "ovmf");
const SWTPM: Need = ("/usr/bin/swtpm", "swtpm");
const NETBOOT: Need = (
    "/usr/lib/debian-installer/images/12/amd64/text",
    "debian-installer-12-netboot-amd64",
);

fn has(needs: &[Need]) -> bool {
    let missing = needs.iter().find(|(path, _)| !Path::new(path).exists());
    if let Some((_, package)) = missing {
        skip(format!("it needs the package {package}"));
    }
    missing.is_none() && can_run(VmmKind::Qemu)
}

/// Runs a command line in a directory.
fn tool(dir: &Path, line: &str) {
    let mut words = line.split(' ');
    stdout(Command::new(words.next().unwrap()).args(words).current_dir(dir));
}

/// The arguments that create a stopped, emulated VM without a network.
fn create<'a>(name: &'a str, memory: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let common = "--disk-size 64M --network none --accelerator tcg --no-start".split(' ');
    [
        &["vm", "create", name, "--memory", memory],
        more,
        &common.collect::<Vec<_>>(),
    ]
    .concat()
}

/// An ISO with Debian's installer that boots by UEFI. It is made once.
fn installer_iso() -> PathBuf {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let iso = cache.join("debian-12-installer.iso");
    if !iso.exists() {
        let dir = tempfile::tempdir_in(cache).unwrap();
        let (tree, _) = NETBOOT;
        let files = format!("{tree}/debian-installer/amd64");
        for line in [
            "mformat -C -T 16384 -i efi.img ::",
            "mmd -i efi.img ::EFI ::EFI/BOOT",
            &format!("mcopy -i efi.img {files}/grubx64.efi ::EFI/BOOT/BOOTX64.EFI"),
            &format!(
                "xorriso -as mkisofs -r -f -o new.iso -e efi.img -no-emul-boot -graft-points efi.img {tree} \
                 /boot/grub/grub.cfg={files}/grub/grub.cfg"
            ),
        ] {
            tool(dir.path(), line);
        }
        std::fs::rename(dir.path().join("new.iso"), &iso).unwrap();
    }
    iso
}

/// The first row of the red bar that marks the installer's selected language.
fn selected_language(screen: &Screen) -> Option<usize> {
    let is_red = |[red, green, blue]: &[u8; 3]| *red > 150 && *green < 30 && *blue < 30;
    screen
        .iter()
        .position(|row| row.as_chunks::<50>().0.iter().any(|run| run.iter().all(is_red)))
}

#[test]
fn the_debian_installer_boots_by_uefi_and_is_typed_into_over_vnc() {
    if !has(&[XORRISO, MTOOLS, OVMF, NETBOOT]) {
        return;
    }
    let mut cluster = Cluster::start(2, "1G");
    let iso = installer_iso();
    cluster.run(
        1,
        &create(
            "new",
            "1G",
            &["--iso", iso.to_str().unwrap(), "--uefi", "--ha=off"],
        ),
    );
    cluster.run(1, &["vm", "start", "new", "--on", "n2"]);
    Viewer::open(&cluster, 1, "new").wait("boot-menu", |screen| {
        // GRUB has set its resolution, and has drawn the white frame of its menu over the background.
        let is_frame = |row: &Vec<[u8; 3]>| row.iter().filter(|pixel| pixel[0] > 150).count() > 700;
        (screen.len() == 600 && screen.iter().any(is_frame)).then_some(())
    });

    // The node's next process serves the CD-ROM from which GRUB loads the installer.
    let process = cluster.vmm(2, "new");
    cluster.kill(2);
    cluster.restart(2);
    for volume in ["new", "new.iso1"] {
        cluster.run(1, &["volume", "attach", volume, "--on", "n2"]);
    }
    let mut viewer = Viewer::open(&cluster, 1, "new");
    viewer.press(ENTER);
    let english = viewer.wait("languages", selected_language);
    viewer.press(DOWN);
    viewer.wait("next-language", |screen| {
        selected_language(screen).filter(|row| *row > english)
    });
    assert_eq!(cluster.vmm(2, "new"), process);
}

#[test]
fn the_bios_boots_a_cdrom_unless_the_disk_has_a_system() {
    if !has(&[XORRISO]) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    let [dir, disk, iso] = ["", "disk.raw", "cd.iso"].map(|name| cluster.str(name));
    std::fs::write(&disk, boot_disk::sectors().repeat(64)).unwrap();
    tool(
        Path::new(&dir),
        "xorriso -as mkisofs -o cd.iso -b disk.raw -no-emul-boot -boot-load-size 4 disk.raw",
    );
    // The boot sector prints the second sector of its medium.
    let (mut bytes, text) = (std::fs::read(&iso).unwrap(), b"from the CD-ROM\n\0");
    bytes[2048..][..text.len()].copy_from_slice(text);
    std::fs::write(&iso, bytes).unwrap();

    cluster.refuses(
        1,
        &create("a", "64M", &["--iso", &iso, "--iso", "missing.iso"]),
        "missing.iso",
    );
    cluster.run(1, &create("a", "64M", &["--iso", &iso, "--iso", &disk]));
    cluster.run(1, &["vm", "start", "a", "--on", "n2"]);
    cluster.console_shows(1, "a", "from the CD-ROM");
    // An ejected CD-ROM is free at once.
    cluster.run(1, &["vm", "remove-volume", "a", "a.iso1"]);
    let is_served =
        |drive| std::os::unix::net::UnixStream::connect(cluster.runtime(2).cdrom_socket("a", drive)).is_ok();
    assert_eq!([0, 1].map(is_served), [false, true]);
    cluster.run_after(1, &["volume", "delete", "a.iso1"], "is in use");
    // It moves with one empty drive, and one whose worker runs on the target.
    cluster.move_vm("a", 1);
    cluster.move_vm("a", 2);

    cluster.run(1, &create("b", "64M", &["--iso", &iso, "--image", &disk]));
    cluster.run(1, &["vm", "start", "b"]);
    cluster.console_shows(1, "b", "both sectors");
    for name in ["a", "b"] {
        cluster.run(1, &["vm", "kill", name]);
        cluster.run(1, &["vm", "delete", name, "--volumes"]);
    }
    assert_eq!(cluster.status(1)["volumes"], json!([]));
}

#[test]
fn uefi_variables_follow_the_vm_to_another_node_and_back_to_a_snapshot() {
    const VARIABLE: &str = "setvar Mark -guid 3f2c1a90-5b7e-4d11-9c55-0a1b2c3d4e5f";
    if !has(&[OVMF]) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    cluster.run(1, &create("a", "256M", &["--uefi"]));
    let (set, get) = (
        |value| format!("{VARIABLE} -bs -nv ={value}\r"),
        format!("{VARIABLE}\r"),
    );
    // With nothing to boot, the firmware starts its shell.
    cluster.run(1, &["vm", "start", "a", "--on", "n1"]);
    cluster.console_dialog(1, "a", &[("Shell>", &(set("dead") + &get)), ("DE AD", "")]);
    cluster.move_vm("a", 2);
    cluster.console_dialog(
        1,
        "a",
        &[("", &get), ("DE AD", &(set("c0ffee") + &get)), ("C0 FF EE", "")],
    );
    cluster.run(1, &["vm", "kill", "a"]);
    // The first node must not trust the file that it had before the move.
    cluster.run(1, &["vm", "start", "a", "--on", "n1"]);
    cluster.console_dialog(1, "a", &[("Shell>", &get), ("C0 FF EE", "")]);
    cluster.run(1, &["snapshot", "create", "a", "s"]);
    cluster.console_dialog(1, "a", &[("", &(set("4c6174657221") + &get)), ("65 72 21", "")]);
    for (snapshot, is_later) in [("s", false), ("before-restore", true)] {
        cluster.run(1, &["vm", "kill", "a"]);
        cluster.run(1, &["snapshot", "restore", "a", snapshot]);
        cluster.run(1, &["vm", "start", "a", "--on", "n1"]);
        let file = std::fs::read(cluster.runtime(1).uefi_variables("a")).unwrap();
        let has = |value: &[u8]| file.windows(value.len()).any(|bytes| bytes == value);
        assert_eq!(
            (has(b"\xc0\xff\xee"), has(b"Later!")),
            (true, is_later),
            "{snapshot}"
        );
    }
    cluster.run(1, &["vm", "kill", "a"]);
    cluster.refuses(1, &["vm", "remove-volume", "a", "a.uefi"], "UEFI variables");
}

#[test]
fn a_variable_that_the_firmware_has_set_outlasts_the_loss_of_its_machine() {
    const VARIABLE: &str = "setvar Mark -guid 3f2c1a90-5b7e-4d11-9c55-0a1b2c3d4e5f";
    if !has(&[OVMF]) {
        return;
    }
    let mut cluster = Cluster::start(1, "256M");
    cluster.run(1, &create("a", "256M", &["--uefi", "--copies=1"]));
    cluster.run(1, &words("vm start a"));
    cluster.console_dialog(1, "a", &[("Shell>", "")]);
    // A save takes seconds now, so one that the guest had not waited for would come too late.
    cluster.run(1, &words("volume limit a.uefi --bandwidth 1M"));
    // QEMU has to connect again for its next write.
    cluster.kill(1);
    cluster.restart(1);
    let set = format!("{VARIABLE} -bs -nv =c0ffee\r{VARIABLE}\r");
    cluster.console_dialog(1, "a", &[("", &set), ("C0 FF EE", "")]);
    cluster.kill(1);
    let root = cluster.runtime(1);
    find(&root, "a").unwrap().unwrap().kill("a").unwrap();
    std::fs::remove_file(root.uefi_variables("a")).unwrap();
    cluster.restart(1);
    wait("the variable is back", || {
        let file = std::fs::read(root.uefi_variables("a")).ok()?;
        file.windows(3)
            .any(|bytes| bytes == b"\xc0\xff\xee")
            .then_some(())
    });
}

#[test]
fn new_variables_have_the_keys_of_2023_and_a_vm_with_older_ones_is_told_how_to_get_them() {
    const TEMPLATE: Need = ("/usr/share/OVMF/OVMF_VARS_4M.ms.fd", "ovmf");
    const KEYS: [&str; 3] = ["Windows UEFI CA 2023", "Microsoft UEFI CA 2023", "KEK 2K CA 2023"];
    if !has(&[TEMPLATE]) {
        return;
    }
    let cluster = Cluster::start(1, "512M");
    let file = cluster.runtime(1).uefi_variables("a");
    let keys_in = |file: &Path| {
        let bytes = std::fs::read(file).unwrap();
        KEYS.map(|key| String::from_utf8_lossy(&bytes).contains(key))
    };
    let start = || {
        cluster.run(1, &words("vm start a"));
        cluster.json(1, &words("vm status a"))["process"]["notices"].to_string()
    };
    cluster.run(
        1,
        &create("a", "256M", &["--uefi", "--secure-boot", "--copies=1"]),
    );
    assert!(!start().contains("Secure Boot"));
    cluster.console_shows(1, "a", "BdsDxe");
    assert_eq!(keys_in(&file), [true; 3]);
    if keys_in(TEMPLATE.0.as_ref()) != [false; 3] {
        return;
    }

    // The variables as an earlier release creates them.
    cluster.run(1, &words("vm pause a"));
    std::fs::write(&file, std::fs::read(TEMPLATE.0).unwrap()).unwrap();
    cluster.run(1, &words("vm kill a"));
    let said = start();
    assert!(
        KEYS.iter().all(|key| said.contains(key)) && said.contains("vm edit a"),
        "{said}"
    );
    assert_eq!(keys_in(&file), [false; 3], "a TPM may have measured them");

    cluster.run(1, &words("volume create keys --size 4M --copies 1"));
    let mut edit = cluster.command(1, &words("vm edit a"));
    stdout(edit.env_remove("VISUAL").env("EDITOR", "sed -i s/a.uefi/keys/"));
    cluster.run(1, &words("vm kill a"));
    assert!(!start().contains("Secure Boot"));
    assert_eq!(keys_in(&file), [true; 3]);
}

#[test]
fn the_machine_for_windows_11_starts_and_migrates() {
    let Some(net) = has(&[OVMF, SWTPM]).then(|| Net::new(2)).flatten() else {
        return;
    };
    let cluster = Plan {
        disk: "256M",
        flags: vec!["--memory=512M".into()],
        ..Plan::on(net)
    }
    .start(2, 2);
    cluster.shell("yes medium | head -c 1M >cd.iso");
    let line = words("vm create a --windows --uefi --memory 256M --disk-size 64M --ha=off --no-start --iso");
    cluster.run(1, &[&line[..], &[&cluster.str("cd.iso")]].concat());
    assert!(
        cluster
            .run(1, &words("vm show a --toml"))
            .contains("nested = false")
    );
    cluster.start_vm(1, "a").unwrap();
    cluster.console_shows(1, "a", "BdsDxe");
    let devices = |node| {
        let line = std::fs::read_to_string(format!("/proc/{}/cmdline", cluster.vmm(node, "a").unwrap().pid))
            .unwrap();
        ["vmgenid", "e1000e", "ide-hd", "tpm-crb"].map(|kind| {
            line.split('\0')
                .find(|word| word.starts_with(kind))
                .expect(kind)
                .to_owned()
        })
    };
    let before = devices(1);
    cluster.move_vm("a", 2);
    assert_eq!(devices(2), before);
    // Only a restore tells the guest that its disk has gone back.
    cluster.run(1, &words("snapshot create a s"));
    cluster.run(1, &words("vm kill a"));
    cluster.run_after(1, &words("snapshot restore a s"), "in use");
    cluster.start_vm(2, "a").unwrap();
    assert_ne!(devices(2)[0], before[0]);
}
