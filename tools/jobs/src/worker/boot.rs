//! Finds out whether a disk can be booted without a BIOS.

use std::path::Path;

use anyhow::Result;

use crate::volume_io::Client;

/// The beginning of a disk, where its partition table is, bytes.
const HEAD_BYTES: usize = 64 << 10;
const SECTOR: usize = 512;
/// The type of an EFI system partition in an MBR, and in a GPT.
const MBR_EFI: u8 = 0xef;
const GPT_EFI: [u8; 16] = *b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b";

/// Whether the volume at a socket has boot code in its first sector, and no EFI system partition.
pub fn needs_bios(volume: &Path) -> Result<bool> {
    let mut client = Client::connect(volume, 1, HEAD_BYTES)?;
    let len = client.capacity().min(HEAD_BYTES as u64) as usize;
    client.read(0, 0, len, 0);
    client.finish(1)?;
    Ok(is_for_bios(client.memory(0, len)))
}

fn is_for_bios(head: &[u8]) -> bool {
    let Some((mbr, rest)) = head.split_at_checked(SECTOR) else {
        return false;
    };
    // The entries of a GPT have a multiple of 128 bytes, and begin with their type.
    let has_efi = mbr[446..510].chunks(16).any(|entry| entry[4] == MBR_EFI)
        || rest.starts_with(b"EFI PART") && rest.chunks(128).any(|entry| entry.starts_with(&GPT_EFI));
    mbr.ends_with(&[0x55, 0xaa]) && mbr[..440] != [0; 440] && !has_efi
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_sector_without_an_efi_partition_needs_a_bios() {
        let mut head = vec![0; HEAD_BYTES];
        assert!(!is_for_bios(&head), "an empty disk");
        head[510..520].copy_from_slice(b"\x55\xaaEFI PART");
        assert!(!is_for_bios(&head), "a disk for data");
        head[0] = 0xeb;
        assert!(is_for_bios(&head));
        head[446 + 16 + 4] = MBR_EFI;
        assert!(!is_for_bios(&head));
        head[446 + 16 + 4] = 0;
        // Debian's cloud images have it as partition 15.
        head[1024 + 14 * 128..][..16].copy_from_slice(&GPT_EFI);
        assert!(!is_for_bios(&head));
    }
}
