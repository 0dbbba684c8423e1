//! The rules for the owner of a volume: the node that does all of its I/O.
//!
//! A volume has at most one owner. Each time a node becomes the owner, the volume gets a new generation, and replicas
//! refuse I/O of lower ones. A volume gets another owner only after the present one has released it, has handed it
//! over, or has been declared dead.
//!
//! Leases are not checked here: the proposer of `Revoke` has waited until the owner's lease was over.

use crate::{Applied, NodeId, Refused, State, Volume};

/// Generations must be less than this, because the data plane's version numbers have 24 bits for them.
pub(crate) const GENERATIONS_END: u32 = 1 << 24;

impl Volume {
    /// Makes its owner detach. It skips one generation, because an owner treats the next one as its own renewal.
    pub(crate) fn end_generation(&mut self) {
        self.generation = (self.generation + 2).min(GENERATIONS_END - 1);
    }
}

impl State {
    /// Makes a node the owner of a volume that has none, or again of a volume that it owns, after its process has
    /// restarted.
    pub(crate) fn attach(&mut self, name: &str, node: NodeId, generation: u32) -> Result<Applied, Refused> {
        self.check_serves(node)?;
        let volume = self.volume(name)?;
        if let Some(owner) = volume.owner.filter(|owner| *owner != node) {
            return Err(Refused::Owned {
                volume: name.to_owned(),
                owner,
            });
        }
        if volume.generation != generation {
            return Err(Refused::overtaken(name));
        }
        self.set_owner(name, node)
    }

    /// Makes another node the owner, at the request of the present owner.
    pub(crate) fn hand_over(&mut self, name: &str, generation: u32, to: NodeId) -> Result<Applied, Refused> {
        self.check_serves(to)?;
        self.owner_in(name, generation)?;
        self.set_owner(name, to)
    }

    /// Removes the owner of a volume. `node` is the owner if it requests this itself, and `None` if it is dead.
    pub(crate) fn detach(
        &mut self,
        name: &str,
        node: Option<NodeId>,
        generation: u32,
    ) -> Result<Applied, Refused> {
        let owner = self.owner_in(name, generation)?;
        if node.is_some_and(|node| node != owner) {
            return Err(Refused::Owned {
                volume: name.to_owned(),
                owner,
            });
        }
        let volume = self.volume_mut(name)?;
        volume.owner = None;
        volume.config += 1;
        Ok(Applied::Volume(Box::new(volume.to_config())))
    }

    /// The owner of a volume. Refused if the volume has another generation or no owner.
    fn owner_in(&self, name: &str, generation: u32) -> Result<NodeId, Refused> {
        let volume = self.volume(name)?;
        if volume.generation != generation {
            return Err(Refused::overtaken(name));
        }
        volume.owner.ok_or_else(|| Refused::NotOwned(name.to_owned()))
    }

    fn set_owner(&mut self, name: &str, node: NodeId) -> Result<Applied, Refused> {
        self.check_serves_volumes()?;
        let volume = self.volume_mut(name)?;
        if volume.generation + 1 >= GENERATIONS_END {
            return Err(Refused::Generations(name.to_owned()));
        }
        volume.generation += 1;
        volume.config += 1;
        volume.owner = Some(node);
        Ok(Applied::Volume(Box::new(volume.to_config())))
    }
}
