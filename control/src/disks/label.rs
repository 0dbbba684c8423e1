//! The label of an encrypted disk, in its first and last block (`docs/formats/disk.md`).
//!
//! `disk format` needs no node, so it can keep no key. It leaves only a label. The first node that opens the disk
//! derives its key from the newest master key, makes the store, and only then writes a check of the key into the label.
//!
//! Invariant: nothing is written to a disk whose label has the check of another key.

use unibody_dataplane::disk::encrypted::{EncryptedBlocks, MARGIN};
use unibody_dataplane::disk::xts::Xts;
use unibody_dataplane::disk::{BlockIo, IoError};
use unibody_dataplane::ids::{BLOCK, DiskUuid};
use unibody_dataplane::store::{FormatError, FormatOptions, OpenError, Store};
use unibody_state::Secret;

const MAGIC: &[u8; 16] = b"UniBody XTS 256\x01";
/// Bytes before the label's hash. All lies in one sector, so no write tears it.
const HASHED: usize = 80;
/// The check of a disk without a key, whose slots are zero.
const NO_KEY: [u8; 32] = [0; 32];
/// The same for slots that have their former contents. Older programs would take these for zeros. To them this is the check of
/// an unknown key, so they refuse the disk.
const NO_KEY_UNERASED: [u8; 32] = [0xff; 32];

/// Returns the master keys, the newest last. If the argument is true, that one is fit for a new disk, and durable. The error says
/// what to do.
pub(crate) type Masters<'a> = &'a dyn Fn(bool) -> Result<Vec<Secret>, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Label {
    uuid: DiskUuid,
    /// The size of the device when it was formatted.
    pub(super) bytes: u64,
    /// The size of the journal, or zero for the default.
    journal: u64,
    check: [u8; 32],
}

/// The identity of a disk, whether it is encrypted or not.
///
/// # Errors
/// It is no disk of Unibody, or cannot be read.
pub fn identify(device: &mut dyn BlockIo) -> Result<DiskUuid, OpenError> {
    Label::find(device).map_or_else(|| Store::identify(device), |label| Ok(label.uuid))
}

impl Label {
    pub(super) fn is_keyless(&self) -> bool {
        matches!(self.check, NO_KEY | NO_KEY_UNERASED)
    }

    /// The disk's cipher under a master key, and the check of that.
    fn cipher(&self, master: &Secret) -> (Xts, [u8; 32]) {
        let (mut key, mut check) = ([0; 64], [0; 32]);
        let mut output = blake3::Hasher::new_derive_key("unibody 2026-12 key of a disk")
            .update(master.0.as_bytes())
            .update(&self.uuid.0.to_le_bytes())
            .finalize_xof();
        output.fill(&mut key);
        output.fill(&mut check);
        (Xts::new(&key), check)
    }

    fn encode(&self) -> Vec<u8> {
        let mut block = [
            &MAGIC[..],
            &self.uuid.0.to_le_bytes(),
            &self.bytes.to_le_bytes(),
            &self.journal.to_le_bytes(),
            &self.check,
        ]
        .concat();
        block.extend(*blake3::hash(&block).as_bytes());
        block.resize(BLOCK, 0);
        block
    }

    fn read(device: &mut dyn BlockIo, offset: u64) -> Option<Self> {
        let mut block = [0; BLOCK];
        if offset >= device.size() {
            return None;
        }
        device.read(offset, &mut block).ok()?;
        let number = |at: usize| block[at..].first_chunk().copied().map(u64::from_le_bytes);
        let label = Label {
            uuid: DiskUuid(u128::from_le_bytes(*block[16..].first_chunk()?)),
            bytes: number(32)?,
            journal: number(40)?,
            check: *block[..HASHED].last_chunk()?,
        };
        (label.encode() == block && label.bytes > 2 * MARGIN && label.bytes.is_multiple_of(BLOCK as u64))
            .then_some(label)
    }

