//! Checks the memory that the machine really has. Placement counts only what VMs have reserved, which an operator may overcommit.

use unibody_client::text::size;
use unibody_client::usage::MachineUsage;

/// What must stay available for the node and the system, bytes.
const RESERVE: u64 = 256 << 20;
const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";

/// Refuses to let a guest take so many more bytes if the machine lacks them.
pub(super) fn check(bytes: u64) -> Result<(), String> {
    let spare = MachineUsage::read(&[]).map_or(u64::MAX, |machine| {
        machine.memory_available.saturating_sub(RESERVE)
    });
    (bytes <= spare).then_some(()).ok_or_else(|| {
        format!(
            "the guest would take {} of memory, and the machine has only {} to spare: stop or move other VMs",
            size(bytes),
            size(spare)
        )
    })
}

/// Why guests get no huge pages on this machine, and what to do.
pub fn small_pages() -> Option<String> {
    let setting = std::fs::read_to_string(HUGE_PAGES).ok()?;
    (setting.contains("[never]") || setting.contains("[deny]")).then(|| {
        format!("guests get no huge pages, which slows them down: run `echo advise >{HUGE_PAGES}`, as the package does at each boot")
    })
}
