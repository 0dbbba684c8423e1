//! One connection of a front end: it handles the vhost-user messages and builds the queues from them.
//!
//! A message that affects a running queue is handled only after the reactor has returned that queue; see `vrings`.
//!
//! Invariant: when the connection ends, all queues are stopped before anything is unmapped.
//!
//! Deliberately absent: postcopy, shared objects, device state.

pub(super) mod saved;
mod vrings;

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;

use saved::{LogFile, MemoryFile};
use vhost::vhost_user::message::{
    VHOST_USER_CONFIG_OFFSET, VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags,
    VhostUserInflight, VhostUserLog, VhostUserMemoryRegion, VhostUserProtocolFeatures, VhostUserShMemConfig,
    VhostUserSharedMsg, VhostUserSingleMemoryRegion, VhostUserVringAddrFlags, VhostUserVringState,
};
use vhost::vhost_user::{Error, GpuBackend, Result, VhostUserBackendReqHandlerMut};
use vrings::Vring;

use super::Device;
use crate::frontend::features::{
    F_BLK_SIZE, F_CONFIG_WCE, F_DISCARD, F_EVENT_IDX, F_FLUSH, F_INDIRECT, F_LOG_ALL, F_MQ, F_PROTOCOL, F_RO,
    F_SEG_MAX, F_TOPOLOGY, F_VERSION_1, F_WRITE_ZEROES, Negotiated,
};
use crate::frontend::guest::{Mapping, Region, is_eventfd};
use crate::frontend::inflight::{self, Resumed};
use crate::frontend::page_log::PageLog;
use crate::frontend::{MemoryTable, RANGE_SECTORS_MAX, RANGES_MAX, REGIONS_MAX, SECTOR, Shared, count};
use crate::ids::EXTENT;

/// Segments of data a request may have, as told to the driver.
const SEG_MAX: u32 = 126;
/// Ranges a discard may have, as told to the driver. Windows' `viostor` before 2026 passes this number on, but has room for only
/// 16, and overwrites its own memory beyond that. Guests that an earlier version has started still send [`RANGES_MAX`].
const RANGES_OFFERED: u32 = 16;
const _: () = assert!(RANGES_OFFERED as usize <= RANGES_MAX);
/// The unit of discards in sectors, as told to the driver: an extent. With a smaller one Windows optimises very slowly, or fails to.
/// Discards of any alignment are accepted.
const DISCARD_ALIGNMENT: u32 = (EXTENT as u64 / SECTOR) as u32;
/// Largest device configuration that vhost-user can carry, bytes.
const CONFIG_MAX: usize = 256;
/// Where the cache mode is in the configuration.
const CONFIG_WCE_AT: usize = 32;

/// State of a connection.
pub(crate) struct Session {
    device: Arc<Device>,
    shared: Arc<Shared>,
    features: u64,
    protocol: u64,
    /// SET_OWNER has come.
    owned: bool,
    memory: Arc<MemoryTable>,
    vrings: Vec<Vring>,
    log: Option<Arc<inflight::Region>>,
    /// The files behind `memory` and `log`, for the next process.
    memory_files: Vec<(MemoryFile, File)>,
    log_file: Option<(LogFile, File)>,
    pages: Option<Arc<PageLog>>,
    /// The page log is offered. It is accepted in any case.
    offers_pages: bool,
    /// The front end has used the device, so it may show its guest a configuration that it read before.
    begun: bool,
    /// The last error affects only one message, and the connection stays open.
    pub(crate) tolerable: bool,
}

impl Session {
    pub(crate) fn new(device: &Arc<Device>) -> Self {
        let shared = Arc::clone(&device.shared);
        let queues = usize::from(shared.config.queues_max);
        shared.set_negotiated(Negotiated::default());
        Session {
            device: Arc::clone(device),
            shared,
            features: 0,
            protocol: 0,
            owned: false,
            memory: Arc::default(),
            vrings: std::iter::repeat_with(Vring::default).take(queues).collect(),
            log: None,
            memory_files: Vec::new(),
            log_file: None,
            pages: None,
            offers_pages: device.keeps_page_log(),
            begun: false,
            tolerable: false,
        }
    }

    /// The front end may be told of a new configuration.
    pub(crate) fn wants_back_channel(&self) -> bool {
        self.protocol & VhostUserProtocolFeatures::BACKEND_REQ.bits() != 0
    }

