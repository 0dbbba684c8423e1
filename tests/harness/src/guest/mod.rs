//! Real guests for tests: a Linux that executes commands, and the tiny kernel of `vmm-adapter`, which also boots where a stock
//! kernel is too slow.
//!
//! Downloads and built files go to the cache directory that the caller gives (inside the cargo target directory), and nothing
//! is installed.
//!
//! The Linux guest starts QEMU itself, without the VMM adapter. So a test can tell a fault of the adapter from one of the data
//! plane.

pub mod backend;
pub mod boot_disk;
pub mod debian;
mod kernel;
mod linux;
pub mod pvh;

use std::path::Path;

pub use linux::{LinuxGuest, boot_files, shared_libraries, small_boot_files};

/// The last lines of a log, for an error message.
fn tail(path: &Path) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(25)..].join("\n")
}
