//! Disks that a driver outside of this crate opens: those whose path begins with `spdk:`. The program installs the driver if
//! it was built with one, so this crate does not depend on SPDK.

use std::fmt::Debug;
use std::path::Path;
use std::sync::OnceLock;

use super::{BlockIo, Disk, DiskInfo};

static DRIVER: OnceLock<Box<dyn Driver>> = OnceLock::new();

/// Why a driver does not open a device.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It is not there, but may appear.
    #[error("{0}")]
    Absent(String),
    /// Somebody else has it open.
    #[error("it is in use")]
    InUse,
    /// Anything else. The text says what to do.
    #[error("{0}")]
    Other(String),
}

/// An open device that no reactor drives yet.
pub trait Device: BlockIo + Debug + Send {
    /// Its properties.
    fn describe(&self) -> &DiskInfo;
    /// Whether it has a command that zeroes a range.
    fn can_zero(&self) -> bool;
    /// Converts it for use by a reactor.
    fn into_disk(self: Box<Self>) -> Box<dyn Disk>;
}

/// Opens devices.
pub trait Driver: Send + Sync {
    /// Opens the device with this name, exclusively.
    ///
    /// # Errors
    /// See [`Refusal`].
    fn open(&self, name: &str) -> Result<Box<dyn Device>, Refusal>;
}

/// Installs the driver, unless there is one.
pub fn install(driver: Box<dyn Driver>) {
    DRIVER.set(driver).ok();
}

/// The name of the driver's device, if the path is one. Such a path is not in the file system, and is neither absolute nor
/// relative.
pub fn device_name(path: &Path) -> Option<&str> {
    path.to_str()?.strip_prefix("spdk:")
}

/// Opens the driver's device. `None` if the path is not one.
pub(super) fn open(path: &Path) -> Option<Result<Box<dyn Device>, Refusal>> {
    let name = device_name(path)?;
    let missing =
        || Refusal::Other("this program was built without SPDK: build it with `--features spdk`".into());
    Some(
        DRIVER
            .get()
            .ok_or_else(missing)
            .and_then(|driver| driver.open(name)),
    )
}
