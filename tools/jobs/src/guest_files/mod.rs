//! Lists and reads the files inside a backup or a snapshot.
//!
//! libguestfs mounts the file systems in a small VM, so this machine's kernel never parses them. It runs confined, and gets the
//! disks read-only by NBD.
//!
//! * `fish`: runs commands in `guestfish`; `browser`: mounts, lists and reads with these; `gaps`: what cannot be mounted

mod browser;
mod fish;
mod gaps;

use std::os::unix::net::UnixListener;
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
pub use browser::Browser;
use fish::{Fish, Homes};
use unibody_client::Target;
use unibody_client::definition::spec_of;
use unibody_client::guest_files::FileSource;
use unibody_client::snapshots::Kind;

use crate::backup::reader::BackupReader;
use crate::backup::{Access, is_vm};
use crate::caller::Caller;
use crate::snapshot_reader::{self, Reader};
use crate::{image, nbd};

/// The size of a disk, and what reads it into a buffer of zeros.
type Disk<'a> = (u64, Box<dyn FnMut(u64, &mut [u8]) -> Result<()> + Send + 'a>);

fn open_snapshot<'a>(
    FileSource { name, volume, at, .. }: &FileSource,
    target: &'a Target,
    caller: &'a Caller,
) -> Result<Vec<Reader<'a>>> {
    let (kind, mut disks) = match is_vm(target, name, *volume)? {
        true => (
            Kind::Vm,
            Vec::from_iter(
                spec_of(&target.cluster()?.vm(name)?.definition)?
                    .volumes
                    .into_iter()
                    .map(|disk| disk.name),
            ),
        ),
        false => (Kind::Volume, vec![name.clone()]),
    };
    let found = target
        .snapshots(kind, name)?
        .snapshots
        .into_iter()
        .find(|snapshot| snapshot.name == *at);
    let found = found.with_context(|| {
        format!("there is no snapshot {at} of {name}: see `unibody snapshot list {name}`")
    })?;
    disks.retain(|disk| found.volumes.contains(disk));
    disks
        .iter()
        .map(|disk| Reader::open(target, disk, at, caller))
        .collect()
}

/// The warning for a snapshot that is doubtful. [`with_files`] gives it to its caller.
pub fn doubt(source: &FileSource, target: &Target) -> Result<Option<String>> {
    let kind = if source.volume { Kind::Volume } else { Kind::Any };
    match source.repository {
        Some(_) => Ok(None),
        None => snapshot_reader::doubt(target, kind, &source.name, &source.at),
    }
}

fn disk_of(snapshot: &Reader<'_>) -> Result<Disk<'static>> {
    let mut volume = image::connect(snapshot.socket())?;
    let size = volume.capacity();
    let read = move |at: u64, to: &mut [u8]| {
        for (at, part) in (at..)
            .step_by(image::RANGE_MAX)
            .zip(to.chunks_mut(image::RANGE_MAX))
        {
            part.copy_from_slice(image::read_range(&mut volume, at, part.len())?);
        }
        Ok(())
    };
    Ok((size, Box::new(read)))
}

/// Serves the disks to libguestfs while `work` runs.
fn with_disks<T>(
    disks: Vec<Disk<'_>>,
    caller: &Caller,
    work: impl FnOnce(&mut Browser<'_>) -> Result<T>,
) -> Result<T> {
    let (homes, failure) = (Homes::new()?, &OnceLock::new());
    let sockets = Vec::from_iter((0..disks.len()).map(|number| homes.socket(number)));
    let listeners: Vec<_> = sockets.iter().map(UnixListener::bind).collect::<Result<_, _>>()?;
    std::thread::scope(|scope| {
        for (listener, (size, mut read)) in listeners.iter().zip(disks) {
            scope.spawn(move || {
                for client in listener.incoming().map_while(Result::ok) {
                    let read = |at, to: &mut [u8]| {
                        failure.get().is_none()
                            && read(at, to)
                                .map_err(|error| failure.set(format!("{error:#}")))
                                .is_ok()
                    };
                    // libguestfs reports a broken connection.
                    nbd::serve_reads(&client, size, caller, read).ok();
                }
            });
        }
        let outcome = Fish::start(homes, &sockets, failure, caller)
            .and_then(Browser::new)
            .and_then(|mut browser| work(&mut browser));
        listeners
            .iter()
            .for_each(|listener| _ = rustix::net::shutdown(listener, rustix::net::Shutdown::Both));
        outcome
    })
}

/// Opens a snapshot, or a backup in the repository of `access`, and calls `work` with its files.
pub fn with_files<T>(
    source: &FileSource,
    access: &Access,
    target: &Target,
    caller: &Caller,
    work: impl FnOnce(&mut Browser<'_>) -> Result<T>,
) -> Result<T> {
    ensure!(
        crate::is_installed("guestfish"),
        "single files are read by libguestfs: on Debian, run `apt install guestfish libguestfs-xfs` on each node"
    );
    caller.needs_cleanup();
    if source.repository.is_none() {
        let snapshots = open_snapshot(source, target, caller)?;
        return with_disks(
            snapshots.iter().map(disk_of).collect::<Result<_>>()?,
            caller,
            work,
        );
    }
    let backup = &BackupReader::open(source, access, target, caller)?;
    let disks = backup
        .sizes()
        .enumerate()
        .map(|(disk, size)| -> Disk<'_> { (size, Box::new(move |at, to| backup.read(disk, at, to))) });
    with_disks(disks.collect(), caller, work)
}
