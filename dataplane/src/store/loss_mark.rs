//! The loss mark: a block on a disk which says that the disk may have lost writes that it had completed (decision
//! 0006).
//!
//! After a failed flush the process may die before the control state knows of it. Without the mark the next opening
//! would trust the disk, since it is still the same power cycle of the machine. The mark is followed by a flush, which
//! may fail as well. A loss of power may tear the mark. That does no harm, since it begins another power cycle, and a
//! block that is neither zero nor an intact mark counts as a mark.

use super::codec::{FORMAT_VERSION, Seed, get_u32, get_u64, get_u128, put};
use super::{Effect, Kind, Store, token};
use crate::disk::{BlockIo, Io, IoError};
use crate::ids::{BLOCK, BootId, PowerId};
use crate::planted::{self, Bug};

const MAGIC: u64 = u64::from_le_bytes(*b"UniBodyE");

/// Records the boot, and the machine's power cycle, in which a disk lost completed writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LossMark {
    /// The boot.
    pub boot: u128,
    /// The machine's power cycle.
    pub power: u128,
}

impl LossMark {
    /// Encodes the mark as a block.
    pub fn encode(&self, seed: &Seed, bytes: &mut [u8]) {
        bytes[..BLOCK].fill(0);
        put(bytes, 0, &MAGIC.to_le_bytes());
        put(bytes, 8, &FORMAT_VERSION.to_le_bytes());
        put(bytes, 16, &self.boot.to_le_bytes());
        put(bytes, 32, &self.power.to_le_bytes());
        let hash = seed.hash(&bytes[..BLOCK], BLOCK - 32);
        put(bytes, BLOCK - 32, &hash);
    }

    /// Decodes a block. Returns `None` if it is not an intact mark.
    pub fn decode(seed: &Seed, bytes: &[u8]) -> Option<Self> {
        let good = get_u64(bytes, 0) == MAGIC
            && get_u32(bytes, 8) == FORMAT_VERSION
            && seed.hash(&bytes[..BLOCK], BLOCK - 32)[..] == bytes[BLOCK - 32..BLOCK];
        good.then(|| LossMark {
            boot: get_u128(bytes, 16),
            power: get_u128(bytes, 32),
        })
    }
}

/// The power cycle of a disk. It equals the machine's, unless the disk lost writes during that cycle. In that case it
/// is a derived id, which stays the same across boots until the next loss.
pub(super) fn power_cycle(block: &[u8], seed: &Seed, machine: PowerId) -> PowerId {
    if block.iter().all(|&byte| byte == 0) || planted::on(Bug::ForgetFailedFlush) {
        return machine;
    }
    match LossMark::decode(seed, block) {
        Some(ended) if ended.power != machine.0 => machine,
        Some(ended) => PowerId(machine.0 ^ ended.boot),
        None => PowerId(machine.0 ^ get_u128(blake3::hash(block).as_bytes(), 0)),
    }
}

/// Writes the loss mark to a disk that lost writes while being opened. If this fails too, only the caller knows of the
/// loss.
pub(super) fn mark(io: &mut dyn BlockIo, boot: BootId, machine: PowerId) -> Result<(), IoError> {
    let Ok((layout, _)) = super::load::superblock(io, &mut super::findings::Findings::default()) else {
        return Ok(());
    };
    let ended = LossMark {
        boot: boot.0,
        power: machine.0,
    };
    let mut block = [0; BLOCK];
    ended.encode(&Seed::new(layout.superblock.uuid), &mut block);
    io.write(layout.mark, &block)?;
    io.flush()
}

/// The state of writing an open disk's loss mark.
#[derive(Debug)]
pub(super) struct Marker {
    mark: LossMark,
    /// Page of the arena that the mark is written from.
    page: usize,
    begun: bool,
    /// I/Os in flight. The mark and its flush count as one, the flush of [`Store::probe`] as another.
    ios: u8,
}

impl Marker {
    /// For a disk opened as `boot` in the machine's power cycle `machine`.
    pub(super) fn new(boot: BootId, machine: PowerId, page: usize) -> Self {
        let mark = LossMark {
            boot: boot.0,
            power: machine.0,
        };
        Marker {
            mark,
            page,
            begun: false,
            ios: 0,
        }
    }

    /// No I/O is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.ios == 0
    }
}

impl Store {
    /// Flushes a disk that has failed, to find out whether it lost anything. A disk that was pulled fails a write with
    /// the same error as one with a bad sector, but only the second can be flushed, and then all that was acknowledged
    /// is durable. A flush that is already in flight does not show that: it may have been sent before the last
    /// acknowledged write.
    pub(super) fn probe(&mut self, out: &mut Vec<Effect>) {
        if self.marker.begun {
            return;
        }
        self.marker.ios += 1;
        out.push(Effect::Io {
            token: token(Kind::Probe, 0, 0, 0, 0),
            io: Io::Flush,
        });
    }

    /// Reports that the disk may have lost writes, and writes the loss mark. Later calls do nothing.
    pub(super) fn mark_loss(&mut self, out: &mut Vec<Effect>) {
        let marker = &mut self.marker;
        if marker.begun {
            return;
        }
        marker.begun = true;
        marker.ios += 1;
        out.push(Effect::Forgot);
        marker
            .mark
            .encode(&self.seed, self.arena.bytes_mut(marker.page, 1));
        out.push(Effect::Io {
            token: token(Kind::LossMark, 0, 0, 0, 0),
            io: Io::Write {
                offset: self.layout.mark,
                len: BLOCK as u32,
                data: self.arena.payload(marker.page),
            },
        });
    }

    /// Flushes the mark after its write has completed, successfully or not.
    pub(super) fn flush_mark(&mut self, out: &mut Vec<Effect>) {
        out.push(Effect::Io {
            token: token(Kind::LossMarkFlush, 0, 0, 0, 0),
            io: Io::Flush,
        });
    }

    /// Handles the completion of the mark's flush. A failure is ignored, because the store has no remedy.
    pub(super) fn mark_flushed(&mut self) {
        self.marker.ios -= 1;
    }

    /// The flush of [`Store::probe`] has ended.
    pub(super) fn probed(&mut self, ok: bool, out: &mut Vec<Effect>) {
        self.marker.ios -= 1;
        if !ok {
            self.mark_loss(out);
        }
    }
}
