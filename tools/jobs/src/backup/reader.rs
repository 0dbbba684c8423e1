//! Reads the disks of a backup at any offset, without restoring them. It takes no lock, so a prune can make a read fail.

use anyhow::{Result, bail};
use unibody_client::Target;
use unibody_client::guest_files::FileSource;
use unibody_vmm_adapter::VmSpec;

use super::access::Access;
use super::choose::Choice;
use super::manifest::{DEFINITION, Disk, Manifest, PIECE};
use super::repository::{Files, Index, Repository};
use super::tracking;
use crate::caller::Caller;

pub(crate) struct BackupReader {
    index: Index,
    files: Files,
    /// In the order in which the guest had them.
    disks: Vec<Disk>,
    _repository: Repository,
}

impl BackupReader {
    pub(crate) fn open(
        source: &FileSource,
        access: &Access,
        target: &Target,
        caller: &Caller,
    ) -> Result<Self> {
        let choice = Choice::parse(&format!("{}@{}", source.name, source.at), source.volume)?;
        let repository = access.open(target, caller)?;
        let site = tracking::site_if_any(target);
        let (catalog, index) = (
            tracking::catalog(&repository, &site, &source.name)?,
            repository.index()?,
        );
        let files = index.files(catalog.backup(choice.last(&catalog, &site)?))?;
        let Manifest {
            mut disks,
            definition,
            ..
        } = Manifest::read(&index, &files)?;
        if definition.is_some() {
            let spec = VmSpec::parse_unplaced(&String::from_utf8(index.read(&files, DEFINITION)?)?)?;
            disks = spec
                .volumes
                .iter()
                .filter_map(|volume| disks.iter().find(|disk| disk.name == volume.name))
                .cloned()
                .collect();
        }
        Ok(BackupReader {
            index,
            files,
            disks,
            _repository: repository,
        })
    }

    pub(crate) fn sizes(&self) -> impl Iterator<Item = u64> {
        self.disks.iter().map(|disk| disk.size)
    }

    /// Reads a range within the disk with this index into a buffer of zeros.
    pub(crate) fn read(&self, disk: usize, mut at: u64, mut to: &mut [u8]) -> Result<()> {
        let disk = &self.disks[disk];
        let next = disk.lost.get(disk.lost.partition_point(|lost| lost.end <= at));
        if let Some(lost) = next.filter(|lost| lost.start < at + to.len() as u64) {
            bail!(
                "the backup lacks byte {} of volume {}, which could not be read: choose a complete one from `unibody backup list`",
                lost.start,
                disk.name
            );
        }
        while !to.is_empty() {
            let mut len = to.len().min((PIECE - at % PIECE) as usize);
            if disk.pieces.binary_search(&(at / PIECE)).is_ok() {
                let bytes =
                    self.index
                        .read_from(&self.files, &disk.path(at / PIECE), (at % PIECE) as usize)?;
                len = len.min(bytes.len());
                to[..len].copy_from_slice(&bytes[..len]);
            }
            (at, to) = (at + len as u64, &mut to[len..]);
        }
        Ok(())
    }
}
