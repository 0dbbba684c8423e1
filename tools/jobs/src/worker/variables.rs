//! Copies the UEFI variables or the TPM's state of a VM between a local file and a volume. Both are called variables here.
//!
//! The volume has two slots of 2 MiB. A slot holds one record: magic (8 bytes), CRC-32C of the rest (4), length of the
//! variables (4), sequence number (8), run (8), variables. Numbers are little-endian.
//!
//! Invariants:
//!
//! * A record never overwrites the newest valid one, so an interrupted write loses only itself.
//! * Each start of the VM writes a record with a new random `run`. A VM process of an earlier run saves nothing.
//! * A local file counts only if the volume was not restored since its run. A snapshot from that run has the same `run`.

use std::fs;
use std::io::{ErrorKind, Read};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{Mode, OFlags};
use unibody_client::variables::{Job, Kind, NO_RUN, Step, VOLUME_BYTES};
use unibody_dataplane::checksum::crc32c;
use unibody_dataplane::ids::BLOCK;

use crate::volume_io::Client;

const SLOT_BYTES: usize = VOLUME_BYTES / 2;

fn magic(kind: Kind) -> &'static [u8; 8] {
    match kind {
        Kind::Uefi => b"UBUEFI01",
        Kind::Secure => b"UBUEFIS1",
        Kind::Tpm => b"UBTPM201",
    }
}

struct Record {
    kind: Kind,
    sequence: u64,
    run: u64,
    /// Empty until the VM has run.
    variables: Vec<u8>,
}

impl Record {
    fn encode(&self) -> Vec<u8> {
        let length = (self.variables.len() as u32).to_le_bytes();
        let body = [
            &length[..],
            &self.sequence.to_le_bytes(),
            &self.run.to_le_bytes(),
            &self.variables,
        ]
        .concat();
        let mut bytes = [&magic(self.kind)[..], &crc32c(&body).to_le_bytes(), &body].concat();
        bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        bytes
    }

    fn decode(slot: &[u8]) -> Option<Self> {
        let kind = [Kind::Uefi, Kind::Secure, Kind::Tpm]
            .into_iter()
            .find(|kind| slot.starts_with(magic(*kind)))?;
        let (checksum, body) = slot.strip_prefix(magic(kind))?.split_first_chunk()?;
        let (length, rest) = body.split_first_chunk()?;
        let (sequence, rest) = rest.split_first_chunk()?;
        let (run, rest) = rest.split_first_chunk()?;
        let (variables, unused) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        (crc32c(&body[..body.len() - unused.len()]) == u32::from_le_bytes(*checksum)).then(|| Record {
            kind,
            sequence: u64::from_le_bytes(*sequence),
            run: u64::from_le_bytes(*run),
            variables: variables.to_vec(),
        })
    }
}

/// Carries out a job. Returns false if nothing was saved, because the volume belongs to another run by now.
pub(super) fn run(job: &Job) -> Result<bool> {
    let mut client = Client::connect(&job.volume, 2, VOLUME_BYTES)?;
    ensure!(
        client.capacity() >= VOLUME_BYTES as u64,
        "the volume is too small: resize it to {}M",
        VOLUME_BYTES >> 20
    );
    for at in [0, SLOT_BYTES] {
        client.read(at as u64, at, SLOT_BYTES, 0);
    }
    client.finish(2)?;
    let content = client.memory(0, VOLUME_BYTES).to_vec();
    // An earlier worker may have ended between its write and its flush.
    client.flush(0);
    client.finish(1)?;
    copy(job, &content, |at, bytes| {
        client.memory(0, bytes.len()).copy_from_slice(bytes);
        client.write(at as u64, 0, bytes.len(), 0);
        client.finish(1)?;
        client.flush(0);
        client.finish(1)
    })
}

