//! Devices of the real SPDK, through `shim.c`.
//!
//! SPDK's environment is started once, on a thread of its own, and never ended. That thread also runs the bdev subsystem.
//! Each device has a management thread for everything that blocks: opening, keep-alives and closing. So a controller that
//! hangs does not hold up the keep-alives of others.
//!
//! A device keeps its buffers for the life of the process, and gets them again when it is reopened, which resets it. So no
//! other device can get memory that a failed one may still write to.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::fs::File;
use std::io::Read;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use unibody_dataplane::disk::IoError;
use unibody_dataplane::disk::driver::Refusal;

use crate::machine::Machine;
use crate::name::Address;
use crate::queue::{BUFFER, DEPTH, Info, Op, Queue, Rejected};
use crate::{Spdk, durable};

/// Pause between two polls of a controller's admin queue, and of the bdev subsystem.
const TEND: Duration = Duration::from_millis(100);
const TEND_BDEVS: Duration = Duration::from_millis(2);
/// How long an opening waits for the same device to be closed.
const CLOSING: Duration = Duration::from_secs(5);
/// A message of SPDK that comes again within this time is not logged.
const REPEAT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
struct Done {
    tag: u32,
    status: i32,
}

unsafe extern "C" {
    fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
    safe fn ub_version() -> *const c_char;
    fn ub_start(
        mebibytes: c_int,
        huge: bool,
        cores: *const c_char,
        log: unsafe extern "C" fn(bool, *const c_char),
    ) -> c_int;
    fn ub_allocate(bytes: usize) -> *mut u8;
    fn ub_start_bdevs(json: *mut u8, length: usize) -> c_int;
    fn ub_poll_bdevs();
    fn ub_open_nvme(address: *const c_char, device: *mut *mut c_void, info: *mut Info) -> c_int;
    fn ub_open_bdev(name: *const c_char, device: *mut *mut c_void, info: *mut Info) -> c_int;
    fn ub_bdev_module(device: *mut c_void) -> *const c_char;
    fn ub_tend(device: *mut c_void);
    fn ub_submit(
        device: *mut c_void,
        op: c_int,
        buffer: *mut u8,
        offset: u64,
        length: u32,
        tag: u32,
    ) -> c_int;
    fn ub_poll(device: *mut c_void, done: *mut Done) -> c_int;
    fn ub_close(device: *mut c_void);
}

pub(crate) fn version() -> String {
    // SAFETY: it returns a string literal.
    unsafe { CStr::from_ptr(ub_version()) }
        .to_string_lossy()
        .into_owned()
}

/// # Safety
/// `text` is a C string.
unsafe extern "C" fn log(is_error: bool, text: *const c_char) {
    static LAST: Mutex<Option<(String, Instant)>> = Mutex::new(None);
    // SAFETY: the caller's obligation.
    let text = unsafe { CStr::from_ptr(text) }.to_string_lossy();
    // SPDK writes the same line for each command of a failed device.
    let last = lock(&LAST).replace((text.to_string(), Instant::now()));
    if last.is_some_and(|(last, at)| last == text && at.elapsed() < REPEAT) {
        return;
    }
    match is_error {
        true => tracing::error!("SPDK: {}", text.trim_end()),
        false => tracing::warn!("SPDK: {}", text.trim_end()),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let thread = std::thread::Builder::new().name(name.into()).spawn(body);
    thread
        .map(drop)
        .map_err(|error| format!("a thread can not be started: {error}"))
}

/// Whether the configuration that SPDK has got makes its NVMe bdev send flushes.
static ENABLES_FLUSH: OnceLock<bool> = OnceLock::new();

/// SPDK's environment.
struct Environment {
    has_huge_pages: bool,
    /// Takes the configuration of the bdevs, once, and answers with SPDK's result.
    bdevs: mpsc::Sender<(Vec<u8>, mpsc::Sender<c_int>)>,
}

/// Starts the environment on the calling thread. Returns SPDK's result.
fn start_here(mebibytes: u32, has_huge_pages: bool) -> c_int {
    // SAFETY: zeros are valid sets, and the calls get pointers to these local ones with their sizes. `ub_start` gets a string
    // that is never freed, and runs once in the process.
    unsafe {
        // DPDK starts a thread, which inherits this mask. Signals are for the program's own threads.
        let mut signals: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&mut signals);
        libc::sigdelset(&mut signals, libc::SIGBUS);
        libc::pthread_sigmask(libc::SIG_BLOCK, &signals, std::ptr::null_mut());
        let mut cores: libc::cpu_set_t = std::mem::zeroed();
        let is_known = libc::sched_getaffinity(0, size_of_val(&cores), &mut cores) == 0;
        let map = CString::new(format!("0@{}", libc::sched_getcpu().max(0))).unwrap_or_default();
        let result = ub_start(mebibytes as c_int, has_huge_pages, map.into_raw(), log);
        on_exit(leave, std::ptr::null_mut());
        if is_known {
            libc::sched_setaffinity(0, size_of_val(&cores), &cores);
        }
        result
    }
}

