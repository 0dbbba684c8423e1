//! A guest of a few KiB (`guest/pvh.c`) for the demo and the tests. It checks a VM's first volume under any VMM that boots a
//! PVH kernel, even where KVM is so slow that a stock kernel never comes up.
//!
//! The kernel command line selects what the guest does:
//!
//! * `write TOKEN` writes blocks derived from the token, flushes, reads them back and powers off.
//! * `verify TOKEN` only reads the blocks, and powers off.
//! * `hold TOKEN` is `write` without the power-off.
//! * `yield TOKEN` is `hold`, and releases disks that Cloud Hypervisor wants to remove.
//! * `live TOKEN` verifies the blocks if they are there, writes them otherwise, and stays. It obeys QEMU's power button.
//! * `work TOKEN` writes and reads back without end. After each round it prints `round` and the round's hexadecimal number.
//! * `roam TOKEN` and `call MAC` are the two guests of the drill of a move (`guest/moves.h`).
//! * `relay TOKEN` is the guest of the drill of VMMs (`guest/relay.h`).
//!
//! The guest prints its result on the serial port, in one line that [`verdict`] reads.

use std::path::Path;

/// The kernel image. It is empty if gcc or ld was missing when this crate was built.
pub const KERNEL: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/guest"));
/// As `boot.kernel` of a specification, this stands for [`KERNEL`] on any machine.
pub const BUILT_IN: &str = "/dev/unibody-guest";
/// The number of blocks that the guest uses. They divide the volume into equal parts.
pub const BLOCKS: u64 = 4;
/// The bytes at the beginning of each part that `relay` may write.
pub const RELAY_BYTES: u64 = 3 * 4096;
/// The beginning of the line with the guest's result.
const VERDICT: &str = "UNIBODY-GUEST ";

/// The guest's last result in its serial log: `Ok` with the text after `OK`, or `Err` with the whole text of a failure. `None` if
/// there is no result yet.
pub fn verdict(serial_log: &Path) -> Option<Result<String, String>> {
    let text = String::from_utf8_lossy(&std::fs::read(serial_log).unwrap_or_default()).into_owned();
    // Only complete lines count. A Linux console also puts a carriage return at the end, which is trimmed below.
    let (ended, _) = text.rsplit_once('\n')?;
    ended.lines().rev().find_map(verdict_in)
}

/// The same for one line. It may begin with the rest of a line of a guest that was killed.
pub fn verdict_in(line: &str) -> Option<Result<String, String>> {
    let result = line.rsplit_once(VERDICT)?.1.trim();
    Some(match result.split_once(' ').unwrap_or((result, "")) {
        ("OK", rest) => Ok(rest.to_owned()),
        _ => Err(result.to_owned()),
    })
}
