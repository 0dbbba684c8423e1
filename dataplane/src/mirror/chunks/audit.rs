//! Checks after an event that no chunk with pending work is missing from the work lists. Debug assertions only.

use crate::mirror::Mirror;
use crate::mirror::parts::agenda::Agenda;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::set::ChunkSet;
use crate::mirror::parts::tally::Tally;

impl Mirror {
    /// Asserts that each chunk matches the work lists and can make no further progress. This is the only scan of all
    /// chunks.
    pub(in crate::mirror) fn audit(&mut self) {
        // Large volumes are checked once in 4096 events.
        self.agenda.audits += 1;
        let often = self.chunks.len() <= 64 || self.agenda.audits.is_multiple_of(4096);
        // Chunks whose deadline has passed may wait for the next tick.
        let late = self.agenda.next_time() <= self.now;
        if !self.is_active() || !often || late {
            return;
        }
        #[cfg(test)]
        let looks = self.chunks.looks.get();
        let mut tally = Tally::default();
        for chunk_no in self.chunks.ids() {
            if self.agenda.unprepared.contains(chunk_no) {
                assert!(
                    !self.chunks.is_loaded(chunk_no),
                    "chunk {chunk_no} is loaded but unprepared"
                );
                tally.exchange(Tally::default(), self.tally_of(&self.config.chunks[chunk_no]));
                continue;
            }
            let given_back = !self.chunks.is_loaded(chunk_no);
            self.load(chunk_no);
            self.audit_chunk(chunk_no);
            tally.exchange(Tally::default(), self.chunks[chunk_no].counted);
            if given_back {
                self.unload(chunk_no);
                assert!(
                    !self.chunks.is_loaded(chunk_no),
                    "chunk {chunk_no} was unloaded but is not idle"
                );
            }
        }
        assert_eq!(tally, self.tally);
        let mut flushing = 0;
        for piece_id in self
            .pieces
            .ids()
            .filter(|&piece_id| self.pieces.is_used(piece_id))
        {
            let piece = &self.pieces[piece_id];
            if piece.stage == Stage::Flushing {
                flushing += 1;
                assert!(
                    self.disks[usize::from(piece.flush_disk)].flushing,
                    "a write waits for a flush that was not sent: {piece:?}"
                );
            }
        }
        assert_eq!(flushing, self.flushes.pieces());
        let paced = self
            .resyncs
            .iter()
            .filter(|resync| resync.works() && resync.work.is_paced());
        assert_eq!(
            paced.count() + self.paced_jobs(),
            usize::from(self.sync_queue.paced)
        );
        #[cfg(test)]
        self.chunks.looks.set(looks);
    }

    /// Asserts that a loaded chunk can make no progress, and is in the work lists that its state calls for.
    fn audit_chunk(&mut self, chunk_no: ChunkNo) {
        let lists = |agenda: &Agenda| {
            let Agenda {
                to_make, undecided, ..
            } = agenda;
            [to_make, undecided, &agenda.blocked].map(ChunkSet::len)
        };
        let (before, mut out) = (lists(&self.agenda), Vec::new());
        self.advance(chunk_no, &mut out);
        let idle = out.is_empty() && self.agenda.due.is_empty() && lists(&self.agenda) == before;
        assert!(
            idle,
            "chunk {chunk_no} has work but was not due: {out:?}, {:?}",
            self.chunks[chunk_no]
        );
        let chunk = &self.chunks[chunk_no];
        for (replica_no, replica) in chunk
            .replicas
            .iter()
            .enumerate()
            .filter(|(_, replica)| replica.used)
        {
            let change = self.change_for(chunk_no, replica_no);
            let list = change.and_then(|change| self.agenda.changes.get(&(change, replica.disk)));
            let listed = change.is_none() || list.is_some_and(|list| list.contains(chunk_no));
            assert!(
                change == replica.change && listed,
                "chunk {chunk_no} replica {replica_no} needs {change:?} but is not listed for it: {chunk:?}"
            );
            let replicas = &self.disks[usize::from(replica.disk)].replicas;
            assert!(
                replicas.contains(chunk_no),
                "chunk {chunk_no} is missing from its disk's set"
            );
        }
        let compared = !self.may_compare(chunk_no) || self.compares.chunks.contains(chunk_no);
        assert!(
            compared && (!self.has_work(chunk_no) || self.sync_queue.contains(chunk_no)),
            "chunk {chunk_no} needs a resync but is not queued: {chunk:?}"
        );
        assert!(
            !self.is_put_off(chunk_no) || self.agenda.put_off.contains(chunk_no),
            "chunk {chunk_no} was refused but is not queued for a retry"
        );
        assert_eq!(
            chunk.tally(),
            chunk.counted,
            "chunk {chunk_no} has outdated counts"
        );
    }
}
