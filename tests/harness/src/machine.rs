//! What a test takes from the machine: programs, addresses and cores.

use std::fmt::Display;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result};
use unibody_dataplane::reactor::pin::allowed_cores;
use unibody_vmm_adapter::{RuntimeRoot, VmmKind, guest};

/// Finds a program of the machine. The error names the Debian package with it.
pub fn tool(name: &str, package: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let more = ["/bin", "/sbin", "/usr/bin", "/usr/sbin"].map(PathBuf::from);
    let found = std::env::split_paths(&path)
        .chain(more)
        .map(|dir| dir.join(name))
        .find(|path| path.is_file());
    found.with_context(|| {
        format!("{name} is missing: install the Debian package {package} (`cargo xtask test --due` does so)")
    })
}

/// Prints that the calling test is skipped, and why.
pub fn skip(why: impl Display) {
    let thread = std::thread::current();
    let test = thread.name().and_then(|path| path.rsplit("::").next());
    eprintln!("SKIPPED {}: {why}", test.unwrap_or_default());
}

/// Whether this VMM and the tiny guest are available. If not, prints that the test is skipped.
pub fn can_run(vmm: VmmKind) -> bool {
    let probe = vmm.adapter(RuntimeRoot::new("/nonexistent")).probe();
    let is_there = probe.is_ok() && !guest::KERNEL.is_empty();
    if !is_there {
        skip(format!("it needs {vmm} and gcc"));
    }
    is_there
}

/// An address and port for a server, which no other test can take, even while the server is down.
///
/// The address is one of loopback that is made of the process id. The ports are below those that the kernel hands out.
pub fn free_address() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(10_000);
    // A process id has at most 22 bits.
    let own = Ipv4Addr::from_bits(Ipv4Addr::new(127, 64, 0, 0).to_bits() + std::process::id());
    let mut ports = (0..1_000).map(|_| NEXT.fetch_add(1, Ordering::Relaxed));
    // A service of the machine may listen at all addresses.
    let port = ports.find(|&port| TcpListener::bind((own, port)).is_ok());
    format!("{own}:{}", port.expect("a port on loopback should be free"))
}

/// The flag that gives a test's `node`th node a core, unless `flags` choose one. By default all reactors would share core 0.
pub fn core_flag(node: usize, flags: &[&str]) -> Option<String> {
    let cores = allowed_cores();
    let core = cores[(std::process::id() as usize + node) % cores.len()];
    (!flags.contains(&"--cores") && !flags.contains(&"--config")).then(|| format!("--cores={core}"))
}

/// The variables that give a program another clock. `clock` is in the notation of libfaketime.
pub fn fake_clock(clock: &str) -> Result<[(&'static str, String); 2]> {
    const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
    std::fs::metadata(LIBRARY).context("install the Debian package libfaketime")?;
    Ok([("LD_PRELOAD", LIBRARY.into()), ("FAKETIME", clock.into())])
}

/// The variables that give a node a system disk whose writes take `milliseconds` longer while the file `switch` exists.
pub fn slow_sync(switch: &str, milliseconds: u32) -> [(&'static str, String); 3] {
    let (source, library) = (format!("{switch}.c"), format!("{switch}.so"));
    if !std::fs::exists(&library).unwrap() {
        std::fs::write(&source, include_str!("slow_sync.c")).unwrap();
        crate::stdout(Command::new("cc").args(["-shared", "-fPIC", &source, "-o", &library]));
    }
    [
        ("LD_PRELOAD", library),
        ("SLOW_SYNC", switch.into()),
        ("SLOW_SYNC_MS", milliseconds.to_string()),
    ]
}
