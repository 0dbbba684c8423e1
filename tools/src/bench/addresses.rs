//! Chooses the address and the size of each request of a lane.

use unibody_jobs::load::work::{Random, Work};

use super::details::{Details, Kind, Sizes, Spread};

/// The terms of Zipf's sum that are added one by one. An integral stands for the others.
const ZIPF_TERMS: u64 = 1000;

/// The bytes of a volume that a load uses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Range {
    pub(super) offset: u64,
    pub(super) size: u64,
    /// The volume ends with it.
    pub(super) is_last: bool,
}

/// The place of `number` in an order of the numbers below `count` that `key` chooses.
fn shuffled(mut number: u64, count: u64, key: u64) -> u64 {
    let mask = count.next_power_of_two() - 1;
    let shift = mask.count_ones() / 2 + 1;
    loop {
        // Each step maps the numbers up to the mask one to one.
        for round in 0..3 {
            number = number
                .wrapping_add(key >> (16 * round))
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                & mask;
            number ^= number >> shift;
        }
        if number < count {
            return number;
        }
    }
}

/// The sum of `rank` to the power of `-theta` over all ranks up to `count`.
fn zeta(count: u64, theta: f64) -> f64 {
    let first = count.min(ZIPF_TERMS);
    let integral = |rank: u64| (rank as f64 + 0.5).powf(1.0 - theta) / (1.0 - theta);
    (1..=first).map(|rank| (rank as f64).powf(-theta)).sum::<f64>() + integral(count) - integral(first)
}

/// Draws a rank from 0 by the method of Gray et al., "Quickly generating billion-record synthetic databases".
fn zipf(count: u64, theta: f64, sum: f64, uniform: f64) -> u64 {
    let two = 1.0 + 0.5f64.powf(theta);
    let eta = (1.0 - (2.0 / count as f64).powf(1.0 - theta)) / (1.0 - two / sum);
    let rank = match uniform * sum {
        ..1.0 => 0.0,
        point if point < two => 1.0,
        _ => count as f64 * (eta * uniform - eta + 1.0).powf(1.0 / (1.0 - theta)),
    };
    (rank as u64).min(count - 1)
}

/// The source of a lane's requests.
pub(super) struct Addresses {
    pub(super) random: Random,
    range: Range,
    is_random: bool,
    sizes: [Sizes; 3],
    /// By kind: the least size, and the alignment of random addresses.
    least: [u64; 3],
    align: [u64; 3],
    spread: Spread,
    zeta: f64,
    /// The order of the blocks, and how many of them were used.
    key: u64,
    used: u64,
    /// By kind: where the last request has ended. `None` before the first one.
    ends: [Option<u64>; 3],
    /// Where the first sequential request begins, and the distance from the end of one to the next.
    first: u64,
    gap: i64,
    /// Sequential requests go on at the other end when they have passed the range.
    wraps: bool,
    followers: u64,
    /// Sequential requests that are due before the next random one.
    to_follow: u64,
    zones: Option<(u64, u64)>,
    /// The number of the lane among those that take turns, and their count.
    turn: (u64, u64),
}

impl Addresses {
    /// `is_long`: the load does not end with its range.
    pub(super) fn new(
        work: &Work,
        details: &Details,
        range: Range,
        turn: (u64, u64),
        seed: u64,
        is_long: bool,
    ) -> Self {
        let sizes = [Kind::Read, Kind::Write, Kind::Trim].map(|kind| details.sizes(work, kind));
        let least = sizes.each_ref().map(Sizes::least);
        let align = [0, 1, 2].map(|kind| details.align[kind].unwrap_or(least[kind]));
        let mut random = Random::new(seed);
        Addresses {
            key: if details.spread == Spread::Anywhere {
                0
            } else {
                random.below(u64::MAX)
            },
            random,
            range,
            is_random: work.is_random,
            zeta: match details.spread {
                Spread::Zipf(theta) => zeta(range.size / align[Kind::of(work.pattern)[0] as usize], theta),
                _ => 0.0,
            },
            spread: details.spread.clone(),
            used: 0,
            ends: [None; 3],
            first: turn.0 * work.bs,
            gap: details.gap,
            wraps: is_long
                || details.gap < 0
                || details.zones.is_some()
                || details.gap > 0 && range.offset == 0 && range.is_last,
            followers: details.followers,
            to_follow: 0,
            zones: details.zones,
            turn,
            sizes,
            least,
            align,
        }
    }

    /// Begins another pass.
    pub(super) fn rewind(&mut self) {
        (self.ends, self.used, self.to_follow) = ([None; 3], 0, 0);
    }

