//! Hardware addresses and IPv4 subnets. Their JSON form is the usual text.

use core::net::Ipv4Addr;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The prefix lengths that a subnet may have.
const PREFIXES: RangeInclusive<u8> = 8..=30;
/// Ranges in which guests cannot have addresses: "this network", loopback, link-local, multicast and reserved.
const RESERVED: [Subnet; 4] = [
    Subnet::around(Ipv4Addr::UNSPECIFIED, 8),
    Subnet::around(Ipv4Addr::LOCALHOST, 8),
    Subnet::around(Ipv4Addr::new(169, 254, 0, 0), 16),
    Subnet::around(Ipv4Addr::new(224, 0, 0, 0), 3),
];

/// A unicast hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// The locally administered address that consists of `52:` and the lowest 40 bits of a number.
    pub(crate) fn from_random(random: u128) -> Self {
        let [.., a, b, c, d, e] = random.to_be_bytes();
        Mac([0x52, a, b, c, d, e])
    }
}

impl FromStr for Mac {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let byte = |part: &str| {
            let is_hex = part.len() == 2 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
            u8::from_str_radix(part, 16).ok().filter(|_| is_hex)
        };
        let bytes: Option<Vec<u8>> = text.split(':').map(byte).collect();
        let bytes = bytes.and_then(|bytes| <[u8; 6]>::try_from(bytes).ok());
        bytes.filter(|bytes| bytes[0] & 1 == 0).map(Mac).ok_or_else(|| {
            format!("{text:?} is not a unicast hardware address: write six bytes as in 52:54:00:12:34:56")
        })
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

impl TryFrom<String> for Mac {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Mac> for String {
    fn from(mac: Mac) -> String {
        mac.to_string()
    }
}

/// An IPv4 subnet with room for a gateway and at least one guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Subnet {
    first: u32,
    prefix: u8,
}

impl Subnet {
    /// The subnet that contains an address. `prefix` is 1 to 30.
    pub const fn around(address: Ipv4Addr, prefix: u8) -> Self {
        let first = address.to_bits() & (u32::MAX << (32 - prefix));
        Subnet { first, prefix }
    }

    /// The network address.
    pub fn address(self) -> Ipv4Addr {
        self.first.into()
    }

    /// The length of the prefix, in bits.
    pub fn prefix(self) -> u8 {
        self.prefix
    }

    /// The prefix as a mask.
    pub fn netmask(self) -> Ipv4Addr {
        (u32::MAX << (32 - self.prefix)).into()
    }

    /// The address of the gateway, which is the first host address.
    pub fn gateway(self) -> Ipv4Addr {
        (self.first + 1).into()
    }

    /// Whether an address is in the subnet.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        Subnet::around(address, self.prefix) == self
    }

    /// Whether two subnets have addresses in common.
    pub fn overlaps(self, other: Subnet) -> bool {
        self.contains(other.address()) || other.contains(self.address())
    }

    /// The addresses for guests: all but those of the network, the gateway and broadcasts.
    pub(crate) fn guests(self) -> RangeInclusive<Ipv4Addr> {
        (self.first + 2).into()..=((self.first | (u32::MAX >> self.prefix)) - 1).into()
    }
}

impl FromStr for Subnet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('/');
        let parts = parts.and_then(|(address, prefix)| Some((address.parse().ok()?, prefix.parse().ok()?)));
        let Some((address, prefix)) = parts.filter(|(_, prefix)| PREFIXES.contains(prefix)) else {
            return Err(format!(
                "{text:?} is not an IPv4 subnet with a prefix of {} to {} bits: write it as in 10.200.0.0/20",
                PREFIXES.start(),
                PREFIXES.end()
            ));
        };
        let subnet = Subnet::around(address, prefix);
        if let Some(reserved) = RESERVED.iter().find(|reserved| reserved.overlaps(subnet)) {
            return Err(format!(
                "{text} overlaps the reserved range {reserved}: use a private subnet such as 10.200.0.0/20"
            ));
        }
        match subnet.address() == address {
            true => Ok(subnet),
            false => Err(format!("{text} is a host address: write {subnet} for its subnet")),
        }
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address(), self.prefix)
    }
}

impl TryFrom<String> for Subnet {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Subnet> for String {
    fn from(subnet: Subnet) -> String {
        subnet.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subnet_has_a_gateway_and_guests() {
        let subnet: Subnet = "10.1.16.0/20".parse().unwrap();
        assert_eq!(subnet.gateway().to_string(), "10.1.16.1");
        assert_eq!(subnet.netmask().to_string(), "255.255.240.0");
        assert_eq!(format!("{:?}", subnet.guests()), "10.1.16.2..=10.1.31.254");
        assert!(subnet.overlaps("10.0.0.0/8".parse().unwrap()));
        assert!(!subnet.overlaps("10.1.32.0/20".parse().unwrap()));
    }

    #[test]
    fn invalid_addresses_are_refused() {
        let subnets = "10.0.0.0 10.0.0.0/0 10.0.0.0/31 10.0.0.0/300 10.0.0.1/24 127.0.0.0/24 169.0.0.0/8 255.255.255.252/30 ::/16";
        for text in subnets.split(' ') {
            assert!(text.parse::<Subnet>().is_err(), "{text}");
        }
        for text in ["", "52:54:00:12:34", "53:54:00:12:34:56", "52:54:00:12:34:+5"] {
            assert!(text.parse::<Mac>().is_err(), "{text}");
        }
        let mac: Mac = "52:54:00:AB:0c:56".parse().unwrap();
        assert_eq!(mac.to_string(), "52:54:00:ab:0c:56");
    }
}