    /// Whether messages that request an acknowledgement get one. A front end may request it before it has set any
    /// virtio feature (QEMU does), so only the protocol features count.
    pub(crate) fn acknowledges(&self) -> bool {
        self.protocol & VhostUserProtocolFeatures::REPLY_ACK.bits() != 0
    }

    /// The protocol features that are offered now.
    ///
    /// With CONFIGURE_MEM_SLOTS, QEMU sends each memory region only once. It does not resend them to a new process if
    /// it missed the restart (see `connection::handler`). QEMU is the only front end that queries the features before
    /// SET_OWNER, so withholding this one until then makes it send its whole memory table.
    pub(crate) fn offered_protocol(&self) -> VhostUserProtocolFeatures {
        use VhostUserProtocolFeatures as P;
        let always = P::MQ
            | P::CONFIG
            | P::REPLY_ACK
            | P::INFLIGHT_SHMFD
            | P::RESET_DEVICE
            | P::BACKEND_REQ
            | P::LOG_SHMFD;
        match self.owned {
            true => always | P::CONFIGURE_MEM_SLOTS,
            false => always,
        }
    }

    fn offered(&self) -> u64 {
        let config = &self.shared.config;
        let always = F_SEG_MAX | F_BLK_SIZE | F_FLUSH | F_TOPOLOGY | F_CONFIG_WCE | F_MQ;
        let writes = if config.read_only {
            F_RO
        } else {
            F_DISCARD | F_WRITE_ZEROES
        };
        always | writes | F_LOG_ALL | F_INDIRECT | F_EVENT_IDX | F_PROTOCOL | F_VERSION_1
    }

    /// The device's configuration space (virtio 1.2, 5.2.4).
    fn config(&self) -> [u8; CONFIG_MAX] {
        let mut space = [0u8; CONFIG_MAX];
        let mut put = |at: usize, bytes: &[u8]| space[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &(self.shared.capacity_bytes() / SECTOR).to_le_bytes());
        put(12, &SEG_MAX.to_le_bytes());
        put(20, &(SECTOR as u32).to_le_bytes());
        // Topology: aligned physical blocks of 2^3 sectors, a minimum I/O size of 8 sectors, and an optimal one of 512
        // (a stripe unit).
        put(24, &[3, 0, 8, 0, 0, 2, 0, 0]);
        put(CONFIG_WCE_AT, &[u8::from(self.shared.write_back())]);
        put(34, &self.shared.config.queues_max.to_le_bytes());
        put(36, &RANGE_SECTORS_MAX.to_le_bytes());
        put(40, &RANGES_OFFERED.to_le_bytes());
        put(44, &DISCARD_ALIGNMENT.to_le_bytes());
        put(48, &RANGE_SECTORS_MAX.to_le_bytes());
        put(52, &RANGES_OFFERED.to_le_bytes());
        put(56, &[1]);
        space
    }

    fn refuse(&self, why: impl std::fmt::Display) -> Error {
        self.device.report(&format!("front end refused: {why}"));
        Error::ReqHandlerError(std::io::Error::other(why.to_string()))
    }

    /// Maps `region`, and returns a copy of `table` that includes it.
    fn map(&mut self, table: &MemoryTable, region: MemoryFile, file: File) -> Result<MemoryTable> {
        let mapping = Mapping::new(&file, region.offset, region.len, table.mapped_bytes());
        self.memory_files.push((region, kept(file)));
        if mapping.as_ref().is_ok_and(Mapping::on_disk) {
            self.device.report(
                "its guest's memory is a file on a disk: when a page of it has to be read, other volumes may wait, too. \
                 Take a memfd, or a file in /dev/shm",
            );
        }
        mapping
            .and_then(|mapping| table.with(Region::new(region.guest, region.user, mapping)))
            .map_err(|why| self.refuse(why))
    }

    fn eventfd(&self, fd: Option<File>) -> Result<Option<OwnedFd>> {
        match fd {
            Some(file) if !is_eventfd(file.as_fd()) => {
                Err(self.refuse("kick, call and error must be eventfds"))
            }
            fd => Ok(fd.map(kept).map(OwnedFd::from)),
        }
    }

    /// Resets the session to the state of a new connection, but keeps the memory table.
    fn reset(&mut self) {
        self.stop_all();
        self.vrings.fill_with(Vring::default);
        (self.log, self.log_file) = (None, None);
        self.features = 0;
        self.publish_features();
        // Keep the cache mode: after a reset, a front end may still show the guest the mode that it chose. A guest that
        // does not flush needs every write to be durable, while an unneeded flush only costs time.
        self.update_write_through();
    }

