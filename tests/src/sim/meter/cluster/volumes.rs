//! Creates the volumes of the rig, and writes to them.

use std::collections::BTreeSet;

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::code::Scheme;
use unibody_dataplane::ids::{BLOCK, CHUNK, DiskUuid, VolumeIndex};
use unibody_dataplane::mirror::{Allowance, Limits, Mirror, OpId, OpKind};
use unibody_state::{
    Command, Keep, Layout, LayoutCommand, Named, NodeId, Part, Point, Purpose, SnapshotCommand, planner,
};

use super::{Rig, Volume, node_id, uuid};

/// The default stripe unit.
pub(super) const UNIT: u64 = 256 << 10;
/// Writes in flight while a volume is filled.
const DEPTH: usize = 32;
/// Most operations of a volume.
const OPS: usize = 4096;

impl Rig {
    /// The home of the next volume.
    fn home(&self) -> Option<NodeId> {
        let reactor = self.volumes.len() % self.reactors.len();
        self.has_homes.then(|| node_id(reactor % self.hardware.nodes))
    }

    fn plan(&self, chunks: u32, copies: u32) -> Vec<Vec<DiskUuid>> {
        let plan =
            planner::plan_chunks_near(&self.state, chunks, copies, None, self.home(), &BTreeSet::new());
        plan.expect("the cluster should have enough nodes")
    }

    fn named(&self, volume: usize) -> Named {
        let name = self.volumes[volume].name.clone();
        let id = self.state.volumes[&name].id;
        Named { name, id }
    }

    /// Creates a volume with so many chunks, in two copies, and returns its number. Volumes take turns at the reactors.
    pub fn create(&mut self, chunks: u32) -> usize {
        let width = planner::default_width(&self.state).min(chunks);
        let chunks = chunks.next_multiple_of(width);
        self.commit(&Command::CreateVolume {
            name: format!("v{}", self.volumes.len()),
            size: u64::from(chunks) * CHUNK,
            mirror: 2,
            stripe_unit: UNIT,
            stripe_width: width,
            read_only: false,
            instance: 1,
            chunks: self.plan(chunks, 2),
        });
        self.attach()
    }

    /// Creates a clone of the last snapshot of a volume.
    pub fn clone_of(&mut self, base: usize) -> usize {
        let record = &self.state.volumes[&self.volumes[base].name];
        self.order(&[Command::Snapshots(SnapshotCommand::Clone {
            name: format!("v{}", self.volumes.len()),
            base: self.named(base),
            version: record.past.latest,
            until: None,
            instance: 1,
            chunks: self.plan(record.chunks.len() as u32, 2),
        })]);
        self.attach()
    }

    fn attach(&mut self) -> usize {
        let volume = self.volumes.len();
        let (name, reactor) = (format!("v{volume}"), volume % self.reactors.len());
        if let Some(node) = self.home() {
            let (name, id) = (name.clone(), self.state.volumes[&name].id);
            self.commit(&Command::Layout(LayoutCommand::Home {
                volume: Named { name, id },
                node,
            }));
        }
        self.commit(&Command::Attach {
            name: name.clone(),
            node: node_id(reactor % self.hardware.nodes),
            generation: self.state.volumes[&name].generation,
        });
        let limits = Limits {
            ops: OPS as u32,
            compare_ms: 6 * 3_600_000,
            ..Limits::default()
        };
        let mirror = Mirror::new(self.state.volumes[&name].to_config(), limits);
        self.volumes.push(Volume {
            name,
            reactor,
            mirror,
            sleeps_until: None,
            connected: 0,
            guest: Default::default(),
            ops: Vec::new(),
        });
        self.reactors[reactor].volumes.push(volume);
        self.reactors[reactor].awake.push(VolumeIndex(volume as u16));
        let now = self.now / 1_000;
        self.with_mirror(volume, |mirror, out| {
            mirror.allow(Allowance::default(), out);
            mirror.tick(now, out);
        });
        self.tell_bases(volume);
        self.with_mirror(volume, Mirror::attach);
        volume
    }

    fn tell_bases(&mut self, volume: usize) {
        let bases = self
            .state
            .base_configs(&self.state.volumes[&self.volumes[volume].name]);
        self.with_mirror(volume, |mirror, out| mirror.set_bases(bases, out));
        self.connect(volume);
    }

