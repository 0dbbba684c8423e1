//! Direct reads. Whenever a guest begins an operation, its first block is also read directly, if mirror and store allow that.
//!
//! A direct read takes effect at one instant, so this needs no event and draws no random number.

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::disk::{Completion, Token};
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::mirror::{Mirror, VolumeDisk};
use unibody_dataplane::store::Store;

use super::SECTOR;
use super::content::{SECTORS, writer_of};
use super::disk::VirtualDisk;
use crate::checker::Checker;

/// Reads a block from each replica that `local` finds, one after the other, and checks it. Returns how many of these reads a
/// driver would have answered with.
pub(crate) fn read_directly<'a>(
    mirror: &Mirror,
    block: u64,
    local: impl Fn(DiskUuid) -> Option<(&'a Store, &'a VirtualDisk)>,
    (checker, clock): (&mut Checker, &mut u64),
) -> Result<u64, String> {
    let read_from = |(uuid, number)| {
        let read = mirror.direct_read(block, 1, Some(VolumeDisk(number)))?;
        let (store, disk) = local(uuid)?;
        let located = store.locate(&read.header, &read.span, read.view)?;
        let bytes = disk.peek(located.target.offset);
        let mut completion = Completion::new(Token(0), Ok(()));
        completion.crcs[0] = Crc::at(located.crc_u, 0).of(bytes);
        located.is_returned_by(&completion).then_some(bytes)
    };
    let mut reads = 0;
    for bytes in mirror.disks().zip(0..).filter_map(read_from) {
        (*clock, reads) = (*clock + 2, reads + 1);
        for (bytes, sector) in bytes.chunks(SECTOR).zip(block * SECTORS..) {
            let outcome =
                writer_of(bytes, sector).and_then(|id| checker.read(sector, id, *clock - 1, *clock));
            outcome.map_err(|why| format!("a direct read: {why}"))?;
        }
    }
    Ok(reads)
}
