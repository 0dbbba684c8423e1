//! Does what a reactor and a drill do to a mirror's background work: in some runs rebuilds get a small, changing allowance, and
//! the replicas are hashed or verified all the time.

use unibody_dataplane::mirror::{Allowance, Correction, Divergence, Mirror, VolumeDisk};

use super::World;
use crate::sim::common::content::SECTORS;
use crate::sim::common::events::Timeline;
use crate::sim::common::pace::Pace;
use crate::sim::common::profile::Damage;
use crate::sim::common::run::Checked;

/// Virtual time for a pass over healed replicas.
const HASH_MS: u64 = 120_000;

impl World {
    fn is_paced(&self) -> bool {
        self.profile.seed % 8 == 5 && self.profile.rows == 1
    }

    /// Gives the mirror its grant, if it is awake after its tick.
    pub(super) fn grant(&mut self) -> Checked {
        let pace = match self.profile.pace {
            Pace::Late => return Ok(()),
            // These runs have an allowance of their own.
            _ if self.is_paced() => Pace::Usual,
            pace => pace,
        };
        if self.rests.is_some() {
            return Ok(());
        }
        let (grant, mut was_due) = (pace.grant(&mut self.random), false);
        self.mirror(|mirror, out| was_due = grant.give(mirror, out))?;
        if was_due {
            self.count("regions due");
        }
        Ok(())
    }

    /// Gives the mirror what it gets before its tick: a late grant, or a small allowance.
    pub(super) fn pace(&mut self) -> Checked {
        if self.profile.pace == Pace::Late {
            // In every other run, only the deadlines move the work.
            let pace = [Pace::Starved, Pace::Late][self.profile.seed as usize % 2];
            let grant = pace.grant(&mut self.random);
            self.mirror(|mirror, out| grant.give_late(mirror, out))?;
        }
        if !self.is_paced() {
            return Ok(());
        }
        let allowance = Allowance {
            resyncs: self.random.below(7) as u16,
            bytes: self.random.pick(&[0, 100 << 10, 1 << 20, u64::MAX]),
        };
        let (number, faulty) = ((self.now / 3_000_000) as u32, self.faulty);
        self.mirror(|mirror, out| {
            mirror.take_spent();
            mirror.allow(allowance, out);
            if faulty {
                mirror.hash_replicas(Some(number).filter(|number| number % 2 == 0), out);
                mirror.verify(number + 1, 0, out);
            }
        })
    }

    /// Checks that a hash pass over healed replicas ends, and finds them equal.
    pub(super) fn check_hashes(&mut self) -> Checked {
        if !self.is_paced() || self.profile.damage != Damage::None || self.may_be_full() {
            return Ok(());
        }
        let until = self.now + HASH_MS * 1_000;
        loop {
            self.mirror(|mirror, out| mirror.hash_replicas(Some(u32::MAX), out))?;
            match self.mirror.as_ref().and_then(|mirror| mirror.status().hashes) {
                Some(pass) if pass.regions_differing + pass.stripes_differing > 0 => {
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

    /// Gives a block of one replica other bytes under the same checksum. Checks that a pass finds just that block, and that
    /// corrections put either copy on all replicas.
    pub(super) fn check_verification(&mut self) -> Checked {
        if !self.is_paced() || self.profile.damage != Damage::None || self.may_be_full() {
            return Ok(());
        }
        let sectors = self.checker.touched();
        let mut all = sectors.iter().map(|sector| self.copies_of(sector / SECTORS));
        let Some(places) = all.find(|places| places.len() > 1) else {
            return Ok(());
        };
        let bytes =
            |world: &World, (node, offset): (usize, u64)| world.nodes[node].disk.peek(offset).to_vec();
        let (node, offset) = self.random.pick(&places);
        let good = bytes(self, (node, offset));
        self.nodes[node].disk.collide(offset);
        let other = bytes(self, (node, offset));
        self.expects_divergence = true;
        self.mirror(|mirror, out| mirror.verify(u32::MAX, 0, out))?;
        self.await_mirror("the search for a divergence", |mirror| {
            !mirror.divergences().is_empty()
        })?;
        let found = self.mirror.iter().flat_map(Mirror::divergences);
        let [divergence]: [Divergence; 1] = (found.cloned().collect::<Vec<_>>().try_into())
            .map_err(|_| "more than one block has diverged")?;
        for wanted in [other, good] {
            let kept = divergence.copies.iter().position(|(_, copy)| copy[..] == wanted);
            let correction = Correction {
                divergence: divergence.clone(),
                kept: kept.ok_or("a divergence lacks a copy")?,
            };
            self.mirror(|mirror, out| mirror.correct(vec![correction], out))?;
            self.await_mirror("a correction", |mirror| {
                mirror.verification().corrections_left == 0
            })?;
            if places.iter().any(|&place| bytes(self, place) != wanted) {
                return Err("a correction has not reached all replicas".into());
            }
        }
        self.expects_divergence = false;
        self.await_mirror("the verification", |mirror| mirror.verification().next.is_none())?;
        self.count("divergence corrected");
        self.compare_bytes()
    }

    /// Where the in-sync replicas have a block, as far as their stores know that without I/O: disk and offset.
    fn copies_of(&self, block: u64) -> Vec<(usize, u64)> {
        let Some(mirror) = &self.mirror else {
            return Vec::new();
        };
        let locate = |(uuid, number)| {
            let read = mirror.direct_read(block, 1, Some(VolumeDisk(number)))?;
            let node = self.node(uuid).filter(|_| read.disk == VolumeDisk(number))?;
            let located = self.nodes[node]
                .store
                .as_ref()?
                .locate(&read.header, &read.span, read.view)?;
            Some((node, located.target.offset))
        };
        mirror.disks().zip(0..).filter_map(locate).collect()
    }

    fn await_mirror(&mut self, what: &str, is_done: impl Fn(&Mirror) -> bool) -> Checked {
        let until = self.now + HASH_MS * 1_000;
        while !self.mirror.as_ref().is_some_and(&is_done) {
            self.step()?;
            if self.now > until {
                return Err(format!("{what} does not end: {}", self.unhealed()));
            }
        }
        Ok(())
    }
}
