//! A real Firecracker, which Unibody knows only by the file and the translator that the package ships.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use unibody_harness::guest::{shared_libraries, small_boot_files};
use unibody_harness::{Cluster, each, program, tool, wait_within};
use unibody_vmm_adapter::VMM_DIR_ENV;

use super::machine::{self, named, prepare_cluster};
use super::node::output;
use crate::cluster::moves::CMDLINE;
use crate::vms::named::{Vmms, outlives_its_node, runs_under, start_worker, swap};

const PYTHON: &str = "/usr/bin/python3";
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// The first process on the volume. It counts its boots there.
const INIT: &str = "#!/busybox sh
echo x >>/boots; /busybox sync
echo \"UNIBODY-GUEST OK boot $(/busybox wc -l </boots)\"; exec /busybox sleep 1000000";

/// Writes the ELF kernel in a bzImage to a file. Its header says where that is.
fn unpack_kernel(image: &Path, to: &Path) -> Result<()> {
    let bytes = fs::read(image)?;
    let number = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| bytes[at + byte])) as usize;
    let begin = (usize::from(bytes[0x1f1]) + 1) * 512 + number(0x248);
    // The unpacked length follows it.
    let payload = &bytes[begin..begin + number(0x24c) - 4];
    let formats = [
        (0x02, "lz4", "lz4"),
        (0xfd, "xz", "xz-utils"),
        (0x28, "zstd", "zstd"),
    ];
    let format = formats.into_iter().find(|(magic, ..)| payload[0] == *magic);
    let (_, program, package) = format.context("the kernel has an unknown compression")?;
    let packed = to.with_extension("packed");
    fs::write(&packed, payload)?;
    let mut command = Command::new(tool(program, package)?);
    command.arg("-dc").stdin(fs::File::open(&packed)?);
    Ok(fs::write(to, unibody_harness::run(&mut command)?.stdout)?)
}

/// Adds a program of this computer, with its libraries. See [`install`].
fn add_program(files: &Path, program: &Path) -> Result<()> {
    fs::create_dir_all(files.join("libraries"))?;
    for library in shared_libraries(program)? {
        fs::copy(
            &library,
            files
                .join("libraries")
                .join(Path::new(&library).file_name().unwrap()),
        )?;
    }
    Ok(fs::copy(program, files.join("bin").join(program.file_name().unwrap())).map(drop)?)
}

/// In the machine, which has no Python of its own: puts it and the libraries below `/usr`, where a translator may read them.
fn install() -> Result<()> {
    let script = "cp --update=none /srv/libraries/* /usr/lib/x86_64-linux-gnu; cp /srv/bin/python3 /usr/bin
        cd /srv/python; mkdir /usr/lib/$(ls); mount --bind $(ls) /usr/lib/$(ls)";
    output(Command::new("sh").args(["-ec", script])).map(drop)
}

fn prepare(dir: &Path) -> Result<()> {
    prepare_cluster(dir)?;
    let files = dir.join("files");
    let program = named(
        "UNIBODY_FIRECRACKER",
        None,
        "the path of Firecracker 1.16 or later",
    )?;
    println!(
        "{}",
        output(Command::new(&program).arg("--version"))?
            .lines()
            .next()
            .unwrap_or_default()
    );
    fs::copy(program, files.join("bin/firecracker"))?;
    add_program(&files, PYTHON.as_ref())?;
    let copy = "import os, shutil, sys; lib = os.path.dirname(os.__file__); shutil.copytree(lib, f'{sys.argv[1]}/{os.path.basename(lib)}')";
    output(Command::new(PYTHON).args(["-Ic", copy]).arg(files.join("python")))?;
    unpack_kernel(&files.join("kernel"), &files.join("vmlinux"))?;
    let root = Vmms::new();
    root.write("init", INIT);
    fs::copy(tool("busybox", "busybox-static")?, root.path().join("busybox"))?;
    let mut command = Command::new(tool("mke2fs", "e2fsprogs")?);
    command.args(["-q", "-t", "ext4", "-d"]).arg(root.path());
    output(command.arg(files.join("root.raw")).arg("16M")).map(drop)
}

/// Adds what the drill builds its guest from: the kernel's drivers, and fio with its libraries.
fn prepare_drill(dir: &Path) -> Result<()> {
    prepare(dir)?;
    let files = dir.join("files");
    add_program(&files, &tool("fio", "fio")?)?;
    let kernel = small_boot_files(&crate::guest::cache(), &files)?.0;
    let script = "mkdir $0/boot; mv $0/vmlinux $0/boot; find lib/modules -name 'virtio*.ko*' -exec cp --parents {} $0 ';'";
    let mut command = Command::new("sh");
    command.args(["-ec", script]).arg(files);
    output(command.current_dir(kernel.ancestors().nth(2).unwrap())).map(drop)
}

