//! Checks files against the manifest (`.mf`) of an OVF package.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Result, anyhow, bail, ensure};
use sha2::digest::DynDigest;

use super::fill;
use crate::caller::Caller;

/// Most bytes of a manifest outside an archive. A file takes about 200.
const BYTES_MAX: u64 = 4 << 20;

/// The files and checksums in lines such as `SHA256(disk.vmdk)= 3fa9…`.
pub(super) fn entries(manifest: &str) -> impl DoubleEndedIterator<Item = (&str, &str)> {
    manifest.split(['\n', '\r']).filter_map(|line| {
        let (left, sum) = line.rsplit_once('=')?;
        let path = left.split_once('(')?.1.trim_end().strip_suffix(')')?;
        Some((path.rsplit('/').next()?, sum.trim()))
    })
}

/// The text of a manifest or a description, as far as it can be read.
pub(super) fn decode(bytes: &[u8]) -> String {
    unibody_client::text::decode(bytes.to_vec())
        .unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned())
}

/// Compares the bytes that `feed` gives to a digest with an entry.
pub(super) fn check(
    (name, sum): (&str, &str),
    feed: impl FnOnce(&mut dyn DynDigest) -> Result<()>,
) -> Result<()> {
    let shown = name.escape_debug();
    let mut digest: Box<dyn DynDigest> = match sum.len() {
        40 => Box::<sha1::Sha1>::default(),
        64 => Box::<sha2::Sha256>::default(),
        128 => Box::<sha2::Sha512>::default(),
        _ => bail!("its manifest has an unknown kind of checksum for {shown}"),
    };
    feed(&mut *digest)?;
    let found = String::from_iter(digest.finalize().iter().map(|byte| format!("{byte:02x}")));
    ensure!(
        found.eq_ignore_ascii_case(sum),
        "{shown} does not match the checksum in its manifest"
    );
    Ok(())
}

/// Checks a disk against the manifest beside an `.ovf`, if there is one and it lists the disk.
pub(crate) fn check_beside(ovf: &Path, disk: &Path, caller: &Caller) -> Result<()> {
    let names = ["mf", "MF"].map(|ending| ovf.with_extension(ending));
    let Some(manifest) = names
        .iter()
        .find(|path| path.symlink_metadata().is_ok_and(|meta| meta.is_file()))
    else {
        return Ok(());
    };
    let compare = || {
        let mut bytes = Vec::new();
        let length = File::open(manifest)?
            .take(BYTES_MAX + 1)
            .read_to_end(&mut bytes)?;
        ensure!(
            length as u64 <= BYTES_MAX,
            "the manifest has more than {} MiB",
            BYTES_MAX >> 20
        );
        let text = decode(&bytes);
        let is_disk = |name: &str| disk.file_name() == Some(name.as_ref());
        let Some(entry) =
            entries(&text).rfind(|(name, _)| is_disk(name) || is_disk(&name.replace("%20", " ")))
        else {
            return Ok(());
        };
        check(entry, |digest| {
            let (mut file, mut piece) = (File::open(disk)?, vec![0; 1 << 20]);
            while let got @ 1.. = fill(&mut file, &mut piece)? {
                caller.check()?;
                digest.update(&piece[..got]);
            }
            Ok(())
        })
    };
    let outcome = compare();
    caller.check()?;
    outcome.map_err(|why| {
        anyhow!(
            "{why:#}: copy the VM's files again, or remove {} if you have changed a disk",
            manifest.display()
        )
    })
}