    /// Spoils the move that may be in progress. A client that cannot log, such as that of a CD-ROM, has no guest memory.
    pub(crate) fn disturb(&self) {
        if self.protocol & VhostUserProtocolFeatures::LOG_SHMFD.bits() != 0 {
            count(&self.shared.disturbances);
        }
    }

    /// Whether the guest was attached to other contents, so that its requests fail.
    pub(crate) fn is_foreign(&self) -> bool {
        self.log
            .as_ref()
            .is_some_and(|log| log.resumed() == Resumed::Foreign)
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.begun
    }

    pub(crate) fn memory(&self) -> Arc<MemoryTable> {
        Arc::clone(&self.memory)
    }

    fn publish_features(&self) {
        self.shared.set_negotiated(Negotiated {
            virtio: self.features,
            protocol: self.protocol,
        });
    }

    fn update_write_through(&self) {
        self.shared
            .set_write_through(self.features & F_FLUSH == 0 || !self.shared.write_back());
    }
}

impl VhostUserBackendReqHandlerMut for Session {
    fn set_owner(&mut self) -> Result<()> {
        self.owned = true;
        Ok(())
    }

    fn reset_owner(&mut self) -> Result<()> {
        // Deprecated; the specification says to ignore it.
        Ok(())
    }

    fn reset_device(&mut self) -> Result<()> {
        self.reset();
        Ok(())
    }

    fn get_features(&mut self) -> Result<u64> {
        Ok(self.offered() & !if self.offers_pages { 0 } else { F_LOG_ALL })
    }

    fn set_features(&mut self, features: u64) -> Result<()> {
        let unknown = features & !self.offered();
        if unknown != 0 {
            return Err(self.refuse(format_args!("features {unknown:#x} were not offered")));
        }
        self.features = features;
        self.publish_features();
        self.update_write_through();
        Ok(())
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _postcopy: Option<bool>,
    ) -> Result<Option<Vec<u64>>> {
        // Unmap the old memory first, because both together may exceed the device's limit. If the new memory is
        // refused, the connection ends anyway.
        self.stop_all();
        self.memory = Arc::default();
        self.memory_files.clear();
        let mut table = MemoryTable::default();
        for (region, file) in regions.iter().zip(files) {
            table = self.map(&table, region.into(), file)?;
        }
        self.swap_memory(table);
        Ok(None)
    }

    fn set_vring_num(&mut self, index: u32, num: u32) -> Result<()> {
        let max = self.shared.config.queue_size_max;
        let size = u16::try_from(num)
            .ok()
            .filter(|&n| n.is_power_of_two() && n <= max);
        let vring = self.vring(index)?;
        let (Some(size), false) = (size, vring.running) else {
            return Err(self.refuse(format_args!(
                "size {num} of queue {index}: a power of two up to {max}, set before it runs"
            )));
        };
        vring.size = size;
        Ok(())
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        flags: VhostUserVringAddrFlags,
        descriptor: u64,
        used: u64,
        available: u64,
        _log: u64,
    ) -> Result<()> {
        // Both VMMs end the logging with this message for each queue. Cloud Hypervisor may leave the feature on.
        if flags.is_empty() {
            self.pages = None;
        }
        self.vring(index)?;
        let at = index as usize;
        let was_running = self.vrings[at].running;
        self.stop(at);
        self.vrings[at].rings = Some([descriptor, available, used]);
        if was_running { self.start(at) } else { Ok(()) }
    }

    fn set_vring_base(&mut self, index: u32, base: u32) -> Result<()> {
        let vring = self.vring(index)?;
        let (Ok(base), false) = (u16::try_from(base), vring.running) else {
            return Err(self.refuse(format_args!(
                "base {base} of queue {index}: below 65536, set before it runs"
            )));
        };
        vring.base = base;
        Ok(())
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        self.vring(index)?;
        self.stop(index as usize);
        let vring = &mut self.vrings[index as usize];
        vring.kicked = false;
        (vring.kick, vring.call) = (None, None);
        Ok(VhostUserVringState::new(index, u32::from(vring.base)))
    }