/// Defines Firecracker by the shipped files, with the paths of this machine.
fn define() -> Vmms {
    let vmms = Vmms::new();
    let translator = vmms.write("translator", include_str!("../../packaging/vmms/firecracker"));
    let file = include_str!("../../packaging/vmms/firecracker.toml")
        .replace("/usr/share/unibody/vmms/firecracker", &translator)
        .replace("/usr/local/bin", "/srv/bin");
    vmms.write("firecracker.toml", &file);
    vmms
}

/// Linux has its root file system on a volume, and finds under Firecracker what it has written there before.
fn boot_linux(cluster: &Cluster) {
    let script = "mount /dev/vda /mnt && exec chroot /mnt /init";
    let script = String::from_iter(script.bytes().map(|byte| format!("{byte:02x}")));
    let (path, serial) = (cluster.str("linux.toml"), cluster.str("linux.serial"));
    let text = format!(
        "name = 'linux'\nmemory = '256M'\nvmm = 'firecracker'\nserial_log = '{serial}'\nvolumes = [{{ name = 'root' }}]\n\
         [boot]\nkernel = '/srv/vmlinux'\ninitramfs = '/srv/initramfs'\ncmdline = '{CMDLINE} script={script}'"
    );
    fs::write(&path, text).unwrap();
    cluster.run(1, &["volume", "create", "root", "--from", "/srv/root.raw"]);
    cluster.run(1, &["vm", "define", &path]);
    for boot in ["boot 1", "boot 2"] {
        cluster.start_vm(1, "linux").unwrap();
        let has_booted = || {
            unibody_vmm_adapter::guest::verdict(serial.as_ref())
                .filter(|said| *said != Ok("boot 1".into()) || boot == "boot 1")
        };
        assert_eq!(
            wait_within(BOOT_TIMEOUT, "Linux has booted", has_booted),
            Ok(boot.into())
        );
        runs_under(cluster, 1, "linux", "firecracker");
        cluster.run(1, &["vm", "kill", "linux"]);
    }
}

#[test]
#[ignore = "it needs Firecracker and takes long: run `cargo xtask test --nested`"]
fn boots_swaps_and_fails_over() -> Result<()> {
    if std::env::var_os("UNIBODY_IN_MACHINE").is_none() {
        return machine::run("firecracker::boots", machine::cluster_with(prepare));
    }
    install()?;
    let (mut cluster, vmms) = (Cluster::start(3, "1G"), define());
    vmms.give(&mut cluster, &[1, 2, 3]);
    println!("{}", cluster.run(1, &["vm", "vmms"]));
    boot_linux(&cluster);
    println!("Linux has booted twice from its volume");

    start_worker(&cluster, 2, "web", "cloud-hypervisor");
    let warned = swap(&cluster, "web", "firecracker");
    assert!(warned.contains("no live migration"), "{warned}");
    assert_eq!(cluster.boots_after_work("web"), 2);
    runs_under(&cluster, 2, "web", "firecracker");
    println!("the VM is swapped");
    outlives_its_node(&mut cluster, "web", "firecracker", 2);
    Ok(())
}

/// Prints the table of `benches/README.md`.
#[test]
#[ignore = "it needs Firecracker and takes long: run `cargo xtask test --nested`"]
fn is_compared_with_two_other_vmms() -> Result<()> {
    if std::env::var_os("UNIBODY_IN_MACHINE").is_none() {
        return machine::run("firecracker::is_compared", machine::cluster_with(prepare_drill));
    }
    install()?;
    let (mut command, vmms) = (program(), define());
    command.args(
        "--json drill vmm --demo --via cloud-hypervisor,qemu,firecracker --runtime 2 --size 64M".split(' '),
    );
    command.args(["--kernel", "/srv/boot/vmlinux"]);
    let done = command
        .env(VMM_DIR_ENV, vmms.path())
        .stderr(Stdio::inherit())
        .output()?;
    let certificate: Value = serde_json::from_slice(&done.stdout)?;
    each(&certificate["vmms"]).for_each(|vmm| println!("{vmm}"));
    assert!(done.status.success(), "{}", certificate["rows"]);
    let kills = Vec::from_iter(each(&certificate["vmms"]).map(|vmm| {
        crate::cluster::vmm_drills::assert_measured(vmm);
        assert_eq!((&vmm["upgrade"], &vmm["gaps"]), (&json!("goes-on"), &json!([])));
        &vmm["kill"]
    }));
    assert_eq!(kills, ["goes-on", "goes-on", "restarted"]);
    Ok(())
}
