//! Slows the guessing of passwords down, on one node. Nobody is locked out at an address from which they have logged in before.
//!
//! An attempt counts as a failure from its start, so that attempts at the same time gain nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// The failures after which a pair of name and address waits 1 s, and the longest wait in seconds. Further failures double the wait.
const PAIR: (u32, u64) = (5, 15 * 60);
/// The failures of an address in a minute.
const ADDRESS_MAX: u32 = 20;
/// The failures in an hour after which a name is throttled, and the seconds between its attempts from new addresses from then on.
const NAME: (u32, u64) = (100, 10);
/// Limit on each table.
const ENTRIES_MAX: usize = 4096;

#[derive(Clone, Copy, Default)]
struct Count {
    failures: u32,
    since: u64,
    last: u64,
    /// The time of the failure before the last.
    previous: u64,
}

/// The count of a key within a window of seconds. A full table forgets the entry that says least.
fn count<K: Ord + Clone>(table: &mut BTreeMap<K, Count>, key: K, window: u64, now: u64) -> &mut Count {
    if table.len() >= ENTRIES_MAX && !table.contains_key(&key) {
        let least = table
            .iter()
            .min_by_key(|(_, count)| (now.abs_diff(count.since) < window, count.failures, count.since))
            .map(|(key, _)| key.clone());
        least.and_then(|key| table.remove(&key));
    }
    let count = table.entry(key).or_default();
    if now.abs_diff(count.since) >= window {
        *count = Count {
            since: now,
            ..Count::default()
        };
    }
    count
}

/// Whoever has one address of IPv6 has its whole network.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        other => other,
    }
}

/// The recent attempts. Times are seconds.
#[derive(Default)]
pub(crate) struct Throttle {
    pairs: BTreeMap<(String, IpAddr), Count>,
    addresses: BTreeMap<IpAddr, Count>,
    names: BTreeMap<String, Count>,
    known: BTreeMap<(String, IpAddr), Count>,
}

impl Throttle {
    /// Allows an attempt, or says how many seconds to wait.
    pub(crate) fn begin(&mut self, name: &str, from: IpAddr, now: u64) -> Result<(), u64> {
        let key = (name.to_owned(), network(from));
        let address = count(&mut self.addresses, key.1, 60, now);
        if address.failures >= ADDRESS_MAX {
            return Err(60 - now.abs_diff(address.since));
        }
        let is_known = self.known.contains_key(&key);
        let (pair, name) = (
            count(&mut self.pairs, key, 24 * 3600, now),
            count(&mut self.names, name.to_owned(), 3600, now),
        );
        let pause = pair
            .failures
            .checked_sub(PAIR.0)
            .map_or(0, |more| PAIR.1.min(1 << more.min(16)));
        let mut wait = pause.saturating_sub(now.abs_diff(pair.last));
        if name.failures >= NAME.0 && !is_known {
            wait = wait.max(NAME.1.saturating_sub(now.abs_diff(name.last)));
        }
        if wait > 0 {
            return Err(wait);
        }
        for count in [address, pair, name] {
            (count.failures, count.previous, count.last) = (count.failures + 1, count.last, now);
        }
        Ok(())
    }

    /// Takes back the failure that [`Throttle::begin`] has counted. Earlier ones stay, or a password would allow any number of
    /// guesses at the one-time code.
    pub(crate) fn take_back(&mut self, name: &str, from: IpAddr) {
        let key = (name.to_owned(), network(from));
        let counts = [
            self.addresses.get_mut(&key.1),
            self.pairs.get_mut(&key),
            self.names.get_mut(name),
        ];
        for count in counts.into_iter().flatten() {
            (count.failures, count.last) = (count.failures.saturating_sub(1), count.previous);
        }
    }

    /// Ends an attempt with a login. That also forgets the earlier failures of its pair.
    pub(crate) fn succeed(&mut self, name: &str, from: IpAddr, now: u64) {
        self.take_back(name, from);
        let key = (name.to_owned(), network(from));
        self.pairs.remove(&key);
        count(&mut self.known, key, 0, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1 << 30;

    fn address(number: u32) -> IpAddr {
        number.to_be_bytes().into()
    }

    #[test]
    fn a_pair_waits_longer_and_longer_until_it_succeeds() {
        let (mut throttle, mut now, mut waits) = (Throttle::default(), NOW, Vec::new());
        while waits.len() < 12 {
            waits.extend(
                throttle
                    .begin("a", address(1), now)
                    .err()
                    .inspect(|wait| now += wait),
            );
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
        throttle.succeed("a", address(1), now);
        assert_eq!(
            (0..9)
                .filter(|_| throttle.begin("a", address(1), now).is_ok())
                .count(),
            5
        );
    }

    #[test]
    fn an_attempt_that_is_taken_back_neither_adds_to_the_wait_nor_ends_it() {
        let (mut throttle, mut now) = (Throttle::default(), NOW);
        for wait in [0, 0, 0, 0, 1, 2, 4] {
            for _ in 0..30 {
                assert_eq!(throttle.begin("a", address(1), now), Ok(()));
                throttle.take_back("a", address(1));
            }
            assert_eq!(throttle.begin("a", address(1), now), Ok(()));
            if wait > 0 {
                assert_eq!(throttle.begin("a", address(1), now), Err(wait));
            }
            now += wait;
        }
    }

    #[test]
    fn many_names_or_addresses_gain_little_and_lock_nobody_out() {
        let mut throttle = Throttle::default();
        throttle.succeed("a", address(0), NOW);
        assert_eq!(
            (0..99)
                .filter(|n| throttle
                    .begin(&n.to_string(), Ipv6Addr::from_bits(*n).into(), NOW)
                    .is_ok())
                .count(),
            20
        );
        assert_eq!(
            (1..4200)
                .filter(|n| throttle.begin("a", address(*n), NOW).is_ok())
                .count(),
            100
        );
        assert_eq!(throttle.begin("a", address(0), NOW), Ok(()));
        assert_eq!([throttle.pairs.len(), throttle.addresses.len()], [ENTRIES_MAX; 2]);
    }
}
