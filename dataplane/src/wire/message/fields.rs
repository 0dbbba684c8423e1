//! Encodes and decodes the fields that several kinds of frames have.

use crate::history::{Epochs, Fork};
use crate::ids::{Generation, Version};
use crate::replica::{Crcs, ExtentImage, Span, View};
use crate::wire::frame::{EPOCHS, FrameError, Head, READ_EPOCHS, put, u16_at, u32_at, u64_at};

use super::Meta;

pub(super) fn flag(flags: u16) -> Result<bool, FrameError> {
    match flags {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(FrameError::Value),
    }
}

/// Writes an epoch and sets its flag, unless it is zero. Returns its length in bytes.
pub(super) fn put_epoch(head: &mut Head, to: &mut [u8], epoch: Version) -> usize {
    if epoch == Version::ZERO {
        return 0;
    }
    head.flags |= EPOCHS;
    put(to, 0, &epoch.0.to_le_bytes());
    8
}

/// The flags of a read that say which kind of view it has.
pub(super) const VIEW: u16 = 2 | 4;

/// Writes a view and sets its flags, unless it shows all records. Returns its length in bytes.
pub(super) fn put_view(head: &mut Head, to: &mut Meta, view: &View) -> usize {
    let (kind, top, epochs) = match view {
        View::All => return 0,
        View::Epoch(epoch) => (0, *epoch, None),
        View::Own(epochs) => (2, epochs.top(), Some(epochs)),
        View::Base(epochs) => (4, epochs.top(), Some(epochs)),
    };
    head.flags |= EPOCHS | kind;
    to[..READ_EPOCHS].fill(0);
    put(to, 0, &top.0.to_le_bytes());
    for (n, fork) in epochs.into_iter().flat_map(Epochs::forks).enumerate() {
        put(to, 8 + 12 * n, &fork.start.0.to_le_bytes());
        put(to, 12 + 12 * n, &fork.from.0.to_le_bytes());
    }
    READ_EPOCHS
}

pub(super) fn view_at(kind: u16, from: &[u8]) -> Result<View, FrameError> {
    let top = Version(u64_at(from, 0));
    let forks = from[8..].as_chunks::<12>().0.iter().map(|gap| Fork {
        start: Generation(u32_at(gap, 0)),
        from: Version(u64_at(gap, 4)),
    });
    let used = forks.take_while(|fork| fork.start.0 != 0);
    let epochs =
        Epochs::new(top, used).filter(|epochs| epochs.forks().all(|fork| fork.start <= Generation::LAST));
    match (kind, epochs) {
        (0, _) => Ok(View::Epoch(top)),
        (2, Some(epochs)) => Ok(View::Own(epochs)),
        (4, Some(epochs)) => Ok(View::Base(epochs)),
        _ => Err(FrameError::Value),
    }
}

/// Writes the checksums of a span's blocks. Returns their length in bytes, or `None` if the span is out of range.
pub(super) fn put_crcs(to: &mut [u8], span: &Span, crcs: &Crcs) -> Option<usize> {
    let (first, count) = (usize::from(span.first), usize::from(span.count));
    for (n, crc) in crcs.get(first..first + count)?.iter().enumerate() {
        put(to, 4 * n, &crc.to_le_bytes());
    }
    Some(4 * count)
}

pub(super) fn crcs_at(from: &[u8], first: u8, count: u8) -> Crcs {
    let mut crcs = Crcs::default();
    for n in 0..usize::from(count) {
        crcs[usize::from(first) + n] = u32_at(from, 4 * n);
    }
    crcs
}

/// Encodes an image: version, three masks, two bytes reserved for a digest's `bad` mask, and checksums.
pub(super) fn put_image(to: &mut [u8], image: &ExtentImage) {
    put(to, 0, &image.version.0.to_le_bytes());
    put(to, 8, &image.valid.to_le_bytes());
    put(to, 10, &image.zero.to_le_bytes());
    put(to, 12, &image.lost.to_le_bytes());
    put(to, 14, &[0; 2]);
    for (n, crc) in image.crcs.iter().enumerate() {
        put(to, 16 + 4 * n, &crc.to_le_bytes());
    }
}

pub(super) fn image_at(from: &[u8]) -> ExtentImage {
    let mut image = ExtentImage {
        version: Version(u64_at(from, 0)),
        valid: u16_at(from, 8),
        zero: u16_at(from, 10),
        lost: u16_at(from, 12),
        ..ExtentImage::default()
    };
    for (n, crc) in image.crcs.iter_mut().enumerate() {
        *crc = u32_at(from, 16 + 4 * n);
    }
    image
}
