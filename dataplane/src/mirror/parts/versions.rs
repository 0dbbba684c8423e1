//! Assigns versions to writes, and holds requests back during a generation change (`renew`).
//!
//! Each version is used once. The generation here is the one that the replicas are sealed with; the committed one may
//! be newer for a while.

use std::collections::VecDeque;

use crate::ids::{Generation, Version};
use crate::replica::Request;

use super::types::RequestId;

#[derive(Debug)]
pub(crate) struct Versions {
    generation: Generation,
    /// How many versions of the generation were used.
    used: u64,
    /// The next generation was asked for.
    pub(crate) asked: bool,
    /// New requests are held back until no request of this generation is outstanding.
    pub(crate) quiescing: bool,
    /// Requests that are held back, in order.
    pub(crate) held: VecDeque<(RequestId, Request)>,
}

impl Versions {
    pub(crate) fn new(generation: Generation) -> Self {
        Versions {
            generation,
            used: 0,
            asked: false,
            quiescing: false,
            held: VecDeque::new(),
        }
    }

    #[inline]
    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    #[inline]
    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    /// The version that was used last.
    pub(crate) fn last(&self) -> Version {
        Version::new(self.generation, self.used)
    }

    #[inline]
    pub(crate) fn next(&mut self) -> Version {
        self.used += 1;
        self.last()
    }

    /// A new version that has `value` in the low bits of `mask`.
    pub(crate) fn next_with(&mut self, mask: u64, value: u64) -> Version {
        self.used = (self.used | mask) + 1 + value;
        self.last()
    }

    /// Switches to a new generation. No request of the old one may be outstanding.
    pub(crate) fn switch(&mut self, generation: Generation) {
        (self.generation, self.used) = (generation, 0);
        (self.asked, self.quiescing) = (false, false);
    }
}
