//! Where a task keeps the images of its user: in scratch volumes, and never on the system disk of its node.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use unibody_client::api::NewVolume;
use unibody_client::room::Room;
use unibody_client::{Serving, Target};
use unibody_state::{ANY_CLASS, FULL_PERCENT, scratch_volume};

use super::bytes::Bytes;
use super::copy::{RANGE_MAX, SECTOR, read_range, write_range};
use super::url::Guard;
use crate::caller::Caller;
use crate::nbd::{self, Offer};
use crate::volume_io::{Client, TAKE, TIMEOUT, zeros};

/// The size of a new scratch volume. It doubles whenever it is full.
const FIRST_SIZE: u64 = 64 << 20;
/// An image may be so many times as large as all disks. Zeros take no space, but their chunks fill the tables of disks.
const THIN: u64 = 16;
/// Most bytes between two looks at the disks. Guests fill them too.
const UNCHECKED_MAX: u64 = 1 << 30;

/// The scratch volumes of a task, and the rule for its URLs.
pub(crate) struct Quarantine {
    target: Target,
    caller: Caller,
    /// The volume with the uploads.
    name: String,
    uploads: RefCell<Option<Arc<Scratch>>>,
    spools: Cell<u32>,
    /// An admin's task has none.
    pub(super) guard: Option<Guard>,
}

/// A volume serves one connection, so all of its parts share that.
struct Scratch {
    // The connection ends before the volume is deleted.
    volume: Mutex<Client>,
    _temporary: Option<Temporary>,
}

/// Deletes a volume when dropped, so that its space is free before the task ends.
struct Temporary(Target, String);

impl Drop for Temporary {
    fn drop(&mut self) {
        // If this fails, the volume is deleted when the task ends.
        self.0.delete_volume(&self.1, false).ok();
    }
}

/// Connects to a volume once this node serves it with at least this size. Its last user may just have left.
fn connect(target: &Target, name: &str, size: u64, caller: &Caller) -> Result<Client> {
    let attempt = || {
        let volume = Client::connect(&target.socket_to_fill(name)?, TAKE, nbd::DATA_MAX as usize)?;
        ensure!(
            volume.capacity() >= size,
            "volume {name} is too small: see `unibody status`"
        );
        Ok(volume)
    };
    let end = Instant::now() + TIMEOUT;
    loop {
        caller.check()?;
        match attempt() {
            Err(_) if Instant::now() < end => std::thread::sleep(Duration::from_millis(100)),
            outcome => return outcome,
        }
    }
}

impl Quarantine {
    /// `import_hosts` are those of an operator.
    pub(crate) fn new(
        target: &Target,
        task: &str,
        import_hosts: Option<&[String]>,
        caller: &Caller,
    ) -> Result<Self> {
        let guard = |hosts| anyhow::Ok(Guard::new(hosts, &target.cluster()?.status()?));
        Ok(Quarantine {
            target: target.clone(),
            caller: caller.clone(),
            name: scratch_volume(task),
            uploads: RefCell::default(),
            spools: Cell::new(0),
            guard: import_hosts.map(guard).transpose()?,
        })
    }

    /// One of the uploaded files.
    pub(super) fn upload(&self, offset: u64, size: u64) -> Result<Part> {
        let scratch = match self.uploads.take() {
            Some(scratch) => scratch,
            None => Arc::new(Scratch {
                volume: Mutex::new(connect(&self.target, &self.name, 0, &self.caller)?),
                _temporary: None,
            }),
        };
        self.uploads.replace(Some(Arc::clone(&scratch)));
        Ok(Part {
            scratch,
            offset,
            size,
        })
    }

    /// Creates another scratch volume.
    pub(super) fn spool(&self) -> Result<Growing> {
        self.spools.set(self.spools.get() + 1);
        let (target, name) = (&self.target, format!("{}.{}", self.name, self.spools.get()));
        let status = target.cluster()?.status()?;
        let (near, room) = (Some(status.node), Room::of_cluster(status.disks));
        let create = |copies| {
            let mut new = NewVolume {
                near: near.clone(),
                ..NewVolume::new(&name, FIRST_SIZE, copies)
            };
            new.layout.class = room.scratch_class(copies, 1);
            target
                .create_volume(&new, &Serving::default())
                .map(|_| new.layout.class)
        };
        // With one copy the cluster would report that it survives no failure. But it may have only one disk.
        let class = create(2)
            .or_else(|_| create(1))
            .context("no scratch volume for the image can be created")?;
        Ok(Growing {
            volume: None,
            class: class.filter(|class| class != ANY_CLASS),
            temporary: Temporary(target.clone(), name),
            caller: self.caller.clone(),
            pending: Vec::new(),
            written: 0,
            room: 0,
        })
    }
}

