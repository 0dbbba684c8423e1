//! The tiny guest of the VMM adapter, for tests.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use unibody_vmm_adapter::guest;

use crate::retry;

/// Writes the guest's kernel image to `cache`. Returns its path.
///
/// # Errors
/// The guest was not built, because a compiler was missing, or the file cannot be written.
pub fn build(cache: &Path) -> Result<PathBuf> {
    ensure!(
        !guest::KERNEL.is_empty(),
        "the tiny guest was not built: install the Debian packages gcc and binutils, then build again"
    );
    fs::create_dir_all(cache).with_context(|| format!("making {}", cache.display()))?;
    let lock = File::create(cache.join("pvh.lock"))?;
    lock.lock()
        .context("waiting for another test that writes the guest")?;
    // The confined VMM of another test may be about to open the file, and would be refused a new one.
    if fs::read(cache.join("pvh")).ok().as_deref() != Some(guest::KERNEL) {
        fs::write(cache.join("pvh"), guest::KERNEL)?;
    }
    Ok(cache.join("pvh"))
}

/// Waits for the guest's result in its serial log. Returns the text after `OK`.
///
/// # Errors
/// The guest reports `FAIL`, or nothing within `timeout`.
pub fn verdict(serial_log: &Path, timeout: Duration) -> Result<String> {
    let look = || guest::verdict(serial_log).ok_or(());
    match retry(timeout, Duration::from_millis(20), look).ok() {
        Some(Ok(rest)) => Ok(rest),
        Some(Err(said)) => bail!("the guest reports: {said}"),
        None => bail!(
            "the guest reported no result within {} s in {}",
            timeout.as_secs(),
            serial_log.display()
        ),
    }
}
