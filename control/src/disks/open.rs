//! Opens a disk: takes its lock, determines its power cycle, and recovers its store.

use std::path::Path;

use unibody_dataplane::disk::encrypted::EncryptedDisk;
use unibody_dataplane::disk::faulty::{FaultHandle, FaultyDisk};
use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::disk::xts::Xts;
use unibody_dataplane::disk::{BlockIo, Disk, DiskKind, IoError};
use unibody_dataplane::ids::{BootId, DiskUuid, PowerId};
use unibody_dataplane::plane::{DiskIndex, DiskService, DiskUp};
use unibody_dataplane::replica::ChunkRef;
use unibody_dataplane::store::{
    CheckReport, FormatOptions, OpenError as StoreError, OpenOptions as StoreOptions, OpenReport, Position,
    Store, check,
};
use unibody_dataplane::wire::frame::SEALED_MAX;

use super::follow::{Keying, follow};
use super::growth::Growth;
use super::label::Label;
use super::positions::KnownDisks;
use super::write_cache::WriteCache;
use super::{DiskContents, DiskError, file_path};
use crate::ledger::{Ledger, Summary};
use crate::random::random;

/// This machine's power cycle. If a disk has recorded the same one, it has lost nothing since.
pub(crate) fn host_power() -> PowerId {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    // Without this file every opening counts as a loss of power, which is slower but safe.
    u128::from_str_radix(&digits, 16).map_or_else(|_| PowerId(random()), PowerId)
}

/// The power cycle of a disk: the machine's, combined with `salt`, which changes each time the disk may have lost
/// completed writes although the machine kept its power.
pub(crate) fn power(salt: u128) -> PowerId {
    PowerId(host_power().0 ^ salt)
}

/// The cache that holds all extent records of a disk of this size, in bytes that make whole MiB. An extent of 64 KiB has
/// a record of 128 bytes.
pub fn cache_for_all_records(disk_bytes: u64) -> u64 {
    disk_bytes.div_ceil(512).next_multiple_of(1 << 20)
}

/// Verifies a whole disk that no node is using.
///
/// # Errors
/// When the disk cannot be opened.
pub fn check_disk(path: &Path, progress: &mut dyn FnMut(u64, u64)) -> Result<CheckReport, DiskError> {
    let mut disk = OpenDisk::open(&Backend::Path(path.to_path_buf()))?;
    let blocks = disk
        .blocks()
        .ok_or_else(|| DiskError::NotAFile(path.display().to_string()))?;
    if Label::find(blocks).is_some() {
        return Err(DiskError::Locked { name: path.display().to_string(), why: "only a node has its key: `unibody volume verify` reads all copies while the disk is in service".into() });
    }
    Ok(check(blocks, progress))
}

/// A disk ready for its reactor.
pub(crate) struct Opened {
    pub(crate) uuid: DiskUuid,
    pub(crate) boot: BootId,
    pub(crate) power: PowerId,
    pub(crate) bytes: u64,
    /// Free bytes.
    pub(crate) free: u64,
    /// The entries of its chunk table.
    pub(crate) replicas_max: u64,
    /// It keeps data, and had too little free space for a log.
    pub(crate) lacks_log: bool,
    pub(crate) is_encrypted: bool,
    /// Set if it gets no flushes because the kernel says that it has no volatile cache.
    pub(crate) write_cache: Option<WriteCache>,
    pub(crate) growth: Option<Growth>,
    /// The position of its store.
    pub(crate) position: Position,
    pub(crate) kind: DiskKind,
    pub(crate) inline: bool,
    pub(crate) service: DiskService,
    pub(crate) faults: Option<FaultHandle>,
    pub(crate) notices: Vec<String>,
    /// Replicas found on it.
    pub(crate) chunks: Vec<ChunkRef>,
    /// What the disk has recorded about volumes and their owners.
    pub(crate) contents: DiskContents,
    pub(crate) ledger: Summary,
}

impl Opened {
    pub(crate) fn up(&self, index: DiskIndex) -> DiskUp {
        DiskUp {
            index,
            uuid: self.uuid,
            boot: self.boot,
            power: self.power,
            inline: self.inline,
            null: self.kind == DiskKind::Null,
            seeks: false,
        }
    }
}

