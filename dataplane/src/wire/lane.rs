//! The lanes from one reactor to a node: links that end at different reactors there, each with that reactor's disks.
//!
//! Invariant: while the listener's process runs, each disk is on exactly one lane of a dialing reactor. So the order that a
//! link keeps for a disk covers all requests of that reactor.

use super::handshake::{PARAMS, Params};

/// Most lanes from a reactor to a node. Disks of further reactors are reached through a mailbox.
pub const LANES_MAX: u16 = 8;
/// The lane's number is sent above these bits of the reactor's.
const REACTOR_BITS: u32 = 12;

/// Names a link among those from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane {
    /// The reactor that dials, and sends the requests.
    pub reactor: u16,
    /// Which of its lanes this is. The welcome on lane 0 says how many there are.
    pub number: u16,
}

impl Lane {
    /// The dialer's parameters in the handshake.
    pub fn params(self) -> Params {
        let mut params = [0; PARAMS];
        params[..2].copy_from_slice(&(self.number << REACTOR_BITS | self.reactor).to_le_bytes());
        // Release 0.5.0 sends all disks on one lane without this byte.
        params[2] = 1;
        params
    }

    /// The lane that a dialer asks for, and how many a listener with `reactors` has for it. `None` if there is no such lane.
    pub(crate) fn asked(params: &Params, reactors: usize) -> Option<(Lane, u16)> {
        let name = u16::from_le_bytes([params[0], params[1]]);
        let (reactor, number) = (name % (1 << REACTOR_BITS), name >> REACTOR_BITS);
        let lanes = reactors.min(usize::from(LANES_MAX)) as u16;
        (number < lanes).then_some((Lane { reactor, number }, lanes))
    }

    /// The listener's reactor at which the lane ends.
    pub(crate) fn end(self, reactors: usize) -> usize {
        (usize::from(self.reactor) + usize::from(self.number)) % reactors
    }

    /// Whether the lane has the disks of the listener's reactor `owner`.
    pub(crate) fn leads_to(self, owner: usize, reactors: usize) -> bool {
        let distance = (owner + reactors - usize::from(self.reactor) % reactors) % reactors;
        distance % usize::from(LANES_MAX) == usize::from(self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_disk_is_on_one_lane_and_each_lane_has_the_disks_of_its_end() {
        for reactors in 1..=20 {
            for reactor in 0..20 {
                let all = (0..16).map(|number| Lane { reactor, number });
                let lanes =
                    Vec::from_iter(all.filter(|lane| Lane::asked(&lane.params(), reactors).is_some()));
                assert_eq!(lanes.len(), reactors.min(8));
                assert!(
                    lanes
                        .iter()
                        .all(|lane| lane.leads_to(lane.end(reactors), reactors))
                );
                for owner in 0..reactors {
                    assert_eq!(
                        lanes.iter().filter(|lane| lane.leads_to(owner, reactors)).count(),
                        1
                    );
                }
            }
        }
    }

    #[test]
    fn the_parameters_are_frozen() {
        let (lane, mut params) = (
            Lane {
                reactor: 5,
                number: 2,
            },
            [0; PARAMS],
        );
        params[..3].copy_from_slice(&[5, 0x20, 1]);
        assert_eq!(lane.params(), params);
        assert_eq!(Lane::asked(&params, 4), Some((lane, 4)));
    }
}
