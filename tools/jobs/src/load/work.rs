//! The description of a load, whether it comes from flags or from a job file.

use std::time::Duration;

/// Size of the largest request, bytes.
pub const REQUEST_MAX: u64 = 1 << 30;

/// What the requests do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// Reads.
    Read,
    /// Writes.
    Write,
    /// Reads and writes.
    Mixed,
    /// Discards.
    Trim,
}

/// A size or an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// In bytes.
    Bytes(u64),
    /// Of the volume, rounded down to whole blocks.
    Percent(u64),
}

impl Size {
    /// In bytes, for a volume of this size.
    pub fn bytes(self, volume: u64) -> u64 {
        match self {
            Size::Bytes(bytes) => bytes,
            Size::Percent(percent) => volume * percent / 100 / 4096 * 4096,
        }
    }
}

/// When a load ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// After this time, not counting the ramp.
    Time(Duration),
    /// When it has moved as many bytes as its range has, or after the time if that comes first.
    Size(Option<Duration>),
}

/// A load. The defaults are those of fio.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Work {
    /// What the requests do.
    pub pattern: Pattern,
    /// Whether their addresses are random.
    pub is_random: bool,
    /// The share of reads in a mixed load.
    pub read_percent: u64,
    /// Their size, bytes.
    pub bs: u64,
    /// How many are in flight.
    pub depth: usize,
    /// Requests per second. At zero there are none.
    pub rate: Option<u64>,
    /// When the load ends.
    pub length: Length,
    /// The time at the start that is not measured.
    pub ramp: Duration,
    /// Where its range begins.
    pub offset: Size,
    /// `None`: up to the end.
    pub size: Option<Size>,
    /// A flush follows so many writes. Zero: never.
    pub flush_every: u64,
    /// Writes are stamped, and reads are checked.
    pub is_verified: bool,
    /// The seed of the addresses.
    pub seed: u64,
}

impl Work {
    /// The same requests until they are stopped.
    pub fn endless(self) -> Self {
        Work {
            length: Length::Time(Duration::MAX),
            ..self
        }
    }
}

impl Default for Work {
    fn default() -> Self {
        Work {
            pattern: Pattern::Read,
            is_random: false,
            read_percent: 50,
            bs: 4096,
            depth: 1,
            rate: None,
            length: Length::Size(None),
            ramp: Duration::ZERO,
            offset: Size::Bytes(0),
            size: None,
            flush_every: 0,
            is_verified: false,
            seed: 1,
        }
    }
}

/// When the request with this number is due at a rate, from the start of the load. Latencies count from then, so that a pause
/// shows in all the requests that it delays.
pub fn due(number: u64, rate: u64) -> Duration {
    Duration::from_secs_f64(number as f64 / rate as f64)
}

/// xorshift64* is fast, and spreads addresses well enough.
pub struct Random(u64);

impl Random {
    /// The numbers that follow from a seed.
    pub fn new(seed: u64) -> Self {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// A number from 0 up to `end`, which is left out.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        ((u128::from(self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)) * u128::from(end)) >> 64) as u64
    }

    /// A number from 0 up to 1, which is left out.
    pub fn fraction(&mut self) -> f64 {
        self.below(1 << 53) as f64 / (1u64 << 53) as f64
    }

    /// The index of one of the weights, each as likely as it is heavy.
    pub fn weighted(&mut self, mut weights: impl Iterator<Item = u64> + Clone) -> usize {
        let (point, mut sum) = (self.below(weights.clone().sum()), 0);
        let is_beyond = |weight| {
            sum += weight;
            sum > point
        };
        weights.position(is_beyond).unwrap_or(0)
    }
}
