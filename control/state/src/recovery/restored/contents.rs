//! What a disk has recorded about volumes, their owners and its replicas.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibody_dataplane::code::{Scheme, is_column};
use unibody_dataplane::ids::{ChunkKey, Generation, LayerId, VolumeId};
use unibody_dataplane::replica::ChunkRef;
use unibody_dataplane::stamp::Stamp;
use unibody_dataplane::store::Store;

use super::{Found, Report, RestoredCommand};
use crate::{Command, Disk, FORMAT_WITH_STAMPS, Replica, ReplicaState, State, Volume};

/// What a disk had recorded about volumes and replicas at one moment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Listed", into = "Listed")]
pub struct DiskContents {
    /// For each volume, the generation of the last owner that the disk has accepted.
    pub seals: BTreeMap<VolumeId, Generation>,
    /// For each volume, the generation of the last owner whose writes the disk had when it was opened.
    pub writers: BTreeMap<VolumeId, u32>,
    /// For each volume, the chunks whose replicas had records when the disk was opened.
    pub written: BTreeMap<VolumeId, Vec<u32>>,
    /// The stamps of volumes.
    pub stamps: BTreeMap<VolumeId, Stamp>,
    /// For each replica, the last configuration in which the control state had it in sync. Sorted by key.
    pub replicas: Vec<(ChunkRef, Option<u32>)>,
    /// For each volume, the last configuration in which a replica on the disk was created or in sync.
    pub configs: BTreeMap<(VolumeId, LayerId), u32>,
    /// For each volume, its chunks that may have data in stripes, each with the configuration of its guard.
    pub guarded: BTreeMap<VolumeId, Vec<(u32, u32)>>,
}

/// The form in which machines exchange them in a rescue.
#[derive(Serialize, Deserialize)]
struct Listed {
    seals: Vec<(u32, u32)>,
    writers: Vec<(u32, u32)>,
    #[serde(default)]
    written: Vec<(u32, Vec<u32>)>,
    stamps: Vec<(u32, Stamp)>,
    replicas: Vec<([u32; 4], Option<u32>)>,
    guarded: Vec<(u32, Vec<(u32, u32)>)>,
}

impl From<DiskContents> for Listed {
    fn from(all: DiskContents) -> Self {
        let words = |ChunkRef { key, incarnation }| [key.volume.0, key.layer.0, key.chunk, incarnation];
        Listed {
            seals: all.seals.into_iter().map(|(id, seal)| (id.0, seal.0)).collect(),
            writers: all
                .writers
                .into_iter()
                .map(|(id, writer)| (id.0, writer))
                .collect(),
            written: all
                .written
                .into_iter()
                .map(|(id, chunks)| (id.0, chunks))
                .collect(),
            stamps: all.stamps.into_iter().map(|(id, stamp)| (id.0, stamp)).collect(),
            replicas: all
                .replicas
                .into_iter()
                .map(|(chunk, standing)| (words(chunk), standing))
                .collect(),
            guarded: all
                .guarded
                .into_iter()
                .map(|(id, chunks)| (id.0, chunks))
                .collect(),
        }
    }
}

impl From<Listed> for DiskContents {
    fn from(all: Listed) -> Self {
        let chunk = |[volume, layer, chunk, incarnation]: [u32; 4]| ChunkRef {
            key: ChunkKey {
                volume: VolumeId(volume),
                layer: LayerId(layer),
                chunk,
            },
            incarnation,
        };
        let contents = DiskContents {
            seals: all
                .seals
                .into_iter()
                .map(|(id, seal)| (VolumeId(id), Generation(seal)))
                .collect(),
            writers: all
                .writers
                .into_iter()
                .map(|(id, writer)| (VolumeId(id), writer))
                .collect(),
            written: all
                .written
                .into_iter()
                .map(|(id, chunks)| (VolumeId(id), chunks))
                .collect(),
            stamps: all
                .stamps
                .into_iter()
                .map(|(id, stamp)| (VolumeId(id), stamp))
                .collect(),
            replicas: all
                .replicas
                .into_iter()
                .map(|(words, standing)| (chunk(words), standing))
                .collect(),
            guarded: all
                .guarded
                .into_iter()
                .map(|(id, chunks)| (VolumeId(id), chunks))
                .collect(),
            configs: BTreeMap::new(),
        };
        contents.indexed()
    }
}