    fn at_random(&mut self, kind: usize, len: u64) -> u64 {
        let count = (self.range.size - len) / self.align[kind] + 1;
        let block = match &self.spread {
            Spread::Anywhere => self.random.below(count),
            Spread::Once => {
                if self.used >= count {
                    (self.key, self.used) = (self.random.below(u64::MAX), 0);
                }
                self.used += 1;
                shuffled(self.used - 1, count, self.key)
            }
            Spread::Zoned(zones) => {
                let zone = self.random.weighted(zones.iter().map(|(requests, _)| *requests));
                let before: u64 = zones[..zone].iter().map(|(_, space)| space).sum();
                let block = count * before / 100 + self.random.below(count * zones[zone].1 / 100);
                block.min(count - 1)
            }
            &Spread::Zipf(theta) => shuffled(
                zipf(count, theta, self.zeta, self.random.fraction()),
                count,
                self.key,
            ),
        };
        block * self.align[kind]
    }

    fn in_order(&self, kind: usize) -> Option<u64> {
        let (least, size) = (self.least[kind], self.range.size);
        let start = match self.gap {
            0.. => 0,
            back => size.saturating_add_signed(back).min(size - least) / 512 * 512,
        };
        let Some(end) = self.ends[kind] else {
            return Some(if self.first + least <= size { self.first } else { 0 });
        };
        if self.turn.1 > 1 {
            return Some((end + (self.turn.1 - 1) * least) % (size / least * least));
        }
        let next = end.checked_add_signed(self.gap).map(|at| match self.zones {
            Some((used, skipped)) if at % (used + skipped) >= used => at.next_multiple_of(used + skipped),
            _ => at,
        });
        let wraps = self.wraps || self.is_random;
        next.filter(|at| at + least <= size).or(wraps.then_some(start))
    }

    /// The first byte and the size of the next request. `None` if the pass has reached the end of its range.
    pub(super) fn next(&mut self, kind: Kind) -> Option<(u64, u64)> {
        let (kind, size) = (kind as usize, self.range.size);
        let (len, least) = (self.sizes[kind].draw(&mut self.random), self.least[kind]);
        let at = match self.is_random && self.to_follow == 0 {
            true => {
                self.to_follow = self.followers;
                self.at_random(kind, len)
            }
            false => {
                self.to_follow = self.to_follow.saturating_sub(1);
                self.in_order(kind)?
            }
        };
        let len = if at + len <= size {
            len
        } else {
            (size - at) / least * least
        };
        self.ends[kind] = Some(at + len);
        Some((self.range.offset + at, len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The block numbers of so many random reads from `blocks` blocks.
    fn drawn(spread: Spread, blocks: u64, count: usize) -> Vec<u64> {
        let work = Work {
            is_random: true,
            ..Work::default()
        };
        let details = Details {
            spread,
            ..Details::default()
        };
        let range = Range {
            offset: 0,
            size: blocks * work.bs,
            is_last: true,
        };
        let mut addresses = Addresses::new(&work, &details, range, (0, 1), 1, true);
        (0..count)
            .map(|_| addresses.next(Kind::Read).unwrap().0 / work.bs)
            .collect()
    }

    #[test]
    fn a_random_pass_has_every_block_once() {
        for blocks in [1, 2, 3, 64, 1000, 1025] {
            let mut all = drawn(Spread::Once, blocks, 2 * blocks as usize);
            for pass in all.chunks_mut(blocks as usize) {
                let neighbours = pass.windows(2).filter(|two| two[0].abs_diff(two[1]) == 1);
                assert!(neighbours.count() < 10);
                pass.sort_unstable();
                assert!(pass.iter().copied().eq(0..blocks));
            }
        }
    }

    #[test]
    fn skewed_addresses_have_their_shares() {
        let zoned = drawn(Spread::Zoned(vec![(50, 5), (30, 15), (20, 80)]), 1000, 100_000);
        let below = |end| (zoned.iter().filter(|&&block| block < end).count() + 500) / 1000;
        assert_eq!([50, 200, 1000].map(below), [50, 80, 100]);
        let mut counts = vec![0u32; 10_000];
        for block in drawn(Spread::Zipf(1.2), 10_000, 100_000) {
            counts[block as usize] += 1;
        }
        counts.sort_unstable_by_key(|count| std::cmp::Reverse(*count));
        // The sum of rank^-1.2 over 10,000 ranks is 4.80.
        assert_eq!([0, 1].map(|rank| (counts[rank] + 500) / 1000), [21, 9]);
    }
}
