//! The receipts of standbys: one encrypted file for each site and VM, in a directory that restic ignores.

use anyhow::Result;
use unibody_client::ancestry::{Receipt, id_of};

use super::Repository;
use crate::backup::storage::PARTIAL;

const DIRECTORY: &str = "standbys";

impl Repository {
    /// Replaces the receipt of a standby.
    pub(in crate::backup) fn leave_receipt(&self, receipt: &Receipt) -> Result<()> {
        let name = format!("{}-{}", receipt.subject, id_of(&[&receipt.site]));
        (self.backend.storage).write((DIRECTORY, &name), &self.cipher.seal_json(receipt)?)
    }

    /// The receipts for one subject, or all. One that is damaged, or is just being replaced, is left out.
    pub(in crate::backup) fn receipts(&self, subject: Option<&str>) -> Result<Vec<Receipt>> {
        let (storage, prefix) = (&self.backend.storage, subject.unwrap_or_default());
        let mut files = storage.list(DIRECTORY)?;
        files.retain(|(name, _)| name.starts_with(prefix) && !name.contains(PARTIAL));
        let read = |(name, _): &(String, u64)| {
            let sealed = storage.read((DIRECTORY, name), None).ok()?;
            self.cipher.open_json(&sealed).ok()?
        };
        Ok(files.iter().filter_map(read).collect())
    }
}
