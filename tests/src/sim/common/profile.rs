//! The parameters of a run that a seed draws: the configuration, the load and the faults.

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::disk::{Io, IoError};
use unibody_dataplane::ids::CHUNK;
use unibody_dataplane::mirror::Limits;

use super::content::Content;
use super::disk::{Area, Mishap};
use super::pace::Pace;
use super::random::Random;

/// The million seeds from this one on have disks that were formatted lazily over junk.
pub const JUNK: u64 = 3_000_000;

/// The seeds among which a simulator looks for a profile that suits its `n`th run. The second one has junk.
pub(crate) fn tries(n: u64) -> impl Iterator<Item = u64> {
    (JUNK - 1_000_000 + n..).step_by(1_000_007)
}

/// Which integrity faults a run has: damaged blocks, latent errors, lost and misdirected writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// None.
    None,
    /// On one disk only, and no other fault takes replicas away. So each block keeps a good copy, and every read must succeed.
    Within,
    /// In the data of any disk. Reads may fail, but must never return wrong bytes. Such a run has no crashes, because after a
    /// crash damage in a block that was being written cannot be told from a torn write.
    Beyond,
    /// In the records of any disk, together with crashes, and lost and replaced disks. Reads may fail, but must never return
    /// wrong bytes.
    Records,
}

/// The parameters of a run. Rates of faults are average intervals in milliseconds during the phase with faults, unless the field
/// names another unit. Zero means never.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The seed, without its pace.
    pub seed: u64,
    /// What moves the background work.
    pub pace: Pace,
    /// Number of disks.
    pub disks: u64,
    /// Size of each disk, bytes.
    pub disk_bytes: u64,
    /// Number of replicas of each chunk.
    pub mirror: u32,
    /// Stripe unit, bytes.
    pub unit: u64,
    /// Stripe width, chunks.
    pub width: u32,
    /// Size of the volume, in rows of `width` chunks.
    pub rows: u32,
    /// Journal of each disk, bytes.
    pub journal_bytes: u64,
    /// Record cache of each disk, bytes.
    pub cache_bytes: usize,
    /// Whether disks have a volatile cache: a power loss takes what was not flushed.
    pub volatile: bool,
    /// Latency of an I/O, microseconds: the least, and the range above it.
    pub latency: (u64, u64),
    /// Delay of a message, microseconds: the least, and the range above it.
    pub message: (u64, u64),
    /// Longest additional delay of a commit, microseconds.
    pub decision: u64,
    /// After one in this many rebuilds, the disk that was copied from is destroyed at once, and the power fails soon after.
    pub source_lost: u64,
    /// At one in this many openings during a start of the data plane, the disk is missing for some seconds.
    pub absent: u64,
    /// At one in this many starts of the data plane, a disk has been replaced by an older copy of itself.
    pub older: u64,
    /// Time between two records of the disks' positions, milliseconds. Zero: each position is recorded at once, and only
    /// copies below it replace a disk.
    pub record_ms: u64,
    /// Whether seals tell the ages of replicas, as local disks do. Links do not carry them.
    pub tells_ages: bool,
    /// Number of guest operations in the phase with faults.
    pub ops: u64,
    /// Most guest operations in flight.
    pub depth: u32,
    /// Longest pause between two operations of a slot, microseconds.
    pub think: u64,
    /// Before one in this many operations the slot pauses for seven seconds, so that chunks become clean.
    pub pause: u64,
    /// Number of hot blocks, which many operations use.
    pub hot: u64,
    /// Number of extents that the load uses.
    pub spread: u64,
    /// Percentages of reads, flushes and zeroing. All other operations are writes.
    pub mix: (u64, u64, u64),
    /// What the guest writes.
    pub content: Content,
    /// The data plane is killed.
    pub kill: u64,
    /// The node loses power.
    pub power: u64,
    /// The data plane restarts cleanly.
    pub restart: u64,
    /// A disk dies and returns.
    pub disk_loss: u64,
    /// A disk is disconnected, and returns in the same boot.
    pub disconnect: u64,
    /// A disk is replaced by an empty one.
    pub replace: u64,
    /// A disk stops answering I/O.
    pub stuck: u64,
    /// One in this many I/Os fails.
    pub io_error: u64,
    /// One in this many flushes fails.
    pub flush_error: u64,
    /// One in this many writes fails because the device is full.
    pub device_full: u64,
    /// One in this many I/Os takes a hundred times as long.
    pub slow: u64,
    /// During one in this many openings of a disk, the process crashes.
    pub open_crash: u64,
    /// Integrity faults.
    pub damage: Damage,
    /// A block is damaged or becomes unreadable.
    pub rot: u64,
    /// Number of data blocks on the damaged disk that are damaged again after each write.
    pub weak: u64,
    /// One in this many writes is lost or misdirected.
    pub stray: u64,
    /// One in this many writes of record pages is lost.
    pub lost_pages: u64,
    /// Interval of the scrub, milliseconds. Zero: no scrub.
    pub scrub_ms: u64,
    /// Time in which the regions that are not in doubt are compared after a restart, milliseconds. Zero: at once.
    pub compare_ms: u64,
    /// Timeout of an operation without progress, milliseconds. Zero: none.
    pub io_timeout_ms: u64,
    /// Number of versions after which an owner needs the next generation. Zero: the default, which no run reaches.
    pub versions: u64,
    /// Mean time between two requests about snapshots, in milliseconds; zero: none.
    pub snapshots: u64,
    /// The scheme of the volumes.
    pub code: Option<unibody_dataplane::code::Scheme>,
    /// The operator changes a code.
    pub recode: u64,
    /// The time after which a region is cold, and a stripe ripe, milliseconds.
    pub cold_ms: u64,
    /// How long the record of a discard stays after its snapshot is deleted, milliseconds.
    pub keep_zeros_ms: u64,
}