impl DiskContents {
    /// Reads them from the tables of a store.
    pub fn read(store: &Store) -> Self {
        let mut contents = DiskContents {
            seals: store.seals().collect(),
            stamps: store.stamps().collect(),
            replicas: store.replicas().collect(),
            ..DiskContents::default()
        };
        for (key, generation) in store.last_writers() {
            let last = contents.writers.entry(key.volume).or_default();
            *last = generation.max(*last);
            if generation > 0 && !is_column(key.layer) {
                contents.written.entry(key.volume).or_default().push(key.chunk);
            }
        }
        for (key, config) in store.guarded() {
            contents
                .guarded
                .entry(key.volume)
                .or_default()
                .push((key.chunk, config));
        }
        contents.indexed()
    }

    /// Sorts the replicas, and fills `configs` from them.
    fn indexed(mut self) -> Self {
        self.replicas.sort_unstable_by_key(|(chunk, _)| chunk.key);
        for (chunk, in_sync) in &self.replicas {
            let last = self.configs.entry((chunk.key.volume, chunk.key.layer));
            let last = last.or_default();
            *last = in_sync.unwrap_or(0).max(chunk.incarnation).max(*last);
        }
        self
    }

    /// The generation of the last owner of a volume that the disk has accepted, and the last configuration that the
    /// disk has recorded.
    pub fn last(&self, volume: &Volume) -> Option<(u32, u32)> {
        let id = VolumeId(volume.id);
        let seal = self.seals.get(&id).filter(|seal| **seal != Generation::LAST)?;
        let layers = Scheme::ALL
            .map(Scheme::layer)
            .into_iter()
            .chain([LayerId(volume.head)]);
        let config = layers.filter_map(|layer| self.configs.get(&(id, layer))).max();
        Some((
            seal.0,
            config.copied().unwrap_or(0).max(self.stamp(volume.id).config),
        ))
    }

    fn stamp(&self, id: u32) -> Stamp {
        self.stamps.get(&VolumeId(id)).copied().unwrap_or_default()
    }

    fn seal(&self, volume: &Volume) -> u32 {
        self.seals.get(&VolumeId(volume.id)).map_or(0, |seal| seal.0)
    }

    /// The chunks of a volume that were guarded after a configuration.
    fn guarded_after(&self, volume: &Volume, config: u32) -> impl Iterator<Item = u32> {
        let guarded = self.guarded.get(&VolumeId(volume.id)).into_iter().flatten();
        guarded
            .filter(move |(_, guard)| *guard > config)
            .map(|(chunk, _)| *chunk)
    }

    /// Whether the disk has data of a chunk that was never used according to this record. An owner writes only after the boots of
    /// all replicas are recorded. Until then it creates a missing replica empty, and compares none.
    fn has_unrecorded_data(&self, volume: &Volume) -> bool {
        let is_unused = |slots: &[Replica]| {
            let in_sync = || slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
            // A chunk that has lost its content starts anew, and may keep what a stale replica had.
            in_sync().any(|slot| slot.boot == 0) && in_sync().all(|slot| !slot.lost && !slot.begun)
        };
        let is_in_sync = |chunk: u32, slots: &[Replica]| {
            let held = self.replicas_of(volume);
            let at = held.binary_search_by_key(&chunk, |(held, _)| held.key.chunk);
            let is_it = |slot: &Replica| at.is_ok_and(|at| held[at].0.incarnation == slot.incarnation);
            slots
                .iter()
                .any(|slot| slot.state == ReplicaState::InSync && is_it(slot))
        };
        let mut written = self.written.get(&VolumeId(volume.id)).into_iter().flatten();
        volume.chunks.lists().any(|(slots, _)| is_unused(slots))
            && written.any(|&chunk| {
                let slots = volume.chunks.get(chunk as usize).unwrap_or_default();
                is_unused(slots) && is_in_sync(chunk, slots)
            })
    }

