//! The NBD handshake ("fixed newstyle"), in which client and server negotiate the export and the extensions.
//!
//! Numbers are big-endian. An unknown option is answered as unsupported, and the client may continue without it.

use std::io::{self, Read, Write};

use super::reply::ALLOCATION_CONTEXT;
use crate::allocation::Allocation;

/// The minimum block size: offsets and lengths of requests must be multiples of it.
pub(super) const BLOCK: u64 = 512;
/// The preferred block size that the server announces.
const PREFERRED: u32 = 64 << 10;
/// Maximum length of an option, in bytes. An export name can have up to 4,096.
const OPTION_MAX: u32 = 16 << 10;

const OPTION: u64 = 0x4948_4156_454f_5054;
const ANSWER: u64 = 0x0003_e889_0455_65a9;

/// The export that the server offers.
pub(crate) struct Offer {
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) writable: bool,
    /// Each change is flushed before its reply.
    pub(crate) writes_through: bool,
    /// The client may only read and write. It sends no flushes, which could wait for a server that is down.
    pub(crate) is_plain: bool,
    /// Whether block status is found by reading where there may be data. That only slows down a client that reads it anyway.
    pub(crate) probes: bool,
    pub(crate) allocation: Allocation,
}

/// The extensions that a client has chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Negotiated {
    pub(super) structured: bool,
    pub(super) block_status: bool,
}

impl Offer {
    pub(crate) fn read_only(size: u64) -> Self {
        Offer {
            name: String::new(),
            size,
            writable: false,
            writes_through: false,
            is_plain: false,
            probes: false,
            allocation: Allocation::default(),
        }
    }

    /// Whether `name` selects this export. The empty name selects it as the default.
    fn is_called(&self, name: &[u8]) -> bool {
        name.is_empty() || name == self.name.as_bytes()
    }

    /// The transmission flags of the export.
    fn flags(&self) -> u16 {
        const HAS_FLAGS: u16 = 1;
        const READ_ONLY: u16 = 2;
        const FLUSH: u16 = 4;
        const FUA: u16 = 8;
        const TRIM: u16 = 32;
        const ZEROES: u16 = 64;
        match (self.writable, self.is_plain) {
            (true, true) => HAS_FLAGS,
            (true, false) => HAS_FLAGS | FLUSH | FUA | TRIM | ZEROES,
            (false, _) => HAS_FLAGS | FLUSH | READ_ONLY,
        }
    }
}

pub(super) fn broken(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the NBD client sent {what}"))
}

macro_rules! number {
    ($name:ident) => {
        pub(super) fn $name(from: &mut impl Read) -> io::Result<$name> {
            let mut raw = [0; size_of::<$name>()];
            from.read_exact(&mut raw)?;
            Ok($name::from_be_bytes(raw))
        }
    };
}
number!(u16);
number!(u32);
number!(u64);