/// Carries out a job on a volume with this `content`. `write` changes the volume durably.
fn copy(job: &Job, content: &[u8], mut write: impl FnMut(usize, &[u8]) -> Result<()>) -> Result<bool> {
    let mut store = |record: &Record| {
        let bytes = record.encode();
        ensure!(
            bytes.len() <= SLOT_BYTES,
            "the firmware's variables are too large: install the package ovmf"
        );
        write((record.sequence % 2) as usize * SLOT_BYTES, &bytes)
    };
    let records = content
        .chunks(SLOT_BYTES)
        .filter_map(Record::decode)
        .filter(|record| (record.kind == Kind::Tpm) == (job.kind == Kind::Tpm));
    let newest = match records.max_by_key(|record| record.sequence) {
        Some(newest) => newest,
        // The start wrote a record, so this is another volume that has got the same name.
        None if matches!(job.step, Step::Save) => return Ok(false),
        None if content.iter().all(|byte| *byte == 0) => {
            // This record is one block, so it is written completely or not at all.
            let first = Record {
                kind: job.kind,
                sequence: 0,
                run: NO_RUN,
                variables: Vec::new(),
            };
            store(&first)?;
            first
        }
        None => bail!("the volume holds other data: name a new, empty volume in the definition"),
    };
    let kind = if newest.variables.is_empty() && !matches!(job.step, Step::Save) {
        job.kind
    } else {
        newest.kind
    };
    ensure!(
        job.kind != Kind::Secure || kind == Kind::Secure,
        "they were created without the keys for Secure Boot, which would enforce nothing: name a new volume of 4M in `boot.variables`, or remove `secure`"
    );
    let variables = match job.step {
        Step::Save if newest.run != job.run => return Ok(false),
        Step::Save => match read(&job.file)? {
            Some(variables) if variables != newest.variables => variables,
            _ => return Ok(true),
        },
        // If the VM ran here last, it may have changed the file while the node was down.
        Step::Restore { file_run } => match (file_run == Some(newest.run) && kind == newest.kind)
            .then(|| read(&job.file))
            .transpose()?
        {
            Some(Some(variables)) => variables,
            _ => {
                replace(&job.file, &newest.variables)
                    .with_context(|| format!("{} can not be written", job.file.display()))?;
                newest.variables
            }
        },
    };
    store(&Record {
        kind,
        sequence: newest.sequence.wrapping_add(1),
        run: job.run,
        variables,
    })
    .map(|()| true)
}

/// Reads a file that a confined process may have replaced by anything.
fn read_once(file: &Path) -> std::io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let (file, mut content) = (
        fs::File::from(rustix::fs::open(file, flags, Mode::empty())?),
        Vec::new(),
    );
    let meta = file.metadata()?;
    match meta.is_file() && file.take(SLOT_BYTES as u64).read_to_end(&mut content)? > 0 {
        true => Ok(content),
        false => Err(std::io::Error::other("it is empty, or not a regular file")),
    }
}

/// The content of the file at one moment. The firmware recovers from such a state as from a power loss.
fn read(file: &Path) -> Result<Option<Vec<u8>>> {
    const ATTEMPTS: u32 = 100;
    let mut last = None;
    for _ in 0..ATTEMPTS {
        let content = match read_once(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => Some(other.with_context(|| format!("{} can not be read", file.display()))?),
        };
        if content == last {
            return Ok(content);
        }
        last = content;
    }
    bail!("the guest keeps changing them")
}

