//! A VM with the tiny kernel and one disk.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use unibody_harness::guest::pvh;
use unibody_harness::wait_until;
use unibody_vmm_adapter::{Phase, RuntimeRoot, VmSpec, Vmm, VmmKind};

use super::{LONG, SHORT, cache};

/// The VM `tiny`. It is killed when this is dropped, under whichever VMM it runs.
pub(crate) struct Tiny {
    pub(crate) root: RuntimeRoot,
    dir: PathBuf,
    kernel: PathBuf,
    socket: PathBuf,
}

impl Tiny {
    /// Its files are in `dir`, and `socket` serves its disk.
    pub(crate) fn new(dir: &Path, socket: PathBuf) -> Result<Self> {
        Ok(Tiny {
            root: RuntimeRoot::new(dir.join("run")),
            dir: dir.to_path_buf(),
            kernel: pvh::build(&cache())?,
            socket,
        })
    }

    /// The specification of the VM, with `work` as its kernel command line. Each command line has its own serial log.
    pub(crate) fn spec(&self, work: &str) -> Result<VmSpec> {
        let (kernel, socket) = (self.kernel.display(), self.socket.display());
        let log = self.serial(work);
        Ok(VmSpec::parse(&format!(
            "name = 'tiny'\nmemory = '64M'\nserial_log = '{}'\n[boot]\nkernel = '{kernel}'\ncmdline = '{work}'\n\
             [[volumes]]\nname = 'root'\nsocket = '{socket}'\n",
            log.display()
        ))?)
    }

    pub(crate) fn serial(&self, work: &str) -> PathBuf {
        self.dir.join(format!("{}.serial", work.replace(' ', "-")))
    }

    /// Starts the VM, and waits until it has powered itself off. Returns the guest's result.
    pub(crate) fn run(&self, vmm: &dyn Vmm, work: &str) -> Result<String> {
        let log = self.serial(work);
        if log.exists() {
            std::fs::remove_file(&log)?;
        }
        for notice in vmm.start(&self.spec(work)?)?.notices {
            eprintln!("{}: {notice}", vmm.name());
        }
        let verdict = pvh::verdict(&log, LONG);
        ensure!(
            verdict.is_err()
                || wait_until(SHORT, || vmm
                    .status("tiny")
                    .is_ok_and(|status| status.phase == Phase::Stopped)),
            "{} did not end after its guest powered off",
            vmm.name()
        );
        vmm.kill("tiny")?;
        verdict
    }
}

impl Drop for Tiny {
    fn drop(&mut self) {
        for kind in VmmKind::ALL {
            // It runs under at most one of them. The other returns an error.
            kind.adapter(self.root.clone()).kill("tiny").ok();
        }
    }
}