/// Negotiates with a client. Returns `None` if the client ends without choosing the export.
pub(super) fn greet(client: &mut (impl Read + Write), offer: &Offer) -> io::Result<Option<Negotiated>> {
    const NO_PADDING: u32 = 2;
    client.write_all(b"NBDMAGIC")?;
    client.write_all(&OPTION.to_be_bytes())?;
    client.write_all(&[0, 3])?;
    let bare = u32(client)? & NO_PADDING != 0;
    let mut negotiated = Negotiated::default();
    loop {
        if u64(client)? != OPTION {
            return Err(broken("an option without its magic number"));
        }
        let (option, len) = (u32(client)?, u32(client)?);
        if len > OPTION_MAX {
            return Err(broken("an option that is too long"));
        }
        let mut data = vec![0; len as usize];
        client.read_exact(&mut data)?;
        match option {
            option::EXPORT_NAME => {
                // This option has no error reply, so the server can only disconnect.
                if !offer.is_called(&data) {
                    return Err(broken("a name that is not served here"));
                }
                client.write_all(&offer.size.to_be_bytes())?;
                client.write_all(&offer.flags().to_be_bytes())?;
                client.write_all(if bare { &[] } else { &[0; 124] })?;
                return Ok(Some(negotiated));
            }
            option::ABORT => {
                answer(client, option, reply::ACK, &[])?;
                return Ok(None);
            }
            option::LIST if data.is_empty() => {
                let name = offer.name.as_bytes();
                let entry = [&(name.len() as u32).to_be_bytes(), name].concat();
                answer(client, option, reply::SERVER, &entry)?;
                answer(client, option, reply::ACK, &[])?;
            }
            option::INFO | option::GO => match asked(&data) {
                None => answer(client, option, reply::INVALID, &[])?,
                Some(name) if !offer.is_called(name) => answer(client, option, reply::UNKNOWN, &[])?,
                Some(_) => {
                    let export = [
                        &info::EXPORT.to_be_bytes()[..],
                        &offer.size.to_be_bytes(),
                        &offer.flags().to_be_bytes(),
                    ];
                    answer(client, option, reply::INFO, &export.concat())?;
                    // Also unasked: a client that is not told may use any offset.
                    let sizes = [BLOCK as u32, PREFERRED, super::DATA_MAX as u32].map(u32::to_be_bytes);
                    let sizes = [&info::BLOCK_SIZE.to_be_bytes()[..], sizes.as_flattened()];
                    answer(client, option, reply::INFO, &sizes.concat())?;
                    answer(client, option, reply::ACK, &[])?;
                    if option == option::GO {
                        return Ok(Some(negotiated));
                    }
                }
            },
            option::STRUCTURED_REPLY if data.is_empty() => {
                negotiated.structured = true;
                answer(client, option, reply::ACK, &[])?;
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT if negotiated.structured => {
                let matched = answer_contexts(client, offer, option, &data)?;
                if option == option::SET_META_CONTEXT {
                    negotiated.block_status = matched;
                }
            }
            _ => answer(client, option, reply::UNSUPPORTED, &[])?,
        }
    }
}

/// Answers a request to list or to select metadata contexts. Returns whether the answer has `base:allocation`.
fn answer_contexts(client: &mut impl Write, offer: &Offer, option: u32, mut data: &[u8]) -> io::Result<bool> {
    const NAME: &[u8] = b"base:allocation";
    let mut parse = || {
        let name = string(&mut data)?;
        let queries: Option<Vec<_>> = (0..u32(&mut data).ok()?).map(|_| string(&mut data)).collect();
        Some((name, queries?))
    };
    let (end, matched) = match parse() {
        None => (reply::INVALID, false),
        Some((name, _)) if !offer.is_called(name) => (reply::UNKNOWN, false),
        Some((_, queries)) => {
            let wants_all = queries.is_empty() || queries.contains(&&b"base:"[..]);
            let is_asked = queries.contains(&NAME) || option == option::LIST_META_CONTEXT && wants_all;
            (
                reply::ACK,
                (offer.probes || offer.allocation.is_known()) && is_asked,
            )
        }
    };
    if matched {
        let id = if option == option::SET_META_CONTEXT {
            ALLOCATION_CONTEXT
        } else {
            0
        };
        let context = [&id.to_be_bytes(), NAME].concat();
        answer(client, option, reply::META_CONTEXT, &context)?;
    }
    answer(client, option, end, &[])?;
    Ok(matched)
}

/// Takes a string and its preceding length from `data`.
fn string<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = u32(data).ok()?;
    data.split_off(..len as usize)
}

mod option {
    pub(super) const EXPORT_NAME: u32 = 1;
    pub(super) const ABORT: u32 = 2;
    pub(super) const LIST: u32 = 3;
    pub(super) const INFO: u32 = 6;
    pub(super) const GO: u32 = 7;
    pub(super) const STRUCTURED_REPLY: u32 = 8;
    pub(super) const LIST_META_CONTEXT: u32 = 9;
    pub(super) const SET_META_CONTEXT: u32 = 10;
}

mod reply {
    pub(super) const ACK: u32 = 1;
    pub(super) const SERVER: u32 = 2;
    pub(super) const INFO: u32 = 3;
    pub(super) const META_CONTEXT: u32 = 4;
    pub(super) const UNSUPPORTED: u32 = 1 << 31 | 1;
    pub(super) const INVALID: u32 = 1 << 31 | 3;
    pub(super) const UNKNOWN: u32 = 1 << 31 | 6;
}

mod info {
    pub(super) const EXPORT: u16 = 0;
    pub(super) const BLOCK_SIZE: u16 = 3;
}

