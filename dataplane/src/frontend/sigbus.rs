//! Keeps the process alive when a front end truncates the file behind its shared memory.
//!
//! Touching a page that is gone raises SIGBUS, which would end the process and with it every other device. The handler
//! installed here looks the address up in a lock-free table of shared mappings; if it is one of them, all of that
//! mapping is covered with private zero pages, so that it cannot fault again, and is marked poisoned: its device fails
//! from then on, and no other is affected. Any other SIGBUS goes to the handler that was installed before, such as
//! SPDK's for a device that was pulled, and this one stays installed.
//!
//! Invariants: the handler only loads and stores atomics and calls mmap and sigaction (plain system calls here); a
//! slot's range is registered before its memory is first touched and removed before it is unmapped.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU32, AtomicUsize, Ordering};

/// Maximum number of shared mappings of this process: memory regions and in-flight regions of all devices.
pub const MAPPINGS_MAX: usize = 65_536;

struct Slot {
    /// Start address, or 0 if the slot is free, or 1 while it is being filled.
    start: AtomicUsize,
    end: AtomicUsize,
    page: AtomicUsize,
    poisoned: AtomicBool,
}

static SLOTS: [Slot; MAPPINGS_MAX] = [const {
    Slot {
        start: AtomicUsize::new(0),
        end: AtomicUsize::new(0),
        page: AtomicUsize::new(0),
        poisoned: AtomicBool::new(false),
    }
}; MAPPINGS_MAX];

/// Slots at and above this were never used: the handler need not look there.
static SLOTS_USED: AtomicUsize = AtomicUsize::new(0);
/// Where the next free slot is looked for.
static SLOTS_NEXT: AtomicUsize = AtomicUsize::new(0);
/// Grows whenever some mapping becomes poisoned, so that queues notice with one load.
static POISONINGS: AtomicU32 = AtomicU32::new(0);
/// The previous SIGBUS action. It is leaked, because the handler may run at any time.
static PREVIOUS: AtomicPtr<libc::sigaction> = AtomicPtr::new(std::ptr::null_mut());

/// The number of other faults. SPDK's handler returns even if it has mended nothing, so that the fault repeats.
static OTHER_FAULTS: AtomicU32 = AtomicU32::new(0);
const OTHER_FAULTS_MAX: u32 = 4096;

/// How many mappings were ever poisoned. Changes rarely; a queue compares it at each poll.
#[inline]
pub(crate) fn poisonings() -> u32 {
    POISONINGS.load(Ordering::Acquire)
}

/// A range known to the handler. Its owner calls [`Guard::release`] just before it unmaps the range.
#[derive(Debug)]
pub(crate) struct Guard(usize);

impl Guard {
    /// Registers `len` bytes at `start`, mapped in pages of `page` bytes.
    ///
    /// # Errors
    /// When the handler cannot be installed or the table is full.
    pub(crate) fn new(start: usize, len: usize, page: usize) -> io::Result<Self> {
        catch_sigbus()?;
        // Start after the last allocated slot. With many mappings, the first slots are mostly in use.
        let first = SLOTS_NEXT.load(Ordering::Relaxed);
        for i in (first..MAPPINGS_MAX).chain(0..first) {
            let slot = &SLOTS[i];
            if slot
                .start
                .compare_exchange(0, 1, Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
            {
                slot.poisoned.store(false, Ordering::Relaxed);
                slot.page.store(page, Ordering::Relaxed);
                slot.start.store(start, Ordering::Release);
                slot.end.store(start + len, Ordering::Release);
                SLOTS_USED.fetch_max(i + 1, Ordering::AcqRel);
                SLOTS_NEXT.store((i + 1) % MAPPINGS_MAX, Ordering::Relaxed);
                return Ok(Guard(i));
            }
        }
        Err(io::Error::other(format!(
            "more than {MAPPINGS_MAX} shared mappings"
        )))
    }

    /// Unregisters the range. Call this once, before unmapping, since the addresses may be reused afterwards.
    pub(crate) fn release(&mut self) {
        // Clear `end` first, so that a concurrent handler sees an empty range, even if the slot is reused meanwhile.
        SLOTS[self.0].end.store(0, Ordering::Release);
        SLOTS[self.0].start.store(0, Ordering::Release);
    }

    /// The file behind the mapping was truncated under us.
    pub(crate) fn poisoned(&self) -> bool {
        SLOTS[self.0].poisoned.load(Ordering::Acquire)
    }
}

type Handler = extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void);

/// Installs the handler that guards mappings of guest memory, unless that was done.
pub fn catch_sigbus() -> io::Result<()> {
    static DONE: OnceLock<Option<i32>> = OnceLock::new();
    let failed = *DONE.get_or_init(|| {
        // SAFETY: an all-zero sigaction is a valid value of that C structure.
        let (mut new, mut old): (libc::sigaction, libc::sigaction) =
            unsafe { (std::mem::zeroed(), std::mem::zeroed()) };
        // SAFETY: only asks for the present action into our own variable.
        if unsafe { libc::sigaction(libc::SIGBUS, std::ptr::null(), &mut old) } != 0 {
            return io::Error::last_os_error().raw_os_error();
        }
        PREVIOUS.store(Box::into_raw(Box::new(old)), Ordering::Release);
        let handler: Handler = on_sigbus;
        new.sa_sigaction = handler as usize;
        new.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        // SAFETY: `new` is fully set up and the handler is async-signal-safe (module rule).
        if unsafe { libc::sigaction(libc::SIGBUS, &new, std::ptr::null_mut()) } != 0 {
            return io::Error::last_os_error().raw_os_error();
        }
        None
    });
    failed.map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
}

