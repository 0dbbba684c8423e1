//! Installs what the checks need: Debian packages, tools, the Debian images, and the last release of the program.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};

use crate::step::{cargo, cargo_tool, run, source, target};

/// The commit of the last release, from which a cluster rolls. The tests have fixtures of all releases.
pub(crate) const LAST_RELEASE: &str = "926050ee";

/// The version of the test runner that is installed if the machine has none.
const NEXTEST: &str = "0.9.132";

/// The oldest version of Node.js that builds and checks the page, as in `tools/web/package.json`.
const NODE: u32 = 26;

/// Debian packages the tests use, and the program or file that shows that they are there.
const PACKAGES: &[(&str, &str)] = &[
    ("qemu-system-x86", "/usr/bin/qemu-system-x86_64"),
    ("qemu-utils", "/usr/bin/qemu-img"),
    ("libnbd-bin", "/usr/bin/nbdcopy"),
    ("curl", "/usr/bin/curl"),
    ("xz-utils", "/usr/bin/xz"),
    ("zstd", "/usr/bin/zstd"),
    ("lz4", "/usr/bin/lz4"),
    ("restic", "/usr/bin/restic"),
    ("rclone", "/usr/bin/rclone"),
    ("tzdata", "/usr/share/zoneinfo/Asia/Kolkata"),
    ("bzip2", "/bin/bzip2"),
    ("fio", "/usr/bin/fio"),
    ("busybox-static", "/bin/busybox"),
    ("iproute2", "/usr/sbin/ip"),
    ("nftables", "/usr/sbin/nft"),
    ("tcpdump", "/usr/bin/tcpdump"),
    ("wireguard-go", "/usr/bin/wireguard-go"),
    ("wireguard-tools", "/usr/bin/wg"),
    ("cpio", "/usr/bin/cpio"),
    ("e2fsprogs", "/sbin/mkfs.ext4"),
    ("btrfs-progs", "/sbin/mkfs.btrfs"),
    ("xfsprogs", "/sbin/mkfs.xfs"),
    ("strace", "/usr/bin/strace"),
    ("dnsmasq-base", "/usr/sbin/dnsmasq"),
    ("ovmf", "/usr/share/OVMF/OVMF_CODE_4M.fd"),
    ("openssh-client", "/usr/bin/ssh"),
    ("xorriso", "/usr/bin/xorriso"),
    ("mtools", "/usr/bin/mcopy"),
    ("ethtool", "/usr/sbin/ethtool"),
    ("iptables", "/usr/sbin/iptables"),
    (
        "debian-installer-12-netboot-amd64",
        "/usr/lib/debian-installer/images/12/amd64",
    ),
    ("mmdebstrap", "/usr/bin/mmdebstrap"),
    ("time", "/usr/bin/time"),
    ("fdisk", "/sbin/sfdisk"),
    ("libfaketime", "/usr/lib/x86_64-linux-gnu/faketime"),
    ("dpkg-dev", "/usr/bin/dpkg-shlibdeps"),
    ("swtpm", "/usr/bin/swtpm"),
    ("procps", "/usr/bin/pkill"),
    ("python3-venv", "/usr/share/python-wheels"),
    ("openssl", "/usr/bin/openssl"),
    ("chromium", "/usr/bin/chromium"),
    ("python3-aiosmtpd", "/usr/lib/python3/dist-packages/aiosmtpd"),
];

pub(crate) fn works(program: &str, argument: &str) -> bool {
    Command::new(program)
        .arg(argument)
        .output()
        .is_ok_and(|output| output.status.success())
}

fn missing_packages() -> Vec<&'static str> {
    let missing = PACKAGES.iter().filter(|(_, file)| !Path::new(file).exists());
    missing.map(|&(name, _)| name).collect()
}

/// Installs the Debian packages that are missing.
pub(crate) fn packages() -> Result<()> {
    let missing = missing_packages();
    // The guests' kernel is fetched, not installed, so its package must be known.
    let lists = Command::new("apt-cache")
        .args(["show", "linux-image-cloud-amd64"])
        .output();
    if missing.is_empty() && lists.is_ok_and(|output| output.status.success()) {
        return Ok(());
    }
    if !works("apt-get", "--version") || !rustix::process::geteuid().is_root() {
        match missing.is_empty() {
            true => bail!("the list of Debian packages is needed: run `apt-get update`, or this, as root"),
            false => bail!(
                "these Debian packages are needed: {}; install them, or run this as root",
                missing.join(" ")
            ),
        }
    }
    run(Command::new("apt-get").args(["update", "-qq"]))?;
    install(&missing)?;
    // apt may have removed one package to install another: qemu-system-x86 conflicts with a backport of qemu-utils.
    install(&missing_packages())
}

