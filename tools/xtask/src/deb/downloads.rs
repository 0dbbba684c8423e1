//! Checks and packs the operator's downloads of Cloud Hypervisor and its firmware.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::run;

/// Their places in the package. Nodes look there, and no other package has files there.
const PROGRAM: &str = "usr/lib/unibody/cloud-hypervisor";
const FIRMWARE: &str = "usr/lib/unibody/CLOUDHV.fd";
/// The oldest version that a node runs.
const VERSION_MIN: u32 = 52;
const ELF: &[u8] = b"\x7fELF";
/// The type and the owner of the ELF note with the address at which Cloud Hypervisor starts a firmware.
const PVH_NOTE: &[u8] = b"\x12\0\0\0Xen\0";
const RELEASES: &str = "https://github.com/cloud-hypervisor/cloud-hypervisor/releases";
const FIRMWARE_RELEASES: &str = "https://github.com/cloud-hypervisor/edk2/releases";

/// Files of other makers that a package has, if they are given.
#[derive(Clone, Copy, Default)]
pub struct Downloads<'a> {
    /// The program of Cloud Hypervisor. It need not be executable.
    pub cloud_hypervisor: Option<&'a Path>,
    /// The firmware by which that boots a disk.
    pub firmware: Option<&'a Path>,
}

impl Downloads<'_> {
    /// Fails if a file is not what it should be. `out` is a directory in which programs may run.
    pub fn check(&self, out: &Path) -> Result<()> {
        let root = out.join("downloads");
        let installed = self.install(&root);
        fs::remove_dir_all(root).ok();
        installed.map(drop)
    }

    /// Checks the files, and puts them unchanged below `root`. Returns the path of the program there.
    pub(super) fn install(&self, root: &Path) -> Result<Option<PathBuf>> {
        if let Some(file) = self.firmware {
            install_firmware(file, root).with_context(|| {
                let file = file.display();
                format!("--firmware {file}: name CLOUDHV.fd from {FIRMWARE_RELEASES}")
            })?;
        }
        let program = self.cloud_hypervisor.map(|file| {
            install_program(file, root).with_context(|| {
                let file = file.display();
                format!("--cloud-hypervisor {file}: name cloud-hypervisor-static {VERSION_MIN} or later from {RELEASES}")
            })
        });
        program.transpose()
    }
}

fn install_firmware(file: &Path, root: &Path) -> Result<()> {
    let bytes = fs::read(file)?;
    ensure!(
        bytes.starts_with(ELF) && bytes.windows(PVH_NOTE.len()).any(|part| part == PVH_NOTE),
        "Cloud Hypervisor can not boot it, because it is no ELF file with an entry for PVH"
    );
    copy(file, &root.join(FIRMWARE), "644")?;
    credit(
        root,
        FIRMWARE,
        "a firmware for Cloud Hypervisor",
        FIRMWARE_RELEASES,
    )
}

fn install_program(file: &Path, root: &Path) -> Result<PathBuf> {
    // A node does not confine a script.
    ensure!(fs::read(file)?.starts_with(ELF), "it is not a compiled program");
    let program = root.join(PROGRAM);
    copy(file, &program, "755")?;
    let said = Command::new(&program).arg("--version").output();
    let said = said.context("it does not run on this machine")?.stdout;
    let said = String::from_utf8_lossy(&said);
    let line = said.lines().next().unwrap_or_default();
    let version = major_version(line).with_context(|| format!("its version is {line:?}"))?;
    ensure!(version >= VERSION_MIN, "it is version {version}");
    credit(root, PROGRAM, line, RELEASES)?;
    Ok(program)
}

fn major_version(line: &str) -> Option<u32> {
    let number = line.strip_prefix("cloud-hypervisor ")?.trim_start_matches('v');
    number.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn copy(file: &Path, to: &Path, mode: &str) -> Result<()> {
    run(Command::new("install")
        .args(["-D", "-m", mode, "--"])
        .args([file, to]))
    .map(drop)
}

/// Notes in the package's copyright that a file is not ours.
fn credit(root: &Path, path: &str, what: &str, source: &str) -> Result<()> {
    let dir = root.join("usr/share/doc/unibody");
    fs::create_dir_all(&dir)?;
    let mut file = fs::File::options()
        .create(true)
        .append(true)
        .open(dir.join("copyright"))?;
    Ok(writeln!(
        file,
        "\n/{path} is {what}, packed unchanged. It has the copyright and the licences of its makers: see {source}"
    )?)
}