/// Opens a disk: takes its lock and recovers its store. This may take minutes, so call it on a thread of its own.
/// `known` comes from [`super::positions`].
pub(crate) fn open(
    name: &str,
    spec: &DiskSpec,
    cache_bytes: usize,
    faults: bool,
    known: KnownDisks<'_>,
    keying: Keying<'_>,
) -> Result<Opened, DiskError> {
    let mut disk = OpenDisk::open(&spec.backend)?;
    let info = disk.info().clone();
    let boot = BootId(random());
    if info.kind == DiskKind::Null {
        return Ok(null_disk(info.bytes, boot));
    }
    let memory = info.kind == DiskKind::Memory;
    if !memory {
        follow(name, &mut disk, known, keying.new_disks)?;
    }
    let blocks = disk
        .blocks()
        .ok_or_else(|| DiskError::NotAFile(name.to_owned()))?;
    if memory {
        format_memory(name, blocks)?;
    }
    let unlock = |label: Label, blocks| Ok((label, label.unlock(blocks, keying.masters)?));
    let unlocked = Label::find(blocks)
        .map(|label| unlock(label, &mut *blocks))
        .transpose()
        .map_err(|why| DiskError::Locked {
            name: name.to_owned(),
            why,
        })?;
    let is_encrypted = unlocked.is_some();
    let mut decrypted;
    let blocks = match &unlocked {
        Some((label, xts)) => {
            decrypted = label.blocks(blocks, xts);
            &mut decrypted
        }
        None => blocks,
    };
    let unusable = |uuid, source| DiskError::Store {
        name: name.to_owned(),
        uuid,
        source,
    };
    // The power cycle is written to the disk if a flush fails during recovery, so the salt must be known before.
    let uuid = Store::identify(blocks).map_err(|source| unusable(None, source))?;
    let known = known(uuid).unwrap_or_default();
    // VFIO may switch a device off when its process ends.
    let power = if memory || info.kind == DiskKind::Spdk && info.volatile_cache {
        PowerId(random())
    } else {
        self::power(known.salt)
    };
    let options = StoreOptions {
        boot,
        power,
        cache_bytes,
        recorded: known.recorded,
        accepted: known.accepted,
        min_seals: known.min_seals,
        upgrade: true,
    };
    // Disks of earlier releases have not reserved the space for their journal. Reserving it changes no data.
    let full = Store::reserve(blocks) == Err(StoreError::Io(IoError::NoSpace));
    let (mut store, report): (Store, OpenReport) =
        Store::open(blocks, &options).map_err(|source| unusable(Some(uuid), source))?;
    let ledger = Ledger::read(&store.read_ledger(blocks)).summary();
    if info.kind == DiskKind::File {
        store.set_thin();
    } else {
        // A file is never formatted lazily, and zeros could fill its file system.
        store.erase_in_background();
    }
    if let Some(device) = disk.blocks().filter(|_| is_encrypted) {
        Label::repair(device);
    }
    let growth = file_path(spec).and_then(|path| Growth::of(path, disk.blocks()?));
    let cipher = unlocked.map(|(label, xts)| (xts, label.inner_bytes()));
    let (device, handle) = wrap(name, disk, faults, cipher)?;
    let notices = notices(name, &report, full);
    Ok(Opened {
        chunks: store.chunks().collect(),
        contents: DiskContents::read(&store),
        ledger,
        uuid: store.uuid(),
        boot,
        power: store.power(),
        bytes: store.stats().capacity_bytes,
        free: store.stats().free_bytes,
        replicas_max: report.replicas_max,
        is_encrypted,
        lacks_log: !report.has_log,
        write_cache: match &spec.backend {
            Backend::Path(path) if info.kind == DiskKind::BlockDevice && info.is_write_through() => {
                Some(WriteCache::of(path))
            }
            _ => None,
        },
        growth,
        position: store.position(),
        kind: info.kind,
        inline: memory && !faults,
        service: DiskService::Store(Box::new(store), device),
        faults: handle,
        notices,
    })
}

/// The device for a reactor, with injected faults if they are asked for, and with a cipher over so many bytes.
fn wrap(
    name: &str,
    disk: OpenDisk,
    faults: bool,
    cipher: Option<(Xts, u64)>,
) -> Result<(Box<dyn Disk>, Option<FaultHandle>), DiskError> {
    let no_memory = |source| DiskError::System {
        doing: "allocating memory for",
        name: name.to_owned(),
        source,
    };
    let device = disk.into_disk(true).map_err(no_memory)?;
    let (device, handle): (Box<dyn Disk>, _) = if faults {
        let (device, handle) = FaultyDisk::new(device);
        (Box::new(device), Some(handle))
    } else {
        (device, None)
    };
    let device = match cipher {
        Some((xts, bytes)) => Box::new(EncryptedDisk::new(device, xts, bytes).map_err(no_memory)?),
        None => device,
    };
    Ok((device, handle))
}

/// What an operator has to know about an opened disk. `full`: its journal could not be reserved.
fn notices(name: &str, report: &OpenReport, full: bool) -> Vec<String> {
    let full = full.then(|| {
        format!(
            "{name}: its file system has no space for its journal: free some, or the disk will fail when it writes to the journal"
        )
    });
    let damage = report.damage.iter().map(|damage| format!("{name}: {damage}"));
    damage.chain(full).collect()
}

fn format_memory(name: &str, blocks: &mut dyn BlockIo) -> Result<(), DiskError> {
    let options = FormatOptions {
        uuid: DiskUuid(random()),
        journal_bytes: None,
        force: true,
        already_zero: true,
    };
    Store::format(blocks, &options).map_err(|source| DiskError::Format {
        name: name.to_owned(),
        source,
    })?;
    Ok(())
}

/// A disk that keeps nothing, for benchmarks.
fn null_disk(bytes: u64, boot: BootId) -> Opened {
    let (uuid, power) = (DiskUuid(random()), PowerId(random()));
    Opened {
        uuid,
        boot,
        power,
        bytes,
        free: bytes,
        // A null disk has no chunk table.
        replicas_max: SEALED_MAX as u64,
        lacks_log: false,
        is_encrypted: false,
        write_cache: None,
        growth: None,
        position: Position::default(),
        kind: DiskKind::Null,
        inline: true,
        service: DiskService::Null,
        faults: None,
        notices: Vec::new(),
        chunks: Vec::new(),
        contents: DiskContents::default(),
        ledger: Summary::default(),
    }
}
