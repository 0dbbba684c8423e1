//! What a job file can say about a load, and flags cannot.

use std::time::Duration;

use unibody_jobs::load::work::{Pattern, Random, Size, Work};

use super::search::Target;
use super::steady::Steady;

/// What a request does. The first three index what is given for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write,
    Trim,
    Flush,
}

impl Kind {
    /// The kinds of the requests of a pattern.
    pub(super) fn of(pattern: Pattern) -> &'static [Kind] {
        match pattern {
            Pattern::Read => &[Kind::Read],
            Pattern::Write => &[Kind::Write],
            Pattern::Mixed => &[Kind::Read, Kind::Write],
            Pattern::Trim => &[Kind::Trim],
        }
    }
}

/// The sizes of requests, in bytes.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Sizes {
    /// The multiples of the first size up to the second.
    Multiples(u64, u64),
    /// Sizes with their weights, of which one at least is not zero.
    Split(Vec<(u64, u64)>),
}

impl Sizes {
    /// Sizes among which are the least, the greatest, and one that is no multiple of a block if there is any.
    pub(super) fn bounds(&self) -> Vec<u64> {
        match self {
            &Sizes::Multiples(least, most) => vec![least, most / least * least],
            Sizes::Split(sizes) => sizes.iter().map(|(size, _)| *size).collect(),
        }
    }

    pub(super) fn least(&self) -> u64 {
        self.bounds().into_iter().min().unwrap_or_default()
    }

    pub(super) fn draw(&self, random: &mut Random) -> u64 {
        match self {
            &Sizes::Multiples(least, most) if least == most => least,
            &Sizes::Multiples(least, most) => least * (1 + random.below(most / least)),
            Sizes::Split(sizes) => sizes[random.weighted(sizes.iter().map(|(_, weight)| *weight))].0,
        }
    }
}

/// How random addresses are spread.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Spread {
    /// Evenly, and each without regard to the others.
    #[default]
    Anywhere,
    /// Every block once, before any comes again.
    Once,
    /// For each part of the range: its share of the requests, and of the range.
    Zoned(Vec<(u64, u64)>),
    /// By Zipf's law, with this exponent.
    Zipf(f64),
}

/// The jobs that end together with one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// Those of its group.
    Group,
    /// Those that run.
    Running,
    /// All, also those that have not begun.
    All,
}

/// The details of a load. The default has none.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Details {
    /// By kind, if requests have other sizes than [`Work::bs`].
    pub(super) sizes: [Option<Sizes>; 3],
    /// By kind: what random addresses are multiples of, if not of the least size.
    pub(super) align: [Option<u64>; 3],
    pub(super) spread: Spread,
    /// Bytes between the end of a sequential request and the next.
    pub(super) gap: i64,
    /// Sequential requests that follow each random one.
    pub(super) followers: u64,
    /// After so many sequential bytes, so many are skipped.
    pub(super) zones: Option<(u64, u64)>,
    /// The number of the job's copy, and how far the ranges of the copies are apart.
    pub(super) copy: u64,
    pub(super) increment: Option<Size>,
    /// What one pass moves, if not its range. A percentage is of the range.
    pub(super) amount: Option<Size>,
    /// Most requests of a pass.
    pub(super) requests: Option<u64>,
    /// Passes after the first.
    pub(super) repeats: u64,
    /// By kind: most bytes per second, and the least that count as success. Zero: any.
    pub(super) rates: [u64; 3],
    pub(super) rates_min: [u64; 3],
    /// At a rate, the pauses between requests are random.
    pub(super) is_poisson: bool,
    /// A pause, and the number of requests after which it comes.
    pub(super) think: Option<(Duration, u64)>,
    /// Its share of the requests of all jobs that have one. Zero: none.
    pub(super) weight: u64,
    /// It begins so long after the first job of the file, and when the jobs of this name have ended.
    pub(super) delay: Duration,
    pub(super) after: Option<String>,
    pub(super) exit: Option<Exit>,
    pub(super) steady: Option<Steady>,
    pub(super) target: Option<Target>,
    /// Requests reach no volume, and succeed at once.
    pub(super) is_null: bool,
    /// Written blocks are read and checked after so many writes, and at the end of a pass.
    pub(super) read_back: Option<u64>,
    /// The reads of a verified mix are not checked, since their blocks may never have been written.
    pub(super) reads_blindly: bool,
    /// Each write ends only with a flush, as Linux does it for `O_SYNC` on a virtio disk.
    pub(super) is_synchronous: bool,
    /// A full queue gets further requests only once so many are answered. Zero: at once.
    pub(super) refill: usize,
    /// A flush ends each pass.
    pub(super) flushes_at_end: bool,
}

impl Details {
    pub(super) fn sizes(&self, work: &Work, kind: Kind) -> Sizes {
        let sizes = self.sizes[kind as usize].clone();
        sizes.unwrap_or(Sizes::Multiples(work.bs, work.bs))
    }

    /// [`Sizes::bounds`] of all requests of a load.
    pub(super) fn bounds(&self, work: &Work) -> impl Iterator<Item = u64> {
        (Kind::of(work.pattern).iter()).flat_map(|&kind| self.sizes(work, kind).bounds())
    }
}
