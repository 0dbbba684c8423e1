//! The two guests of the drill of VMMs: what each boots, where it writes, and how long it may take.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use unibody_client::text::size;
use unibody_dataplane::ids::BLOCK;
use unibody_vmm_adapter::guest;

use super::linux::Linux;
use crate::drill::plan::Plan;
use crate::load::work::Pattern;

/// The last two keep Linux from distrusting the clocks of an emulated machine.
const LINUX_PARAMETERS: &str = "console=ttyS0 loglevel=3 no_timer_check tsc=nowatchdog";

pub(super) enum Guest {
    BuiltIn,
    Linux(Linux),
}

impl Guest {
    pub(super) fn new(kernel: Option<&Path>, plan: &Plan) -> Result<Self> {
        let build = |kernel| Linux::build(kernel, &plan.work, plan.phase, plan.new.size / 2);
        Ok(kernel
            .map(build)
            .transpose()?
            .map_or(Guest::BuiltIn, Guest::Linux))
    }

    pub(super) fn description(&self, plan: &Plan) -> String {
        let (work, seconds) = (&plan.work, plan.phase.as_secs());
        let Guest::Linux(Linux { release, .. }) = self else {
            return format!(
                "the built-in one, with one request in flight: {seconds} s of writes and reads of 4 KiB"
            );
        };
        format!(
            "Linux {release} with fio: {seconds} s of {} requests of {} at depth {}, {} % reads{}",
            if work.is_random { "random" } else { "sequential" },
            size(work.bs),
            work.depth,
            if work.pattern == Pattern::Mixed {
                work.read_percent
            } else {
                0
            },
            work.rate
                .map(|rate| format!(", at most {rate} a second"))
                .unwrap_or_default(),
        )
    }

    /// The time for each of its steps, beyond that of the load. Its VMM may run in an emulated machine.
    pub(super) fn patience(&self) -> Duration {
        Duration::from_secs(match self {
            Guest::BuiltIn => 120,
            Guest::Linux(_) => 600,
        })
    }

    /// The first bytes of the blocks that it may write in a volume of this size.
    pub(super) fn blocks(&self, volume: u64) -> Vec<u64> {
        match self {
            Guest::BuiltIn => (0..guest::BLOCKS)
                .map(|part| part * volume / guest::BLOCKS)
                .flat_map(|start| (start..start + guest::RELAY_BYTES).step_by(BLOCK))
                .collect(),
            Guest::Linux(_) => (0..volume / 2).step_by(BLOCK).collect(),
        }
    }

    /// Writes its files to `dir`. Returns the definition of the VM `name`, with further `keys`.
    pub(super) fn define(&self, name: &str, dir: &Path, serial: &Path, keys: &str) -> Result<String> {
        let text = |path: &Path| toml::Value::String(path.display().to_string());
        let file = |name, bytes: &[u8]| std::fs::write(dir.join(name), bytes).map(|()| text(&dir.join(name)));
        let (memory, kernel, more) = match self {
            // The node may run a version whose built-in guest lacks this mode.
            Guest::BuiltIn => ("64M", guest::KERNEL, format!("cmdline = 'relay {name}'")),
            Guest::Linux(linux) => {
                let initramfs = file("initramfs", &linux.initramfs)?;
                (
                    "512M",
                    &linux.kernel[..],
                    format!("initramfs = {initramfs}\ncmdline = '{LINUX_PARAMETERS} token={name}'"),
                )
            }
        };
        Ok(format!(
            "name = '{name}'\nmemory = '{memory}'\nserial_log = {}\n{keys}\n[boot]\nkernel = {}\n{more}\n[[volumes]]\nname = '{name}'\n",
            text(serial),
            file("kernel", kernel)?,
        ))
    }
}
