//! The format of a pack: encrypted parts, and a header at the end that lists them.

use anyhow::Result;
use rustic_core::Id;
use rustic_core::repofile::{BlobType, IndexBlob, IndexPack};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::cipher::{Cipher, bytes_of, hash};

/// The bits of the first byte of an entry in the header of a pack.
const TREE: u8 = 1;
const COMPRESSED: u8 = 2;

/// A part as the index lists it. `plain` is its length before compression, if it is compressed.
pub(super) fn describe(
    kind: BlobType,
    id: Id,
    (offset, length): (u32, u32),
    plain: Option<u32>,
) -> Option<IndexBlob> {
    // The library does not export all types of its fields.
    let blob =
        json!({ "id": id, "type": kind, "offset": offset, "length": length, "uncompressed_length": plain });
    serde_json::from_value(blob).ok()
}

/// The parts that the header at the end of a pack lists. `None` if that is damaged.
fn parse_header(cipher: &Cipher, pack: &[u8]) -> Option<Vec<IndexBlob>> {
    let (rest, len) = pack.split_last_chunk()?;
    let at = rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?;
    let header = cipher.open(&rest[at..])?;
    let number = |bytes: &mut &[u8]| Some(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?));
    let (mut left, mut blobs, mut offset) = (&header[..], Vec::new(), 0u32);
    while let Some(&kind) = left.split_off_first() {
        let length = number(&mut left)?;
        let plain = match kind & COMPRESSED {
            0 => None,
            _ => Some(number(&mut left)?),
        };
        let id = Id::new(left.split_off(..32)?.try_into().ok()?);
        let kind = if kind & TREE == 0 {
            BlobType::Data
        } else {
            BlobType::Tree
        };
        blobs.push(describe(kind, id, (offset, length), plain)?);
        offset = offset.checked_add(length)?;
    }
    (offset as usize == at).then_some(blobs)
}

/// A pack that is being filled. Each part is hashed as it arrives, while it is in the processor's cache.
#[derive(Default)]
pub(super) struct Open {
    bytes: Vec<u8>,
    header: Vec<u8>,
    hasher: Sha256,
    pub(super) parts: usize,
}

impl Open {
    /// The bytes of its parts.
    pub(super) fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Adds a part that is encrypted already.
    pub(super) fn add(&mut self, blob: &IndexBlob, sealed: &[u8]) {
        let (header, plain) = (&mut self.header, blob.location.uncompressed_length);
        let tree = if blob.tpe == BlobType::Tree { TREE } else { 0 };
        header.push(tree | plain.map_or(0, |_| COMPRESSED));
        header.extend(blob.location.length.to_le_bytes());
        header.extend(plain.into_iter().flat_map(|len| len.get().to_le_bytes()));
        header.extend(bytes_of(&blob.id));
        self.parts += 1;
        self.append(sealed);
    }

    fn append(&mut self, bytes: &[u8]) {
        let at = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        self.hasher.update(&self.bytes[at..]);
    }

    /// Returns the name and the content of the pack.
    pub(super) fn close(mut self, cipher: &Cipher) -> Result<(Id, Vec<u8>)> {
        let header = cipher.seal(&self.header)?;
        self.append(&header);
        self.append(&u32::try_from(header.len())?.to_le_bytes());
        Ok((Id::new(self.hasher.finalize().into()), self.bytes))
    }
}

/// The name and the content of a pack with these encrypted parts.
pub(super) fn build(cipher: &Cipher, parts: &[(IndexBlob, Vec<u8>)]) -> Result<(Id, Vec<u8>)> {
    let mut pack = Open::default();
    parts.iter().for_each(|(blob, sealed)| pack.add(blob, sealed));
    pack.close(cipher)
}

/// The content of a part. `None` if it is damaged.
pub(super) fn unseal(cipher: &Cipher, blob: &IndexBlob, sealed: &[u8]) -> Option<Vec<u8>> {
    let bytes = cipher.open(sealed)?;
    match blob.location.uncompressed_length {
        Some(len) => zstd::bulk::decompress(&bytes, len.get() as usize).ok(),
        None => Some(bytes),
    }
}

pub(super) fn is_intact(cipher: &Cipher, blob: &IndexBlob, sealed: &[u8]) -> bool {
    unseal(cipher, blob, sealed).is_some_and(|plain| hash(&plain) == *blob.id)
}

/// A pack as the index lists it. `None` if its header is damaged.
pub(super) fn entry(cipher: &Cipher, id: Id, pack: &[u8]) -> Option<IndexPack> {
    Some(IndexPack {
        id: id.into(),
        blobs: parse_header(cipher, pack)?,
        ..IndexPack::default()
    })
}

#[cfg(test)]
mod tests {
    use rustic_core::repofile::MasterKey;

    use super::*;

    #[test]
    fn a_header_is_read_as_it_was_built_or_not_at_all() {
        let cipher = Cipher::new(&MasterKey::new());
        let part = |kind: &str, offset: u32, plain: Option<u32>| {
            let blob = json!({ "id": Id::random(), "type": kind, "offset": offset, "length": 40, "uncompressed_length": plain });
            (serde_json::from_value::<IndexBlob>(blob).unwrap(), vec![7; 40])
        };
        let parts = [
            part("data", 0, None),
            part("tree", 40, Some(9)),
            part("data", 80, Some(1)),
        ];
        let (id, mut pack) = build(&cipher, &parts).unwrap();
        assert_eq!(id, hash(&pack));
        assert_eq!(parse_header(&cipher, &pack).unwrap(), parts.map(|(blob, _)| blob));
        for at in 0..pack.len() {
            assert_eq!(parse_header(&cipher, &pack[..at]), None);
            pack[at] ^= 0x81;
            assert_eq!(parse_header(&cipher, &pack).is_some(), at < 120);
            pack[at] ^= 0x81;
        }
    }
}
