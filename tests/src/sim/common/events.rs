//! Virtual time, and its queue of events.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::run::Checked;

/// What runs in virtual time. Times are microseconds.
pub(crate) trait Timeline: Sized {
    /// The time of the last event.
    fn now(&self) -> u64;

    /// Handles the next event.
    fn step(&mut self) -> Checked;

    /// Lets `time` pass.
    fn pass(&mut self, time: u64) -> Checked {
        let end = self.now() + time;
        while self.now() < end {
            self.step()?;
        }
        Ok(())
    }

    /// Handles events until `is_done`. If that takes more than `time`, the violation is `late`.
    fn step_until(&mut self, time: u64, late: &str, is_done: impl Fn(&Self) -> bool) -> Checked {
        let end = self.now() + time;
        while !is_done(self) {
            self.step()?;
            if self.now() > end {
                return Err(late.into());
            }
        }
        Ok(())
    }
}

/// Events by time. Those of the same time stay in the order in which they were added.
pub(crate) struct Events<E> {
    /// Time, serial number and place of each event in one number, which is fast to compare and to move.
    heap: BinaryHeap<Reverse<u128>>,
    serial: u64,
    places: Vec<Option<E>>,
    spare: Vec<u32>,
}

impl<E> Events<E> {
    pub(crate) fn new() -> Self {
        Events {
            heap: BinaryHeap::new(),
            serial: 0,
            places: Vec::new(),
            spare: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, time: u64, event: E) {
        self.serial += 1;
        assert!((time | self.serial) >> 48 == 0, "the run is too long");
        let place = self.spare.pop().unwrap_or_else(|| {
            self.places.push(None);
            self.places.len() as u32 - 1
        });
        self.places[place as usize] = Some(event);
        let key = u128::from(time) << 80 | u128::from(self.serial) << 32 | u128::from(place);
        self.heap.push(Reverse(key));
    }

    /// Removes the next event, and returns it with its time.
    pub(crate) fn pop(&mut self) -> Option<(u64, E)> {
        let Reverse(key) = self.heap.pop()?;
        self.spare.push(key as u32);
        Some(((key >> 80) as u64, self.places[key as u32 as usize].take()?))
    }
}
