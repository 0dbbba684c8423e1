//! Finds out from the beginning of an upload whether its task would refuse it.

use std::io::Read;

use anyhow::{Result, bail, ensure};
use unibody_client::tasks::Upload;
use unibody_client::tasks::runner::HEAD_BYTES;
use unibody_client::text::size;

use super::children::Children;
use super::content;
use super::format::Format;
use super::input::{SEVERAL_FILES, plain_name, split_choice};
use super::ova;
use super::reading::Reading;
use crate::caller::Caller;

/// Refuses a volume that is smaller than the disk in an image.
pub(super) fn check_fits(name: &str, disk: u64, volume: Option<u64>) -> Result<()> {
    match volume {
        Some(volume) if volume < disk => bail!(
            "the disk in {name} has {}: it does not fit into {}",
            size(disk),
            size(volume)
        ),
        _ => Ok(()),
    }
}

pub(super) fn check_is_ova(name: &str, head: &[u8]) -> Result<()> {
    ensure!(
        !head.starts_with(b"VMA\0"),
        "{name} is a backup of Proxmox: unpack it with `vma extract`, and import its qemu-server.conf on a node"
    );
    let is_tar = head.get(257..262) == Some(b"ustar");
    if let Some(what) = content::other(head).filter(|what| !is_tar && !what.starts_with("XML")) {
        bail!("{name} is not an OVA, but {what}");
    }
    ensure!(
        is_tar,
        "{name} is not an OVA. A VM is imported from an .ova, .ovf, .vmx or .conf file; for a single disk use `unibody vm create`"
    );
    Ok(())
}

/// The name and the beginning of a file once it is unpacked. `None` if too little of it is there.
fn unpack(file: &str, head: &[u8]) -> Result<Option<(String, Vec<u8>)>> {
    let (name, Some(program)) = plain_name(file, false) else {
        return Ok(Some((file.to_owned(), head.to_vec())));
    };
    let plain = Children::default().unpack(program, head.to_vec(), HEAD_BYTES)?;
    Ok((plain.len() >= super::whole::HEAD).then_some((name, plain)))
}

fn description_in(head: &[u8]) -> Option<Vec<u8>> {
    let (mut archive, mut bytes) = (tar::Archive::new(head), Vec::new());
    let is_ovf = |path: &[u8]| {
        path.to_ascii_lowercase().ends_with(b".ovf") && !path.windows(2).any(|pair| pair == b"._")
    };
    let mut entry = archive
        .entries()
        .ok()?
        .map_while(Result::ok)
        .find(|entry| is_ovf(&entry.path_bytes()))?;
    (entry.read_to_end(&mut bytes).ok()? as u64 == entry.size()).then_some(bytes)
}

/// The first VMDK of an archive, as far as its beginning has it.
fn vmdk_in(head: &[u8]) -> Option<(String, &[u8])> {
    let mut archive = tar::Archive::new(head);
    let disk = archive
        .entries()
        .ok()?
        .map_while(Result::ok)
        .find(|entry| entry.path_bytes().ends_with(b".vmdk"))?;
    let name = String::from_utf8_lossy(&disk.path_bytes())
        .escape_debug()
        .to_string();
    let bytes = head.get(disk.raw_file_position() as usize..)?;
    Some((name, &bytes[..disk.size().min(bytes.len() as u64) as usize]))
}

/// Refuses an archive whose first disk is encrypted.
fn check_first_disk(head: &[u8], archive: &str) -> Result<()> {
    vmdk_in(head).map_or(Ok(()), |(name, disk)| {
        content::check_vmdk_is_plain(disk, &format!("{name} in {archive}"))
    })
}

/// The description of an OVA, if its beginning has that.
pub(crate) fn description(file: &str, head: &[u8]) -> Result<Option<Vec<u8>>> {
    let Some((name, head)) = unpack(file, head)? else {
        return Ok(None);
    };
    check_is_ova(&name, &head)?;
    check_first_disk(&head, &name).map(|()| description_in(&head))
}

/// The size of the disk according to the header of an image.
fn disk_size(format: Format, head: &[u8]) -> Option<u64> {
    let field = |bytes: &[u8], at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    match format {
        Format::Qcow2 => field(head, 24).map(u64::swap_bytes),
        Format::Vmdk => field(head, 12)?.checked_mul(512),
        Format::Vdi => field(head, 368),
        Format::Vhd if head.starts_with(b"conectix") => field(head, 48).map(u64::swap_bytes),
        Format::Vhdx => content::vhdx_item(&head.to_vec(), 0, &content::VHDX_SIZE),
        Format::Ova => disk_size(
            Format::Vmdk,
            Some(vmdk_in(head)?.1).filter(|disk| disk.starts_with(b"KDMV"))?,
        ),
        _ => None,
    }
}

/// Refuses the upload of a disk for a volume of this size.
pub(crate) fn check(
    upload: &Upload,
    asked: Option<Format>,
    volume: Option<u64>,
    head: &[u8],
    caller: &Caller,
) -> Result<()> {
    let (file, choice) = split_choice(&upload.file, false, asked);
    let Some((name, head)) = unpack(file, head)? else {
        return Ok(());
    };
    let format = content::choose(
        Reading::with(asked),
        Format::of_input(&name),
        &name,
        &head[..head.len().min(content::HEAD)],
        caller,
    )?;
    match format {
        Format::Raw if name == file => {
            check_fits(file, upload.size, volume)?;
            super::whole::check(&head, upload.size, file, caller)?;
        }
        Format::Vmdk if content::is_descriptor(&head) => bail!("{name} {SEVERAL_FILES}"),
        Format::Ova if choice.is_some() => return Ok(()),
        Format::Ova if description_in(&head).is_some_and(|ovf| ova::count_disks(&ovf) > 1) => {
            bail!("{name} has several disks: use `unibody vm import`")
        }
        Format::Ova => check_first_disk(&head, &name)?,
        _ => content::check_head(&head, format, &name)?,
    }
    check_fits(file, disk_size(format, &head).unwrap_or(0), volume)
}
