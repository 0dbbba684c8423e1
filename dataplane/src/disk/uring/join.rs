//! Joins adjacent reads, writes or deallocations of one batch into a *run*, which is one kernel request.
//!
//! A read or a large I/O opens a run. The run starts when it is full, when another one opens, or when the batch ends. Each I/O
//! keeps its operation, its checksums and its completion; the first operation has the vector and the tag.
//!
//! A run of reads also continues across small gaps, as those between the blocks of a record in a clone. Each gap is read into
//! scratch pages of its own, because btrfs and integrity layers verify data in its destination.
//!
//! After a short transfer or a failed read, each I/O is repeated alone, so a bad block fails only its own read. A failed
//! write is never repeated: all its I/Os fail.

use super::{ALLOCATES_MAX, PIECES_MAX, Step, UringDisk};
use crate::disk::file::{ZERO_MODES, io_error};
use crate::disk::{Completion, Disk, Io, IoError};
use crate::ids::EXTENT;
use crate::reactor::Ring;

/// The smallest write or deallocation that opens a run, bytes.
const OPEN_MIN: u32 = EXTENT as u32 / 2;
/// A run is full with so many I/Os and gaps. None is longer than an extent.
const RUN_MAX: usize = 16;
const _: () = assert!(RUN_MAX < PIECES_MAX);
/// Most bytes in all gaps of a run.
pub(super) const GAPS_MAX: usize = 32 << 10;
/// Most runs with gaps at a time. Each has two operations or more.
pub(super) const SCRATCHES: usize = super::DEPTH / 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Read,
    Write,
    /// With this entry of [`ZERO_MODES`].
    Deallocate(usize),
}

/// A range of the disk, and what is done with it.
#[derive(Clone, Copy)]
struct Part {
    action: Action,
    offset: u64,
    len: u32,
}

/// A run that has not started. Its operations are linked by `Op::next`.
#[derive(Clone, Copy)]
pub(super) struct Run {
    whole: Part,
    first: u16,
    last: u16,
    /// Its I/Os and gaps, and the bytes of the gaps.
    count: usize,
    gaps: usize,
}

impl Run {
    /// The bytes between it and a part, if that can continue it.
    #[inline]
    fn gap(&self, part: &Part) -> Option<usize> {
        let gap = part
            .offset
            .checked_sub(self.whole.offset + u64::from(self.whole.len))? as usize;
        let most = if part.action == Action::Read {
            GAPS_MAX - self.gaps
        } else {
            0
        };
        (self.whole.action == part.action && gap <= most).then_some(gap)
    }
}

/// The length of an I/O, or zero if its kind is never joined.
#[inline]
fn len_of(io: &Io) -> u32 {
    match *io {
        Io::Read { len, .. } | Io::Write { len, .. } | Io::WriteZeroes { len, .. } => len,
        _ => 0,
    }
}

/// Whether an I/O may open a run.
#[inline]
fn opens(io: &Io) -> bool {
    matches!(io, Io::Read { .. }) || len_of(io) >= OPEN_MIN
}

impl UringDisk {
    /// Adds a gap of so many bytes to a run.
    fn bridge(&mut self, run: &mut Run, gap: usize) {
        let first = &mut self.ops[usize::from(run.first)];
        first.scratch = first.scratch.or_else(|| self.scratches.pop());
        let scratch = usize::from(first.scratch.expect("there is one for each run"));
        first.pieces[run.count] = libc::iovec {
            iov_base: self
                .scratch
                .span()
                .0
                .wrapping_add(scratch * GAPS_MAX + run.gaps)
                .cast(),
            iov_len: gap,
        };
        (run.count, run.gaps) = (run.count + 1, run.gaps + gap);
        run.whole.len += gap as u32;
    }

    /// Frees the scratch memory of a run that is not in the kernel.
    fn free_scratch(&mut self, first: u16) {
        self.scratches.extend(self.ops[usize::from(first)].scratch.take());
    }

    /// The range and the memory of an accepted I/O, if it can be part of a run.
    fn part(&self, io: &Io) -> Option<(Part, *mut u8)> {
        let len = len_of(io);
        let (action, offset, data) = match *io {
            Io::Read { offset, data, .. } => (Action::Read, offset, data),
            Io::Write { offset, data, .. } => (Action::Write, offset, data),
            // Shorter ranges must keep their space: the store of a thin file counts on it.
            Io::WriteZeroes { offset, .. } if len as usize == EXTENT && self.zero_mode < ZERO_MODES.len() => {
                let action = Action::Deallocate(self.zero_mode);
                return Some((Part { action, offset, len }, std::ptr::null_mut()));
            }
            _ => return None,
        };
        // SAFETY: the caller keeps the payload until completion (`Disk::submit`).
        let memory = unsafe { data.contiguous(len as usize) }?.as_ptr();
        let is_aligned = memory as usize & (self.info.memory_align as usize - 1) == 0;
        (is_aligned && len as usize <= EXTENT).then_some((Part { action, offset, len }, memory))
    }

