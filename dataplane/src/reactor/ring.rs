//! The reactor's io_uring: one for everything the reactor waits for.
//!
//! [`Ring::push`] queues requests, and a turn's `io_uring_enter` submits them together: [`Ring::submit`] while polling,
//! [`Ring::wait`] when going to sleep. Both skip the system call if there is nothing to submit or collect. Only a device
//! that is running out of work gets a turn's requests in several calls ([`Ring::feed_early`]).
//! Completions are routed by a [`Tag`].
//!
//! Invariants: only the thread that created the ring uses it. A full submission queue causes back-pressure
//! ([`RingFull`]), never a hidden system call.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use io_uring::{IoUring, cqueue, opcode, squeue, types};

/// What a completion belongs to.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// No owner: a failed notification, or the removal of a watch.
    Nobody = 0,
    /// A disk. The disk defines the meaning of the tag's index.
    Disk = 1,
    /// A watched eventfd of a device queue.
    Kick = 2,
    /// The reactor's own wake-up.
    Wake = 3,
    /// A connection.
    Connection = 4,
    /// Anything else.
    Other = 5,
    /// A call to the driver of a device queue.
    Call = 6,
}

/// Routes a completion to the object that submitted the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Tag {
    /// The type of the owner.
    pub kind: Kind,
    /// The number of the owner within its type, below 2^24.
    pub owner: u32,
    /// A value that the owner chooses.
    pub index: u32,
}

impl Tag {
    /// For completions that have no owner.
    pub const NOBODY: Tag = Tag {
        kind: Kind::Nobody,
        owner: 0,
        index: 0,
    };

    #[inline]
    fn pack(self) -> u64 {
        debug_assert!(self.owner < 1 << 24);
        (self.kind as u64) << 56 | u64::from(self.owner & 0x00ff_ffff) << 32 | u64::from(self.index)
    }

    #[inline]
    fn unpack(data: u64) -> Self {
        let kind = match data >> 56 {
            1 => Kind::Disk,
            2 => Kind::Kick,
            3 => Kind::Wake,
            4 => Kind::Connection,
            5 => Kind::Other,
            6 => Kind::Call,
            _ => Kind::Nobody,
        };
        Tag {
            kind,
            owner: (data >> 32) as u32 & 0x00ff_ffff,
            index: data as u32,
        }
    }
}

/// A completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// The owner of the request.
    pub tag: Tag,
    /// The system call's result, negative: an errno.
    pub result: i32,
    /// More completions will follow for this request: its watch is still active.
    pub more: bool,
}

/// The submission queue is full: submit, then try again next turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the submission queue is full")]
pub struct RingFull;

/// Counters since the ring was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RingStats {
    /// Calls of `io_uring_enter`.
    pub enters: u64,
    /// Of these: calls that were allowed to block.
    pub waits: u64,
    /// Requests queued.
    pub requests: u64,
    /// Completions taken.
    pub completions: u64,
    /// Errors among the completions without an owner (a notification that could not be delivered).
    pub unwanted_errors: u64,
}

/// Files that can be registered with one ring.
pub const FILES_MAX: u32 = 256;
/// Spans of memory that can be registered with one ring, each at most 1 GiB.
pub const SPANS_MAX: u32 = 64;
const SPAN_BYTES_MAX: usize = 1 << 30;
/// A registration takes at most one of so many shares of the limit for locked memory. All processes of a user share that limit, and
/// since Linux 6.14 their rings count too: registrations that filled it would keep the next reactor from starting.
const LOCKED_SHARES: usize = 128;
/// Most kernel worker threads for blocking requests. It exceeds the number of such requests that a reactor can have.
const WORKERS_MAX: u32 = 1 << 16;

/// The smallest portion of a submit: a write and its journal block.
const PORTION_MIN: usize = 2;

static ONE: u64 = 1;

/// A range of registered memory. The entry is free if `bytes` is zero.
#[derive(Clone, Copy, Default)]
struct Span {
    base: usize,
    bytes: usize,
    /// Base of the registration it is a part of.
    of: usize,
}