extern "C" fn on_sigbus(signal: libc::c_int, info: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: errno is thread-local and always there; the interrupted code must find it unchanged.
    let errno = unsafe { *libc::__errno_location() };
    // SAFETY: the kernel passes a valid siginfo to an SA_SIGINFO handler; SIGBUS fills in the address.
    let address = unsafe { (*info).si_addr() } as usize;
    if !cover(address) {
        // SAFETY: PREVIOUS was set before the handler was installed and is never freed.
        let previous = unsafe { &*PREVIOUS.load(Ordering::Acquire) };
        let is_handler = previous.sa_flags & libc::SA_SIGINFO != 0
            && ![libc::SIG_DFL, libc::SIG_IGN].contains(&previous.sa_sigaction);
        if is_handler && OTHER_FAULTS.fetch_add(1, Ordering::Relaxed) < OTHER_FAULTS_MAX {
            // SAFETY: with SA_SIGINFO the action is a function of this type, and it gets what the kernel has passed.
            unsafe { std::mem::transmute::<usize, Handler>(previous.sa_sigaction)(signal, info, context) };
        } else {
            // SAFETY: this sets the default action, which ends the process when the instruction faults again.
            unsafe { libc::signal(libc::SIGBUS, libc::SIG_DFL) };
        }
    }
    // SAFETY: as above.
    unsafe { *libc::__errno_location() = errno };
}

/// If `address` is in a registered mapping, poisons that mapping and replaces it with zero pages.
fn cover(address: usize) -> bool {
    for slot in &SLOTS[..SLOTS_USED.load(Ordering::Acquire)] {
        let end = slot.end.load(Ordering::Acquire);
        let start = slot.start.load(Ordering::Acquire);
        let page = slot.page.load(Ordering::Relaxed);
        // `start` is set before `end` and cleared after it. So if `end` is unchanged, it belongs to this `start`.
        if start <= 1 || address < start || address >= end || slot.end.load(Ordering::Acquire) != end {
            continue;
        }
        slot.poisoned.store(true, Ordering::Release);
        POISONINGS.fetch_add(1, Ordering::AcqRel);
        // SAFETY: the range lies in a mapping that stays mapped while it is registered. Its owner accesses it only
        // through raw pointers and atomics, which tolerate changing contents. Replacing the whole mapping with a single
        // new one keeps the number of mappings constant, however often the file is truncated.
        return unsafe { patch(start, end - start) || patch(address / page * page, page) };
    }
    false
}

/// Puts private zero pages over a range.
///
/// # Safety
/// The range is part of a registered mapping.
unsafe fn patch(from: usize, len: usize) -> bool {
    // SAFETY: the caller's obligation: the range is ours to map over.
    let patched = unsafe {
        libc::mmap(
            from as *mut libc::c_void,
            len,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_FIXED,
            -1,
            0,
        )
    };
    patched != libc::MAP_FAILED
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    /// Like SPDK's handler, it mends one address and returns for all.
    extern "C" fn other_handler(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
        // SAFETY: the siginfo is the kernel's, and the page is the test's own.
        unsafe {
            let address = (*info).si_addr() as usize;
            if address == MENDED.load(Ordering::Relaxed) {
                patch(address, 4096);
            }
        }
    }

    static MENDED: AtomicUsize = AtomicUsize::new(0);

    #[test]
    fn the_guard_outlives_a_fault_that_an_earlier_handler_mends_and_any_other_fault_ends_the_process() {
        const CHILD: &str = "UNIBODY_TEST_SIGBUS";
        if std::env::var_os(CHILD).is_none() {
            let mut child = std::process::Command::new(std::env::current_exe().unwrap());
            let output = child
                .args(["the_guard_outlives", "--nocapture"])
                .env(CHILD, "1")
                .output()
                .unwrap();
            assert!(
                String::from_utf8_lossy(&output.stderr).contains("guarded"),
                "{output:?}"
            );
            return assert_eq!(output.status.signal(), Some(libc::SIGBUS));
        }
        let empty = tempfile::tempfile().unwrap();
        // SAFETY: this process runs only this test. The pages are its own mappings of an empty file.
        unsafe {
            libc::prctl(libc::PR_SET_DUMPABLE, 0);
            libc::alarm(60);
            let mut action: libc::sigaction = std::mem::zeroed();
            (action.sa_sigaction, action.sa_flags) = (other_handler as Handler as usize, libc::SA_SIGINFO);
            libc::sigaction(libc::SIGBUS, &action, std::ptr::null_mut());
            let map = |()| {
                libc::mmap(
                    std::ptr::null_mut(),
                    4096,
                    libc::PROT_READ,
                    libc::MAP_SHARED,
                    empty.as_raw_fd(),
                    0,
                )
            };
            let [device, guest, other] = [(); 3].map(map).map(<*mut _>::cast::<u8>);
            MENDED.store(device as usize, Ordering::Relaxed);
            let guard = Guard::new(guest as usize, 4096, 4096).unwrap();
            assert_eq!(
                (device.read_volatile(), guest.read_volatile(), guard.poisoned()),
                (0, 0, true)
            );
            eprintln!("guarded");
            other.read_volatile();
        }
    }
}
