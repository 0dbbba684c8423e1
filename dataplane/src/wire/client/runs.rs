//! Keeps the frames of a run together in a batch, and lets small requests to other disks go first.

use super::{Client, Effect};
use crate::replica::Request;
use crate::wire::run;

/// Most small requests at the head of a batch. They leave room for a run.
const SMALL_FIRST: usize = 16;

impl Client {
    /// The next request to a disk, if the disk has a credit for it.
    fn next_to(&self, disk: u16) -> Option<&Request> {
        let far = &self.disks[usize::from(disk)];
        let &place = far.waiting.front().filter(|_| far.out < self.credits)?;
        Some(&self.asked[place as usize].request)
    }

    /// Adds the request that `next_to` has found to the batch, and returns its place.
    fn push_next(&mut self, disk: u16, out: &mut Vec<Effect>) -> u32 {
        let waiting = &mut self.disks[usize::from(disk)].waiting;
        let place = waiting.pop_front().expect("the caller has seen it");
        self.push(place, out);
        place
    }

    /// Begins a batch with small requests if large ones are waiting, since two runs fill it.
    pub(super) fn push_small_first(&mut self, out: &mut Vec<Effect>) {
        let is_large = |&disk: &u16| self.next_to(disk).is_some_and(run::is_large);
        if !self.round.iter().any(is_large) {
            return;
        }
        // A merge can carry a whole extent.
        let is_small =
            |request: &Request| !run::is_large(request) && !matches!(request, Request::Merge { .. });
        for at in 0..self.round.len() {
            let disk = self.round[at];
            // The last credit goes by turns, or large requests could starve.
            while self.sending.len() < SMALL_FIRST
                && self.credits > 1
                && self.batch.has_room()
                && self.next_to(disk).is_some_and(is_small)
            {
                self.push_next(disk, out);
            }
        }
    }

    /// Adds the waiting requests that continue the one at `place` to the batch.
    #[inline]
    pub(super) fn push_run(&mut self, mut place: u32, out: &mut Vec<Effect>) {
        while let before = &self.asked[place as usize]
            && run::is_large(&before.request)
            && let Some(next) = self.next_to(before.disk)
            && run::follows(&before.request, next)
            && self.batch.has_room_in_run()
        {
            let disk = before.disk;
            place = self.push_next(disk, out);
        }
    }
}