/// An io_uring with tagged completions, registered files and registered memory.
pub struct Ring {
    inner: IoUring,
    stats: RingStats,
    /// Registered memory; the position is the kernel's index.
    spans: Vec<Span>,
    files: Vec<bool>,
    /// Most requests of the next submit's first system call.
    portion: usize,
}

/// Rejects a kernel that cannot skip successful completions. There, wake-ups would be mistaken for other completions.
fn check_kernel(skips_success: bool) -> io::Result<()> {
    if skips_success {
        return Ok(());
    }
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    Err(io::Error::other(format!(
        "Unibody needs Linux 5.17 or newer, this is {}",
        release.trim()
    )))
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring")
            .field("stats", &self.stats)
            .finish_non_exhaustive()
    }
}

impl Ring {
    /// Creates a ring for `entries` requests per turn (rounded up to a power of two) and four times as many
    /// completions. Call this on the thread that will use the ring.
    ///
    /// # Errors
    /// When the kernel refuses: io_uring switched off (`kernel.io_uring_disabled`), or no memory.
    pub fn new(entries: u32) -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder
            .setup_clamp()
            .setup_cqsize(entries.saturating_mul(4))
            .setup_coop_taskrun()
            .setup_taskrun_flag();
        // Defer completion work to this thread's own ring calls, for fewer interruptions and warmer caches.
        let deferred = builder
            .clone()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .build(entries);
        let inner = deferred.or_else(|_| builder.build(entries));
        let inner = inner.or_else(|_| IoUring::builder().setup_clamp().build(entries));
        Self::from_inner(inner.map_err(|why| match why.kind() {
            io::ErrorKind::OutOfMemory => io::Error::new(
                why.kind(),
                "no memory for an io_uring: raise this user's limit for locked memory (`ulimit -l`)",
            ),
            _ => why,
        })?)
    }

    /// A ring whose completions are polled from the device; it takes reads and writes on O_DIRECT files only.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn new_iopoll(entries: u32) -> io::Result<Self> {
        let inner = IoUring::builder()
            .setup_clamp()
            .setup_iopoll()
            .setup_single_issuer()
            .build(entries)?;
        Self::from_inner(inner)
    }

    fn from_inner(inner: IoUring) -> io::Result<Self> {
        check_kernel(inner.params().is_feature_skip_cqe_on_success())?;
        // Every flush occupies a kernel worker, and so does other I/O to a saturated device. The default limit for this
        // thread is four workers per core, so one hung disk would block the flushes of all disks. Workers are created
        // on demand. If the call fails (before kernel 5.15), everything works as long as no disk hangs.
        inner
            .submitter()
            .register_iowq_max_workers(&mut [WORKERS_MAX, 0])
            .ok();
        // Both tables need kernel 5.19; without them everything works, a little slower.
        let files = match inner.submitter().register_files_sparse(FILES_MAX) {
            Ok(()) => vec![false; FILES_MAX as usize],
            Err(_) => Vec::new(),
        };
        let spans = match inner.submitter().register_buffers_sparse(SPANS_MAX) {
            Ok(()) => vec![Span::default(); SPANS_MAX as usize],
            Err(_) => Vec::new(),
        };
        Ok(Ring {
            inner,
            stats: RingStats::default(),
            spans,
            files,
            portion: usize::MAX,
        })
    }

    /// Counters.
    pub fn stats(&self) -> RingStats {
        self.stats
    }

    /// Requests that can be pushed before the next submit.
    pub fn room(&mut self) -> usize {
        let queue = self.inner.submission();
        queue.capacity() - queue.len()
    }

    /// Completions that fit into the queue; a good capacity for the vector given to [`Ring::reap`].
    pub fn events_max(&self) -> usize {
        self.inner.params().cq_entries() as usize
    }

    /// Queues a request; its completion will carry `tag`.
    ///
    /// # Errors
    /// [`RingFull`]: nothing was queued.
    ///
    /// # Safety
    /// All memory and descriptors that the request refers to stay valid until its completion is reaped. Meanwhile no
    /// reference exists to memory that the request writes. Both also apply if the ring is dropped first.
    #[inline]
    pub unsafe fn push(&mut self, entry: squeue::Entry, tag: Tag) -> Result<(), RingFull> {
        let entry = entry.user_data(tag.pack());
        // SAFETY: the caller has the same obligations.
        unsafe { self.inner.submission().push(&entry) }.map_err(|_| RingFull)?;
        self.stats.requests += 1;
        Ok(())
    }

    /// Notes a request for a device that has `in_flight` others. The kernel passes no request of a system call on before it has
    /// prepared all, which takes microseconds for each. So the next submit begins with as many as the device has, and doubles
    /// that with each further call. Requests of all kinds count.
    #[inline]
    pub fn feed_early(&mut self, in_flight: usize) {
        self.portion = self.portion.min(in_flight.max(PORTION_MIN));
    }

    /// Makes the turn's system call, unless nothing is queued and the kernel has no deferred completions. Returns
    /// whether the call was made.
    ///
    /// # Errors
    /// Only when the ring has become unusable.
    #[inline]
    pub fn submit(&mut self) -> io::Result<bool> {
        let queue = self.inner.submission();
        let needed = !queue.is_empty() || queue.taskrun() || queue.cq_overflow();
        let mut left = queue.len();
        drop(queue);
        if needed {
            let mut portion = std::mem::replace(&mut self.portion, usize::MAX);
            while left > portion {
                self.stats.enters += 1;
                let submitter = self.inner.submitter();
                // SAFETY: the call has no flag and no argument. The requests were queued by `push`, with its obligations.
                forgiving(unsafe { submitter.enter::<libc::sigset_t>(portion as u32, 0, 0, None) })?;
                (left, portion) = (left - portion, 2 * portion);
            }
            self.submit_and_poll()?;
        }
        Ok(needed)
    }

    /// Submits and collects, whether anything is queued or not. An IOPOLL ring polls its device in this call.
    ///
    /// # Errors
    /// As [`Ring::submit`].
    pub fn submit_and_poll(&mut self) -> io::Result<()> {
        self.stats.enters += 1;
        forgiving(self.inner.submit())
    }

    /// Submits, then blocks until there is a completion, `timeout` has passed or a signal came. `None`: no time limit.
    ///
    /// # Errors
    /// As [`Ring::submit`].
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        if !self.inner.completion().is_empty() {
            return self.submit().map(drop);
        }
        self.stats.enters += 1;
        self.stats.waits += 1;
        self.portion = usize::MAX;
        match timeout {
            None => forgiving(self.inner.submit_and_wait(1)),
            Some(timeout) => {
                let timeout = types::Timespec::from(timeout);
                let args = types::SubmitArgs::new().timespec(&timeout);
                forgiving(self.inner.submitter().submit_with_args(1, &args))
            }
        }
    }

    /// Appends all completions that have arrived. Does not allocate if the vector has room for [`Ring::events_max`].
    #[inline]
    pub fn reap(&mut self, events: &mut Vec<Event>) -> usize {
        let before = events.len();
        for entry in self.inner.completion() {
            let event = Event {
                tag: Tag::unpack(entry.user_data()),
                result: entry.result(),
                more: cqueue::more(entry.flags()),
            };
            if event.tag.kind == Kind::Nobody && event.result < 0 {
                self.stats.unwanted_errors += 1;
            }
            events.push(event);
        }
        let count = events.len() - before;
        self.stats.completions += count as u64;
        count
    }

    /// Reports every write to an eventfd as an event with `tag`. An event without `more` ends the watch, and the caller
    /// must renew it. A write before the watch began is reported at once.
    ///
    /// # Errors
    /// [`RingFull`].
    pub fn watch(&mut self, fd: RawFd, tag: Tag) -> Result<(), RingFull> {
        let entry = opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32)
            .multi(true)
            .build();
        // SAFETY: the request refers to no memory, and the kernel takes its own reference to the file at submission. If
        // the descriptor is closed before that, the watch fails or watches another file, which only causes spurious
        // events.
        unsafe { self.push(entry, tag) }
    }

    /// Removes the watch with this tag. A final event with the tag (`ECANCELED`) follows.
    ///
    /// # Errors
    /// [`RingFull`].
    pub fn unwatch(&mut self, tag: Tag) -> Result<(), RingFull> {
        let entry = opcode::PollRemove::new(tag.pack()).build();
        // SAFETY: the request refers to no memory and no descriptor.
        unsafe { self.push(entry, Tag::NOBODY) }
    }

    /// Adds one to an eventfd, with the turn's submit. Nothing is reported unless it fails, and then it is counted.
    ///
    /// On a descriptor without `O_NONBLOCK` the kernel hands the write to a worker thread, which is slower. The flag is
    /// left as it is, because the file belongs to the peer.
    ///
    /// # Errors
    /// [`RingFull`].
    ///
    /// # Safety
    /// `fd` stays open until the next submit: its number could otherwise belong to another file by then.
    #[inline]
    pub unsafe fn notify(&mut self, fd: RawFd) -> Result<(), RingFull> {
        let entry = opcode::Write::new(types::Fd(fd), (&raw const ONE).cast(), 8)
            .build()
            .flags(squeue::Flags::SKIP_SUCCESS);
        // SAFETY: the eight bytes are static and only read; the descriptor is the caller's obligation.
        unsafe { self.push(entry, Tag::NOBODY) }
    }

    /// Like [`Ring::notify`], but reports the completion with `tag`. For descriptors on which the write may block for
    /// ever.
    ///
    /// # Errors
    /// [`RingFull`].
    ///
    /// # Safety
    /// `fd` stays open until the completion.
    #[inline]
    pub unsafe fn notify_as(&mut self, fd: RawFd, tag: Tag) -> Result<(), RingFull> {
        let entry = opcode::Write::new(types::Fd(fd), (&raw const ONE).cast(), 8).build();
        // SAFETY: the eight bytes are static and only read; the descriptor is the caller's obligation.
        unsafe { self.push(entry, tag) }
    }

    /// Tries to cancel a request. The request gets a completion either way.
    ///
    /// # Errors
    /// [`RingFull`].
    pub fn cancel(&mut self, tag: Tag) -> Result<(), RingFull> {
        let entry = opcode::AsyncCancel::new(tag.pack()).build();
        // SAFETY: the request refers to no memory and no descriptor.
        unsafe { self.push(entry, Tag::NOBODY) }
    }

    /// Registers a file, which saves a look-up per request. Returns `None` if the table is unsupported or full; use the
    /// plain descriptor then.
    pub fn register_file(&mut self, fd: RawFd) -> Option<u32> {
        let slot = self.files.iter().position(|used| !used)?;
        self.inner
            .submitter()
            .register_files_update(slot as u32, &[fd])
            .ok()?;
        self.files[slot] = true;
        Some(slot as u32)
    }

    /// Frees the slot of a registered file.
    pub fn unregister_file(&mut self, slot: u32) {
        if self.inner.submitter().register_files_update(slot, &[-1]).is_ok() {
            self.files[slot as usize] = false;
        }
    }

    /// Registers private memory, so that direct I/O need not pin its pages each time. All of it becomes resident.
    /// Returns false if the table is unsupported or full, or the limit for locked memory is low; the memory is still
    /// usable.
    ///
    /// # Safety
    /// The mapping stays unchanged until [`Ring::unregister_memory`] or until the ring is dropped, and is private to
    /// this process (not guest memory).
    pub unsafe fn register_memory(&mut self, base: *mut u8, bytes: usize) -> bool {
        let parts = bytes.div_ceil(SPAN_BYTES_MAX);
        let free = self.spans.iter().filter(|span| span.bytes == 0).count();
        if free < parts || !may_lock(bytes.saturating_mul(LOCKED_SHARES)) {
            return false;
        }
        for part in 0..parts {
            let from = part * SPAN_BYTES_MAX;
            let len = (bytes - from).min(SPAN_BYTES_MAX);
            let slot = self
                .spans
                .iter()
                .position(|span| span.bytes == 0)
                .expect("enough free slots were counted above");
            if self.set_span(slot, base.wrapping_add(from), len).is_err() {
                self.unregister_memory(base);
                return false;
            }
            self.spans[slot] = Span {
                base: base as usize + from,
                bytes: len,
                of: base as usize,
            };
        }
        true
    }

    /// Unregisters the memory that was registered at `base`. Returns true if none of it remains registered.
    pub fn unregister_memory(&mut self, base: *mut u8) -> bool {
        for slot in 0..self.spans.len() {
            if self.spans[slot].bytes == 0 || self.spans[slot].of != base as usize {
                continue;
            }
            if self.set_span(slot, std::ptr::null_mut(), 0).is_err() {
                return false;
            }
            self.spans[slot].bytes = 0;
        }
        true
    }

    fn set_span(&self, slot: usize, base: *mut u8, len: usize) -> io::Result<()> {
        let iov = libc::iovec {
            iov_base: base.cast(),
            iov_len: len,
        };
        // SAFETY: an empty entry frees the slot; any other is the memory that `register_memory`'s caller vouches for.
        unsafe {
            self.inner
                .submitter()
                .register_buffers_update(slot as u32, &[iov], None)
        }
    }

    /// The kernel's index of the registered span that contains these bytes, if any.
    #[inline]
    pub fn registered(&self, ptr: *const u8, len: usize) -> Option<u16> {
        let at = ptr as usize;
        debug_assert!(len > 0);
        self.spans
            .iter()
            .position(|span| {
                at >= span.base && at - span.base < span.bytes && len <= span.bytes - (at - span.base)
            })
            .map(|index| index as u16)
    }
}

impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> RawFd {
        self.inner.as_raw_fd()
    }
}

/// Whether the limit for locked memory allows so many bytes, or does not apply to this process.
fn may_lock(bytes: usize) -> bool {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_LOCKED;
    // SAFETY: the mapping is fresh, and nothing refers to it. It is inaccessible, so the kernel gives it no pages.
    unsafe {
        let at = libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_NONE, flags, -1, 0);
        at != libc::MAP_FAILED && libc::munmap(at, bytes) == 0
    }
}

/// Ignores a signal, a timeout and a temporary lack of resources. The ring is still usable, and the loop retries.
fn forgiving(result: io::Result<usize>) -> io::Result<()> {
    match result {
        Ok(_) => Ok(()),
        Err(e) => match e.raw_os_error() {
            Some(libc::EINTR | libc::ETIME | libc::EBUSY | libc::EAGAIN) => Ok(()),
            _ => Err(e),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_submit_begins_with_as_many_requests_as_a_device_has_and_doubles() {
        let mut ring = Ring::new(32).unwrap();
        for (in_flight, requests, enters) in [
            (&[0, 1][..], 2, 1),
            (&[0, 1, 2], 14, 3),
            (&[], 14, 1),
            (&[9, 0], 15, 4),
            (&[5, 6], 15, 2),
            (&[15], 15, 1),
        ] {
            for &count in in_flight {
                ring.feed_early(count);
            }
            for _ in 0..requests {
                // SAFETY: the request refers to nothing.
                unsafe { ring.push(opcode::Nop::new().build(), Tag::NOBODY) }.unwrap();
            }
            let before = ring.stats().enters;
            ring.submit().unwrap();
            let done = ring.reap(&mut Vec::new());
            assert_eq!(
                (done, ring.stats().enters - before),
                (requests, enters),
                "{in_flight:?}"
            );
        }
    }

    #[test]
    fn the_error_for_an_old_kernel_names_the_required_version() {
        assert!(check_kernel(true).is_ok());
        let refused = check_kernel(false).unwrap_err().to_string();
        assert!(refused.contains("needs Linux 5.17"), "{refused}");
    }
}
