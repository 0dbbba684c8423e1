//! The register checker: checks that every sector (512 bytes) of a volume behaves like a linearizable register. All tests that
//! check the results of reads use it.
//!
//! The unit is a sector because that is the smallest write of a guest. Every write has its own id, so a read shows which
//! write it saw. Id zero stands for zeros: the sector was never written, or was trimmed.
//!
//! A value is *dead* when it is certain that it was overwritten, or that its write never happened. It is a violation if a
//! read that began later returns a dead value, or an id that was never written to the sector. A value `v` dies when
//! * a write that began after `v` had ended is acknowledged, or seen by a read;
//! * `v` failed (or its guest died), and a read that began later saw something else.
//!
//! If all replicas lose power, acknowledged writes that were not flushed may be gone. Then a dead value may come back, unless
//! the write that overwrote it was flushed. Writes in flight continue.
//!
//! The checker is weaker than full linearizability in one place: writes that overlap in time may be seen in any order, even
//! alternating, because after a data plane was killed the requests in flight may be carried out twice.

use std::collections::BTreeMap;

const NEVER: u64 = u64::MAX;

#[derive(Clone, Debug)]
struct Value {
    id: u64,
    begun: u64,
    acked: u64,
    /// When the write failed or its guest died.
    ended: u64,
    dead: u64,
    /// A flushed write has overwritten this value, so it stays dead even after a power loss.
    dead_for_good: bool,
}

impl Value {
    /// When the write ended, in one way or the other.
    fn end(&self) -> u64 {
        self.acked.min(self.ended)
    }
}

/// The history of a volume. Each read is checked as it is reported. The caller passes the times, which must not decrease.
#[derive(Clone, Debug, Default)]
pub struct Checker {
    units: BTreeMap<u64, Vec<Value>>,
    /// Number of checked reads, one for each sector.
    pub judged: u64,
}

impl Checker {
    fn unit(&mut self, unit: u64) -> &mut Vec<Value> {
        let first = Value {
            id: 0,
            begun: 0,
            acked: 0,
            ended: NEVER,
            dead: NEVER,
            dead_for_good: false,
        };
        self.units.entry(unit).or_insert_with(|| vec![first])
    }

    /// A write of `id` was submitted.
    pub fn begin(&mut self, unit: u64, id: u64, now: u64) {
        let value = Value {
            id,
            begun: now,
            acked: NEVER,
            ended: NEVER,
            dead: NEVER,
            dead_for_good: false,
        };
        self.unit(unit).push(value);
    }

    /// The write that began at `begun` was acknowledged. No operation in flight began before `horizon`.
    pub fn acked(&mut self, unit: u64, id: u64, begun: u64, now: u64, horizon: u64) {
        let values = self.unit(unit);
        for v in values.iter_mut() {
            if v.id == id && v.begun == begun {
                v.acked = now;
            } else if v.end() < begun {
                v.dead = v.dead.min(now);
            }
        }
        values.retain(|v| !(v.dead_for_good && v.dead < horizon));
    }

    /// The write failed. It may have changed the data or not.
    pub fn failed(&mut self, unit: u64, id: u64, begun: u64, now: u64) {
        for v in self.unit(unit) {
            if v.id == id && v.begun == begun {
                v.ended = now;
            }
        }
    }

    /// A flush that began at `begun` was acknowledged.
    pub fn flushed(&mut self, begun: u64) {
        for values in self.units.values_mut() {
            let last = values
                .iter()
                .filter(|v| v.acked < begun)
                .map(|v| v.begun)
                .max()
                .unwrap_or(0);
            for v in values.iter_mut() {
                v.dead_for_good |= v.end() < last && v.dead < NEVER;
            }
        }
    }

    /// The write of `unit` that began at `begun` is durable without a flush.
    pub fn durable(&mut self, unit: u64, begun: u64) {
        for v in self.unit(unit) {
            v.dead_for_good |= v.end() < begun && v.dead < NEVER;
        }
    }

    /// All replicas lost power. Writes that were not flushed may be gone.
    pub fn power_lost(&mut self, now: u64) {
        // A flushed write cannot be lost, so the values that it has overwritten stay dead.
        for v in self.units.values_mut().flatten().filter(|v| !v.dead_for_good) {
            v.dead = NEVER;
            // An acknowledged write that was not flushed may have happened or not.
            if v.begun != 0 && v.acked != NEVER {
                (v.acked, v.ended) = (NEVER, now);
            }
        }
    }

