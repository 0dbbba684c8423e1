//! An owner gets its next generation while its guest runs. The rules are those of `control/src/agent/volumes/owner.rs`.
//!
//! The owner's node proposes the next generation with itself as the owner. It learns the result from the answer or, if that
//! was lost, from the commands that it applies. Until then the node may have the old generation or the next one. So if a
//! proposal of the old generation is refused in the meantime, that does not mean that the node has lost the volume.

use unibody_dataplane::config::{Outcome, VolumeConfig};
use unibody_state::{Command, Volume};

use super::Cluster;
use super::consensus::Purpose;
use super::owner::{Owner, Renewal};
use crate::sim::common::run::{Checked, note};

impl Cluster {
    /// Requests the next generation for an owner.
    pub(super) fn request_generation(&mut self, id: u64) {
        let owner = self
            .owners
            .get_mut(&id)
            .expect("the mirror that sent this effect should exist");
        if owner.renewal != Renewal::No {
            return;
        }
        owner.renewal = Renewal::Asked;
        let (node, tenant, generation) = (
            self.seats[owner.seat].node,
            self.seats[owner.seat].tenant,
            owner.generation,
        );
        let command = Command::Attach {
            name: self.tenants[tenant].name.clone(),
            node: self.sites[node].id,
            generation,
        };
        self.propose(node, command, Purpose::Renewal(id));
    }

    /// The owner has got its next generation.
    pub(super) fn renewed(&mut self, id: u64, config: VolumeConfig) -> Checked {
        let expects =
            |owner: &&mut Owner| owner.renewal != Renewal::No && config.generation.0 == owner.generation + 1;
        let Some(owner) = self.owners.get_mut(&id).filter(expects) else {
            return Ok(());
        };
        let refused = std::mem::replace(&mut owner.renewal, Renewal::No) == Renewal::Refused;
        owner.generation = config.generation.0;
        owner.proposing &= !refused;
        self.count("generation renewed");
        note!(self, "owner {id} goes on as generation {}", config.generation.0);
        self.mark(&[14, self.now, id, u64::from(config.generation.0)]);
        let moved = Outcome::Moved(config.clone());
        self.mirror(id, |mirror, out| mirror.renewed(config, out))?;
        if refused {
            self.count("proposal refused: under the next generation");
            return self.mirror(id, |mirror, out| mirror.decided(moved, out));
        }
        Ok(())
    }

    /// Whether `volume` belongs to this owner, under its generation or the next one if that was requested.
    pub(super) fn is_of(&self, volume: &Volume, owner: &Owner) -> bool {
        let next = owner.renewal != Renewal::No && volume.generation == owner.generation + 1;
        (volume.generation == owner.generation || next)
            && volume.owner == Some(self.sites[self.seats[owner.seat].node].id)
    }
}
