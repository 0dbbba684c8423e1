//! Prints results as JSON or as text, and formats sizes. `status` prints nodes, disks, volumes and VMs.

pub(crate) mod disk_findings;
pub(crate) mod progress;
mod status;

use std::io::{ErrorKind, Write};

use anyhow::Result;
pub(crate) use status::{disks, networks, nodes, status, table, vms, volumes, warn_if_too_large};

/// Prints a line of an answer, for the macro `println` of this crate.
pub(crate) fn say(text: std::fmt::Arguments<'_>) {
    match writeln!(std::io::stdout(), "{text}") {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            eprintln!("unibody: the output can not be written: {error}");
            std::process::exit(2);
        }
    }
}

/// Prints a line of progress. The command continues if nobody reads it.
pub(crate) fn tell(text: impl std::fmt::Display) {
    writeln!(std::io::stdout(), "{text}").ok();
}

/// Reads a size: `4096`, `64K`, `10G`.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    unibody_dataplane::disk::spec::parse_size(text).map_err(|error| error.to_string())
}

/// Formats a size: `64 KiB`, `10 GiB`.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 || value.fract() < 0.05 {
        format!("{value:.0} {}", UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

/// How a command prints its result.
#[derive(Clone, Copy)]
pub(crate) struct Out {
    /// As JSON.
    pub(crate) json: bool,
}

impl Out {
    /// Prints a result: `value` with --json, otherwise `text` unless it is empty.
    pub(crate) fn done(self, text: &str, value: &serde_json::Value) -> Result<()> {
        match self.json {
            true => json(value)?,
            false if text.is_empty() => {}
            false => println!("{text}"),
        }
        Ok(())
    }
}

fn json<T: serde::Serialize>(value: &T) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_readable() {
        assert_eq!(size(0), "0 B");
        assert_eq!(size(4096), "4 KiB");
        assert_eq!(size(1 << 30), "1 GiB");
        assert_eq!(size(3 << 29), "1.5 GiB");
    }
}