    /// Whether the disk knows more of a volume than this record, which is not held back yet. Every owner and configuration is
    /// durable in the state before it reaches a disk.
    pub fn is_ahead(&self, volume: &Volume) -> bool {
        let stamp = self.stamp(volume.id);
        let has_later = match stamp.is_set() {
            true => stamp.config >= volume.stamp.config && stamp != volume.stamp,
            false => self
                .guarded_after(volume, volume.config)
                .any(|chunk| volume.columns.group(chunk).is_none()),
        };
        volume.held.is_none()
            && (has_later
                || self.has_unrecorded_data(volume)
                || self.seal(volume) > volume.generation
                || self.last(volume) > Some((volume.generation, volume.config)))
    }

    /// The command that holds back the volumes of which the disk knows more than `before`. That is `state`, or an earlier version
    /// of it from after the disk was last in service.
    pub fn hold(&self, before: &State, state: &State) -> Option<Command> {
        let ahead = before.volumes.values().filter(|volume| self.is_ahead(volume));
        let finished = before
            .discarded
            .iter()
            .filter(|(id, stamp)| self.stamp(**id) > **stamp);
        let all = ahead
            .map(|volume| (volume.id, volume.stamp))
            .chain(finished.map(|(id, stamp)| (*id, *stamp)));
        let counts = state.volumes.counts();
        let new = Vec::from_iter(
            all.filter(|(id, _)| !counts.held.contains_key(id) && !state.is_later(VolumeId(*id))),
        );
        (state.format >= FORMAT_WITH_STAMPS && !new.is_empty())
            .then_some(Command::Restored(RestoredCommand::Hold(new)))
    }

    /// The command that skips the numbers of volumes which the disk knows and the state has not assigned.
    pub fn skip_numbers(&self, state: &State) -> Option<Command> {
        let held = self.replicas.last().map(|(chunk, _)| chunk.key.volume);
        let last = self.seals.keys().next_back().copied().max(held)?;
        let next = last.0.saturating_add(1);
        (state.format >= FORMAT_WITH_STAMPS && !state.has_assigned(last))
            .then_some(Command::SkipVolumes { next })
    }

    /// What the disk has of a volume.
    pub fn report(&self, disk: Disk, volume: &Volume) -> Report {
        let replicas = self.replicas_of(volume).iter();
        let replicas = replicas.map(|(chunk, in_sync)| (chunk.key.chunk, chunk.incarnation, *in_sync));
        let config = volume.held.as_ref().map_or(volume.config, |held| held.config);
        Report {
            found: Found::new(disk, false, replicas).with_columns(self.columns_of(volume)),
            seal: self.seal(volume),
            writer: self.writers.get(&VolumeId(volume.id)).copied().unwrap_or(0),
            stamp: self.stamp(volume.id),
            guarded: self.guarded_after(volume, config).collect(),
        }
    }

    /// The columns of a volume, each with the configuration in which it was built, or zero.
    fn columns_of(&self, volume: &Volume) -> impl Iterator<Item = (ChunkRef, u32)> {
        let columns = Scheme::ALL.map(|scheme| self.in_layer((volume.id, scheme.layer().0)));
        columns
            .into_iter()
            .flatten()
            .map(|&(column, built)| (column, built.unwrap_or(0)))
    }

    /// The replicas of a volume.
    fn replicas_of(&self, volume: &Volume) -> &[(ChunkRef, Option<u32>)] {
        self.in_layer((volume.id, volume.head))
    }

    fn in_layer(&self, wanted: (u32, u32)) -> &[(ChunkRef, Option<u32>)] {
        let layer = |(chunk, _): &(ChunkRef, Option<u32>)| (chunk.key.volume.0, chunk.key.layer.0);

        let first = self.replicas.partition_point(|replica| layer(replica) < wanted);
        let rest = &self.replicas[first..];
        &rest[..rest.partition_point(|replica| layer(replica) == wanted)]
    }
}