impl Profile {
    /// The profile of a seed. Every fourth seed has closely spaced faults (`Profile::storm`), and every sixteenth older
    /// copies of disks.
    pub fn draw(seed: u64) -> Self {
        let profile = Profile::draw_any(seed);
        match seed % 16 {
            0 | 4 | 8 | 12 => profile.storm(),
            13 => Profile::older(seed),
            _ => profile,
        }
    }

    /// The profile that `draw` makes of a seed, at the seed's pace.
    pub fn paced(seed: u64, draw: impl FnOnce(u64) -> Self) -> Self {
        let (seed, pace) = Pace::split(seed);
        Profile { pace, ..draw(seed) }
    }

    /// Two copies, and a few kinds of faults that follow each other closely. Other profiles rarely draw that.
    fn storm(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x7374_6f72_6d21_2121);
        let base = Profile {
            disks: 2,
            disk_bytes: 16 << 20,
            mirror: 2,
            width: 1,
            volatile: true,
            latency: r.pick(&[(20, 60), (50, 500), (10, 3000)]),
            ops: r.range(100, 300),
            depth: r.pick(&[4, 8, 16]),
            think: r.pick(&[1000, 20_000]),
            pause: 0,
            hot: r.pick(&[2, 8]),
            spread: r.pick(&[4, 24]),
            scrub_ms: 0,
            ..Profile::calm(self.seed)
        };
        match self.seed / 4 % 4 {
            // Power losses right after flushes.
            0 => Profile {
                mix: (20, 20, 5),
                power: 150,
                ..base
            },
            // Slow commits while replicas come and go.
            1 => Profile {
                disks: r.range(2, 3),
                mix: (40, 5, 5),
                decision: r.pick(&[100_000, 3_000_000]),
                depth: 8,
                think: 200_000,
                disconnect: 250,
                disk_loss: 400,
                kill: 800,
                absent: 3,
                ..base
            },
            // Power losses during long times with a single copy.
            2 => Profile {
                mix: (30, 1, 5),
                disk_loss: 300,
                power: 400,
                ..base
            },
            // The replica that was copied from is destroyed as soon as possible.
            _ => Profile {
                disks: 3,
                mix: (20, 2, 5),
                replace: 1_500,
                disk_loss: 2_000,
                source_lost: 2,
                ..base
            },
        }
    }

    fn draw_any(seed: u64) -> Self {
        let mut r = Random::new(seed ^ 0x7072_6f66_696c_6521);
        let disks = r.range(1, 5);
        let mirror = r.range(1, disks.min(3)) as u32;
        let damage = match r.below(4) {
            0 if mirror > 1 => Damage::Within,
            1 if seed.is_multiple_of(2) => Damage::Records,
            1 => Damage::Beyond,
            _ => Damage::None,
        };
        let calm = matches!(damage, Damage::Within | Damage::Beyond);
        let mut rate = |common: u64, of: u64| if r.below(of) == 0 { common } else { 0 };
        let (kill, power, restart) = (rate(800, 2), rate(1500, 3), rate(2500, 4));
        let (disk_loss, disconnect, replace) = (rate(1500, 3), rate(1500, 4), rate(3000, 4));
        let (stuck, io_error, flush_error) = (rate(4000, 6), rate(2000, 4), rate(100, 6));
        let (device_full, slow, open_crash) = (rate(1500, 8), rate(200, 3), rate(3, 3));
        let full = !calm && r.one_in(8);
        Profile {
            seed,
            pace: Pace::Usual,
            disks,
            disk_bytes: if full {
                5 << 20
            } else {
                r.pick(&[16, 24, 32]) << 20
            },
            mirror,
            unit: r.pick(&[64 << 10, 128 << 10, 1 << 20]),
            width: r.range(1, 3) as u32,
            rows: 1,
            journal_bytes: r.pick(&[64 << 10, 96 << 10, 128 << 10, 256 << 10, 1 << 20]),
            cache_bytes: r.pick(&[32 << 10, 48 << 10, 64 << 10, 256 << 10]),
            volatile: r.below(4) != 0,
            latency: r.pick(&[(20, 60), (50, 500), (10, 3000), (500, 5000)]),
            message: r.pick(&[(1, 5), (5, 100), (1, 2000)]),
            decision: 0,
            source_lost: 0,
            absent: 0,
            older: 0,
            record_ms: 0,
            tells_ages: true,
            ops: r.range(100, 500),
            depth: r.pick(&[1, 4, 8, 16]),
            think: r.pick(&[10, 1000, 20_000]),
            pause: r.pick(&[0, 0, 60, 150]),
            hot: r.pick(&[2, 8, 24, 64]),
            spread: if full { 160 } else { r.pick(&[4, 24, 80]) },
            mix: r.pick(&[(40, 5, 5), (20, 2, 20), (10, 15, 5), (50, 1, 10)]),
            content: Content::draw(seed),
            kill: if damage == Damage::Beyond { 0 } else { kill },
            power: if calm { 0 } else { power },
            restart,
            disk_loss: if calm { 0 } else { disk_loss },
            disconnect: if calm { 0 } else { disconnect },
            replace: if calm { 0 } else { replace },
            stuck: if calm { 0 } else { stuck },
            io_error: if calm { 0 } else { io_error },
            flush_error: if calm { 0 } else { flush_error },
            device_full: if calm { 0 } else { device_full },
            slow,
            open_crash: if calm { 0 } else { open_crash },
            damage,
            rot: if damage == Damage::None {
                0
            } else {
                r.pick(&[100, 500, 2000])
            },
            weak: 0,
            stray: if damage == Damage::Within {
                r.pick(&[0, 100, 400])
            } else {
                0
            },
            lost_pages: if damage == Damage::Within {
                seed / 16 % 2 * 3
            } else {
                0
            },
            scrub_ms: r.pick(&[0, 0, 3000]),
            io_timeout_ms: r.pick(&[0, 10_000]),
            versions: r.pick(&[0, 0, 0, 15, 80]),
            snapshots: 0,
            code: None,
            recode: 0,
            cold_ms: 0,
            keep_zeros_ms: 0,
            compare_ms: r.pick(&[0, 0, 4_000]),
        }
    }

    /// Whether the disks are formatted lazily over junk. Large ones are not: their junk would take too much memory.
    pub(crate) fn has_junk(&self) -> bool {
        (JUNK..JUNK + 1_000_000).contains(&self.seed) && self.disk_bytes <= 512 << 20
    }

    /// Whether the run makes what old disks have, as one in five does. Its disks have no log until they are opened after their
    /// first stamp, and it writes CRC-32C.
    pub(crate) fn has_old_disks(&self) -> bool {
        self.seed.is_multiple_of(5)
    }

    /// The checksum of the write with this id. A third of the runs with old disks change to CRC-32U after a quarter of their writes.
    pub(crate) fn crc(&self, id: u64) -> Crc {
        match self.has_old_disks() && (!self.seed.is_multiple_of(3) || Content::number(id) <= self.ops / 4) {
            true => Crc::C,
            false => Crc::U,
        }
    }

    /// Whether the stores know that the disks need no flush.
    pub(crate) fn is_write_through(&self) -> bool {
        !self.volatile
    }

    pub(crate) fn versions(&self) -> u64 {
        match self.versions {
            0 => Limits::default().versions,
            some => some,
        }
    }

    /// How many chunks the mirror prepares at a tick: few, or as many as in production.
    pub(crate) fn prepare(&self) -> u32 {
        if self.depth > 4 {
            self.rows.div_ceil(128)
        } else {
            1_024
        }
    }

    /// Number of chunks of the new volume.
    pub(crate) fn chunks(&self) -> u32 {
        self.rows * self.width
    }

    /// Additional virtual time that a large volume gets to heal, milliseconds: all its chunks may have to be rebuilt.
    pub(crate) fn rebuild_ms(&self) -> u64 {
        u64::from(self.chunks() - self.width) * 5_000
    }

    /// The same run with a volume of at least `chunks` chunks, and disks that each have room for all of them. Scrub and
    /// comparison go at the pace of production, so the run ends before they do. Damage that only they would find is left
    /// out.
    pub fn with_chunks(self, chunks: u32) -> Self {
        Profile {
            rows: chunks.div_ceil(self.width),
            // The chunk table has four entries for each chunk's worth of space.
            disk_bytes: (u64::from(chunks) + 16) * CHUNK * 9 / 32,
            scrub_ms: 14 * 24 * 3_600_000,
            compare_ms: 6 * 3_600_000,
            damage: Damage::None,
            rot: 0,
            weak: 0,
            stray: 0,
            lost_pages: 0,
            ..self
        }
    }

    /// Draws the fault of an I/O, with its name. `strays`: its area, if it may be lost or misdirected.
    pub(crate) fn mishap(
        &self,
        io: &Io,
        strays: Option<Area>,
        random: &mut Random,
    ) -> Option<(&'static str, Mishap)> {
        if *io == Io::Flush {
            let fails = random.one_in(self.flush_error);
            return fails.then_some(("flush error", Mishap::Fails(IoError::Media)));
        }
        if random.one_in(self.io_error) {
            return Some(("I/O error", Mishap::Fails(IoError::Media)));
        }
        if !matches!(io, Io::Write { .. }) {
            return None;
        }
        if random.one_in(self.device_full) {
            return Some(("device full", Mishap::Fails(IoError::NoSpace)));
        }
        let area =
            strays.filter(|&area| area != Area::Data || !self.content.collides() || !self.has_old_disks())?;
        if area == Area::Records && random.one_in(self.lost_pages) {
            return Some(("lost write of records", Mishap::Lost));
        }
        if random.one_in(self.stray) {
            return Some(match random.one_in(2) {
                true => ("lost write", Mishap::Lost),
                false => ("misdirected write", Mishap::Misdirected(random.range(1, 40))),
            });
        }
        None
    }

    /// Whether guest operations may fail because of failing I/O.
    pub(crate) fn has_io_errors(&self) -> bool {
        self.io_error != 0 || self.device_full != 0 || self.flush_error != 0
    }

    /// A run without faults.
    pub fn calm(seed: u64) -> Self {
        Profile {
            kill: 0,
            power: 0,
            restart: 0,
            disk_loss: 0,
            disconnect: 0,
            replace: 0,
            stuck: 0,
            io_error: 0,
            flush_error: 0,
            device_full: 0,
            slow: 0,
            open_crash: 0,
            damage: Damage::None,
            rot: 0,
            weak: 0,
            stray: 0,
            lost_pages: 0,
            ..Profile::draw_any(seed)
        }
    }

    /// Disks are replaced by older copies of themselves while the data plane is down, and some disks are missing at its start.
    pub fn older(seed: u64) -> Self {
        let mut r = Random::new(seed ^ 0x6f6c_6465_7221_2121);
        let disks = r.range(2, 3);
        let mut rate = |common: u64, of: u64| if r.below(of) == 0 { common } else { 0 };
        let (power, restart) = (rate(1_500, 2), rate(1_500, 2));
        let (disk_loss, replace) = (rate(1_500, 3), rate(4_000, 4));
        let (flush_error, open_crash) = (rate(200, 6), rate(3, 2));
        Profile {
            disks,
            disk_bytes: 16 << 20,
            mirror: r.range(2, disks) as u32,
            width: r.range(1, 2) as u32,
            volatile: r.below(4) != 0,
            latency: r.pick(&[(20, 60), (50, 500), (10, 3000)]),
            ops: r.range(100, 400),
            think: r.pick(&[1000, 20_000]),
            pause: r.pick(&[0, 0, 60]),
            spread: r.pick(&[4, 24]),
            mix: r.pick(&[(40, 5, 5), (20, 2, 20), (10, 15, 5)]),
            kill: 400,
            power,
            restart,
            disk_loss,
            replace,
            flush_error,
            open_crash,
            absent: 2,
            older: 2,
            ..Profile::calm(seed)
        }
    }

    /// Disks are replaced by older copies of any age, while their positions are recorded only every `record_ms`. So some
    /// copies pass for the disk. The other replicas are there, and regions that are not in doubt are compared only after
    /// the run has ended. The guest zeroes nothing: an extent that was freed has no record, so a copy that passes can
    /// bring it back.
    pub fn recent_copies(seed: u64, record_ms: u64) -> Self {
        Profile {
            disks: 2,
            disk_bytes: 16 << 20,
            mirror: 2,
            width: 3,
            unit: 1 << 20,
            ops: 60,
            depth: 1,
            think: 20_000,
            pause: 10,
            spread: 80,
            mix: (50, 5, 0),
            kill: 8_000,
            older: 1,
            record_ms,
            tells_ages: false,
            scrub_ms: 0,
            compare_ms: 6 * 3_600_000,
            ..Profile::calm(seed)
        }
    }

    /// One disk has blocks that do not keep their data. The other disks are good, and one of them is spare.
    pub fn weak(seed: u64) -> Self {
        let base = Profile::calm(seed);
        let mirror = 2 + (seed % 2) as u32;
        Profile {
            disks: u64::from(mirror) + 1,
            disk_bytes: 24 << 20,
            mirror,
            spread: base.spread.min(24),
            damage: Damage::Within,
            rot: 300,
            weak: 1 + seed % 4,
            scrub_ms: if seed.is_multiple_of(3) { 3_000 } else { 0 },
            io_timeout_ms: 3_000,
            ..base
        }
    }
}