impl Environment {
    fn start(mebibytes: u32, has_huge_pages: bool) -> Result<Self, String> {
        // DPDK has a handler of its own for a moment, and then restores the one from before.
        unibody_dataplane::frontend::catch_sigbus()
            .map_err(|error| format!("SIGBUS can not be caught: {error}"))?;
        let ((started, result), (bdevs, configs)) =
            (mpsc::channel(), mpsc::channel::<(Vec<u8>, mpsc::Sender<c_int>)>());
        spawn("spdk", move || {
            started.send(start_here(mebibytes, has_huge_pages)).ok();
            let Ok((json, answer)) = configs.recv() else {
                return;
            };
            let json = json.leak();
            // SAFETY: the environment runs, or nobody could send a configuration. This is the only call, and the text stays.
            let result = unsafe { ub_start_bdevs(json.as_mut_ptr(), json.len()) };
            answer.send(result).ok();
            if result == 0 {
                loop {
                    // SAFETY: this thread has started the bdevs.
                    unsafe { ub_poll_bdevs() };
                    std::thread::sleep(TEND_BDEVS);
                }
            }
        })?;
        match result.recv() {
            Ok(0) => Ok(Environment {
                has_huge_pages,
                bdevs,
            }),
            _ => Err(format!(
                "SPDK did not start with {mebibytes} MiB: see its messages above, check `ulimit -l`, and restart the program"
            )),
        }
    }

    /// Creates the bdevs, unless that was done.
    fn start_bdevs(&self, options: &Spdk) -> Result<(), String> {
        static HAS_WORKED: OnceLock<bool> = OnceLock::new();
        let path = options.config.display();
        if HAS_WORKED.get().is_none() {
            let unread = |error| {
                format!(
                    "{path} can not be read ({error}): put SPDK's configuration there, or name it with --spdk-config"
                )
            };
            let (mut file, mut json) = (File::open(&options.config).map_err(unread)?, Vec::new());
            file.read_to_end(&mut json).map_err(unread)?;
            // Nothing else keeps a second process from creating the same bdevs on the same devices.
            // One that was just killed may still hold the lock.
            let end = Instant::now() + CLOSING;
            while file.try_lock().is_err() {
                if Instant::now() > end {
                    return Err(format!(
                        "another process uses the bdevs of {path}: stop that first"
                    ));
                }
                std::thread::sleep(CLOSING / 100);
            }
            let claims = crate::claims::claim(&json)?;
            HAS_WORKED.get_or_init(|| {
                std::mem::forget((file, claims));
                let (answer, result) = mpsc::channel();
                let text = json.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&json);
                ENABLES_FLUSH.get_or_init(|| durable::enables_flush(text));
                self.bdevs.send((text.to_vec(), answer)).is_ok() && result.recv() == Ok(0)
            });
        }
        match HAS_WORKED.get() {
            Some(true) => Ok(()),
            _ => Err(format!(
                "SPDK has refused {path}: see its messages above, mend that, and restart the program"
            )),
        }
    }
}

/// Starts what a device needs, unless it is running. SPDK can be started only once, so whatever can be checked is checked first.
fn prepare(options: &Spdk, address: &Address) -> Result<(), Refusal> {
    static ENVIRONMENT: OnceLock<Result<Environment, String>> = OnceLock::new();
    let machine = Machine("/".into());
    let huge_pages = machine.check_huge_pages(options.memory_mib);
    let has_huge_pages = huge_pages.is_ok();
    if let Address::Pci(address) = address {
        machine.check_device(address)?;
        if ENVIRONMENT.get().is_none() {
            huge_pages.map_err(Refusal::Other)?;
        }
    }
    let environment = ENVIRONMENT.get_or_init(|| Environment::start(options.memory_mib, has_huge_pages));
    let environment = environment.as_ref().map_err(|why| Refusal::Other(why.clone()))?;
    match address {
        Address::Pci(_) if !environment.has_huge_pages => Err(Refusal::Other(
            "SPDK was started without huge pages for another disk: reserve them, and restart the program"
                .into(),
        )),
        Address::Bdev(_) => environment.start_bdevs(options).map_err(Refusal::Other),
        _ => Ok(()),
    }
}