    /// Whether an accepted I/O would join the open run.
    pub(super) fn continues_run(&self, io: &Io) -> bool {
        let both = self.run.zip(self.part(io));
        both.is_some_and(|(run, (part, _))| run.gap(&part).is_some())
    }

    /// Adds a new operation to a run. Returns false if it has to start alone.
    #[inline]
    pub(super) fn join(&mut self, ring: &mut Ring, index: u16) -> bool {
        (self.run.is_some() || opens(&self.ops[usize::from(index)].io)) && self.add(ring, index)
    }

    #[inline(never)]
    fn add(&mut self, ring: &mut Ring, index: u16) -> bool {
        let Some((part, memory)) = self.part(&self.ops[usize::from(index)].io) else {
            return false;
        };
        let deallocates = matches!(part.action, Action::Deallocate(_));
        let run = match self.run.and_then(|run| Some((run, run.gap(&part)?))) {
            Some((mut run, gap)) => {
                if gap > 0 {
                    self.bridge(&mut run, gap);
                }
                self.ops[usize::from(run.last)].next = Some(index);
                (run.last, run.count) = (index, run.count + 1);
                run.whole.len += part.len;
                run
            }
            None if !opens(&self.ops[usize::from(index)].io) => return false,
            None => {
                self.end_batch(ring);
                if deallocates && self.allocates == ALLOCATES_MAX {
                    return false;
                }
                self.allocates += usize::from(deallocates);
                Run {
                    whole: part,
                    first: index,
                    last: index,
                    count: 1,
                    gaps: 0,
                }
            }
        };
        self.ops[usize::from(index)].step = match part.action {
            Action::Deallocate(mode) => Step::Allocate(mode),
            _ => Step::Direct {
                private: ring.registered(memory, part.len as usize).is_some(),
            },
        };
        self.ops[usize::from(run.first)].pieces[run.count - 1] = libc::iovec {
            iov_base: memory.cast(),
            iov_len: part.len as usize,
        };
        self.run = Some(run);
        if run.count >= RUN_MAX {
            self.end_batch(ring);
        }
        true
    }

    /// Queues the request of a run. If the ring is full, its operations start later, each alone.
    pub(super) fn start_run(&mut self, ring: &mut Ring, run: Run) {
        let Part { action, offset, len } = run.whole;
        self.ops[usize::from(run.first)].run_len = len;
        let pushed = if let Action::Deallocate(mode) = action {
            // `fallocate` counts it again.
            self.allocates -= 1;
            self.fallocate(
                ring,
                run.first,
                Step::Allocate(mode),
                ZERO_MODES[mode],
                (offset, len),
            )
        } else {
            self.transfer(ring, run.first, action == Action::Write, offset, run.count)
        };
        if pushed.is_err() {
            self.full = true;
            self.free_scratch(run.first);
            let unlink = |&index: &u16| self.ops[usize::from(index)].next.take();
            self.stalled
                .extend(std::iter::successors(Some(run.first), unlink));
        }
    }

    /// The request of the run that begins with operation `first` ended with `result`.
    pub(super) fn run_ended(&mut self, ring: &mut Ring, first: u16, result: i32, done: &mut Vec<Completion>) {
        self.free_scratch(first);
        let op = |index: u16| &self.ops[usize::from(index)];
        let deallocates = matches!(op(first).step, Step::Allocate(_));
        let is_repeated = if result < 0 {
            // The store must hear that a device was gone, even if it is back.
            matches!(op(first).io, Io::Read { .. }) && io_error(-result) != IoError::Gone
        } else {
            !deallocates && result as u32 != op(first).run_len
        };
        let mut next = Some(first);
        while let Some(index) = next {
            let op = &mut self.ops[usize::from(index)];
            next = op.next.take();
            let share = result.min(len_of(&op.io) as i32);
            if is_repeated {
                self.go_on(ring, index);
            } else {
                // The run counts as one deallocation, but `step_ended` subtracts one for each operation.
                self.allocates += usize::from(deallocates && index != first);
                self.step_ended(ring, index, share, done);
            }
        }
    }
}
