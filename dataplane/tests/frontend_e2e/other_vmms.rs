//! Talks to a device as Firecracker, crosvm and libkrun do. Their messages and the order of them are read from their sources;
//! none of these VMMs runs here. They ask for no acknowledgements, and have no log of requests in flight.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use vhost::vhost_user::message::FrontendReq::{self, *};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};
use vmm_sys_util::sock_ctrl_msg::ScmSocket;

use super::protocol::served;
use crate::cluster::wait_until;

const FLUSH: u64 = 1 << 9;
/// VERSION_1, PROTOCOL_FEATURES and EVENT_IDX.
const COMMON: u64 = 1 << 32 | 1 << 30 | 1 << 29;
const MQ: u64 = 1;
const REPLY_ACK: u64 = 1 << 3;
const BACKEND_REQ: u64 = 1 << 5;
const CONFIG: u64 = 1 << 9;
/// The places in the guest's memory. The descriptors are at zero.
const AVAIL: u64 = 0x1_0000;
const USED: u64 = 0x2_0000;
const HEAD: u64 = 0x3_0000;
const DATA: u64 = 0x4_0000;
const MEMORY: u64 = 1 << 20;
/// Where the VMM has mapped that memory.
const MAPPED: u64 = 1 << 40;

/// How a VMM talks.
#[derive(Clone, Copy)]
struct Manner {
    features: u64,
    protocol: u64,
    queue_size: u32,
    /// Offset, length and flags of each `GET_CONFIG`.
    config: &'static [[u32; 3]],
    messages: &'static [FrontendReq],
}

/// With its default cache mode.
const FIRECRACKER: Manner = Manner {
    features: COMMON,
    protocol: CONFIG,
    queue_size: 256,
    config: &[[0, 60, 1]],
    messages: &[
        SET_OWNER,
        GET_FEATURES,
        GET_PROTOCOL_FEATURES,
        SET_PROTOCOL_FEATURES,
        GET_CONFIG,
        SET_FEATURES,
        SET_MEM_TABLE,
        SET_VRING_NUM,
        SET_VRING_ADDR,
        SET_VRING_BASE,
        SET_VRING_CALL,
        SET_VRING_KICK,
        SET_VRING_ENABLE,
    ],
};
/// With `max-queue-size=256`.
const CROSVM: Manner = Manner {
    features: COMMON | FLUSH,
    protocol: CONFIG | MQ | BACKEND_REQ | REPLY_ACK,
    queue_size: 256,
    config: &[[0, 4, 1], [4, 4, 1], [32, 1, 1]],
    messages: &[
        SET_OWNER,
        GET_FEATURES,
        GET_PROTOCOL_FEATURES,
        SET_PROTOCOL_FEATURES,
        SET_BACKEND_REQ_FD,
        GET_QUEUE_NUM,
        GET_CONFIG,
        SET_FEATURES,
        SET_MEM_TABLE,
        SET_VRING_NUM,
        SET_VRING_ADDR,
        SET_VRING_BASE,
        SET_VRING_CALL,
        SET_VRING_KICK,
        SET_VRING_ENABLE,
    ],
};
/// It names itself the owner only when its guest starts the device, and sends the kick before the call.
const LIBKRUN: Manner = Manner {
    features: COMMON | FLUSH,
    protocol: CONFIG | MQ,
    queue_size: 256,
    config: &[[0, 4, 0], [4, 4, 0], [32, 1, 0]],
    messages: &[
        GET_FEATURES,
        GET_PROTOCOL_FEATURES,
        SET_PROTOCOL_FEATURES,
        GET_QUEUE_NUM,
        GET_CONFIG,
        SET_OWNER,
        SET_MEM_TABLE,
        SET_FEATURES,
        SET_VRING_NUM,
        SET_VRING_BASE,
        SET_VRING_ADDR,
        SET_VRING_KICK,
        SET_VRING_CALL,
        SET_VRING_ENABLE,
    ],
};

struct Vmm {
    manner: Manner,
    socket: UnixStream,
    memory: File,
    kick: EventFd,
    call: EventFd,
    back_channel: (UnixStream, UnixStream),
    requests: u16,
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn longs(longs: &[u64]) -> Vec<u8> {
    longs.iter().flat_map(|long| long.to_le_bytes()).collect()
}

impl Vmm {
    fn connect(path: &Path, manner: Manner) -> io::Result<Self> {
        let vmm = Vmm {
            manner,
            socket: UnixStream::connect(path)?,
            memory: tempfile::tempfile_in("/dev/shm")?,
            kick: EventFd::new(0)?,
            call: EventFd::new(EFD_NONBLOCK)?,
            back_channel: UnixStream::pair()?,
            requests: 0,
        };
        vmm.socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        vmm.memory.set_len(MEMORY)?;
        // The last answer shows that the messages before it were accepted.
        for &message in manner.messages.iter().chain(&[GET_FEATURES]) {
            vmm.say(message)?;
        }
        Ok(vmm)
    }

    fn send(&self, message: FrontendReq, body: &[u8], fds: &[RawFd]) -> io::Result<()> {
        let head = words(&[message.into(), 1, body.len() as u32]);
        self.socket
            .send_with_fds(&[&[&head[..], body].concat()[..]], fds)?;
        Ok(())
    }

    fn ask(&self, message: FrontendReq, body: &[u8], length: usize) -> io::Result<Vec<u8>> {
        self.send(message, body, &[])?;
        let mut answer = vec![0; 12 + length];
        (&self.socket).read_exact(&mut answer)?;
        assert_eq!(answer[..12], words(&[message.into(), 5, length as u32]));
        Ok(answer.split_off(12))
    }

