//! What other parts of the agent ask about the volumes that this node owns.

use std::collections::BTreeMap;
use std::path::Path;

use unibody_client::status::VolumeStatus;
use unibody_dataplane::frontend::Export;
use unibody_dataplane::plane::{ShardStatus, VolumeIndex};
use unibody_state::{Named, State};

use super::attachment::Stage;
use super::volumes::Volumes;
use crate::status;

impl Volumes {
    /// The index and generation of a volume that is attached here, and whether a guest is connected to it.
    pub(super) fn owned(&self, named: &Named) -> Option<(VolumeIndex, u32, bool)> {
        let attachment = self.attachments.find(&named.name)?;
        let is_owned = attachment.id.0 == named.id && !matches!(attachment.stage, Stage::Detaching(_));
        let is_connected = attachment.export.as_ref().is_some_and(Export::connected);
        is_owned.then_some((attachment.index, attachment.generation, is_connected))
    }

    /// The number of regions that still have to heal, for each volume that is healing.
    pub(crate) fn healing(&self, shards: &[ShardStatus]) -> BTreeMap<&str, u64> {
        status::healing(shards, |index| Some(&*self.attachments.get(index)?.name))
    }

    /// The status of all volumes that are attached to this node.
    pub(crate) fn status(&self, dir: &Path, state: &State, shards: &[ShardStatus]) -> Vec<VolumeStatus> {
        let mirrors = status::mirrors(shards);
        self.attachments
            .iter()
            .filter_map(|attachment| attachment.status(dir, state, &mirrors))
            .collect()
    }

    /// The status of one volume, if it is attached to this node.
    pub(crate) fn status_of(
        &self,
        dir: &Path,
        state: &State,
        shards: &[ShardStatus],
        name: &str,
    ) -> Option<VolumeStatus> {
        self.attachments
            .find(name)?
            .status(dir, state, &status::mirrors(shards))
    }
}
