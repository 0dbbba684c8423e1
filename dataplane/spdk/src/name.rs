//! The names of disks, as they follow `spdk:`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

/// Longest NQN or name of a bdev.
const NAME_BYTES_MAX: usize = 223;

/// What a name refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Name {
    /// A device of SPDK.
    Device(Address),
    /// `double=FILE`: the test double.
    Double(PathBuf),
}

/// A device of SPDK. Equal devices have equal addresses, however they were written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Address {
    /// `0000:01:00.0`: an NVMe controller of this machine.
    Pci(String),
    /// `tcp=ADDRESS:PORT/NQN`: a controller over NVMe/TCP. For tests, since it keeps no other user out.
    Tcp(SocketAddr, String),
    /// `bdev=NAME`.
    Bdev(String),
}

/// A PCI address in the kernel's form. The domain may be left out, as `lspci` does.
fn pci(text: &str) -> Option<String> {
    let (rest, function) = text.split_once('.')?;
    let mut parts = rest.rsplitn(3, ':');
    let (slot, bus, domain) = (parts.next()?, parts.next()?, parts.next().unwrap_or("0"));
    let number = |text: &str, most: u32| {
        let is_hex = text.bytes().all(|digit| digit.is_ascii_hexdigit());
        u32::from_str_radix(text, 16)
            .ok()
            .filter(|&number| is_hex && number <= most)
    };
    let (domain, bus) = (number(domain, u32::MAX)?, number(bus, 0xff)?);
    Some(format!(
        "{domain:04x}:{bus:02x}:{:02x}.{}",
        number(slot, 0x1f)?,
        number(function, 7)?
    ))
}

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // SPDK parses an address as words, so a name with a space could add further ones.
        let word = |name: &str| {
            let fits = (1..=NAME_BYTES_MAX).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_graphic());
            fits.then(|| name.to_owned())
        };
        let address = match text.split_once('=') {
            Some(("double", path)) => return Ok(Name::Double(path.into())),
            Some(("bdev", name)) => word(name).map(Address::Bdev),
            Some(("tcp", target)) => target
                .split_once('/')
                .and_then(|(socket, nqn)| Some(Address::Tcp(socket.parse().ok()?, word(nqn)?))),
            Some(_) => None,
            None => pci(text).map(Address::Pci),
        };
        let wrong = "write a PCI address, such as spdk:0000:01:00.0 (see `lspci -D`), or spdk:bdev=NAME";
        address.map(Name::Device).ok_or_else(|| wrong.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed_into_one_form() {
        let device = |address| Ok(Name::Device(address));
        for text in ["0000:0a:00.1", "0A:00.1", "0:a:0.1"] {
            assert_eq!(text.parse(), device(Address::Pci("0000:0a:00.1".into())));
        }
        assert_eq!(
            "10000:01:00.0".parse(),
            device(Address::Pci("10000:01:00.0".into()))
        );
        assert_eq!("bdev=Nvme0n1".parse(), device(Address::Bdev("Nvme0n1".into())));
        let target = Address::Tcp("[::1]:4420".parse().unwrap(), "nqn.x:a".into());
        assert_eq!("tcp=[::1]:4420/nqn.x:a".parse(), device(target));
        let long = format!("bdev={}", "x".repeat(224));
        let wrong = [
            "",
            "nvme0",
            "01:00",
            "01:20.0",
            "1:0.8",
            "+1:0.0",
            "../0:1:0.0",
            "0:0:1:0.0",
            "bdev=",
            "x=y",
        ];
        for text in
            wrong
                .into_iter()
                .chain([&*long, "bdev=a\0", "tcp=host:1/n", "tcp=127.0.0.1:1/n traddr:x"])
        {
            assert!(
                text.parse::<Name>().is_err_and(|why| why.contains("lspci")),
                "{text}"
            );
        }
    }
}
