//! The files of this machine that a task gets.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};
use unibody_client::Client;
use unibody_client::tasks::{PIECE_BYTES, Source, Upload};

use crate::caller::Caller;
use crate::image::{Format, is_url, open_outgoing};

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
