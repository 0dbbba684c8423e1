//! Makes a connection of the pseudo-terminal on which Cloud Hypervisor has a guest's serial port.
//!
//! Its socket is not used. If a client of that ends with output unread, as a node that is killed does, version 53 serves the port
//! no more. A terminal can be closed and opened again at any time, and keeps what was not read.

use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use rustix::fs::{Mode, OFlags};

/// Opens a terminal for one reader, without making it that of this process. The VMM names it, so it must belong to the VMM's
/// `user`.
pub(crate) fn open(path: &str, user: Option<u32>) -> io::Result<File> {
    let foreign = || io::Error::other("that is not a terminal of this VM; restart the VM");
    let number = path.strip_prefix("/dev/pts/").ok_or_else(foreign)?;
    number.parse::<u32>().map_err(|_| foreign())?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let terminal = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let owner = terminal.metadata()?.uid();
    if user.is_some_and(|user| user != owner) {
        return Err(foreign());
    }
    match terminal.try_lock() {
        Ok(()) => Ok(terminal),
        Err(_) => Err(io::Error::other("another program is connected to it")),
    }
}

/// Copies between a terminal and the socket that it returns. The socket is shut down when the terminal hangs up.
pub(crate) fn connect(terminal: File) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let (mut keys, mut input) = (ours.try_clone()?, terminal.try_clone()?);
    let (mut output, mut screen) = (terminal, ours);
    // An error of either copy means that one side has gone.
    let thread = || std::thread::Builder::new().name("console".into());
    thread().spawn(move || {
        io::copy(&mut keys, &mut input).ok();
        keys.shutdown(Shutdown::Both).ok();
    })?;
    thread().spawn(move || {
        io::copy(&mut output, &mut screen).ok();
        screen.shutdown(Shutdown::Both).ok();
    })?;
    Ok(theirs)
}