/// A file in a scratch volume.
#[derive(Clone)]
pub(super) struct Part {
    scratch: Arc<Scratch>,
    offset: u64,
    size: u64,
}

impl Part {
    fn volume(&self) -> MutexGuard<'_, Client> {
        self.scratch.volume.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves it read-only to one client of NBD, until that hangs up.
    pub(super) fn serve(&self, client: &UnixStream, caller: &Caller) -> Result<()> {
        // Only CD-ROMs follow the first file, and they are raw.
        ensure!(
            self.offset == 0,
            "only the first file of an upload can be converted"
        );
        let offer = Offer::read_only(self.size.next_multiple_of(SECTOR as u64));
        nbd::serve(client, &mut self.volume(), &offer, caller)
    }
}

impl Bytes for Part {
    fn read_some(&self, to: &mut [u8], at: u64) -> io::Result<usize> {
        let len = self
            .size
            .saturating_sub(at)
            .min(to.len().min(RANGE_MAX - SECTOR) as u64) as usize;
        if len > 0 {
            let (at, mut volume) = (self.offset + at, self.volume());
            let before = at as usize % SECTOR;
            let sectors = read_range(
                &mut volume,
                at - before as u64,
                (before + len).next_multiple_of(SECTOR),
            );
            to[..len].copy_from_slice(&sectors.map_err(io::Error::other)?[before..before + len]);
        }
        Ok(len)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.size)
    }
}

/// A scratch volume that is being written.
pub(super) struct Growing {
    volume: Option<Client>,
    temporary: Temporary,
    /// The class of its disks, if it has one.
    class: Option<String>,
    caller: Caller,
    /// What follows the bytes that are written.
    pending: Vec<u8>,
    written: u64,
    /// So many bytes may be written before the next look at the disks.
    room: u64,
}

impl Growing {
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.pending.extend_from_slice(bytes);
        while self.pending.len() >= RANGE_MAX {
            self.volume = Some(self.write(RANGE_MAX)?);
        }
        self.caller
            .progress("fetch", self.written + self.pending.len() as u64, 0);
        Ok(())
    }

    pub(super) fn end(mut self) -> Result<Part> {
        let size = self.written + self.pending.len() as u64;
        self.pending
            .resize(self.pending.len().next_multiple_of(SECTOR), 0);
        let mut volume = self.write(self.pending.len())?;
        volume.flush(0);
        volume.finish(1)?;
        let scratch = Arc::new(Scratch {
            volume: Mutex::new(volume),
            _temporary: Some(self.temporary),
        });
        Ok(Part {
            scratch,
            offset: 0,
            size,
        })
    }

    /// Writes so many pending bytes. Returns the connection, which is a new one if the volume has grown.
    fn write(&mut self, len: usize) -> Result<Client> {
        let (Temporary(target, name), end) = (&self.temporary, self.written + len as u64);
        if !zeros(&self.pending[..len]) {
            if self.room < len as u64 {
                self.room = room(target, self.class.as_deref())?;
            }
            self.room = self.room.saturating_sub(len as u64);
        }
        let mut volume = match self.volume.take().filter(|volume| end <= volume.capacity()) {
            Some(volume) => volume,
            None => {
                if end > FIRST_SIZE {
                    let disks = target.cluster()?.status()?.space.disks;
                    ensure!(
                        end / THIN <= disks,
                        "the image is over {THIN} times as large as all disks: check that it is the right file"
                    );
                    let grown = target.resize_volume(name, end.next_power_of_two());
                    grown.context("the scratch volume for the image can not grow")?;
                }
                connect(target, name, end, &self.caller)?
            }
        };
        write_range(&mut volume, self.written, &self.pending[..len])
            .map_err(|error| crate::space::explain(target, name, error))?;
        self.pending.drain(..len);
        self.written = end;
        Ok(volume)
    }
}

/// The bytes that each disk of a class can take before it is too full.
fn room(target: &Target, class: Option<&str>) -> Result<u64> {
    let mut least = UNCHECKED_MAX;
    for found in target.cluster()?.status()?.disks {
        let Some(free) = found
            .disk
            .free
            .filter(|_| !found.leaving && found.disk.state == "online")
            .filter(|_| class.is_none_or(|class| class == found.disk.class))
        else {
            continue;
        };
        least = least.min(free.saturating_sub(found.disk.capacity / 100 * (100 - FULL_PERCENT)));
        if least == 0 {
            bail!(
                "there is no room to unpack the image, because disk {} of node {} is {FULL_PERCENT} % full: add a disk, or delete volumes or snapshots",
                found.disk.name,
                found.node
            );
        }
    }
    Ok(least)
}
