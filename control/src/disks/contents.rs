//! What a disk has recorded about volumes, their owners and its replicas.

use std::collections::BTreeMap;

use unibody_dataplane::code::Scheme;
use unibody_dataplane::ids::{Generation, LayerId, VolumeId};
use unibody_dataplane::replica::ChunkRef;
use unibody_dataplane::store::Store;
use unibody_state::Volume;

/// What a disk had recorded about volumes and replicas when it was opened.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskContents {
    /// For each volume, the generation of the last owner that the disk has accepted.
    pub(crate) seals: BTreeMap<VolumeId, Generation>,
    /// For each replica, the last configuration in which the control state had it in sync. Sorted by key.
    pub(crate) replicas: Vec<(ChunkRef, Option<u32>)>,
    /// For each volume, the last configuration in which a replica on the disk was created or in sync.
    pub(crate) configs: BTreeMap<(VolumeId, LayerId), u32>,
    /// For each volume, its chunks that may have data in stripes, each with the configuration of its guard.
    pub(crate) guarded: BTreeMap<VolumeId, Vec<(u32, u32)>>,
}

impl DiskContents {
    pub(crate) fn read(store: &Store) -> Self {
        let mut contents = DiskContents {
            seals: store.seals().collect(),
            replicas: store.replicas().collect(),
            ..DiskContents::default()
        };
        for (key, config) in store.guarded() {
            contents
                .guarded
                .entry(key.volume)
                .or_default()
                .push((key.chunk, config));
        }
        contents.replicas.sort_unstable_by_key(|(chunk, _)| chunk.key);
        for (chunk, in_sync) in &contents.replicas {
            let last = contents.configs.entry((chunk.key.volume, chunk.key.layer));
            let last = last.or_default();
            *last = in_sync.unwrap_or(0).max(chunk.incarnation).max(*last);
        }
        contents
    }

    /// The generation of the last owner of a volume that the disk has accepted, and the last configuration that the
    /// disk has recorded.
    pub(crate) fn last(&self, volume: &Volume) -> Option<(u32, u32)> {
        let id = VolumeId(volume.id);
        let seal = self.seals.get(&id).filter(|seal| **seal != Generation::LAST)?;
        let layers = Scheme::ALL
            .map(Scheme::layer)
            .into_iter()
            .chain([LayerId(volume.head)]);
        let config = layers.filter_map(|layer| self.configs.get(&(id, layer))).max();
        Some((seal.0, config.copied().unwrap_or(0)))
    }

    /// The columns of a volume, each with the configuration in which it was built, or zero.
    pub(crate) fn columns_of(&self, volume: &Volume) -> impl Iterator<Item = (ChunkRef, u32)> {
        let columns = Scheme::ALL.map(|scheme| self.in_layer((volume.id, scheme.layer().0)));
        columns
            .into_iter()
            .flatten()
            .map(|&(column, built)| (column, built.unwrap_or(0)))
    }

    /// The replicas of a volume.
    pub(crate) fn replicas_of(&self, volume: &Volume) -> &[(ChunkRef, Option<u32>)] {
        self.in_layer((volume.id, volume.head))
    }

    fn in_layer(&self, wanted: (u32, u32)) -> &[(ChunkRef, Option<u32>)] {
        let layer = |(chunk, _): &(ChunkRef, Option<u32>)| (chunk.key.volume.0, chunk.key.layer.0);

        let first = self.replicas.partition_point(|replica| layer(replica) < wanted);
        let rest = &self.replicas[first..];
        &rest[..rest.partition_point(|replica| layer(replica) == wanted)]
    }
}
