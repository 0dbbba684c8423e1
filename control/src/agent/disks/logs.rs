//! What disk format 3 brings: a log with a larger chunk table, and no flushes for a device without a volatile cache.

use std::time::Instant;

use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::DiskIndex;
use unibody_state::{Command, Disk, DiskRecord, State};

use super::Disks;
use crate::agent::context::Context;
use crate::agent::input::Record;
use crate::disks::{NodeDisk, Opened, Phase};

/// A smaller disk that has no room for a log is not worth a notice, bytes.
const NOTICED_BYTES_MIN: u64 = 1 << 30;

/// The command that records the size of a disk's chunk table, unless the state has it.
pub(super) fn table_to_record(
    known: Option<&DiskRecord>,
    disk: DiskUuid,
    replicas_max: u64,
) -> Option<Command> {
    let is_recorded = known.is_some_and(|record| record.table == Some(replicas_max));
    (!is_recorded).then_some(Command::DiskTable { disk, replicas_max })
}

impl Disks {
    /// Proposes the next record of an opened disk whose place is recorded. After that of its table or class this is called again.
    pub(super) fn record_table_then_boot(&mut self, context: &Context, index: DiskIndex, opened: Opened) {
        let view = context.store.view();
        let known = view.state.disks.get(&Disk(opened.uuid));
        let table = table_to_record(known, opened.uuid, opened.replicas_max);
        let hold = self.hold_for(&view.state, &opened);
        let up = self.entry(index).opened.insert(opened).up(index);
        match hold
            .or(table)
            .or_else(|| self.get(index).class_to_record(&view.state))
        {
            Some(command) => self.record(context, index, Record::Place, command),
            None => self.record_boot(context, up),
        }
    }

    /// A notice for each disk in service that could have a log and has none.
    pub(in crate::agent) fn without_log(&self, state: &State) -> Vec<String> {
        let is_large = |disk: &NodeDisk| {
            let record = disk.uuid.and_then(|uuid| state.usable(uuid));
            record.is_some_and(|record| record.bytes >= NOTICED_BYTES_MIN)
        };
        self.iter()
.filter(|disk| disk.phase == Phase::Online && disk.lacks_log && is_large(disk))
.map(|disk| {
format!(
                    "disk {} has no log yet, so it writes more slowly and holds fewer thin volumes: free a 256th of it (of a thin file: \
                     also in its file system) and restart its node; if that much is free, it is too scattered, so drain the disk and reformat it",
disk.name
)
})
.collect()
    }

    /// Looks at the sizes of devices, and has flushes sent again to those whose volatile cache was switched on.
    pub(super) fn watch_devices(&mut self, context: &Context, now: Instant) {
        let disks = self.entries.iter_mut().map(|entry| &mut entry.disk);
        for disk in disks.filter(|disk| disk.up.is_some()) {
            if let Some(growth) = &mut disk.growth {
                growth.watch(now);
            }
            if disk
                .write_cache
                .take_if(|cache| cache.has_appeared(now))
                .is_some()
            {
                context.plane.cache_appeared(disk.index);
                tracing::warn!(
                    disk = disk.name,
                    "disk {} may have a volatile write cache now, so it gets flushes from now on",
                    disk.name
                );
            }
        }
    }
}
