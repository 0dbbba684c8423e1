//! What others ask about the volumes that this node owns.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use unibody_client::status::VolumeStatus;
use unibody_dataplane::frontend::Export;
use unibody_dataplane::ids::VolumeId;
use unibody_dataplane::mirror::{MirrorStatus, Phase};
use unibody_dataplane::plane::{ShardStatus, VOLUMES_MAX, VolumeIndex};
use unibody_state::{Named, State};

use super::attachment::Attachment;
use super::{Volumes, is_in_use};
use crate::agent::status;

/// An attach that takes longer does not end by itself.
const ATTACH_MAX: Duration = Duration::from_secs(15);

impl Volumes {
    /// Whether any volume is attached to this node.
    pub(crate) fn has_attachments(&self) -> bool {
        self.attachments.len() > 0
    }

    /// Whether a volume has an owner here that is not about to end.
    pub(crate) fn is_attached(&self, name: &str) -> bool {
        self.attachments
            .find(name)
            .is_some_and(|attachment| !attachment.is_detaching())
    }

    /// Why a volume that needs nothing else has no owner here.
    pub(crate) fn why_unattached(&self, name: &str) -> String {
        match self.refused.get(name) {
            Some(why) => why.clone(),
            None if self.attachments.find(name).is_some() => {
                format!("the last I/O of volume {name} has not ended: a disk hangs, see `unibody status`")
            }
            None => format!("a node has at most {VOLUMES_MAX} volumes"),
        }
    }

    /// Whether the outcome of a proposal to attach or detach a volume is not known yet.
    pub(crate) fn is_undecided(&self) -> bool {
        !self.undecided.is_empty()
    }

    /// The numbers of the volumes that are being detached, or for which a disk still has I/O.
    pub(crate) fn ending(&self) -> BTreeSet<VolumeIndex> {
        let detaching = self
            .attachments
            .iter()
            .filter(|attachment| attachment.is_detaching());
        let lingering = self.lingering.iter().filter(|(_, gone)| is_in_use(gone));
        let detaching = detaching.map(|attachment| attachment.index);
        detaching.chain(lingering.map(|(index, _)| *index)).collect()
    }

    /// Whether a guest is connected to a volume.
    pub(crate) fn is_connected(&self, name: &str) -> bool {
        let export = self
            .attachments
            .find(name)
            .and_then(|attachment| attachment.export.as_ref());
        export.is_some_and(Export::connected)
    }

    /// The volumes that are being served, and have no client.
    pub(crate) fn unconnected(&self) -> BTreeSet<String> {
        let is_free = |export: &Export| !export.connected();
        let free = self
            .attachments
            .iter()
            .filter(|one| one.export.as_ref().is_some_and(is_free));
        free.map(|attachment| attachment.name.clone()).collect()
    }

    /// The volumes whose client has connected, and has said nothing yet.
    pub(crate) fn silent(&self) -> BTreeSet<String> {
        let is_silent = |export: &Export| export.handle().is_silent();
        let silent = self
            .attachments
            .iter()
            .filter(|one| one.export.as_ref().is_some_and(is_silent));
        silent.map(|attachment| attachment.name.clone()).collect()
    }

    /// The socket of a volume, if the volume is being served with the access that its VM asks for.
    pub(crate) fn socket(&self, name: &str) -> Option<PathBuf> {
        let attachment = self.attachments.find(name)?;
        let served = self.served(name)?;
        (attachment.export.is_some() && !attachment.access.is_outdated).then_some(served.socket)
    }

    /// The index of a volume that is attached here.
    pub(in crate::agent) fn index_of(&self, name: &str) -> Option<VolumeIndex> {
        self.attachments.index_of(name)
    }

    /// The index and generation of a volume that is attached here.
    pub(crate) fn owned(&self, named: &Named) -> Option<(VolumeIndex, u32)> {
        let attachment = self.attachments.find(&named.name)?;
        let is_owned = attachment.id.0 == named.id && !attachment.is_detaching();
        is_owned.then_some((attachment.index, attachment.generation))
    }

    /// The volumes all of whose chunks can be read and written.
    pub(in crate::agent) fn fully_served(&self, shards: &[ShardStatus]) -> BTreeSet<VolumeId> {
        let mirrors = status::mirrors(shards).into_iter();
        let served = mirrors.filter(|(_, mirror)| mirror.phase == Phase::Serving && mirror.unready == 0);
        served
            .filter_map(|(index, _)| Some(self.attachments.get(index)?.id))
            .collect()
    }

    /// The number of regions that still have to heal, for each volume that is healing.
    pub(in crate::agent) fn healing(&self, shards: &[ShardStatus]) -> BTreeMap<&str, u64> {
        status::healing(shards, |index| Some(&*self.attachments.get(index)?.name))
    }

    /// The bytes that the volumes have left to rebuild, and their unreadable regions.
    pub(in crate::agent) fn rebuilding(&self, state: &State, shards: &[ShardStatus]) -> (u64, u64) {
        status::rebuilding(shards, |index| {
            Some(&**state.volumes.get(&self.attachments.get(index)?.name)?)
        })
    }

    /// The status of all volumes that are attached to this node.
    pub(in crate::agent) fn status(&self, state: &State, shards: &[ShardStatus]) -> Vec<VolumeStatus> {
        let mirrors = status::mirrors(shards);
        let attachments = self.attachments.iter();
        attachments
            .filter_map(|attachment| self.describe(attachment, state, &mirrors))
            .collect()
    }

    /// The status of one volume, if it is attached to this node.
    pub(crate) fn status_of(
        &self,
        state: &State,
        shards: &[ShardStatus],
        name: &str,
    ) -> Option<VolumeStatus> {
        self.describe(self.attachments.find(name)?, state, &status::mirrors(shards))
    }

    /// `None` if the control state does not have the volume any more.
    fn describe(
        &self,
        attachment: &Attachment,
        state: &State,
        mirrors: &BTreeMap<VolumeIndex, &MirrorStatus>,
    ) -> Option<VolumeStatus> {
        let Attachment { name, export, .. } = attachment;
        let record = state
            .volumes
            .get(name)
            .filter(|record| record.id == attachment.id.0)?;
        let mirror = mirrors.get(&attachment.index).copied();
        let mut status = status::volume_status(name, record, export.as_ref(), mirror);
        status.socket = export.as_ref().and_then(|_| Some(self.served(name)?.socket));
        status.reason.clone_from(&attachment.failure);
        if status.state == "attaching" && attachment.began.elapsed() > ATTACH_MAX {
            status.unreadable = Some(
                "its owner finds no copy that it can use: look at the disks, and at the links between nodes"
                    .into(),
            );
        }
        Some(status)
    }
}
