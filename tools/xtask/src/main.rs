//! Project automation. `cargo xtask test` is everything CI runs, and installs what it needs for that.
//!
//! `--quick` leaves out what is slow (guests, most seeds), `--soak` runs many more seeds. `--nested` runs only the test of a
//! Debian under Cloud Hypervisor. `cargo xtask deb` builds the Debian package.

mod deb;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, bail};

/// Debian packages the tests use, and the program or file that shows that they are there.
const PACKAGES: &[(&str, &str)] = &[
    ("gcc", "/usr/bin/gcc"),
    ("qemu-system-x86", "/usr/bin/qemu-system-x86_64"),
    ("qemu-utils", "/usr/bin/qemu-img"),
    ("libnbd-bin", "/usr/bin/nbdcopy"),
    ("curl", "/usr/bin/curl"),
    ("xz-utils", "/usr/bin/xz"),
    ("zstd", "/usr/bin/zstd"),
    ("restic", "/usr/bin/restic"),
    ("rclone", "/usr/bin/rclone"),
    ("bzip2", "/bin/bzip2"),
    ("fio", "/usr/bin/fio"),
    ("busybox-static", "/bin/busybox"),
    ("iproute2", "/usr/sbin/ip"),
    ("nftables", "/usr/sbin/nft"),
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
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Amount {
    Quick,
    Normal,
    Soak,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments[..] {
        ["test"] => test(Amount::Normal),
        ["test", "--quick"] => test(Amount::Quick),
        ["test", "--soak"] => test(Amount::Soak),
        ["test", "--nested"] => nested(),
        ["deb"] => package(None),
        ["deb", "--program", program] => package(Some(program)),
        _ => {
            eprintln!(
                "use: cargo xtask test [--quick | --soak | --nested]\n     cargo xtask deb [--program PATH]"
            );
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Packages the given program, or else a release build. Prints the path of the package.
fn package(program: Option<&str>) -> Result<()> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()?;
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| source.join("target"), PathBuf::from);
    if program.is_none() {
        let build = ["build", "--release", "--locked", "--package", "unibody-tools"];
        run(Command::new("cargo").args(build).arg("--target-dir").arg(&target))?;
    }
    let package = deb::Package {
        source: &source,
        program: &program.map_or_else(|| target.join("release/unibody"), PathBuf::from),
        revision: 1,
        compression: "xz",
    };
    println!("{}", package.build(&target.join("debian"))?.display());
    Ok(())
}

fn test(amount: Amount) -> Result<()> {
    step("packages", install_packages)?;
    step("format", || cargo(&["fmt", "--all", "--check"]))?;
    step("lints", || {
        cargo(&[
            "clippy",
            "--workspace",
            "--all-targets",
            "--all-features",
            "--quiet",
            "--",
            "--deny",
            "warnings",
        ])
    })?;
    step("licences and sources", dependencies)?;
    step("documentation", || {
        run(Command::new("cargo")
            .args(["doc", "--workspace", "--no-deps", "--quiet"])
            .env("RUSTDOCFLAGS", "--deny warnings"))
    })?;
    step("tests", || tests(amount))?;
    match amount {
        Amount::Quick => Ok(()),
        Amount::Normal | Amount::Soak => step("benchmark of volumes, small", small_benchmark),
    }
}

/// Runs a Debian under Cloud Hypervisor, in an emulated machine that has KVM.
fn nested() -> Result<()> {
    if std::env::var_os("UNIBODY_CLOUD_HYPERVISOR").is_none() {
        bail!(
            "set UNIBODY_CLOUD_HYPERVISOR to the path of Cloud Hypervisor; docs/using/vms.md says where to get it"
        );
    }
    step("packages", install_packages)?;
    step("Debian under Cloud Hypervisor", || {
        run(Command::new("cargo")
            .args(["test", "--workspace", "--all-features", "--test", "nested"])
            .args(["--", "--ignored", "--nocapture", "--quiet"]))
    })
}

/// Shows that the benchmark still works. It uses the program that the tests have built, so its figures mean nothing.
fn small_benchmark() -> Result<()> {
    let program = std::env::current_exe()?.with_file_name("unibody");
    run(Command::new("cargo")
        .args([
            "test",
            "--workspace",
            "--all-features",
            "--bench",
            "volumes",
            "--",
            "--quick",
        ])
        .env("UNIBODY", program))
}

/// Runs one step and says how long it took.
fn step(name: &str, body: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("==> {name}");
    let start = Instant::now();
    body().with_context(|| format!("step `{name}` failed"))?;
    println!("==> {name}: {:.1} s", start.elapsed().as_secs_f64());
    Ok(())
}

fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("{command:?} can not be started"))?;
    if !status.success() {
        bail!("{command:?}: {status}");
    }
    Ok(())
}

fn cargo(arguments: &[&str]) -> Result<()> {
    run(Command::new("cargo").args(arguments))
}

fn works(program: &str, argument: &str) -> bool {
    Command::new(program)
        .arg(argument)
        .output()
        .is_ok_and(|output| output.status.success())
}

fn missing_packages() -> Vec<&'static str> {
    let missing = PACKAGES.iter().filter(|(_, file)| !Path::new(file).exists());
    missing.map(|&(name, _)| name).collect()
}

fn install_packages() -> Result<()> {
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

/// Advisories need a database that can not be had everywhere; the rest is checked.
fn dependencies() -> Result<()> {
    let check = ["--log-level", "error", "check", "bans", "licenses", "sources"];
    if !works("cargo-deny", "--version") {
        if let Some(program) = prebuilt("cargo-deny", "cargo-deny") {
            return run(Command::new(program).args(check));
        }
        // Unoptimised: it runs for a second, and takes minutes to build.
        cargo(&["install", "--locked", "--quiet", "--debug", "cargo-deny"])?;
    }
    run(Command::new("cargo-deny").args(check))
}

/// Installs conda-forge's package `name` beside this program, if micromamba is there and has it. Returns its `program`.
fn prebuilt(name: &str, program: &str) -> Option<PathBuf> {
    let prefix = std::env::current_exe()
        .ok()?
        .with_file_name(format!("{name}.prefix"));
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

fn tests(amount: Amount) -> Result<()> {
    if !works("cargo-nextest", "--version") {
        cargo(&["install", "--locked", "--quiet", "cargo-nextest"])?;
    }
    let mut command = Command::new("cargo");
    command.args([
        "nextest",
        "run",
        "--workspace",
        "--all-features",
        "--no-fail-fast",
    ]);
    if let Some(minio) = prebuilt("minio-server", "minio") {
        command.env("UNIBODY_MINIO", minio);
    }
    match amount {
        Amount::Quick => {
            command
                .env("UNIBODY_SEEDS", "100")
                .args(["-E", "not (binary(/^guest/) | binary(debian) | test(/planted/))"]);
        }
        Amount::Normal => {}
        Amount::Soak => {
            command.env("UNIBODY_SEEDS", "50000").args(["--profile", "soak"]);
        }
    }
    run(&mut command)
}
