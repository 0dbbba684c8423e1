//! One guest on each node. It reads and writes single blocks at random times, whether or not its last request has ended.

use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::mirror::OpKind;

use super::Rig;
use super::volumes::UNIT;
use super::world::Event;

/// The chunks of a guest's volume, and the bytes that it uses of each.
const CHUNKS: u32 = 32;
const USED: u64 = 4 << 20;
const READ_PERCENT: u64 = 70;

/// How much the guests do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guests {
    /// Nothing.
    None,
    /// Each makes a request a second.
    Idle,
    /// Each makes so many requests a second.
    Busy(u64),
}

#[derive(Default)]
pub(super) struct Running {
    volumes: Vec<usize>,
    /// The requests a second of each.
    rate: u64,
    /// Of all requests since this was last emptied, microseconds.
    pub(super) latencies: Vec<u64>,
}

impl Rig {
    /// Creates the volumes of the guests.
    pub(super) fn add_guests(&mut self) {
        for _ in 0..self.hardware.nodes {
            let volume = self.create(CHUNKS);
            self.write(
                volume,
                &self.chunks(volume, None),
                (0..USED).step_by(UNIT as usize),
                UNIT,
            );
            self.guests.volumes.push(volume);
        }
    }

    pub(super) fn start_guests(&mut self, rate: u64) {
        self.guests.rate = rate;
        for guest in 0..self.guests.volumes.len() {
            // What the volume has learned while it was filled is not the latency of this load.
            self.volumes[self.guests.volumes[guest]].guest = Default::default();
            self.after(0, Event::Guest(guest));
        }
    }

    pub(super) fn guest_asks(&mut self, guest: usize) {
        let volume = self.guests.volumes[guest];
        let chunk = self.random.below(CHUNKS.into());
        let place = self.random.below(USED / BLOCK as u64) * BLOCK as u64;
        let address = (self.volumes[volume].mirror.config().geometry).address(chunk as u32, place);
        let kind = match self.random.below(100) < READ_PERCENT {
            true => OpKind::Read,
            false => OpKind::Write,
        };
        self.submit(volume, kind, address, BLOCK as u64);
        let uniform = (self.random.below(1 << 30) + 1) as f64 / f64::from(1 << 30);
        let pause = -uniform.ln() * 1e6 / self.guests.rate as f64;
        self.after(pause as u64, Event::Guest(guest));
    }

    /// The 99th percentile of the latencies since the last call, microseconds.
    pub(super) fn take_p99(&mut self) -> u64 {
        let mut latencies = std::mem::take(&mut self.guests.latencies);
        latencies.sort_unstable();
        latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(0)
    }
}