/// What is kept of each device that was ever opened: the address of its buffers, and whether it is open.
static KNOWN: Mutex<BTreeMap<Address, (usize, bool)>> = Mutex::new(BTreeMap::new());
static CLOSED: Condvar = Condvar::new();
/// SPDK connects and detaches one controller at a time.
static CONNECTING: Mutex<()> = Mutex::new(());

/// The right to use a device and its buffers.
struct Claim(Address, usize);

impl Claim {
    fn take(address: Address) -> Result<Self, Refusal> {
        let is_open =
            |known: &mut BTreeMap<Address, (usize, bool)>| known.get(&address).is_some_and(|device| device.1);
        let waited = CLOSED.wait_timeout_while(lock(&KNOWN), CLOSING, is_open);
        let (mut known, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let (buffers, is_open) = known.entry(address.clone()).or_default();
        if std::mem::replace(is_open, true) {
            return Err(Refusal::InUse);
        }
        Ok(Claim(address, *buffers))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&KNOWN).insert(self.0.clone(), (self.1, false));
        CLOSED.notify_all();
    }
}

/// Opens a device on its management thread. `vouched` is [`Spdk::durable`].
fn connect(claim: &mut Claim, vouched: &[String]) -> Result<(*mut c_void, Info), Refusal> {
    let (mut device, mut info) = (std::ptr::null_mut(), Info::default());
    let (open, text): (unsafe extern "C" fn(_, _, _) -> _, _) = match &claim.0 {
        Address::Pci(address) => (ub_open_nvme, format!("trtype:PCIe traddr:{address}")),
        Address::Tcp(socket, nqn) => {
            let (family, ip, port) = (if socket.is_ipv4() { 4 } else { 6 }, socket.ip(), socket.port());
            (
                ub_open_nvme,
                format!("trtype:TCP adrfam:IPv{family} traddr:{ip} trsvcid:{port} subnqn:{nqn}"),
            )
        }
        Address::Bdev(name) => (ub_open_bdev, name.clone()),
    };
    let text = CString::new(text).expect("a name has no NUL");
    let _one_at_a_time = lock(&CONNECTING);
    let end = Instant::now() + CLOSING;
    let mut problem = loop {
        // SAFETY: the environment runs, and the bdevs if this is one. The pointers are to local values.
        let problem = unsafe { open(text.as_ptr(), &raw mut device, &raw mut info) };
        // A module of SPDK that has examined a new bdev may close it only later.
        if problem != 4 || Instant::now() > end {
            break problem;
        }
        std::thread::sleep(CLOSING / 100);
    };
    if let (0, Address::Bdev(name)) = (problem, &claim.0)
        && !vouched.contains(name)
    {
        // SAFETY: the device is an open bdev, and the name of its module is a string literal.
        let module = unsafe { CStr::from_ptr(ub_bdev_module(device)) }.to_string_lossy();
        if let Err(why) = durable::check(name, &module, info.has_cache, ENABLES_FLUSH.get() == Some(&true)) {
            // SAFETY: the device is open, and nobody else knows it.
            unsafe { ub_close(device) };
            return Err(Refusal::Other(why));
        }
    }
    if problem == 0 && claim.1 == 0 {
        // SAFETY: the environment runs.
        claim.1 = unsafe { ub_allocate(DEPTH * BUFFER) }.expose_provenance();
        if claim.1 == 0 {
            // SAFETY: the device is open, and nobody else knows it.
            unsafe { ub_close(device) };
            problem = -1;
        }
    }
    let why = match (problem, &claim.0) {
        (0, _) => return Ok((device, info)),
        (1, Address::Bdev(_)) => {
            return Err(Refusal::Absent(
                "SPDK's configuration defines no such bdev".into(),
            ));
        }
        (1, _) => {
            return Err(Refusal::Absent(
                "the controller does not answer, or another process drives it".into(),
            ));
        }
        (2, _) => "the controller must have exactly one active namespace: see `nvme list-ns`",
        (3, _) => {
            "it needs sectors of 512 to 4096 bytes, no metadata and no zones: use `nvme format` to change that"
        }
        (4, _) => "it is open under another name, or another bdev is built on it: use only that one",
        (5, _) => {
            "it has a volatile write cache and takes no flush, so it would lose writes: use another kind of bdev"
        }
        _ => "SPDK has no memory left: raise --spdk-memory",
    };
    Err(Refusal::Other(why.into()))
}

