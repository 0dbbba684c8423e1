//! The log of changes of a control state since its file was written. Changes are appended, so that the cost of a change
//! depends on its own size and not on that of the state.
//!
//! Each write adds one line, in the same envelope as all documents. A line has the commands, which
//! [`State::apply`](unibody_state::State::apply) applies again at the next start, and the BLAKE3 hash of its
//! predecessor: the state's file or the line before. Lines that follow another version of the file are ignored: either
//! the file already includes them, or it was restored from a backup. Each line is durable before the next one is
//! written. So only the last one can be incomplete, and then its success was never reported. A last line that
//! has its whole length and is damaged may have been durable: it is ignored too, and the operator is told.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use unibody_state::Command;

use crate::durable;
use crate::envelope::{self, Unreadable};

const MAGIC: &str = "unibody changes";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    after: String,
    commands: Vec<Command>,
}

/// The open log of changes.
#[derive(Debug)]
pub(super) struct Changes {
    path: PathBuf,
    file: File,
    /// The length of the valid lines, in bytes.
    len: u64,
    /// The hash of the next line's predecessor.
    last: String,
}

fn hash(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}

impl Changes {
    /// Starts an empty log, after the state's file was written with these bytes.
    pub(super) fn create(path: &Path, state: &[u8]) -> io::Result<Self> {
        // The old lines are removed first, so that new and old lines are never mixed.
        durable::replace(path, b"")?;
        Changes::new(path, hash(state))
    }

    fn new(path: &Path, last: String) -> io::Result<Self> {
        Ok(Changes {
            path: path.to_owned(),
            file: OpenOptions::new().write(true).open(path)?,
            len: 0,
            last,
        })
    }

    /// Reads the changes that follow the state's file, which has the contents `state`.
    ///
    /// # Errors
    /// When the system reports an error, or a line other than the last one is damaged.
    pub(super) fn open(path: &Path, state: &[u8]) -> io::Result<Result<Found, Unreadable>> {
        let mut file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Ok(Found::default())),
            opened => opened?,
        };
        // After a failed flush the page cache may have data that is not on the device.
        durable::drop_pages(&file)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let mut changes = Changes::new(path, hash(state))?;
        let mut commands = Vec::new();
        let mut is_last_damaged = false;
        let mut lines = bytes.split_inclusive(|byte| *byte == b'\n').peekable();
        while let Some(line) = lines.next() {
            let read: Line = match envelope::open(MAGIC, line) {
                _ if !line.ends_with(b"\n") => {
                    // The line may be whole, with another byte in the place of its line break.
                    is_last_damaged = envelope::open::<Line>(MAGIC, &line[..line.len() - 1]).is_ok();
                    break;
                }
                Ok(read) => read,
                Err(Unreadable::Foreign { .. } | Unreadable::Damaged(_)) if lines.peek().is_none() => {
                    is_last_damaged = true;
                    break;
                }
                Err(why) => return Ok(Err(why)),
            };
            if read.after != changes.last {
                break;
            }
            commands.extend(read.commands);
            changes.len += line.len() as u64;
            changes.last = hash(line);
        }
        Ok(Ok(Found {
            is_whole: changes.len == bytes.len() as u64,
            changes: Some(changes),
            commands,
            is_last_damaged,
        }))
    }

    /// Continues the log after its last valid line, or starts one.
    pub(super) fn resume(path: &Path, state: &[u8]) -> io::Result<Self> {
        let Some(changes) = Changes::open(path, state)?.map_err(io::Error::other)?.changes else {
            return Changes::create(path, state);
        };
        changes.file.set_len(changes.len)?;
        changes.file.sync_all().map(|()| changes)
    }

    /// The length of the log, in bytes.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Appends a line with these commands.
    ///
    /// # Errors
    /// When the line is not certainly durable.
    pub(super) fn append(&mut self, format: u32, commands: &[Command]) -> Result<(), AppendError> {
        let line = Line {
            after: self.last.clone(),
            commands: commands.to_vec(),
        };
        let line = envelope::seal(MAGIC, format, &line);
        // An incomplete line is ignored, so after this error the line certainly has no effect.
        self.file
            .write_all_at(&line, self.len)
            .map_err(|error| AppendError {
                error,
                is_certain: true,
            })?;
        self.file.sync_data().map_err(|error| AppendError {
            error,
            is_certain: false,
        })?;
        self.len += line.len() as u64;
        self.last = hash(&line);
        Ok(())
    }

    /// Removes a line that may or may not be durable. Retries until this succeeds.
    pub(super) fn remove_last(&self) {
        let truncate = || {
            let file = OpenOptions::new().write(true).open(&self.path)?;
            file.set_len(self.len)?;
            file.sync_all()
        };
        durable::retry_until_done(truncate);
    }
}

/// The error when a line could not be appended.
pub(super) struct AppendError {
    pub(super) error: io::Error,
    /// The next start will certainly not find the line.
    pub(super) is_certain: bool,
}

/// What was found next to the state's file.
#[derive(Default)]
pub(super) struct Found {
    pub(super) changes: Option<Changes>,
    /// No line was ignored. New lines must not be mixed with ignored ones.
    pub(super) is_whole: bool,
    pub(super) commands: Vec<Command>,
    /// The last line was ignored although it was not cut off.
    pub(super) is_last_damaged: bool,
}
