//! What suites need besides their test programs.

use std::ffi::OsString;
use std::process::Command;

use anyhow::Result;

use crate::install;
use crate::step::{output, target};

/// Variables for the tests.
pub(crate) type Environment = Vec<(&'static str, OsString)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// Root, and Debian packages.
    Packages,
    /// The linter of the page, and the driver of the browser.
    PageTools,
    Minio,
    ClientGenerator,
    Libguestfs,
    /// A kind of image that `debian.sh` builds.
    Debian(&'static str),
    /// The program of the last release.
    LastRelease,
    CloudHypervisor,
    Firecracker,
}

impl Need {
    pub(crate) fn is_download(self) -> bool {
        matches!(
            self,
            Need::Packages | Need::PageTools | Need::Minio | Need::ClientGenerator
        )
    }

    /// What the user has to do before this can be provided.
    pub(crate) fn obstacle(self) -> Option<&'static str> {
        let is_known = |commit| output(Command::new("git").args(["cat-file", "-e", commit])).is_ok();
        match self {
            Need::Packages if !rustix::process::geteuid().is_root() => Some("run this as root"),
            Need::LastRelease
                if !install::last_release_path().exists() && !is_known(install::LAST_RELEASE) =>
            {
                Some("fetch git's whole history")
            }
            Need::CloudHypervisor if std::env::var_os("UNIBODY_CLOUD_HYPERVISOR").is_none() => {
                Some("set UNIBODY_CLOUD_HYPERVISOR, see docs/developing/testing.md")
            }
            Need::Firecracker if std::env::var_os("UNIBODY_FIRECRACKER").is_none() => {
                Some("set UNIBODY_FIRECRACKER, see docs/developing/testing.md")
            }
            _ => None,
        }
    }

    /// The minutes that [`Need::provide`] would take now, on the machine of [`crate::suites::Suite::minutes`].
    pub(crate) fn minutes(self) -> f64 {
        match self {
            Need::Libguestfs if !install::works("guestfish", "--version") => 1.0,
            Need::Debian(kind) if !target().join(format!("tmp/debian-{kind}/built.sh")).exists() => 3.0,
            Need::LastRelease if install::last_release_path().exists() => 0.0,
            Need::LastRelease => 5.0,
            _ => 0.0,
        }
    }

    pub(crate) fn provide(self, environment: &mut Environment) -> Result<()> {
        match self {
            Need::Packages => install::packages()?,
            Need::PageTools => install::page_tools()?,
            Need::Minio => environment.extend(
                install::prebuilt("minio-server", "minio").map(|minio| ("UNIBODY_MINIO", minio.into())),
            ),
            Need::ClientGenerator => environment.push(("UNIBODY_PYTHON_TOOLS", install::client_generator()?)),
            Need::Libguestfs => install::libguestfs()?,
            Need::Debian(kind) => install::debian_image(kind)?,
            Need::LastRelease => environment.push(("UNIBODY_LAST_RELEASE", install::last_release()?)),
            Need::CloudHypervisor | Need::Firecracker => {}
        }
        Ok(())
    }
}