    /// A read that began at `begun` returned `id` at `now`.
    ///
    /// # Errors
    /// Returns the violation.
    pub fn read(&mut self, unit: u64, id: u64, begun: u64, now: u64) -> Result<(), String> {
        self.judged += 1;
        let values = self.unit(unit);
        let mut alive = (0..values.len()).filter(|&i| values[i].id == id && values[i].dead >= begun);
        let Some(w) = alive.next() else {
            let why = match values.iter().find(|v| v.id == id) {
                Some(_) => "it was overwritten before",
                None => "it was never written there",
            };
            return Err(format!(
                "sector {unit}: a read from {begun} to {now} returned {id:#x}, but {why}; history: {values:x?}"
            ));
        };
        if alive.next().is_some() {
            return Ok(());
        }
        let saw = values[w].begun;
        for (i, v) in values.iter_mut().enumerate() {
            if i != w && (v.end() < saw || v.acked == NEVER && v.ended < begun) {
                v.dead = v.dead.min(now);
            }
        }
        Ok(())
    }

    /// The history of a volume that starts as this one is at `now`. Each sector has one of the values that may be current, and
    /// the first read decides which.
    pub fn frozen(&self, now: u64) -> Checker {
        let freeze = |values: &Vec<Value>| {
            let alive = values.iter().filter(|v| v.dead >= now).map(|v| v.id);
            let mut ids: Vec<u64> = alive.collect();
            ids.sort_unstable();
            ids.dedup();
            let value = |id| Value {
                id,
                begun: now,
                acked: NEVER,
                ended: now,
                dead: NEVER,
                dead_for_good: false,
            };
            ids.into_iter().map(value).collect()
        };
        let units = self
            .units
            .iter()
            .map(|(&unit, values)| (unit, freeze(values)))
            .collect();
        Checker {
            units,
            judged: self.judged,
        }
    }

    /// Whether a write that began after `time` was acknowledged. Zeros do not count, since a discard may have nothing to do.
    pub fn has_acked_since(&self, time: u64) -> bool {
        let mut values = self.units.values().flatten();
        values.any(|v| v.begun > time && v.acked != NEVER && v.id != 0)
    }

    /// All sectors that were ever written or read.
    pub fn touched(&self) -> Vec<u64> {
        self.units.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(checker: &mut Checker, id: u64, at: u64) {
        checker.begin(1, id, at);
        checker.acked(1, id, at, at + 1, 0);
    }

    #[test]
    fn after_a_read_has_seen_a_write_no_read_sees_the_old_value() {
        let mut checker = Checker::default();
        checker.begin(1, 10, 1);
        checker.read(1, 0, 2, 3).unwrap();
        checker.read(1, 10, 4, 5).unwrap();
        checker.read(1, 0, 6, 7).unwrap_err();
        checker.read(1, 11, 6, 7).unwrap_err();
    }

    #[test]
    fn a_power_loss_can_undo_acknowledged_writes_but_not_flushed_ones() {
        let mut checker = Checker::default();
        written(&mut checker, 10, 1);
        checker.read(1, 0, 3, 4).unwrap_err();
        checker.flushed(5);
        written(&mut checker, 11, 6);
        checker.read(1, 10, 8, 9).unwrap_err();
        checker.power_lost(10);
        checker.read(1, 0, 11, 12).unwrap_err();
        checker.clone().read(1, 11, 11, 12).unwrap();
        checker.read(1, 10, 11, 12).unwrap();
        checker.read(1, 11, 13, 14).unwrap_err();
    }

    #[test]
    fn a_second_power_loss_does_not_undo_a_flush() {
        let mut checker = Checker::default();
        written(&mut checker, 10, 1);
        checker.flushed(5);
        checker.power_lost(6);
        checker.power_lost(7);
        checker.read(1, 0, 8, 9).unwrap_err();
        checker.read(1, 10, 8, 9).unwrap();
    }

    #[test]
    fn a_write_in_flight_may_complete_after_a_power_loss() {
        let mut checker = Checker::default();
        written(&mut checker, 10, 1);
        checker.begin(1, 11, 3);
        checker.power_lost(4);
        checker.read(1, 10, 5, 6).unwrap();
        checker.acked(1, 11, 3, 7, 3);
        checker.read(1, 11, 8, 9).unwrap();
        checker.read(1, 10, 10, 11).unwrap_err();
    }

    #[test]
    fn the_first_read_after_a_failed_write_decides_whether_it_happened() {
        let mut checker = Checker::default();
        checker.begin(1, 10, 1);
        checker.failed(1, 10, 1, 2);
        checker.read(1, 0, 3, 4).unwrap();
        checker.read(1, 10, 5, 6).unwrap_err();
    }

    #[test]
    fn a_read_that_overlaps_an_overwrite_may_return_either() {
        let mut checker = Checker::default();
        written(&mut checker, 10, 1);
        checker.begin(1, 11, 5);
        checker.acked(1, 11, 5, 9, 0);
        checker.read(1, 10, 8, 12).unwrap();
        checker.read(1, 10, 10, 12).unwrap_err();
    }
}