    fn set_vring_kick(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let fd = self.eventfd(fd)?;
        self.vring(index.into())?;
        self.stop(index.into());
        let vring = &mut self.vrings[usize::from(index)];
        vring.kick = fd;
        vring.kicked = true;
        // QEMU starts a queue before it sends the page log for it.
        self.disturb();
        self.start(index.into())
    }

    fn set_vring_call(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let fd = self.eventfd(fd)?;
        self.vring(index.into())?;
        self.stop(index.into());
        self.vrings[usize::from(index)].call = fd;
        self.start(index.into())
    }

    fn set_vring_err(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let fd = self.eventfd(fd)?;
        self.vring(index.into())?.error = fd;
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<VhostUserProtocolFeatures> {
        // Only QEMU asks this early, and it negotiates anew with each process.
        self.offers_pages |= !self.owned;
        let mut offered = self.offered_protocol();
        offered.set(VhostUserProtocolFeatures::LOG_SHMFD, self.offers_pages);
        Ok(offered)
    }

    fn set_protocol_features(&mut self, features: u64) -> Result<()> {
        let unknown = features & !self.offered_protocol().bits();
        if unknown != 0 {
            return Err(self.refuse(format_args!("protocol features {unknown:#x} were not offered")));
        }
        self.protocol = features;
        self.publish_features();
        Ok(())
    }

    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(self.vrings.len() as u64)
    }

    fn set_vring_enable(&mut self, index: u32, enable: bool) -> Result<()> {
        self.vring(index)?.enabled = enable;
        if enable {
            return self.start(index as usize);
        }
        self.stop(index as usize);
        Ok(())
    }

    fn get_config(&mut self, offset: u32, size: u32, _flags: VhostUserConfigFlags) -> Result<Vec<u8>> {
        // Cloud Hypervisor up to 50.2 adds the offset at which an MMIO device's configuration space starts.
        let (from, len) = match offset >= VHOST_USER_CONFIG_OFFSET {
            true => ((offset - VHOST_USER_CONFIG_OFFSET) as usize, size as usize),
            false => (offset as usize, size as usize),
        };
        if !self.begun && !self.shared.is_held() && (from..from.saturating_add(len)).contains(&CONFIG_WCE_AT)
        {
            // A newly started VMM reads the cache mode before its guest runs, and gets write-back, as after power-on. A
            // reconnecting VMM does not read it: its guest keeps the mode that it chose, perhaps with an earlier
            // process. Unless the log records that mode, every write is flushed.
            self.shared.set_write_back(true);
            self.update_write_through();
        }
        if from == 0 {
            self.device.size_asked();
        }
        from.checked_add(len)
            .and_then(|to| Some(self.config().get(from..to)?.to_vec()))
            .ok_or_else(|| self.refuse(format_args!("configuration bytes {offset} to {offset}+{size}")))
    }

    fn set_config(&mut self, offset: u32, buf: &[u8], _flags: VhostUserConfigFlags) -> Result<()> {
        // The cache mode is the only thing a driver may change; other bytes may be sent along unchanged.
        let mut new = self.config();
        let old = new;
        let from = offset as usize;
        let known = from.checked_add(buf.len()).and_then(|to| new.get_mut(from..to));
        if let Some(part) = known {
            part.copy_from_slice(buf);
        }
        let wce = new[CONFIG_WCE_AT];
        new[CONFIG_WCE_AT] = old[CONFIG_WCE_AT];
        if from.checked_add(buf.len()).is_none_or(|to| to > CONFIG_MAX) || new != old || wce > 1 {
            self.tolerable = true;
            return Err(self.refuse("only the cache mode (0 or 1) of the configuration can be changed"));
        }
        self.shared.set_write_back(wce == 1);
        self.disturb();
        if let Some(log) = &self.log {
            log.set_write_through(wce == 0);
        }
        self.update_write_through();
        Ok(())
    }

    fn set_gpu_socket(&mut self, _gpu_backend: GpuBackend) -> Result<()> {
        Err(Error::InvalidOperation("not a GPU"))
    }

    fn get_shared_object(&mut self, _uuid: VhostUserSharedMsg) -> Result<File> {
        Err(Error::InvalidOperation("no shared objects"))
    }

    fn get_inflight_fd(&mut self, asked: &VhostUserInflight) -> Result<(VhostUserInflight, File)> {
        let (queues, size) = (asked.num_queues, asked.queue_size);
        let config = &self.shared.config;
        if queues == 0 || queues > config.queues_max || size == 0 || size > config.queue_size_max {
            return Err(self.refuse(format_args!("an in-flight region for {queues} queues of {size}")));
        }
        let bytes = inflight::bytes_with_annex(queues, size);
        let file = shared_memory(bytes, true).map_err(Error::ReqHandlerError)?;
        Ok((VhostUserInflight::new(bytes, 0, queues, size), file))
    }

