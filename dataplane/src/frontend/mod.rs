//! vhost-user-blk: hands volumes to virtual machine monitors and reads requests out of guest memory.
//!
//! The module has a control half and a data half. The control half speaks the vhost-user protocol, maps guest memory
//! and builds queues. It serves all devices on a few threads that never block (`threads`): `device` is an exported
//! device, `connection` is the socket to its front end, and `session` handles the messages. The data half is [`Queue`],
//! a plain struct that one reactor thread polls without locks, allocations or system calls. A queue moves to and from
//! its reactor through [`Plane`], and only while it has no requests in flight.
//!
//! Nothing that a front end sends or writes is trusted: it is copied once, then checked, then used. Errors are counted
//! in [`Counters`] and affect only the front end's own device.
//!
//! Deliberately absent: packed rings, postcopy, in-band notifications, virtio-blk zones, and
//! any I/O: the reactor executes each [`Request`].

mod device;
mod features;
mod fuzz;
mod guest;
mod inflight;
mod last;
mod page_log;
mod queue;
mod request;
mod ring;
mod server;
mod sigbus;
mod slots;
#[cfg(test)]
pub(crate) mod tests;
mod traffic;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

pub use device::{Handle, Return, SavedExport};
pub use features::Negotiated;
#[cfg(test)]
pub(crate) use fuzz::Guest;
pub use fuzz::fuzz_chain;
pub use guest::{MapError, MemoryTable, REGIONS_MAX};
pub use inflight::Resumed;
pub use queue::{Completion, Queue};
pub use request::{Kind, RANGES_MAX, Range, Request};
pub use server::{Export, ServeError, listen};
pub use sigbus::{MAPPINGS_MAX, catch_sigbus};
pub use slots::SEGS_MAX;
pub use traffic::Traffic;

/// Bytes of a sector, the unit of addresses in requests.
pub const SECTOR: u64 = 512;
/// Maximum number of data bytes of one request; more is refused with an I/O error. Firmware reads up to 1 GiB at once.
pub const REQUEST_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of sectors of one discard or write-zeroes range (1 GiB).
pub const RANGE_SECTORS_MAX: u32 = 1 << 21;
/// Bytes of the serial number that GET_ID returns.
pub const SERIAL_BYTES: usize = 20;
/// Largest queue that can be configured.
pub const QUEUE_SIZE_MAX: u16 = 1024;
/// Maximum number of queues of a device.
pub const QUEUES_MAX: u16 = 64;

/// Names an exported device in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceId(pub u32);

/// The properties that a device presents to its front end.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct DeviceConfig {
    /// Size, bytes; a multiple of 512. [`Export::resize`] changes it later.
    pub capacity_bytes: u64,
    /// Queues offered, 1 to [`QUEUES_MAX`].
    pub queues_max: u16,
    /// Largest queue accepted, a power of two up to [`QUEUE_SIZE_MAX`].
    pub queue_size_max: u16,
    /// Refuse everything that changes data.
    pub read_only: bool,
    /// The operator's name for the device.
    pub name: String,
    /// The serial number that GET_ID returns, if that is not [`serial_of`] the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// Identifies the contents. If a front end resumes requests of another instance, its requests fail. The id is
    /// stored with durable contents, and regenerated whenever the contents do not survive the process.
    pub instance: u128,
}

/// The usual serial number of a device: its name itself if it fits. A longer name is truncated and gets a checksum of
/// the full name, because many names share a prefix.
pub fn serial_of(name: &str) -> String {
    if name.len() <= SERIAL_BYTES {
        return name.to_owned();
    }
    let sum = format!("-{:08x}", crate::checksum::crc32c(name.as_bytes()));
    format!(
        "{}{sum}",
        &name[..name.floor_char_boundary(SERIAL_BYTES - sum.len())]
    )
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counts what front ends did, above all errors. The counters only grow, and can be read at any time.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: AtomicU64,)*
        }
        impl Counters {
            /// Names and present values.
            pub fn list(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name.load(Ordering::Relaxed)),)*]
            }
        }
    };
}

counters! {
    /// Connections accepted.
    connections,
    /// Messages refused, or broken off, by the session.
    messages_refused,
    /// Chains without header, status byte or readable descriptors, answered with an error where possible.
    chains_malformed,
    /// Chains with an address outside the guest's memory.
    chains_unmapped,
    /// Chains longer than allowed or looping.
    chains_too_long,
    /// Requests beyond the end of the device, of odd length or too large.
    requests_out_of_range,
    /// Writes to a read-only device.
    requests_read_only,
    /// Requests of an unknown kind or with unknown flags.
    requests_unsupported,
    /// Requests failed because memory was truncated or the log was foreign.
    requests_failed,
    /// Queues stopped permanently: a head was out of range or duplicated, the available index jumped too far, or a
    /// chain had no usable status byte.
    queues_broken,
    /// Devices whose memory file was truncated while mapped.
    memory_truncated,
    /// Requests resumed from a log after a reconnect.
    requests_resumed,
    /// Connections whose log belonged to another instance of the volume.
    logs_foreign,
}

