//! Marks of first writes, which keep a torn write from destroying the older data beneath it.
//!
//! Data and record are written in parallel. After a power loss a record may name a block whose slot still has zeros, in all
//! or some sectors. In epoch zero these sectors are the block's old content. In a later epoch the old content is in another
//! record. So the first write of a block marks it in the record, and the owner takes a marked block with a wrong checksum
//! for absent.
//!
//! That is right only for the first write. Before a marked block is changed again, its data is flushed, its mark is cleared,
//! and that is flushed too. The marks of the extent's other blocks are cleared along with it.

use super::Store;
use super::codec::{ExtentRecord, Record};
use super::ops::Step;
use crate::ids::BlockMask;
use crate::planted::{self, Bug};

impl Store {
    /// Whether the data of `blocks` may be changed now. If not, parks the operation. The marks of `bad` blocks stay: their
    /// first write may be torn. The caller has made room in the journal.
    pub(super) fn may_rewrite(
        &mut self,
        i: u32,
        (slot, frame): (u32, u32),
        record: &ExtentRecord,
        blocks: BlockMask,
        bad: BlockMask,
    ) -> bool {
        let blocks = blocks & record.image.valid & !bad;
        if blocks == 0 || planted::on(Bug::RewriteKeepsMark) {
            return true;
        }
        if record.first & blocks != 0 {
            let flushed = std::mem::take(&mut self.ops[i].rest);
            if flushed == 0 {
                self.ops[i].rest = record.first & !bad & !self.ops.being_written(i);
                self.wait_flush(i, 0, Step::Begin);
                return false;
            }
            let first = record.first & !flushed;
            let need = self.change_record(i, frame, slot, Record::Extent(ExtentRecord { first, ..*record }));
            self.unmarked.push((slot, need));
        }
        let durable = self.journal.durable();
        self.unmarked.retain(|&(_, need)| need > durable);
        let Some(&(_, need)) = self.unmarked.iter().rfind(|&&(other, _)| other == slot) else {
            return true;
        };
        self.wait_flush(i, need, Step::Begin);
        false
    }
}
