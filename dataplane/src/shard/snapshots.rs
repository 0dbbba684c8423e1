//! Cuts of volumes for snapshots.

use std::sync::mpsc;

use crate::ids::{Version, VolumeId, VolumeIndex};
use crate::messages::CutOrder;

use super::Shard;

impl Shard {
    pub(super) fn cut(&mut self, index: VolumeIndex, order: CutOrder) {
        self.wake(index);
        let Some(volume) = self
            .volumes
            .get_mut(index)
            .filter(|volume| volume.id == order.volume)
        else {
            return;
        };
        if let Some(version) = volume.mirror.cut(order.door, &mut self.work.mirror_effects) {
            volume.stable_cuts.push((version, order.stable));
            order.made.send(version).ok();
        }
        self.apply_mirror(index);
    }

    /// Tells whoever has ordered a cut that it is stable.
    pub(super) fn report_cut(&mut self, index: VolumeIndex, version: Version) {
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        for (_, stable) in volume.stable_cuts.extract_if(.., |(cut, _)| *cut <= version) {
            stable.send(()).ok();
        }
    }

    pub(super) fn open_door(
        &mut self,
        index: VolumeIndex,
        id: VolumeId,
        version: Version,
        reply: &mpsc::Sender<()>,
    ) {
        self.with_mirror(index, |mirror, out| {
            if mirror.config().id == id && mirror.open_door(version, out) {
                reply.send(()).ok();
            }
        });
    }

    pub(super) fn withdraw_cut(&mut self, index: VolumeIndex, id: VolumeId, version: Version) {
        if let Some(volume) = self.volumes.get_mut(index).filter(|volume| volume.id == id) {
            volume.stable_cuts.retain(|(cut, _)| *cut != version);
            self.with_mirror(index, |mirror, out| mirror.withdraw_cut(version, out));
        }
    }
}