fn install(missing: &[&str]) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    run(Command::new("apt-get")
        .args(["install", "-y", "-qq", "--no-install-recommends"])
        .args(missing)
        .env("DEBIAN_FRONTEND", "noninteractive"))
}

/// Installs libguestfs, and a kernel for it if the machine has none, as in a container.
pub(crate) fn libguestfs() -> Result<()> {
    if works("guestfish", "--version") {
        return Ok(());
    }
    if std::fs::read_dir("/lib/modules").map_or(true, |kernels| kernels.count() == 0) {
        install(&["tiny-initramfs", "linux-image-cloud-amd64"])?;
    }
    install(&["guestfish", "libguestfs-xfs"])
}

/// Installs the generator of an API client. Returns the directory with it and its Python.
pub(crate) fn client_generator() -> Result<OsString> {
    let dir = std::path::absolute(target().join("python"))?;
    run(Command::new("/usr/bin/python3").args(["-m", "venv"]).arg(&dir))?;
    run(Command::new(dir.join("bin/pip")).args([
        "install",
        "--quiet",
        "--no-deps",
        "-r",
        "tools/tests/web/requirements.txt",
    ]))?;
    Ok(dir.join("bin").into())
}

/// Checks that the page can be built. Cargo alone would go on without it.
pub(crate) fn check_node() -> Result<()> {
    let is_new = format!("--eval=process.exit(+(parseInt(process.versions.node) < {NODE}))");
    if !works("node", &is_new) || !works("npm", "--version") {
        bail!("the web console needs Node.js {NODE} or later, with npm: install it from https://nodejs.org");
    }
    Ok(())
}

/// Installs the tools that check the page.
pub(crate) fn page_tools() -> Result<()> {
    run(Command::new("npm")
        .args("ci --ignore-scripts --no-audit --no-fund --prefer-offline".split(' '))
        .current_dir("tools/web"))
}

/// Installs conda-forge's package `name` beside this program, if micromamba is there and has it. Returns its `program`.
pub(crate) fn prebuilt(name: &str, program: &str) -> Option<PathBuf> {
    let prefix = std::env::current_exe()
        .ok()?
        .with_file_name(format!("{program}.prefix"));
    let program = prefix.join("bin").join(program);
    if !program.exists() {
        let create = [
            "create",
            "--yes",
            "--quiet",
            "--override-channels",
            "--channel",
            "conda-forge",
            name,
            "--prefix",
        ];
        Command::new("micromamba")
            .args(create)
            .arg(&prefix)
            .output()
            .ok()?;
    }
    works(program.to_str()?, "--version").then_some(program)
}

/// A command of the test runner. If that is missing, it is fetched from conda-forge, or else compiled.
pub(crate) fn nextest(arguments: &str) -> Result<Command> {
    let arguments = format!("nextest {arguments}");
    if !works("cargo-nextest", "--version") {
        if let Some(program) = prebuilt(&format!("cargo-nextest={NEXTEST}"), "cargo-nextest") {
            return Ok(cargo_tool(program, &arguments));
        }
        // Unoptimised, it builds in a fraction of the time.
        let install = format!("install --locked --debug cargo-nextest@{NEXTEST}");
        run(cargo(&install).env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    }
    Ok(cargo(&arguments))
}

/// Builds an image for the Debian tests, unless it is there.
pub(crate) fn debian_image(kind: &str) -> Result<()> {
    run(Command::new("unshare")
        .args(["--mount", "sh"])
        .arg(source().join("tests/harness/src/guest/debian.sh"))
        .arg(target().join("tmp"))
        .arg(kind))
}

/// Where the program of the last release is, once it is built.
pub(crate) fn last_release_path() -> PathBuf {
    target().join("releases").join(LAST_RELEASE)
}

/// Builds the last release from git's history, unless it is there. Returns its program.
pub(crate) fn last_release() -> Result<OsString> {
    let program = last_release_path();
    if !program.exists() {
        let tree = program.with_file_name("tree");
        std::fs::remove_dir_all(&tree).ok();
        run(Command::new("git")
            .args(["clone", "--quiet", "--shared", "--no-checkout", "."])
            .arg(&tree))?;
        run(Command::new("git")
            .args(["checkout", "--quiet", LAST_RELEASE])
            .current_dir(&tree))?;
        run(cargo("build --quiet --locked --package unibody-tools")
            .envs([
                ("CARGO_PROFILE_DEV_OPT_LEVEL", "0"),
                ("CARGO_PROFILE_DEV_DEBUG", "false"),
                ("CARGO_INCREMENTAL", "0"),
                ("CARGO_TARGET_DIR", "target"),
            ])
            .current_dir(&tree))?;
        std::fs::rename(tree.join("target/debug/unibody"), &program)?;
        std::fs::remove_dir_all(tree)?;
    }
    Ok(program.into())
}
