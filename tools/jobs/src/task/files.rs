//! The files of this machine that a task gets.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};
use unibody_client::Client;
use unibody_client::room::Room;
use unibody_client::tasks::{PIECE_BYTES, Source, Upload};
use unibody_client::text::size;
use unibody_state::{ANY_CLASS, FULL_PERCENT};

use crate::caller::Caller;
use crate::image::{Format, data_in, is_url, open_outgoing};
use crate::space::{REMEDY, settled_room};

/// The files of an upload, in its order.
#[derive(Default)]
pub struct Files {
    files: Vec<(File, Upload)>,
    /// What all fingerprints begin with.
    command: Sha256,
}

impl Files {
    /// An upload is resumed only with the same credential, the same files, and the same text `command`, which stands for all
    /// other arguments.
    pub fn new(client: &Client, command: &str) -> Self {
        let command = Sha256::new()
            .chain_update(client.connection().0.bearer())
            .chain_update(command);
        Files {
            files: Vec::new(),
            command,
        }
    }

    /// The source for a URL, a file, a block device, or `-` for the standard input.
    pub fn add(&mut self, from: &str, format: Option<Format>, caller: &Caller) -> Result<Source> {
        if is_url(from) {
            return Ok(Source::Url(from.to_owned()));
        }
        let (file, name, size) = open_outgoing(from, format, caller)?;
        let version = match file.metadata()? {
            found if found.is_file() => format!("{} {} {}", found.ino(), found.ctime(), found.ctime_nsec()),
            // Nothing tells whether a device was written meanwhile.
            _ => crate::now().as_nanos().to_string(),
        };
        let digest = self.command.clone().chain_update(version).finalize();
        let fingerprint = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        let upload = Upload {
            file: name,
            size,
            fingerprint,
        };
        self.files.push((file, upload.clone()));
        Ok(Source::Upload(upload))
    }

    pub(super) fn size(&self) -> u64 {
        self.files.iter().map(|(_, upload)| upload.size).sum()
    }

    /// Refuses an upload that would stop for lack of space.
    pub(super) fn check_room(&self, client: &Client, caller: &Caller) -> Result<()> {
        let free = |room: &Room| room.bytes(ANY_CLASS, room.domains(ANY_CLASS).min(2), FULL_PERCENT);
        if self.files.is_empty() {
            return Ok(());
        }
        let free = free(&settled_room(&client.into(), caller, |room| {
            self.size() <= free(room)
        })?);
        if self.size() > free {
            let data = self
                .files
                .iter()
                .map(|(file, _)| data_in(file, caller))
                .sum::<Result<u64>>()?;
            caller.end_stage();
            ensure!(
                data <= free,
                "there is not enough space: the upload has {} of data, and the disks are {FULL_PERCENT} % full after {}: {REMEDY}",
                size(data),
                size(free)
            );
        }
        Ok(())
    }

    /// The piece of the upload at an offset.
    pub(super) fn piece(&self, mut at: u64) -> Result<Vec<u8>> {
        let mut piece = Vec::new();
        for (file, upload) in &self.files {
            let got = piece.len();
            piece.resize(
                got + upload.size.saturating_sub(at).min((PIECE_BYTES - got) as u64) as usize,
                0,
            );
            let read = file.read_exact_at(&mut piece[got..], at);
            read.with_context(|| format!("{} can not be read to its end", upload.file))?;
            at = at.saturating_sub(upload.size);
        }
        Ok(piece)
    }
}