    /// The label of a device, if it is encrypted. A copy with a key counts before one without.
    pub(super) fn find(device: &mut dyn BlockIo) -> Option<Self> {
        let first = Label::read(device, 0);
        let end = first.map_or(device.size(), |first| first.bytes);
        let last = Label::read(device, end.saturating_sub(BLOCK as u64));
        match first {
            Some(first) => last
                .filter(|last| last.uuid == first.uuid && first.is_keyless())
                .or(Some(first)),
            // A plain disk may have grown over the label of an earlier one.
            None => last.filter(|_| Store::identify(device).is_err()),
        }
    }

    /// Writes the copies that differ.
    fn write(&self, device: &mut dyn BlockIo) -> Result<(), IoError> {
        for offset in [self.bytes - BLOCK as u64, 0] {
            if Label::read(device, offset) != Some(*self) {
                device.write(offset, &self.encode())?;
                device.flush()?;
            }
        }
        Ok(())
    }

    /// The bytes for the store.
    pub(super) fn inner_bytes(&self) -> u64 {
        self.bytes - 2 * MARGIN
    }

    pub(super) fn blocks<'a>(&self, device: &'a mut dyn BlockIo, xts: &'a Xts) -> EncryptedBlocks<'a> {
        EncryptedBlocks {
            device,
            xts,
            bytes: self.inner_bytes(),
        }
    }

    fn make_store(
        &self,
        device: &mut dyn BlockIo,
        xts: &Xts,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), FormatError> {
        let journal_bytes = Some(self.journal).filter(|bytes| *bytes > 0);
        Store::format_with_progress(
            &mut self.blocks(device, xts),
            &FormatOptions {
                uuid: self.uuid,
                journal_bytes,
                force: true,
                already_zero: self.check == NO_KEY,
            },
            progress,
        )
    }

    /// Makes an encrypted disk, whatever the device holds.
    pub(super) fn create(
        device: &mut dyn BlockIo,
        options: &FormatOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), FormatError> {
        let label = Label {
            uuid: options.uuid,
            bytes: device.size(),
            journal: options.journal_bytes.unwrap_or(0),
            check: if options.already_zero {
                NO_KEY
            } else {
                NO_KEY_UNERASED
            },
        };
        for offset in [0, label.bytes - MARGIN] {
            device.write_zeroes(offset, MARGIN)?;
        }
        // Create a store under a throwaway key, to find out now whether the disk has room for a store.
        label.make_store(device, &label.cipher(&Secret(crate::random::draw())).0, progress)?;
        Ok(label.write(device)?)
    }

    /// Returns the cipher. A new disk gets its key and its store. The error says what to do.
    pub(super) fn unlock(&self, device: &mut dyn BlockIo, masters: Masters<'_>) -> Result<Xts, String> {
        if device.size() < self.bytes {
            return Err(format!(
                "it has shrunk from {} to {} bytes: give it its old size",
                self.bytes,
                device.size()
            ));
        }
        let masters = masters(self.is_keyless())?;
        for (master, is_newest) in masters.iter().zip((1..).map(|count| count == masters.len())) {
            let (xts, check) = self.cipher(master);
            if self.is_keyless() {
                match Store::identify(&mut self.blocks(device, &xts)) {
                    Ok(_) => {}
                    Err(OpenError::Io(error)) => return Err(error.to_string()),
                    Err(_) if is_newest => self
                        .make_store(device, &xts, &mut |_, _| {})
                        .map_err(|error| error.to_string())?,
                    Err(_) => continue,
                }
                // An earlier process may have ended before it flushed the store.
                device
                    .flush()
                    .and_then(|()| Label { check, ..*self }.write(device))
                    .map_err(|error| error.to_string())?;
            } else if self.check != check {
                continue;
            }
            return Ok(xts);
        }
        Err("the control state lacks its key: use it in the cluster that it belongs to, or restore a newer backup of the state".into())
    }