/// Replaces the file atomically. Without variables it is removed, so that the start creates it from the firmware's template.
fn replace(file: &Path, variables: &[u8]) -> std::io::Result<()> {
    if variables.is_empty() {
        return if file.exists() {
            fs::remove_file(file)
        } else {
            Ok(())
        };
    }
    let new = file.with_extension("new");
    fs::write(&new, variables)?;
    fs::rename(new, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTORE: Step = Step::Restore { file_run: None };

    /// Carries out a job on a volume in memory. Only those blocks of a write arrive whose bit is set in `blocks`.
    fn apply(volume: &mut [u8], file: &Path, run: u64, step: Step, blocks: u8) -> Result<bool> {
        apply_as(Kind::Uefi, volume, file, run, step, blocks)
    }

    fn apply_as(
        kind: Kind,
        volume: &mut [u8],
        file: &Path,
        run: u64,
        step: Step,
        blocks: u8,
    ) -> Result<bool> {
        let job = Job {
            volume: "".into(),
            file: file.into(),
            kind,
            run,
            step,
        };
        let content = volume.to_vec();
        copy(&job, &content, |at, bytes| {
            for (index, block) in bytes.chunks(BLOCK).enumerate() {
                if blocks >> index & 1 == 1 {
                    volume[at + index * BLOCK..][..BLOCK].copy_from_slice(block);
                }
            }
            Ok(())
        })
    }

    #[test]
    fn an_interrupted_save_keeps_the_former_variables() {
        let dir = tempfile::tempdir().unwrap();
        let (here, there) = (dir.path().join("a"), dir.path().join("b"));
        let mut volume = vec![0; VOLUME_BYTES];
        fs::write(&here, "of a deleted VM").unwrap();
        apply(&mut volume, &here, 1, RESTORE, !0).unwrap();
        assert!(!here.exists());
        for old in [1, 2] {
            fs::write(&here, [old; 2 * BLOCK]).unwrap();
            apply(&mut volume, &here, 1, Step::Save, !0).unwrap();
            fs::write(&here, [9; 2 * BLOCK]).unwrap();
            for blocks in 0..=0b111 {
                let mut volume = volume.clone();
                apply(&mut volume, &here, 1, Step::Save, blocks).unwrap();
                apply(&mut volume, &there, 2, RESTORE, !0).unwrap();
                let expected = if blocks == 0b111 { 9 } else { old };
                assert!(fs::read(&there).unwrap() == [expected; 2 * BLOCK], "{blocks:b}");
            }
        }
    }

    #[test]
    fn a_local_file_counts_only_if_the_vm_ran_here_last() {
        let dir = tempfile::tempdir().unwrap();
        let (here, there) = (dir.path().join("a"), dir.path().join("b"));
        let mut volume = vec![0; VOLUME_BYTES];
        let mut step = |file: &Path, run, step| {
            apply(&mut volume, file, run, step, !0).unwrap();
            fs::read_to_string(file).unwrap_or_default()
        };
        step(&here, 1, RESTORE);
        fs::write(&here, "unsaved").unwrap();
        assert_eq!(step(&here, 2, Step::Restore { file_run: Some(1) }), "unsaved");
        assert_eq!(step(&there, 3, RESTORE), "unsaved");
        fs::write(&here, "of the replaced process").unwrap();
        step(&here, 2, Step::Save);
        assert_eq!(step(&here, 4, Step::Restore { file_run: Some(2) }), "unsaved");
    }

    #[test]
    fn a_volume_serves_only_its_kind_and_keeps_its_magic() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a");
        for (made, magic, serves) in [
            (Kind::Uefi, "UBUEFI01", [true, false, false]),
            (Kind::Secure, "UBUEFIS1", [true, true, false]),
            (Kind::Tpm, "UBTPM201", [false, false, true]),
        ] {
            let mut volume = vec![0; VOLUME_BYTES];
            apply_as(made, &mut volume, &file, 1, RESTORE, !0).unwrap();
            fs::write(&file, "state").unwrap();
            apply_as(made, &mut volume, &file, 1, Step::Save, !0).unwrap();
            let stored = b"\x05\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0state";
            assert!(volume.starts_with(&[magic.as_bytes(), &crc32c(stored).to_le_bytes(), stored].concat()));
            assert_eq!(
                [Kind::Uefi, Kind::Secure, Kind::Tpm].map(|kind| apply_as(
                    kind,
                    &mut volume,
                    &file,
                    2,
                    RESTORE,
                    !0
                )
                .is_ok()),
                serves
            );
        }
    }

    #[test]
    fn a_link_or_an_empty_file_is_not_saved() {
        let dir = tempfile::tempdir().unwrap();
        let [link, empty, secret] = ["a", "b", "c"].map(|name| dir.path().join(name));
        let mut volume = vec![0; VOLUME_BYTES];
        apply(&mut volume, &link, 1, RESTORE, !0).unwrap();
        fs::write(&secret, "of the node")
            .and_then(|()| fs::write(&empty, ""))
            .unwrap();
        std::os::unix::fs::symlink(secret, &link).unwrap();
        assert!(
            [link, empty]
                .iter()
                .all(|file| apply(&mut volume, file, 1, Step::Save, !0).is_err())
        );
    }

    #[test]
    fn a_save_does_not_write_to_a_new_volume_of_the_same_name() {
        let mut volume = vec![0; VOLUME_BYTES];
        apply(&mut volume, Path::new("/nonexistent"), 1, Step::Save, !0).unwrap();
        assert!(volume.iter().all(|byte| *byte == 0));
    }

    #[test]
    fn a_volume_with_other_data_is_not_overwritten() {
        let mut volume = vec![0; VOLUME_BYTES];
        volume[32769] = b'C';
        let before = volume.clone();
        let error = apply(&mut volume, Path::new("/nonexistent"), 1, RESTORE, !0).unwrap_err();
        assert!(error.to_string().contains("other data") && volume == before);
    }
}