    fn say(&self, message: FrontendReq) -> io::Result<()> {
        let manner = &self.manner;
        let offers = |wanted: u64| {
            let offered = u64::from_le_bytes(self.ask(message, &[], 8)?.try_into().unwrap());
            assert_eq!(offered & wanted, wanted, "{message:?}");
            Ok(())
        };
        let (body, fd) = match message {
            GET_FEATURES => return offers(manner.features),
            GET_PROTOCOL_FEATURES => return offers(manner.protocol),
            GET_QUEUE_NUM => return offers(4),
            GET_CONFIG => {
                return manner.config.iter().try_for_each(|part| {
                    let body = [words(part), vec![0; part[1] as usize]].concat();
                    let answer = self.ask(message, &body, body.len())?;
                    assert!(part[0] != 0 || answer[12..16] == words(&[2048]), "the capacity");
                    Ok(())
                });
            }
            SET_OWNER => (Vec::new(), None),
            SET_FEATURES => (longs(&[manner.features]), None),
            SET_PROTOCOL_FEATURES => (longs(&[manner.protocol]), None),
            SET_BACKEND_REQ_FD => (Vec::new(), Some(self.back_channel.1.as_raw_fd())),
            SET_MEM_TABLE => (longs(&[1, 0, MEMORY, MAPPED, 0]), Some(self.memory.as_raw_fd())),
            SET_VRING_NUM => (words(&[0, manner.queue_size]), None),
            SET_VRING_ADDR => (longs(&[0, MAPPED, MAPPED + USED, MAPPED + AVAIL, 0]), None),
            SET_VRING_BASE => (words(&[0, 0]), None),
            SET_VRING_CALL => (longs(&[0]), Some(self.call.as_raw_fd())),
            SET_VRING_KICK => (longs(&[0]), Some(self.kick.as_raw_fd())),
            SET_VRING_ENABLE => (words(&[0, 1]), None),
            _ => unreachable!(),
        };
        self.send(message, &body, fd.as_slice())
    }

    /// Writes `block`, or reads into it, and waits for the interrupt.
    fn request(&mut self, is_write: bool, sector: u64, block: &mut [u8]) {
        let put = |at, bytes: &[u8]| self.memory.write_all_at(bytes, at).unwrap();
        put(HEAD, &longs(&[is_write.into(), sector, 0xff]));
        put(DATA, block);
        let chain = [
            (HEAD, 16, 1),
            (DATA, block.len() as u64, if is_write { 1 } else { 3 }),
            (HEAD + 16, 1, 2),
        ];
        for (index, (address, length, flags)) in (0..).zip(chain) {
            put(
                16 * index,
                &longs(&[address, length | flags << 32 | (index + 1) << 48]),
            );
        }
        // Every entry of the ring is zero, which is this chain. The event index follows them.
        put(
            AVAIL + 4 + 2 * u64::from(self.manner.queue_size),
            &self.requests.to_le_bytes(),
        );
        self.requests += 1;
        put(AVAIL + 2, &self.requests.to_le_bytes());
        self.kick.write(1).unwrap();
        let (mut used, mut status) = ([0; 2], [0]);
        wait_until("the interrupt comes", || {
            self.call.read().is_ok()
                && self.memory.read_exact_at(&mut used, USED + 2).is_ok()
                && used == self.requests.to_le_bytes()
        });
        self.memory.read_exact_at(&mut status, HEAD + 16).unwrap();
        assert_eq!(status, [0]);
        self.memory.read_exact_at(block, DATA).unwrap();
    }
}

/// Writes and reads blocks. Returns the names of the protocol's features, and whether each write is flushed.
fn work(manner: Manner) -> (Vec<String>, bool) {
    let (_dir, path, plane, export) = served();
    let mut vmm = Vmm::connect(&path, manner).unwrap();
    for number in 1..=8 {
        let (mut block, at) = ([number; 4096], usize::from(number) * 4096);
        vmm.request(true, at as u64 / 512, &mut block);
        assert_eq!(plane.control.data.lock().unwrap()[at..at + 4096], block);
        block.fill(0);
        vmm.request(false, at as u64 / 512, &mut block);
        assert_eq!(block, [number; 4096]);
    }
    assert_eq!(*plane.control.reports.lock().unwrap(), [""; 0]);
    let negotiated = export.shared().negotiated();
    assert_eq!(negotiated.virtio, manner.features);
    (negotiated.protocol_names(), export.shared().write_through())
}

#[test]
fn firecracker_has_a_write_cache_only_if_its_guest_can_flush() {
    assert_eq!(work(FIRECRACKER), (vec!["config".into()], true));
    assert!(
        !work(Manner {
            features: COMMON | FLUSH,
            ..FIRECRACKER
        })
        .1
    );
}

#[test]
fn libkrun_is_served_although_it_names_its_owner_late() {
    assert_eq!(work(LIBKRUN), (vec!["mq".into(), "config".into()], false));
}

#[test]
fn crosvm_is_served_unless_it_has_its_default_queue() {
    assert_eq!(work(CROSVM).0, ["mq", "reply-ack", "backend-req", "config"]);
    let (_dir, path, plane, _export) = served();
    assert!(
        Vmm::connect(
            &path,
            Manner {
                queue_size: 32768,
                ..CROSVM
            }
        )
        .is_err()
    );
    let reports = plane.control.reports.lock().unwrap().concat();
    assert!(reports.contains("a power of two up to 256"), "{reports}");
}
