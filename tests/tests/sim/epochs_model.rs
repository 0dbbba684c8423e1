//! A model of one extent on one disk, with writes, snapshots and their deletion. It checks the order of device writes that
//! rules 4, 20 and 35 of `docs/formats/disk.md` prescribe.
//!
//! Every script of [`OPS_MAX`] operations is played. After each device write the power is lost in every possible way: the
//! journal keeps any prefix of its unflushed entries, and each sector any of its unflushed values. The extent has two blocks of
//! two sectors, and a checksum is a copy of the data.

const OPS_MAX: usize = 6;
const BLOCKS: usize = 2;
const SECTORS: usize = 2;
const EPOCHS: usize = OPS_MAX + 1;

type Block = [u8; SECTORS];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    FirstWriteUnmarked,
    RewriteKeepsMark,
    MarkClearedBeforeFlush,
    MergeUnordered,
    RemoveBeforeFlush,
    SnapshotBeforeFlush,
    HomeBeforeFlush,
    ReleaseBeforeFlush,
}

#[derive(Clone, Copy, Debug)]
enum Op {
    Write(usize),
    Flush,
    Take,
    /// Deletes the oldest or the newest snapshot, and sweeps.
    Delete {
        oldest: bool,
        in_place: bool,
    },
}

/// For each valid block its checksum, and whether it is marked as a first write.
type Record = [Option<(Block, bool)>; BLOCKS];

/// One block of the journal.
#[derive(Clone, Copy)]
enum Entry {
    Record(usize, Record),
    /// The older and the newer epoch, and the merged record. It carries the blocks of the newer.
    Merge(usize, usize, Record),
    /// Any block after the release of a merge.
    Home,
}

/// Each epoch begins in the slot with its number.
#[derive(Clone, Copy, Default)]
struct Disk {
    records: [Record; EPOCHS],
    slots: [[Block; BLOCKS]; EPOCHS],
    moved_to: [Option<usize>; EPOCHS],
    /// The slot and the blocks that an opening writes.
    carried: (usize, Record),
}

impl Disk {
    fn slot(&self, epoch: usize) -> usize {
        self.moved_to[epoch].unwrap_or(epoch)
    }

    fn data(&self, epoch: usize, block: usize) -> Block {
        let slot = self.slot(epoch);
        self.carried.1[block]
            .filter(|_| self.carried.0 == slot)
            .map_or(self.slots[slot][block], |(data, _)| data)
    }

    fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Record(epoch, record) => self.records[epoch] = record,
            Entry::Merge(old, new, record) => {
                (self.moved_to[new], self.carried) =
                    (Some(self.slot(old)), (self.slot(old), self.records[new]));
                (self.records[old], self.records[new]) = (Record::default(), record);
            }
            Entry::Home => self.carried = Default::default(),
        }
    }
}

#[derive(Clone, Default)]
struct Model {
    bug: Option<Bug>,
    script: Vec<Op>,
    live: Disk,
    durable: Disk,
    /// Unflushed journal entries, and unflushed sectors by slot, block and sector.
    journal: Vec<Entry>,
    cache: Vec<([usize; 3], u8)>,
    epoch: usize,
    /// The last epoch that each snapshot shows, and its content.
    snapshots: Vec<(usize, [Block; BLOCKS])>,
    /// The values that each block of the volume may have: the last one that was flushed, and all later ones.
    allowed: [Vec<u8>; BLOCKS],
}

type Checked = Result<(), String>;

impl Model {
    /// A block as a view shows it after a crash. `None` is a read error.
    fn read(&self, disk: &Disk, view: usize, block: usize) -> Option<Block> {
        for epoch in (0..=view).rev() {
            let Some((sum, is_first)) = disk.records[epoch][block] else {
                continue;
            };
            let data = disk.data(epoch, block);
            if data != sum && self.snapshots.iter().any(|&(last, _)| epoch <= last) {
                return None;
            }
            if data == sum || !is_first {
                return Some(data);
            }
        }
        Some(Block::default())
    }

    fn check(&self, disk: &Disk) -> Checked {
        let is_right = |block: usize| {
            let is_allowed = |data: Block| data.iter().all(|value| self.allowed[block].contains(value));
            self.read(disk, self.epoch, block).is_some_and(is_allowed)
                && self
                    .snapshots
                    .iter()
                    .all(|(last, content)| self.read(disk, *last, block) == Some(content[block]))
        };
        (0..BLOCKS)
            .all(is_right)
            .then_some(())
            .ok_or_else(|| format!("wrong data after {:?}", self.script))
    }

    /// Checks all disks that a power loss can leave, with the cached sectors from `next` on undecided.
    fn lose_power(&self, mut disk: Disk, next: usize) -> Checked {
        if let Some(&([slot, block, sector], value)) = self.cache.get(next) {
            self.lose_power(disk, next + 1)?;
            disk.slots[slot][block][sector] = value;
            return self.lose_power(disk, next + 1);
        }
        self.check(&disk)?;
        self.journal.iter().try_for_each(|&entry| {
            disk.apply(entry);
            self.check(&disk)
        })
    }

    fn put(&mut self, entry: Entry) {
        self.live.apply(entry);
        self.journal.push(entry);
    }

    fn put_record(&mut self, epoch: usize, record: Record) {
        self.put(Entry::Record(epoch, record));
    }

    fn put_data(&mut self, epoch: usize, block: usize, data: Block) {
        self.put_in_slot(self.live.slot(epoch), block, data);
    }

    fn put_in_slot(&mut self, slot: usize, block: usize, data: Block) {
        self.live.slots[slot][block] = data;
        self.cache
            .extend((0..SECTORS).map(|sector| ([slot, block, sector], data[sector])));
    }

