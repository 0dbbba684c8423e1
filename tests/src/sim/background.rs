//! Does what a reactor and a drill do to a mirror's background work: in some runs rebuilds get a small, changing allowance, and
//! the replicas are hashed all the time.

use unibody_dataplane::mirror::Allowance;

use super::profile::Damage;
use super::world::{Checked, World};

/// Virtual time for the last hash pass.
const HASH_MS: u64 = 120_000;

impl World {
    fn is_paced(&self) -> bool {
        self.profile.seed % 8 == 5 && self.profile.rows == 1
    }

    /// Gives the mirror its allowance until the next tick.
    pub(super) fn pace(&mut self) -> Checked {
        if !self.is_paced() {
            return Ok(());
        }
        let allowance = Allowance {
            tasks: self.random.below(7) as u16,
            bytes: self.random.pick(&[0, 100 << 10, 1 << 20, u64::MAX]),
        };
        let (number, faulty) = ((self.now / 3_000_000) as u32, self.faulty);
        self.mirror(|mirror, out| {
            mirror.take_spent();
            mirror.allow(allowance, out);
            if faulty {
                mirror.hash_replicas(Some(number), out);
            }
        })
    }

    /// Checks that a hash pass over healed replicas ends, and finds them equal.
    pub(super) fn check_hashes(&mut self) -> Checked {
        if !self.is_paced() || self.profile.damage != Damage::None || self.is_too_small() {
            return Ok(());
        }
        let until = self.now + HASH_MS * 1_000;
        loop {
            self.mirror(|mirror, out| mirror.hash_replicas(Some(u32::MAX), out))?;
            match self.mirror.as_ref().and_then(|mirror| mirror.status().hashes) {
                Some(pass) if pass.regions_differing > 0 => {
                    return Err(format!("equal replicas differ: {pass:?}"));
                }
                Some(pass) if pass.regions_left == 0 => break,
                pass if self.now > until => return Err(format!("the hash pass does not end: {pass:?}")),
                _ => (0..100).try_for_each(|_| self.step())?,
            }
        }
        self.count("replicas hashed");
        Ok(())
    }
}