    /// Has the clones of a volume follow its configuration.
    pub(super) fn tell_clones(&mut self, base: usize) {
        if self.volumes[base].mirror.config().history.has_clones {
            for volume in 0..self.volumes.len() {
                if self.volumes[volume].mirror.config().history.has_base {
                    self.tell_bases(volume);
                }
            }
        }
    }

    /// Takes a snapshot.
    pub fn snapshot(&mut self, volume: usize) {
        self.pass(3_000);
        let mut version = None;
        self.with_mirror(volume, |mirror, out| version = mirror.cut(false, out));
        let version = Point(version.expect("an idle volume should be cut").0);
        self.pass(3_000);
        let (name, keep) = (format!("s{}", version.0), Keep::Forever);
        self.order(&[Command::Snapshots(SnapshotCommand::Cut {
            purpose: Purpose::Take { name, keep },
            parts: vec![Part {
                volume: self.named(volume),
                version,
            }],
            time: 1,
            random: 2,
        })]);
    }

    /// Codes all data of a volume.
    pub fn code(&mut self, volume: usize, scheme: Scheme) {
        let set = |rig: &Rig, cold_after| {
            Command::Layout(LayoutCommand::Set {
                volume: rig.named(volume),
                layout: Layout {
                    code: Some(scheme),
                    cold_after,
                    ..Layout::default()
                },
            })
        };
        self.order(&[set(self, Some(1))]);
        loop {
            self.pass(10_000);
            let coding = self.volumes[volume].mirror.status().coding;
            if coding.is_surveyed && coding.regions_waiting == 0 {
                return self.order(&[set(self, None)]);
            }
        }
    }

    /// The chunks of a volume that have a replica on a drive, or all.
    pub fn chunks(&self, volume: usize, on: Option<usize>) -> Vec<u32> {
        let chunks = (0..).zip(self.volumes[volume].mirror.config().chunks.iter());
        let is_there = |disk| on.is_none_or(|drive| disk == uuid(drive));
        let found = chunks.filter(|(_, slots)| slots.iter().any(|slot| is_there(slot.disk)));
        found.map(|(chunk, _)| chunk).collect()
    }

    /// Writes `len` bytes at each of these places in each of these chunks, in the order of the volume's addresses.
    pub fn write(
        &mut self,
        volume: usize,
        chunks: &[u32],
        places: impl Iterator<Item = u64> + Clone,
        len: u64,
    ) {
        let geometry = self.volumes[volume].mirror.config().geometry;
        let addresses = |&chunk| places.clone().map(move |place| geometry.address(chunk, place));
        let mut addresses: Vec<_> = chunks.iter().flat_map(addresses).collect();
        addresses.sort_unstable();
        for address in addresses {
            while self.pending >= DEPTH {
                self.step();
            }
            self.submit(volume, OpKind::Write, address, len);
        }
        while self.pending > 0 {
            self.step();
        }
    }

    /// Writes all of these chunks.
    pub fn fill(&mut self, volume: usize, chunks: &[u32]) {
        self.write(volume, chunks, (0..CHUNK).step_by(UNIT as usize), UNIT);
    }

    pub(super) fn submit(&mut self, volume: usize, kind: OpKind, address: u64, len: u64) {
        static ZEROS: std::sync::LazyLock<[u32; 256]> =
            std::sync::LazyLock::new(|| [Crc::U.of(&[0; BLOCK]); 256]);
        let (ops, data) = (&mut self.volumes[volume].ops, self.memory.payload(0));
        let id = ops.iter().position(Option::is_none).unwrap_or(ops.len());
        ops.resize(ops.len().max(id + 1), None);
        ops[id] = Some((self.now, kind == OpKind::Write));
        self.pending += 1;
        self.with_mirror(volume, |mirror, out| {
            mirror.submit(OpId(id as u32), kind, address, len, data, &*ZEROS, out)
        });
    }

    pub(super) fn answered(&mut self, volume: usize, op: OpId) {
        let entry = &mut self.volumes[volume];
        let (began, is_write) = entry.ops[op.0 as usize].take().expect("it was submitted");
        let (reactor, us) = (&mut self.reactors[entry.reactor], self.now - began);
        (entry.guest).count(
            (self.now, us, is_write),
            reactor.pacing.is_copied(),
            &mut reactor.counts,
        );
        self.guests.latencies.push(us);
        self.pending -= 1;
    }
}