    /// The states before a flush include all states since the last one, so only they are checked.
    fn flush_unless(&mut self, bug: Option<Bug>) -> Checked {
        if bug.is_none() || bug != self.bug {
            self.lose_power(self.durable, 0)?;
            (self.durable, self.journal, self.cache) = (self.live, Vec::new(), Vec::new());
        }
        Ok(())
    }

    fn write(&mut self, block: usize) -> Checked {
        let (epoch, data) = (self.epoch, [self.script.len() as u8; SECTORS]);
        let mut record = self.live.records[epoch];
        if let Some((sum, true)) = record[block]
            && self.bug != Some(Bug::RewriteKeepsMark)
        {
            self.flush_unless(Some(Bug::MarkClearedBeforeFlush))?;
            record[block] = Some((sum, false));
            self.put_record(epoch, record);
            self.flush_unless(None)?;
        }
        let is_first = epoch != 0 && self.bug != Some(Bug::FirstWriteUnmarked);
        record[block] = Some((data, record[block].map_or(is_first, |(_, mark)| mark)));
        self.allowed[block].push(data[0]);
        self.put_record(epoch, record);
        self.put_data(epoch, block, data);
        Ok(())
    }

    fn flush_volume(&mut self, bug: Option<Bug>) -> Checked {
        self.flush_unless(bug)?;
        for values in &mut self.allowed {
            values.drain(..values.len() - 1);
        }
        Ok(())
    }

    fn merge_in_place(&mut self, old: usize, new: usize) -> Checked {
        let (older, newer, vacated) = (
            self.live.records[old],
            self.live.records[new],
            self.live.slot(new),
        );
        let merged = std::array::from_fn(|block| newer[block].or(older[block]).map(|(sum, _)| (sum, false)));
        self.put(Entry::Merge(old, new, merged));
        self.flush_unless(Some(Bug::HomeBeforeFlush))?;
        for (block, entry) in newer.into_iter().enumerate() {
            if let Some((data, _)) = entry {
                self.put_data(new, block, data);
                self.put_in_slot(vacated, block, Block::default());
            }
        }
        self.flush_unless(Some(Bug::ReleaseBeforeFlush))?;
        self.put(Entry::Home);
        Ok(())
    }

    /// Merges each record into the next newer one, if no snapshot lies between them.
    fn sweep(&mut self, in_place: bool) -> Checked {
        let epochs: Vec<_> = (0..EPOCHS)
            .filter(|&epoch| self.live.records[epoch] != Record::default())
            .collect();
        for (&old, &new) in epochs.iter().zip(epochs.iter().skip(1)) {
            if self.snapshots.iter().any(|(last, _)| (old..new).contains(last)) {
                continue;
            }
            if in_place {
                self.merge_in_place(old, new)?;
                continue;
            }
            let mut record = self.live.records[new];
            for (block, entry) in record.iter_mut().enumerate() {
                if let (None, Some((data, _))) = (*entry, self.live.records[old][block]) {
                    self.put_data(new, block, data);
                    *entry = Some((data, false));
                }
            }
            self.flush_unless(Some(Bug::MergeUnordered))?;
            self.put_record(new, record);
            self.flush_unless(Some(Bug::RemoveBeforeFlush))?;
            (0..BLOCKS).for_each(|block| self.put_data(old, block, Block::default()));
            self.flush_unless(None)?;
            self.put_record(old, Record::default());
        }
        Ok(())
    }

    fn run(&mut self, op: Op) -> Checked {
        self.script.push(op);
        match op {
            Op::Write(block) => self.write(block)?,
            Op::Flush => self.flush_volume(None)?,
            Op::Take => {
                self.flush_volume(Some(Bug::SnapshotBeforeFlush))?;
                let content = self.allowed.clone().map(|values| [values[0]; SECTORS]);
                self.snapshots.push((self.epoch, content));
                self.epoch += 1;
            }
            Op::Delete { oldest, in_place } => {
                self.snapshots
                    .remove(if oldest { 0 } else { self.snapshots.len() - 1 });
                self.sweep(in_place)?;
            }
        }
        self.lose_power(self.durable, 0)
    }

    fn explore(&self) -> Checked {
        let ops = [
            Op::Write(0),
            Op::Write(1),
            Op::Flush,
            Op::Take,
            Op::Delete {
                oldest: true,
                in_place: true,
            },
            Op::Delete {
                oldest: true,
                in_place: false,
            },
            Op::Delete {
                oldest: false,
                in_place: true,
            },
            Op::Delete {
                oldest: false,
                in_place: false,
            },
        ];
        let count = if self.script.len() < OPS_MAX {
            4 + 2 * self.snapshots.len().min(2)
        } else {
            0
        };
        ops[..count].iter().try_for_each(|&op| {
            let mut next = self.clone();
            next.run(op)?;
            next.explore()
        })
    }
}

fn explore(bug: Option<Bug>) -> Checked {
    Model {
        bug,
        allowed: [vec![0], vec![0]],
        ..Model::default()
    }
    .explore()
}

#[test]
fn no_power_loss_changes_a_snapshot_or_loses_flushed_data() {
    explore(None).unwrap();
}

#[test]
fn each_rule_is_needed() {
    use Bug::*;
    for bug in [
        FirstWriteUnmarked,
        RewriteKeepsMark,
        MarkClearedBeforeFlush,
        MergeUnordered,
        RemoveBeforeFlush,
        SnapshotBeforeFlush,
        HomeBeforeFlush,
        ReleaseBeforeFlush,
    ] {
        assert!(explore(Some(bug)).is_err(), "{bug:?} is not found");
    }
}
