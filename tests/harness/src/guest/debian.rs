//! Real Debian images with systemd. `debian.sh` builds them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::LinuxGuest;
use crate::{run, tool};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/guest/debian.sh");
/// The kernel's command line of a guest that executes commands.
const CMDLINE: &str = "root=/dev/vda1 rw console=ttyS0 panic=-1 loglevel=4 mitigations=off tsc=nowatchdog no_timer_check \
                       cryptomgr.notests systemd.wants=commands.service \
                       systemd.mask=systemd-networkd-wait-online.service norandmaps init_on_alloc=0";

/// What an image is for.
#[derive(Clone, Copy)]
pub enum Kind {
    /// A guest: Debian 12 with GRUB, cloud-init and sshd.
    Cloud,
    /// A node: Debian 13 with the drivers of real machines, and all that our package needs.
    Server,
    /// A guest from another hypervisor: Debian 12 without virtio, with a signed boot loader and the tools for a TPM.
    Foreign,
}

/// The image, in its cache directory.
pub struct Debian(PathBuf);

impl Debian {
    /// Checks that this machine can build and boot the image.
    ///
    /// # Errors
    /// A program or a privilege is missing. The message names it.
    pub fn check_machine() -> Result<()> {
        tool("mmdebstrap", "mmdebstrap")?;
        tool("sfdisk", "fdisk")?;
        tool("qemu-img", "qemu-utils")?;
        tool("qemu-system-x86_64", "qemu-system-x86")?;
        run(Command::new("unshare").args(["--mount", "true"]))
            .context("it needs root")
            .map(drop)
    }

    /// Returns the image in `cache`. Builds it first if it is not there, which takes minutes.
    ///
    /// # Errors
    /// The build fails. The message has its output.
    pub fn get(cache: &Path, kind: Kind) -> Result<Self> {
        let kind = match kind {
            Kind::Cloud => "cloud",
            Kind::Server => "server",
            Kind::Foreign => "foreign",
        };
        run(Command::new("unshare")
            .args(["--mount", "sh", SCRIPT])
            .arg(cache)
            .arg(kind))?;
        Ok(Debian(cache.join(format!("debian-{kind}"))))
    }

    /// The path of the qcow2 file.
    pub fn image(&self) -> PathBuf {
        self.0.join("debian.qcow2")
    }

    /// Boots the image as a machine without a network that executes commands. `disks` are raw files, from `/dev/vdb` on. The
    /// guest's changes are kept in `workdir` for the next boot. QEMU ends when the guest reboots. `change` can add to its command.
    ///
    /// # Errors
    /// The guest does not boot. The message has the end of its console.
    pub fn boot(
        &self,
        workdir: &Path,
        disks: &[&Path],
        change: impl FnOnce(&mut Command),
    ) -> Result<LinuxGuest> {
        let system = workdir.join("system.qcow2");
        if !system.exists() {
            let create = ["create", "-f", "qcow2", "-F", "qcow2", "-b"];
            run(Command::new("qemu-img")
                .args(create)
                .arg(self.image())
                .arg(&system))?;
        }
        let mut command = Command::new(tool("qemu-system-x86_64", "qemu-system-x86")?);
        command.args(["-machine", "q35,accel=tcg", "-cpu", "Westmere", "-m", "3G"]);
        command.args(["-device", "virtio-rng-pci", "-append", CMDLINE]);
        command.arg("-kernel").arg(self.0.join("vmlinuz"));
        command.arg("-initrd").arg(self.0.join("initrd.img"));
        let raw = disks.iter().map(|disk| ("raw", *disk));
        for (format, path) in [("qcow2", system.as_path())].into_iter().chain(raw) {
            let drive = format!("if=virtio,cache=unsafe,format={format},file={}", path.display());
            command.args(["-drive", &drive]);
        }
        change(&mut command);
        LinuxGuest::launch(command, workdir)
    }
}
