//! Checks that replicas have equal bytes. It relies on no checksum, and on nothing that the owner does.

use unibody_dataplane::config::{SlotState, VolumeConfig};
use unibody_dataplane::history::HEAD;
use unibody_dataplane::ids::{BLOCKS_PER_EXTENT, ChunkKey, DiskUuid};
use unibody_dataplane::mirror::Mirror;
use unibody_dataplane::replica::{ChunkRef, Reply, Request, Span, View};

use super::buffer::Buffer;
use super::content::SECTORS;
use super::trace::brief;
use super::world::Checked;

/// No fault of a simulator lets replicas diverge. So a divergence is a difference that the protocol has left.
pub(crate) fn has_no_divergence(mirror: &Mirror) -> Checked {
    let first = mirror.divergences().first();
    first.map_or(Ok(()), |one| {
        Err(format!("the replicas have diverged at {:?}", one.place))
    })
}

/// Reads the extents of these sectors from each in-sync replica, and compares the blocks that are not bad.
pub(crate) fn compare_bytes(
    config: &VolumeConfig,
    sectors: &[u64],
    mut ask: impl FnMut(DiskUuid, Request) -> Result<Reply, String>,
) -> Checked {
    let per_extent = BLOCKS_PER_EXTENT as u64;
    let mut extents: Vec<u64> = sectors
        .iter()
        .map(|sector| sector / SECTORS / per_extent)
        .collect();
    extents.dedup();
    for block in extents.into_iter().map(|extent| extent * per_extent) {
        let piece = config.geometry.piece(block, 16);
        let key = ChunkKey {
            volume: config.id,
            layer: config.head,
            chunk: piece.chunk,
        };
        let slots = config.chunks[piece.chunk as usize].iter();
        let in_sync: Vec<_> = slots.filter(|slot| slot.state == SlotState::InSync).collect();
        let mut copies: Vec<(Buffer, u16)> = Vec::new();
        for slot in in_sync.iter().filter(|_| in_sync.len() > 1) {
            let (memory, incarnation) = (Buffer::new(BLOCKS_PER_EXTENT), slot.incarnation);
            let request = Request::Read {
                span: Span {
                    chunk: ChunkRef { key, incarnation },
                    extent: piece.extent,
                    first: 0,
                    count: BLOCKS_PER_EXTENT as u8,
                },
                raw: false,
                view: View::Own(config.history.epochs(HEAD)),
                data: memory.payload(),
            };
            let bad = match ask(slot.disk, request) {
                Ok(Reply::Read { bad, .. }) => bad,
                Ok(other) => return Err(format!("a read is answered with {}", brief(&other))),
                Err(why) => {
                    // The disk may still write to it.
                    std::mem::forget(memory);
                    return Err(why);
                }
            };
            for (other, other_bad) in &copies {
                let mut good = (0..BLOCKS_PER_EXTENT).filter(|b| (bad | other_bad) >> b & 1 == 0);
                if let Some(b) = good.find(|&b| other.bytes(b, 1) != memory.bytes(b, 1)) {
                    return Err(format!(
                        "the replicas of block {} have different bytes",
                        block + b as u64
                    ));
                }
            }
            copies.push((memory, bad));
        }
    }
    Ok(())
}