fn answer(client: &mut impl Write, option: u32, reply: u32, data: &[u8]) -> io::Result<()> {
    let head = [option, reply, data.len() as u32].map(u32::to_be_bytes);
    client.write_all(&[&ANSWER.to_be_bytes()[..], head.as_flattened(), data].concat())
}

/// Parses `NBD_OPT_INFO` or `NBD_OPT_GO`. Returns the export name.
fn asked(mut data: &[u8]) -> Option<&[u8]> {
    let name = string(&mut data)?;
    let count = u16(&mut data).ok()?;
    (data.len() == 2 * usize::from(count)).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mock connection: the bytes from the client, and the replies of the server.
    struct Wire<'a>(&'a [u8], Vec<u8>);

    impl Read for Wire<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            self.0.read(to)
        }
    }

    impl Write for Wire<'_> {
        fn write(&mut self, from: &[u8]) -> io::Result<usize> {
            self.1.write(from)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn option(number: u32, data: &[u8]) -> Vec<u8> {
        let head = [number, data.len() as u32].map(u32::to_be_bytes);
        [&OPTION.to_be_bytes()[..], head.as_flattened(), data].concat()
    }

    fn greeted(sent: &[u8]) -> (io::Result<Option<Negotiated>>, Vec<u8>) {
        let offer = Offer {
            writes_through: false,
            is_plain: false,
            name: "web1".into(),
            size: 1 << 30,
            writable: false,
            probes: true,
            allocation: Allocation::default(),
        };
        let mut wire = Wire(sent, Vec::new());
        let outcome = greet(&mut wire, &offer);
        (outcome, wire.1)
    }

    fn go(name: &str) -> Vec<u8> {
        let len = (name.len() as u32).to_be_bytes();
        option(option::GO, &[&len[..], name.as_bytes(), &[0, 0]].concat())
    }

    #[test]
    fn only_the_volume_name_or_the_empty_name_selects_the_export() {
        let with = |options: &[Vec<u8>]| greeted(&[&[0, 0, 0, 3][..], &options.concat()].concat());
        for name in ["", "web1"] {
            let (outcome, said) = with(&[option(5, &[]), go(name)]);
            assert_eq!(outcome.unwrap(), Some(Negotiated::default()));
            let has = |part: &[u8]| said.windows(part.len()).any(|found| found == part);
            assert!(has(&reply::UNSUPPORTED.to_be_bytes()), "TLS");
            // The reply has the size and the flags `HAS_FLAGS`, `READ_ONLY` and `FLUSH`.
            assert!(has(&[0, 0, 0, 0, 0x40, 0, 0, 0, 0, 7]), "{said:x?}");
            assert!(
                has(&[0, 3, 0, 0, 2, 0, 0, 1, 0, 0]),
                "block sizes are told unasked"
            );
        }
        let (outcome, said) = with(&[go("web2"), option(option::ABORT, &[])]);
        assert_eq!(outcome.unwrap(), None);
        let unknown = reply::UNKNOWN.to_be_bytes();
        assert!(said.windows(4).any(|found| found == unknown));
        assert!(with(&[option(option::EXPORT_NAME, b"web2")]).0.is_err());
        assert!(with(&[option(option::EXPORT_NAME, b"web1")]).0.unwrap().is_some());
    }

    #[test]
    fn a_truncated_or_corrupt_handshake_neither_panics_nor_hangs() {
        let select = option(
            option::SET_META_CONTEXT,
            b"\0\0\0\0\0\0\0\x01\0\0\0\x0fbase:allocation",
        );
        let mut whole = [
            &[0, 0, 0, 0][..],
            &option(option::LIST, &[]),
            &option(option::STRUCTURED_REPLY, &[]),
            &select,
            &go("web1"),
        ]
        .concat();
        assert!(greeted(&whole).0.unwrap().unwrap().block_status);
        for cut in 0..whole.len() {
            assert!(greeted(&whole[..cut]).0.is_err(), "cut at {cut}");
        }
        for at in 4..whole.len() {
            let kept = whole[at];
            for wrong in [0, 1, 0x7f, 0x80, 0xff] {
                whole[at] = wrong;
                // Any result is acceptable, as long as the handshake returns.
                greeted(&whole).0.ok();
            }
            whole[at] = kept;
        }
    }
}