/// An open device.
#[derive(Debug)]
pub(crate) struct Real {
    device: *mut c_void,
    buffers: *mut u8,
    info: Info,
    done: [Done; DEPTH],
    /// Dropping this makes the management thread close the device.
    _open: mpsc::Sender<()>,
}

// SAFETY: SPDK lets a queue pair or an spdk_thread move between threads if one uses it at a time, which `&mut self` ensures.
// Until this is dropped, the management thread only calls `ub_tend`, which may run concurrently.
unsafe impl Send for Real {}

pub(crate) fn open(options: &Spdk, address: Address) -> Result<Real, Refusal> {
    prepare(options, &address)?;
    let mut claim = Claim::take(address)?;
    let (opened, result) = mpsc::channel();
    let vouched = options.durable.clone();
    let manage = move || {
        let (device, info) = match connect(&mut claim, &vouched) {
            Ok(connected) => connected,
            Err(refusal) => return drop((claim, opened.send(Err(refusal)))),
        };
        let (_open, closed) = mpsc::channel();
        let (buffers, done) = (
            std::ptr::with_exposed_provenance_mut(claim.1),
            [Done::default(); DEPTH],
        );
        opened
            .send(Ok(Real {
                device,
                buffers,
                info,
                done,
                _open,
            }))
            .ok();
        while closed.recv_timeout(TEND) == Err(mpsc::RecvTimeoutError::Timeout) {
            // SAFETY: the device is open.
            unsafe { ub_tend(device) };
        }
        // A bdev may wait for its commands for ever, and needs no lock.
        let _one_at_a_time = (!matches!(claim.0, Address::Bdev(_))).then(|| lock(&CONNECTING));
        // SAFETY: the device is open, and its `Real` is gone.
        unsafe { ub_close(device) };
    };
    spawn("spdk-disk", manage).map_err(Refusal::Other)?;
    result.recv().expect("the management thread answers")
}

/// Ends the process without running destructors: SPDK's would free memory that threads still poll. It first waits a moment for
/// the devices that are being closed, so that they shut down cleanly.
extern "C" fn leave(status: c_int, _: *mut c_void) {
    let any_open = |known: &mut BTreeMap<Address, (usize, bool)>| known.values().any(|device| device.1);
    drop(CLOSED.wait_timeout_while(lock(&KNOWN), CLOSING, any_open));
    // SAFETY: this takes no pointer, and Rust has flushed its output before the exit handlers.
    unsafe { libc::_exit(status) }
}

impl Queue for Real {
    fn info(&self) -> Info {
        self.info
    }

    fn buffer(&self, tag: usize) -> *mut u8 {
        self.buffers.wrapping_add(tag * BUFFER)
    }

    fn submit(&mut self, tag: usize, op: Op, offset: u64, len: u32) -> Result<(), Rejected> {
        assert!(tag < DEPTH && (op == Op::Zero || len as usize <= BUFFER));
        // SAFETY: the device is open while `self` exists. The tag is within the shim's table, and the transfer within its
        // buffer, which is never freed.
        match -unsafe {
            ub_submit(
                self.device,
                op as c_int,
                self.buffer(tag),
                offset,
                len,
                tag as u32,
            )
        } {
            0 => Ok(()),
            libc::ENOMEM => Err(Rejected::Full),
            _ => Err(Rejected::Failed),
        }
    }

    fn poll(&mut self, done: &mut Vec<(usize, Result<(), IoError>)>) -> bool {
        // SAFETY: the device is open, and the array has the length that the shim expects.
        let Ok(count) = usize::try_from(unsafe { ub_poll(self.device, self.done.as_mut_ptr()) }) else {
            return false;
        };
        for &Done { tag, status } in &self.done[..count] {
            let result = match status {
                0 => Ok(()),
                libc::ENOSPC => Err(IoError::NoSpace),
                libc::ENODEV => Err(IoError::Gone),
                _ => Err(IoError::Media),
            };
            done.push((tag as usize, result));
        }
        true
    }
}
