//! Checks what snapshots show, by reading single replicas as the owner of a clone does: at random moments, and completely at
//! the end. Then checks that deleting all snapshots leaves one record for each extent.

use unibody_dataplane::config::{Replica, ReplicaState, VolumeConfig};
use unibody_dataplane::ids::{BLOCK, BlockMask, ChunkKey, DiskUuid, Generation, Version};
use unibody_dataplane::mirror::RequestId;
use unibody_dataplane::replica::{self, ChunkRef, Header, Reply, Request, Span};
use unibody_dataplane::store::{EpochUsage, Portion, Tag};

use super::World;
use super::snapshots::{VIEWER, View, ViewRead};
use crate::sim::common::buffer::Buffer;
use crate::sim::common::content::{SECTORS, writer_of};
use crate::sim::common::events::Timeline;
use crate::sim::common::profile::Damage;
use crate::sim::common::run::{Checked, note};
use crate::sim::common::{SECTOR, coded};

/// Virtual time for a read of a view, or for a sweep, once the faults have ended.
const WAIT_US: u64 = 120_000_000;

impl World {
    /// The volume at a level of a view, and the version that is read from it.
    fn level(&self, (id, version): (u32, Version), level: usize) -> Option<(VolumeConfig, Version)> {
        let volume = self.control.volumes.values().find(|volume| volume.id == id)?;
        let Some(above) = level.checked_sub(1) else {
            return Some((volume.to_config(), version));
        };
        let (base, retained) = self.control.bases_of(volume).nth(above)?;
        Some((base.to_config(), retained.version.version()))
    }

    /// Handles the answers so far, and begins to read a random extent of a random view.
    pub(super) fn read_some_view(&mut self) -> Checked {
        self.handle_view_answers()?;
        let n = self.random.below(self.snapshots.views.len() as u64) as usize;
        let Some(&view) = self
            .snapshots
            .views
            .keys()
            .nth(n)
            .filter(|_| self.snapshots.reads.len() < 300)
        else {
            return Ok(());
        };
        let (_, sector, _) = self.load.draw(&self.profile, &mut self.random);
        let choice = self.random.below(12) as usize;
        self.read_view(view, sector / SECTORS / 16 * 16, choice)
    }

    fn read_view(&mut self, view: (u32, Version), block: u64, choice: usize) -> Checked {
        self.clock += 1;
        let (begun, memory) = (self.clock, Buffer::new(16));
        self.snapshots.reads.push(ViewRead {
            view,
            block,
            level: 0,
            wanted: !0,
            beneath: None,
            choice,
            begun,
            memory,
            is_over: false,
        });
        self.send_view_read(self.snapshots.reads.len() - 1)
    }

    fn send_view_read(&mut self, n: usize) -> Checked {
        let ViewRead {
            view,
            block,
            level,
            choice,
            ..
        } = self.snapshots.reads[n];
        let Some((mut config, version)) = self.level(view, level) else {
            return self.check_view(n, self.snapshots.reads[n].wanted, 0, 0);
        };
        if let Some(old) = &self.snapshots.views[&(config.id.0, version)].cloned
            && self.faulty
            && choice < 6
        {
            config = old.clone();
        }
        let piece = config.geometry.piece(block, 16);
        let slots = config.chunks[piece.chunk as usize].iter();
        let in_sync: Vec<_> = slots.filter(|slot| slot.state == ReplicaState::InSync).collect();
        let slot = in_sync[choice % in_sync.len()];

        let key = ChunkKey {
            volume: config.id,
            layer: config.head,
            chunk: piece.chunk,
        };
        let (view, data) = (
            replica::View::Base(config.history.epochs(version)),
            self.snapshots.reads[n].memory.payload(),
        );
        let read = |span| Request::Read {
            span,
            raw: false,
            view,
            data,
        };
        let header = Header {
            volume: config.id,
            generation: Generation(0),
            stable: Version(config.config.into()),
        };
        let beneath = coded::beneath(&config, piece.chunk, piece.extent);
        self.snapshots.reads[n].beneath =
            beneath.map(|column| column.map(|(disk, span)| (disk, header, read(span))));
        let span = Span {
            chunk: ChunkRef {
                key,
                incarnation: slot.incarnation,
            },
            extent: piece.extent,
            first: 0,
            count: 16,
        };
        self.ask_for_view(n, (slot.disk, header, read(span)))
    }