    /// Repairs a copy that is lost, or has no key yet. The store must be open: a flush before that could hide that writes were lost.
    pub(super) fn repair(device: &mut dyn BlockIo) {
        if let Some(label) = Label::find(device) {
            // The other copy is enough, and the next opening tries again.
            label.write(device).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::disk::memory_disk::MemoryDisk;

    use super::*;

    const BYTES: u64 = 8 << 20;
    const LAST: u64 = BYTES - BLOCK as u64;

    fn new_disk() -> MemoryDisk {
        let mut device = MemoryDisk::new(BYTES).unwrap();
        Label::create(
            &mut device,
            &FormatOptions {
                uuid: DiskUuid(7),
                journal_bytes: None,
                force: false,
                already_zero: true,
            },
            &mut |_, _| {},
        )
        .unwrap();
        device
    }

    fn unlock(device: &mut MemoryDisk, masters: &str) -> Result<DiskUuid, String> {
        let label = Label::find(device).unwrap();
        let xts = label.unlock(device, &|_| {
            Ok(masters.split(' ').map(|key| Secret(key.into())).collect())
        })?;
        Ok(Store::identify(&mut label.blocks(device, &xts)).unwrap())
    }

    fn contents(device: &mut MemoryDisk) -> Vec<u8> {
        let mut all = vec![0; BYTES as usize];
        device.read(0, &mut all).unwrap();
        all
    }

    #[test]
    fn one_copy_of_the_label_keeps_another_key_from_the_disk() {
        let keyless = Label::find(&mut new_disk()).unwrap().encode();
        for (offset, block) in [
            (0, &keyless),
            (LAST, &keyless),
            (0, &vec![1; BLOCK]),
            (LAST, &vec![0; BLOCK]),
        ] {
            let mut device = new_disk();
            assert_eq!(unlock(&mut device, "wrong right"), Ok(DiskUuid(7)));
            assert_eq!(
                Store::identify(&mut device),
                Err(OpenError::Foreign),
                "older programs must leave it alone"
            );
            let whole = contents(&mut device);
            device.write(offset, block).unwrap();
            assert!(
                unlock(&mut device, "wrong")
                    .unwrap_err()
                    .contains("lacks its key")
            );
            assert_eq!(unlock(&mut device, "wrong right later"), Ok(DiskUuid(7)));
            Label::repair(&mut device);
            assert!(contents(&mut device) == whole);
        }
    }

    #[test]
    fn an_unerased_disk_gets_a_lazy_store_and_none_from_older_programs() {
        let mut device = MemoryDisk::new(BYTES).unwrap();
        device.write(0, &vec![0xa5; BYTES as usize]).unwrap();
        let options = FormatOptions {
            uuid: DiskUuid(7),
            journal_bytes: None,
            force: true,
            already_zero: false,
        };
        Label::create(&mut device, &options, &mut |_, _| {}).unwrap();
        assert_eq!(contents(&mut device)[48..HASHED], [0xff; 32]);
        unlock(&mut device, "key").unwrap();
        let label = Label::find(&mut device).unwrap();
        let (xts, check) = label.cipher(&Secret("key".into()));
        let report = unibody_dataplane::store::check(&mut label.blocks(&mut device, &xts), &mut |_, _| {});
        assert_eq!((label.check, report.findings_total), (check, 0));
    }

    /// Never change the hash: disks that users have depend on the label, the derivation of the key, the margin and the tweak.
    #[test]
    fn the_format_is_unchanged() {
        let mut device = new_disk();
        unlock(&mut device, "key").unwrap();
        let label = Label::find(&mut device).unwrap();
        label
            .blocks(&mut device, &label.cipher(&Secret("key".into())).0)
            .write(0, &[1; 2 * BLOCK])
            .unwrap();
        assert_eq!(
            blake3::hash(&contents(&mut device)[..MARGIN as usize + 2 * BLOCK]).to_string(),
            "4de279cca06f57129a8a3cc954282faa5171be74ac6f2230a0362b258828b5f4"
        );
    }
}
