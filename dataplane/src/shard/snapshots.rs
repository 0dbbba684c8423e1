//! Cuts of volumes for snapshots.

use std::sync::mpsc;
use std::time::Instant;

use crate::ids::{Version, VolumeId, VolumeIndex};
use crate::messages::CutOrder;

use super::Shard;

impl Shard {
    pub(super) fn cut(&mut self, orders: Vec<CutOrder>) {
        let mut doors = Vec::new();
        for order in orders {
            self.wake(order.index);
            let volume = self.volumes.get_mut(order.index);
            let Some(volume) = volume.filter(|volume| volume.id == order.volume) else {
                continue;
            };
            if let Some(version) = volume.mirror.cut(order.door, &mut self.work.mirror_effects) {
                volume.stable_cuts.push((version, order.stable));
                doors.push((
                    order.index,
                    order.volume,
                    version,
                    Instant::now(),
                    order.made,
                    order.opened,
                ));
            }
            self.apply_mirror(order.index);
        }
        for (index, id, version, .., opened) in &doors {
            opened
                .iter()
                .for_each(|reply| self.open_door(*index, *id, *version, reply));
        }
        for (_, _, version, time, made, _) in doors {
            made.send((version, time)).ok();
        }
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
        reply: &mpsc::Sender<Instant>,
    ) {
        self.with_mirror(index, |mirror, out| {
            if mirror.config().id == id && mirror.open_door(version, out) {
                reply.send(Instant::now()).ok();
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