    fn ask_for_view(&mut self, n: usize, (disk, header, request): (DiskUuid, Header, Request)) -> Checked {
        let Some(node) = self.node(disk).filter(|&node| self.nodes[node].store.is_some()) else {
            return self.check_view(n, 0, 0, !0);
        };
        self.tag += 1;
        let tag = self.tag;
        note!(
            self,
            "view read {n} at disk {node}: {}",
            crate::sim::common::trace::brief_request(&request)
        );
        self.nodes[node].tags.insert(tag, (VIEWER, RequestId(n as u32)));
        self.store(node, |store, out| store.submit(Tag(tag), header, request, out))
    }

    fn handle_view_answers(&mut self) -> Checked {
        while let Some((n, reply)) = self.snapshots.answers.pop() {
            let n = n as usize;
            let read = &mut self.snapshots.reads[n];
            if !self.snapshots.views.contains_key(&read.view) {
                read.is_over = true;
                continue;
            }
            let Reply::Read {
                holes, absent, bad, ..
            } = reply
            else {
                self.check_view(n, 0, 0, !0)?;
                continue;
            };
            let wanted = read.wanted;
            self.check_view(n, wanted & holes & !absent, wanted & !holes & !bad, wanted & bad)?;
            if wanted & absent != 0 {
                let read = &mut self.snapshots.reads[n];
                (read.wanted, read.is_over) = (wanted & absent, false);
                match read.beneath.take() {
                    Some(Some(column)) => self.ask_for_view(n, column)?,
                    Some(None) => self.check_view(n, 0, 0, !0)?,
                    None => {
                        read.level += 1;
                        self.send_view_read(n)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks the blocks that a read has found to be zeros, to have data, or to be unreadable.
    fn check_view(&mut self, n: usize, zeros: BlockMask, data: BlockMask, bad: BlockMask) -> Checked {
        self.clock += 1;
        let is_sound =
            self.profile.damage == Damage::None && !self.profile.has_io_errors() && !self.may_be_full();
        let read = &mut self.snapshots.reads[n];
        read.is_over = true;
        let fail = |why: String| format!("view {:x?}, read {n}: {why}", read.view);
        if bad != 0 && is_sound && read.choice >= 12 {
            return Err(fail(format!(
                "blocks {bad:#x} from {} on cannot be read after healing",
                read.block
            )));
        }
        let view = self.snapshots.views.get_mut(&read.view);
        let View { checker, found, .. } = view.expect("the view is retained");
        for b in (0..16).filter(|b| (zeros | data) >> b & 1 != 0) {
            for (bytes, sector) in read.memory.bytes(b, 1)[..BLOCK]
                .chunks(SECTOR)
                .zip((read.block + b as u64) * SECTORS..)
            {
                let id = if data >> b & 1 != 0 {
                    writer_of(bytes, sector).map_err(fail)?
                } else {
                    0
                };
                checker.read(sector, id, read.begun, self.clock).map_err(fail)?;
                if read.choice >= 12 {
                    found.insert(sector, id);
                }
            }
        }
        self.count("view checked");
        Ok(())
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&mut World) -> Result<bool, String>) -> Checked {
        let until = self.now + WAIT_US;
        while !is_done(self)? {
            self.step()?;
            if self.now > until {
                return Err(format!("{what} does not end: {}", self.unhealed()));
            }
        }
        Ok(())
    }

    /// The checks at the end of a run with snapshots.
    pub(super) fn check_snapshots(&mut self) -> Checked {
        if self.profile.snapshots == 0 {
            return Ok(());
        }
        self.handle_view_answers()?;
        for view in self.snapshots.views.keys().copied().collect::<Vec<_>>() {
            let touched = self.snapshots.views[&view].checker.touched();
            let mut blocks: Vec<_> = touched.iter().map(|sector| sector / SECTORS / 16 * 16).collect();
            blocks.dedup();
            let first = self.snapshots.reads.len();
            let copies = self.profile.mirror as usize;
            for (block, replica) in blocks
                .into_iter()
                .flat_map(|block| (0..copies).map(move |n| (block, n)))
            {
                self.read_view(view, block, 12 + replica)?;
            }
            self.run_until("a read of a view", |world| {
                world.handle_view_answers()?;
                Ok(world.snapshots.reads[first..].iter().all(|read| read.is_over))
            })?;
            self.snapshots.reads.truncate(first);
        }
        self.check_changes()?;
        if self.may_be_full() {
            return Ok(());
        }
        self.check_freeing()?;
        self.read_everything()
    }

    /// Checks that an incremental backup would read every sector in which a snapshot differs from the one before.
    fn check_changes(&mut self) -> Checked {
        let (config, views) = (self.config(), &self.snapshots.views);
        for pair in config.history.retained.windows(2) {
            let [older, newer] = [0, 1].map(|n| &views[&(config.id.0, pair[n])].found);
            let [since, view] = [0, 1].map(|n| config.history.epochs(pair[n]));
            let portion = Portion {
                volume: config.id,
                from: 0,
                limit: usize::MAX,
            };
            let differs = |(sector, id): &(&u64, &u64)| newer.get(sector).is_some_and(|other| other != *id);
            for node in &self.nodes {
                let mut found = Vec::new();
                if let Some(store) = &node.store {
                    store.find_changes(portion, &view, Some(&since), &mut found);
                }
                for (sector, _) in older.iter().filter(differs) {
                    let (c, offset) = config.geometry.locate(sector * SECTOR as u64);
                    if let Some(Some((disk, span))) = coded::beneath(&config, c, (offset >> 16) as u16) {
                        let mut rows = Vec::new();
                        let store = self.node(disk).and_then(|node| self.nodes[node].store.as_ref());
                        store.map(|store| store.find_changes(portion, &view, Some(&since), &mut rows));
                        if rows.iter().any(|(column, rows)| {
                            let (row, stripe) = (usize::from(span.extent / 16), span.extent % 16);
                            *column == span.chunk && rows[row] >> stripe & 1 != 0
                        }) {
                            continue;
                        }
                    }
                    let mut slots = config.chunks[c as usize].iter();
                    let slot =
                        slots.find(|slot| slot.disk == node.uuid && slot.state == ReplicaState::InSync);
                    let misses = |(chunk, regions): &(ChunkRef, [u16; 64])| {
                        slot.is_some_and(|slot| (c, slot.incarnation) == (chunk.key.chunk, chunk.incarnation))
                            && regions[(offset >> 20) as usize] >> (offset >> 16 & 15) & 1 == 0
                            && chunk.key.layer == config.head
                    };
                    if found.iter().any(misses) {
                        return Err(format!(
                            "sector {sector} differs in the views {pair:x?}, but is not reported as changed"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_freeing(&mut self) -> Checked {
        let latest = |world: &World| world.control.volumes[&world.name].past.latest;
        // A cut that an earlier owner has left is merged by the next sweep.
        let before = latest(self);
        for _ in 0..3 {
            self.take()?;
            let until = self.now + 5_000_000;
            self.run_until("a snapshot", |world| {
                Ok(latest(world) != before || world.now > until)
            })?;
        }
        if latest(self) == before {
            return Err("a volume that has healed takes no snapshot".into());
        }
        let until = self.now + 3_000_000;
        self.run_until("a pause", |world| Ok(world.now > until))?;
        let past = self.control.volumes[&self.name].past.clone();
        past.snapshots()
            .try_for_each(|(_, retained)| self.delete(retained.version))?;
        self.run_until("the sweep", |world| {
            Ok(world
                .control
                .volumes
                .values()
                .all(|volume| volume.past.unswept.is_none()))
        })?;
        if self.profile.keep_zeros_ms > 0 {
            // They stay for up to twice their time, and are then swept.
            let until = self.now + 2_000 * self.profile.keep_zeros_ms + 10_000_000;
            self.run_until("the sweep of discards", |world| Ok(world.now > until))?;
        }
        self.check_swept()
    }

    /// Checks that no record of a deleted snapshot is left. A replica that is not in sync keeps its records, and their forks.
    pub(super) fn check_swept(&mut self) -> Checked {
        let config = self.config();
        let is_in_sync = |slot: &Replica| slot.state == ReplicaState::InSync;
        let has_forks = !config.history.forks.is_empty() && config.chunks.iter().flatten().all(is_in_sync);
        let mut usage = EpochUsage::new();
        for node in self.nodes.iter().filter(|node| {
            config.chunks.iter().all(|slots| {
                slots
                    .iter()
                    .any(|slot| slot.disk == node.uuid && is_in_sync(slot))
            })
        }) {
            node.store.iter().for_each(|store| {
                _ = store.count_epochs(
                    Portion {
                        volume: config.id,
                        from: 0,
                        limit: usize::MAX,
                    },
                    &mut usage,
                )
            });
        }
        let is_sound = self.profile.damage == Damage::None && !self.profile.has_io_errors();
        if is_sound && (usage.keys().any(|(_, above)| *above != Version::ZERO) || has_forks) {
            return Err(format!(
                "records are left after the last snapshot was swept: {usage:x?}, {:x?}",
                config.history
            ));
        }
        self.count("all snapshots swept");
        Ok(())
    }
}
