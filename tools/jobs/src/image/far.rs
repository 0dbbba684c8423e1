//! Reads a volume through the API, for an export on a machine that is no node.

use anyhow::{Context, Result, ensure};
use unibody_client::Target;
use unibody_client::tasks::PIECE_BYTES;

use super::copy::{Exportable, Take};
use crate::allocation::Allocation;
use crate::caller::Caller;
use crate::snapshot_reader::Reader;

/// Nobody uses a clone between two requests, so it must not expire before the end of an export at this rate, bytes a second.
const RATE_MIN: u64 = 1 << 20;
const SECONDS_MIN: u64 = 3600;
const SECONDS_MAX: u64 = 7 * 86_400;

/// A volume that nobody uses, or a snapshot.
pub(super) struct Far<'a> {
    target: &'a Target,
    name: String,
    size: u64,
    _clone: Option<Reader<'a>>,
}

impl<'a> Far<'a> {
    pub(super) fn open(
        target: &'a Target,
        name: &str,
        snapshot: Option<&str>,
        caller: &'a Caller,
    ) -> Result<Self> {
        let size = |name: &str| {
            anyhow::Ok(
                target
                    .volume(name)?
                    .with_context(|| format!("there is no volume {name}"))?
                    .size,
            )
        };
        let clone = |snapshot| {
            caller.needs_cleanup();
            let seconds = (SECONDS_MIN + size(name)? / RATE_MIN).min(SECONDS_MAX);
            Reader::unserved(target, name, snapshot, seconds as u32, caller)
        };
        let clone = snapshot.map(clone).transpose()?;
        let name = clone.as_ref().map_or(name, Reader::name).to_owned();
        Ok(Far {
            target,
            size: size(&name)?,
            name,
            _clone: clone,
        })
    }
}

impl Exportable for Far<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    fn export(&mut self, caller: &Caller, allocation: &Allocation, take: Take<'_>) -> Result<()> {
        let mut at = 0;
        while at < self.size {
            caller.check()?;
            let (has_data, mut len) = allocation.run(at, self.size);
            if has_data {
                len = len.min(PIECE_BYTES as u64);
                let piece = self.target.cluster()?.read_volume(&self.name, at, len as usize)?;
                ensure!(
                    piece.len() as u64 == len,
                    "the node has sent only a part of {}: try again",
                    self.name
                );
                take(at, &piece)?;
            }
            at += len;
        }
        Ok(())
    }
}