    fn set_inflight_fd(&mut self, given: &VhostUserInflight, file: File) -> Result<()> {
        let (queues, size) = (given.num_queues, given.queue_size);
        let config = &self.shared.config;
        if queues == 0 || queues > config.queues_max || size == 0 || size > config.queue_size_max {
            return Err(self.refuse(format_args!("an in-flight region for {queues} queues of {size}")));
        }
        if self.runs() {
            return Err(self.refuse("an in-flight region while a queue is running"));
        }
        // Map only the bytes that the log needs, whatever size the front end claims.
        let bytes = given.mmap_size.min(inflight::bytes_with_annex(queues, size));
        let mapping = Mapping::new(&file, given.mmap_offset, bytes, self.memory.mapped_bytes())
            .map_err(|why| self.refuse(why))?;
        let Some(region) = inflight::Region::new(mapping, queues, size, config.instance) else {
            return Err(self.refuse("an in-flight region that is too small or misaligned"));
        };
        if region.resumed() == Resumed::Foreign {
            count(&self.shared.counters.logs_foreign);
            self.device.report(
                "the guest was attached to another instance of this volume, whose contents are gone: \
                 all its requests fail until it is restarted",
            );
        }
        if region.resumed() == Resumed::Fresh {
            region.set_write_through(!self.shared.write_back());
        } else {
            // The guest chose the cache mode with an earlier process, and will not set it again.
            self.shared.set_write_back(!region.write_through());
            self.update_write_through();
        }
        self.begun = true;
        self.log = Some(Arc::new(region));
        self.log_file = Some((given.into(), kept(file)));
        Ok(())
    }

    fn get_max_mem_slots(&mut self) -> Result<u64> {
        Ok(REGIONS_MAX as u64)
    }

    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _postcopy: Option<bool>,
    ) -> Result<Option<u64>> {
        let table = self.map(&Arc::clone(&self.memory), (&**region).into(), file)?;
        self.swap_memory(table);
        Ok(None)
    }

    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        let table = self
            .memory
            .without(region.guest_phys_addr, region.memory_size)
            .map_err(|why| self.refuse(why))?;
        let guest = region.guest_phys_addr;
        self.memory_files.retain(|(kept, _)| kept.guest != guest);
        self.swap_memory(table);
        Ok(())
    }

    fn set_device_state_fd(
        &mut self,
        _direction: VhostTransferStateDirection,
        _phase: VhostTransferStatePhase,
        _fd: File,
    ) -> Result<Option<File>> {
        Err(Error::InvalidOperation("no device state to transfer"))
    }

    fn check_device_state(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("no device state to transfer"))
    }

    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        Err(Error::InvalidOperation("no shared memory regions"))
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        // QEMU aborts if this is refused.
        let mapping = Mapping::new(&file, log.mmap_offset, log.mmap_size, self.memory.mapped_bytes());
        self.pages = mapping.ok().map(|mapping| Arc::new(PageLog(mapping)));
        if self.pages.is_none() {
            self.disturb();
        }
        Ok(())
    }
}

/// A descriptor of the front end that the session keeps. The vhost crate receives it so that child processes would inherit it.
fn kept(file: File) -> File {
    // This fails only for a descriptor that is not open.
    rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::CLOEXEC).ok();
    file
}

/// New shared memory. With `sealed` its size cannot be changed, so that the front end cannot truncate it.
pub(crate) fn shared_memory(bytes: u64, sealed: bool) -> std::io::Result<File> {
    let name = c"unibody";
    // SAFETY: a valid C string and flags; the result is checked.
    let fd = unsafe { libc::memfd_create(name.as_ptr(), libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING) };
    if fd < 0 {
        return Err(std::io::Error::last_os_error());
    }
    // SAFETY: a new descriptor that nobody else owns.
    let file = unsafe { File::from_raw_fd(fd) };
    file.set_len(bytes)?;
    let seals = libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_SEAL;
    // SAFETY: adds seals to our own descriptor.
    if sealed && unsafe { libc::fcntl(file.as_raw_fd(), libc::F_ADD_SEALS, seals) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(file)
}