/// Adds one to a counter.
#[inline]
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// What keeps a request from being served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// No disk with a copy has room for it.
    Room,
    /// No copy can be reached.
    Copies,
}

impl Lack {
    /// Both.
    pub const ALL: [Lack; 2] = [Lack::Room, Lack::Copies];
}

/// State that a device's session and queues share.
#[derive(Debug)]
pub struct Shared {
    /// Fixed properties.
    pub(crate) config: DeviceConfig,
    pub(crate) serial: Vec<u8>,
    capacity: AtomicU64,
    write_back: AtomicBool,
    write_through: AtomicBool,
    /// See [`Handle::hold`].
    is_held: AtomicBool,
    /// See [`Handle::set_moving`].
    is_moving: AtomicBool,
    /// See [`Shared::set_has_guest`].
    has_guest: AtomicBool,
    /// The connection is about to be closed, so nobody waits for its requests.
    is_abandoned: AtomicBool,
    /// See [`Shared::waiting`].
    waiting: [AtomicU32; 2],
    /// See [`Handle::is_silent`].
    is_silent: AtomicBool,
    /// See [`Handle::disturbances`].
    disturbances: AtomicU64,
    negotiated: Mutex<Negotiated>,
    /// See [`Counters`].
    pub counters: Counters,
    /// See [`Traffic`].
    pub traffic: Traffic,
}

impl Shared {
    pub(crate) fn new(config: DeviceConfig) -> Self {
        Shared {
            capacity: AtomicU64::new(config.capacity_bytes),
            write_back: AtomicBool::new(false),
            write_through: AtomicBool::new(true),
            is_held: AtomicBool::new(false),
            is_moving: AtomicBool::new(false),
            has_guest: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            waiting: Default::default(),
            is_silent: AtomicBool::new(false),
            disturbances: AtomicU64::new(0),
            negotiated: Mutex::default(),
            counters: Counters::default(),
            traffic: Traffic::default(),
            serial: (config.serial.clone().unwrap_or_else(|| serial_of(&config.name))).into_bytes(),
            config,
        }
    }

    /// Size of the device now, bytes.
    #[inline]
    pub fn capacity_bytes(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.capacity.store(bytes, Ordering::Relaxed);
    }

    /// Whether the guest assumes that completed writes are durable, so that each write must be flushed before it
    /// completes. True if the guest turned the write cache off, or if its driver cannot flush.
    #[inline]
    pub fn write_through(&self) -> bool {
        self.write_through.load(Ordering::Relaxed)
    }

    /// The cache mode in the configuration space. If `true`, the driver flushes when it needs durability. It is `false`
    /// until a front end has read the field.
    pub(crate) fn write_back(&self) -> bool {
        self.write_back.load(Ordering::Relaxed)
    }

    /// The features of the present or last connection.
    pub fn negotiated(&self) -> Negotiated {
        *lock(&self.negotiated)
    }

    fn set_negotiated(&self, features: Negotiated) {
        *lock(&self.negotiated) = features;
    }

    fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Relaxed)
    }

    /// Whether the guest goes on after its queues have stopped, so that its requests must not fail any sooner.
    pub(crate) fn is_only_pausing(&self) -> bool {
        self.is_held() || self.is_moving()
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.is_moving.load(Ordering::Relaxed)
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Tells whether a guest uses the device. Its requests then wait for what they lack, whatever its front end is.
    pub fn set_has_guest(&self, has_guest: bool) {
        self.has_guest.store(has_guest, Ordering::Relaxed);
    }

    /// The number of requests that were put aside for this lack.
    pub fn waiting(&self, lack: Lack) -> u32 {
        self.waiting[lack as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn count_waiting(&self, lack: Lack, more: i32) {
        self.waiting[lack as usize].fetch_add(more.cast_unsigned(), Ordering::Relaxed);
    }

    pub(crate) fn set_write_back(&self, on: bool) {
        self.write_back.store(on, Ordering::Relaxed);
    }

    pub(crate) fn set_write_through(&self, on: bool) {
        self.write_through.store(on, Ordering::Relaxed);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The data plane as the sessions see it. Called from the threads that serve devices; nothing here may wait for I/O.
pub trait Plane: Send + Sync {
    /// Starts polling `queue`. No queue with this device and index is running.
    fn start_queue(&self, device: DeviceId, index: u16, queue: Queue);

    /// Take no new requests from the queue, and once those in flight are completed and published, give it back. If no
    /// such queue is running (the plane is shutting down), drop `back`.
    fn stop_queue(&self, device: DeviceId, index: u16, back: Return);

    /// Reports something about the device called `name` to the operator. At most once a second for each device.
    fn report(&self, name: &str, message: &str);

    /// Whether every later process that serves the devices has a page log. Cloud Hypervisor is offered one only then: it
    /// repeats its features when it reconnects, and loses its disk if they are refused.
    fn keeps_page_log(&self) -> bool {
        false
    }
}
