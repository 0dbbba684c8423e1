//! Cuts of volumes for snapshots.

use std::sync::mpsc;
use std::time::Instant;

use crate::ids::{Version, VolumeId, VolumeIndex};
use crate::messages::CutOrder;

use super::Shard;
use super::volumes::Volume;

impl Shard {
    pub(super) fn cut(&mut self, orders: Vec<CutOrder>) {
        let mut answers = Vec::new();
        for order in orders {
            self.wake(order.index);
            let volume = self.volumes.get_mut(order.index);
            let Some(volume) = volume.filter(|volume| volume.id == order.volume) else {
                continue;
            };
            let time = Instant::now();
            if let Some(version) = volume.mirror.cut(order.door, &mut self.work.mirror_effects) {
                volume.stable_cuts.push((version, order.stable));
                if !self.work.cutting.contains(&order.index) {
                    self.work.cutting.push(order.index);
                }
                answers.push((order.made, (version, time)));
            }
            self.apply_mirror(order.index);
        }
        for (made, cut) in answers {
            made.send(cut).ok();
        }
    }

    /// Prepares chunks of a volume whose cut is not stable yet. Returns whether there was work.
    #[cold]
    pub(super) fn prepare_for_cuts(&mut self) -> bool {
        let is_waiting = |volume: &Volume| !volume.stable_cuts.is_empty();
        let volumes = &self.volumes;
        self.work
            .cutting
            .retain(|&index| volumes.get(index).is_some_and(is_waiting));
        // One volume in each turn, so that the turn stays short.
        let (mut at, mut has_worked) = (0, false);
        while !has_worked && let Some(&index) = self.work.cutting.get(at) {
            self.with_mirror(index, |mirror, out| has_worked = mirror.prepare_for_cut(out));
            at += 1;
        }
        has_worked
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
