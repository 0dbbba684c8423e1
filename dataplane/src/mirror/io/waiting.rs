//! Tells what the operations in flight are waiting for at this instant.

use crate::mirror::parts::index::PieceId;
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Backlog, Mirror, OpKind, VolumeDisk, Wait};
use crate::waits::Cause;

impl Mirror {
    /// Divides `time` for each operation among what it waits for, and reports these parts. Also reports `time` for each request of
    /// background work.
    pub fn sample_waits(&self, time: u64, mut report: impl FnMut(Wait, u64)) {
        let is_rebuild = self.backlog().is_some_and(Backlog::is_rebuild);
        let time_of =
            |piece_id: PieceId| time / u64::from(self.ops[self.pieces[piece_id].op as usize].left.max(1));
        for pending in self.requests.iter() {
            let disk = VolumeDisk(pending.disk);
            match pending.purpose {
                Purpose::Piece { piece, .. } | Purpose::Edge { piece, .. } | Purpose::Base { piece, .. }
                    if self.pieces[piece].stage != Stage::Ended =>
                {
                    report(
                        Wait::Disk(disk),
                        time_of(piece) / u64::from(self.pieces[piece].out.max(1)),
                    );
                }
                Purpose::Resync { .. } | Purpose::Job { .. } => {
                    report(Wait::Background { disk, is_rebuild }, time);
                }
                _ => {}
            }
        }
        let (mut decoding, mut preparing) = (0, 0);
        for piece_id in self
            .pieces
            .ids()
            .filter(|&piece_id| self.pieces.is_used(piece_id) && self.pieces[piece_id].out == 0)
        {
            match self.wait_of(piece_id, is_rebuild) {
                _ if self.pieces[piece_id].decoder.is_some() => decoding += time_of(piece_id),
                Wait::Other(Cause::Replicas) => preparing += time_of(piece_id),
                wait => report(wait, time_of(piece_id)),
            }
        }
        self.divide(
            decoding,
            |purpose| matches!(purpose, Purpose::Decode { .. }),
            &mut report,
        );
        self.divide(
            preparing,
            |purpose| matches!(purpose, Purpose::Create { .. } | Purpose::Confirm { .. }),
            &mut report,
        );
        let flushes = self
            .ops
            .iter()
            .filter(|op| op.waits() && op.kind == OpKind::Flush);
        let flushes = flushes.count() as u64 * time;
        self.divide(
            flushes,
            |purpose| matches!(purpose, Purpose::Flush { .. }),
            &mut report,
        );
        for (disk_no, disk) in (0..).zip(self.disks.iter()).filter(|(_, disk)| disk.direct > 0) {
            report(Wait::Disk(VolumeDisk(disk_no)), u64::from(disk.direct) * time);
        }
    }

    /// Divides a time among the disks that have requests with a purpose. If none has, replicas are missing.
    fn divide(&self, time: u64, is_awaited: fn(Purpose) -> bool, report: &mut impl FnMut(Wait, u64)) {
        if time == 0 {
            return;
        }
        let awaited = || self.requests.iter().filter(|pending| is_awaited(pending.purpose));
        match awaited().count() as u64 {
            0 => report(Wait::Other(Cause::Replicas), time),
            count => awaited().for_each(|pending| report(Wait::Disk(VolumeDisk(pending.disk)), time / count)),
        }
    }

    /// What a piece without a request waits for.
    fn wait_of(&self, piece_id: PieceId, is_rebuild: bool) -> Wait {
        let piece = &self.pieces[piece_id];
        let (chunk, region) = (&self.chunks[piece.chunk], piece.place().1);
        let is_held = chunk.hold() >> region & 1 != 0;
        Wait::Other(match piece.stage {
            Stage::Flushing => return Wait::Disk(VolumeDisk(piece.flush_disk)),
            Stage::EdgeWait => Cause::Buffers,
            Stage::Waiting if self.waits_for_room() || self.waits_for_coding() => Cause::Space,
            Stage::Waiting if chunk.ready && !is_held => Cause::Overlap,
            Stage::Waiting if chunk.ready && is_rebuild => Cause::Rebuild,
            Stage::Waiting if chunk.ready => Cause::Background,
            _ => Cause::Replicas,
        })
    }
}
