//! Checks of the disks after a run. They rely on nothing that the owner does.

use unibody_dataplane::config::{ReplicaState, VolumeConfig};
use unibody_dataplane::history::HEAD;
use unibody_dataplane::ids::{BLOCKS_PER_EXTENT, ChunkKey, DiskUuid, REGIONS_PER_CHUNK, Version};
use unibody_dataplane::mirror::Mirror;
use unibody_dataplane::replica::{ChunkRef, ExtentDigest, ExtentImage, Reply, Request, Span, View};
use unibody_dataplane::store::{Verdict, check};

use super::buffer::Buffer;
use super::content::SECTORS;
use super::disk::VirtualDisk;
use super::run::Checked;
use super::trace::brief;

/// No fault of a simulator lets replicas diverge. So a divergence is a difference that the protocol has left.
pub(crate) fn has_no_divergence(mirror: &Mirror) -> Checked {
    let first = mirror.divergences().first();
    first.map_or(Ok(()), |one| {
        Err(format!("the replicas have diverged at {:?}", one.place))
    })
}

/// Reduces an extent to what reads can distinguish, so that replicas can be compared.
fn content(extent: &ExtentDigest) -> ExtentImage {
    let image = extent.image;
    // The replica has no valid content for these blocks.
    let lost = image.lost | extent.bad & !image.valid;
    match image.valid | lost {
        // With one layer, missing and zero blocks read alike. A slot may have been freed on one replica only.
        0 => ExtentImage::default(),
        // Records without any valid or lost block are equal, too, whatever their versions.
        _ => ExtentImage {
            version: match image.valid | image.lost {
                0 => Version::ZERO,
                _ => image.version,
            },
            zero: 0,
            lost,
            ..image
        },
    }
}

/// Checks that the in-sync replicas have equal records in the regions of these sectors, and with `verify` no bad blocks.
pub(crate) fn compare_records(
    config: &VolumeConfig,
    sectors: &[u64],
    verify: bool,
    mut ask: impl FnMut(DiskUuid, Request) -> Result<Reply, String>,
) -> Checked {
    let places = sectors.iter().map(|sector| config.geometry.locate(sector * 512));
    let regions: std::collections::BTreeSet<_> =
        places.map(|(chunk, at)| (chunk, (at >> 20) as u8)).collect();
    for (chunk, region) in regions {
        assert!(usize::from(region) < REGIONS_PER_CHUNK);
        let key = ChunkKey {
            volume: config.id,
            layer: config.head,
            chunk,
        };
        let mut first: Option<(DiskUuid, Vec<ExtentImage>)> = None;
        for slot in config.chunks[chunk as usize]
            .iter()
            .filter(|slot| slot.state == ReplicaState::InSync)
        {
            let (disk, incarnation, epoch) = (slot.disk, slot.incarnation, Default::default());
            let chunk = ChunkRef { key, incarnation };
            let reply = ask(
                disk,
                Request::Digest {
                    chunk,
                    region,
                    verify,
                    epoch,
                },
            )?;
            let Reply::Digest { extents, .. } = &reply else {
                return Err(format!("disk {disk} answers a digest with {}", brief(&reply)));
            };
            if verify && extents.iter().any(|extent| extent.bad != 0) {
                return Err(format!(
                    "disk {disk} has bad blocks after healing: {}",
                    brief(&reply)
                ));
            }
            let images: Vec<_> = extents.iter().map(content).collect();
            let (other, expected) = first.get_or_insert_with(|| (disk, images.clone()));
            if *expected != images {
                let at = (0..images.len())
                    .find(|&at| expected[at] != images[at])
                    .unwrap_or(0);
                let both = (expected[at], images[at]);
                return Err(format!(
                    "{key:?} region {region}: disks {other} and {disk} differ in extent {at}: {both:x?}"
                ));
            }
        }
    }
    Ok(())
}

/// Checks disk number `n` offline.
pub(crate) fn check_offline(n: usize, disk: &mut VirtualDisk) -> Checked {
    let report = check(disk, &mut |_, _| {});
    if report.verdict != Verdict::Clean || report.findings_total > 0 {
        return Err(format!("the offline check of disk {n} failed: {report:?}"));
    }
    Ok(())
}

/// Reads the extents of these sectors from each in-sync replica, and compares the blocks that are not bad. It relies on no
/// checksum.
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
        let in_sync: Vec<_> = slots.filter(|slot| slot.state == ReplicaState::InSync).collect();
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
