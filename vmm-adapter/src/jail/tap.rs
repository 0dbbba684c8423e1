//! The taps of a VMM that has no right to configure devices.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

use super::checked;
use crate::VmmError;

pub(super) const TUN: &str = "/dev/net/tun";

const VHOST_NET: &str = "/dev/vhost-net";

/// Opens the device that moves the packets of one interface in the kernel. That loads its module.
pub(crate) fn open_vhost() -> Result<File, VmmError> {
    let opened = File::options().read(true).write(true).open(VHOST_NET);
    opened.map_err(|error| {
        VmmError::Machine(format!(
            "{VHOST_NET} does not open ({error}); load the module vhost_net, or remove `vhost` from the interface"
        ))
    })
}

/// The kernel's `ifreq`, with the union as bytes.
#[repr(C, align(8))]
#[derive(Default)]
struct Request {
    name: [u8; libc::IFNAMSIZ],
    value: [u8; 24],
}

/// Makes an ioctl whose `ifreq` has a number. Returns the flags in the answer.
fn ask(file: &impl AsRawFd, code: libc::Ioctl, tap: &str, value: &[u8]) -> io::Result<u16> {
    let mut request = Request::default();
    request.name[..tap.len()].copy_from_slice(tap.as_bytes());
    request.value[..value.len()].copy_from_slice(value);
    // SAFETY: the codes that this module uses read and write one `ifreq`, and follow no pointer in it.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), code, &raw mut request) })?;
    Ok(u16::from_ne_bytes([request.value[0], request.value[1]]))
}

/// Opens a tap as a VMM does.
pub(super) fn open(tap: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).open(TUN)?;
    let flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as u16;
    ask(&file, libc::TUNSETIFF, tap, &flags.to_ne_bytes())?;
    Ok(file)
}

/// Lets a user open a tap by its name, and sets it up as Cloud Hypervisor would. That takes no descriptor for a guest that moves.
pub(super) fn give(tap: &str, mtu: Option<u16>, id: u32) -> io::Result<()> {
    let (file, socket) = (open(tap)?, UnixDatagram::unbound()?);
    for code in [libc::TUNSETOWNER, libc::TUNSETGROUP] {
        // SAFETY: both take a number, and no memory.
        checked(unsafe { libc::ioctl(file.as_raw_fd(), code, libc::c_ulong::from(id)) })?;
    }
    if let Some(mtu) = mtu {
        ask(&socket, libc::SIOCSIFMTU as _, tap, &i32::from(mtu).to_ne_bytes())?;
    }
    let flags = ask(&socket, libc::SIOCGIFFLAGS as _, tap, &[])? | libc::IFF_UP as u16;
    ask(&socket, libc::SIOCSIFFLAGS as _, tap, &flags.to_ne_bytes()).map(drop)
}
