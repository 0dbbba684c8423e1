//! The status of disks, volumes and reactors.

use std::collections::BTreeMap;

use unibody_client::backlog::BacklogStatus;
use unibody_client::counters::Counters;
use unibody_client::status::{DiskStatus, OlderStatus, ReactorStatus, VolumeStatus};
use unibody_dataplane::disk::DiskKind;
use unibody_dataplane::frontend::Export;
use unibody_dataplane::ids::REGION;
use unibody_dataplane::mirror::{MirrorStatus, Phase};
use unibody_dataplane::plane::{ShardStatus, VolumeIndex};
use unibody_state::{Disk, State, Volume};

use crate::disks::{NodeDisk, Phase as DiskPhase, file_path};

/// The status of a disk of this node.
pub(crate) fn disk_status(disk: &NodeDisk, state: &State, shards: &[ShardStatus]) -> DiskStatus {
    let (phase, reason) = match &disk.phase {
        DiskPhase::Online => ("online", None),
        DiskPhase::Leaving => ("leaving", Some("its last I/O has not ended".to_owned())),
        DiskPhase::Failed(reason) if disk.older.is_some() => ("older", Some(reason.clone())),
        DiskPhase::Failed(reason) => ("failed", Some(reason.clone())),
        DiskPhase::Opening => ("opening", None),
    };
    let kind = match disk.kind {
        DiskKind::File => "file",
        DiskKind::BlockDevice => "block",
        DiskKind::Spdk => "spdk",
        DiskKind::Memory => "memory",
        DiskKind::Null => "null",
    };
    let mut status = DiskStatus {
        name: disk.name.clone(),
        uuid: disk.uuid.map(|uuid| uuid.to_string()).unwrap_or_default(),
        domain: disk.spec.domain.clone().unwrap_or_default(),
        state: phase.into(),
        reason,
        out_seconds: disk.out_for(std::time::Instant::now()).map(|time| time.as_secs()),
        older: disk.older.map(|copy| OlderStatus {
            found: (copy.found.checkpoint, copy.found.journal),
            recorded: (copy.recorded.checkpoint, copy.recorded.journal),
        }),
        kind: kind.into(),
        encrypted: disk.is_encrypted,
        grown_by: disk.up.and_then(|_| disk.growth.as_ref()?.unused()),
        ..DiskStatus::default()
    };
    if disk.kind == DiskKind::BlockDevice && !disk.absent {
        status.health = file_path(&disk.spec).and_then(|device| disk.monitor.health(device));
        status.health_error = disk.monitor.error();
    }
    if let Some(record) = disk.uuid.and_then(|uuid| state.disks.get(&Disk(uuid))) {
        (status.capacity, status.class) = (record.bytes, record.class().into());
    }
    let stats = shards
        .iter()
        .flat_map(|shard| &shard.disks)
        .find(|(index, ..)| *index == disk.index);
    if let Some((_, stats, work)) = stats {
        status.capacity = stats.capacity_bytes;
        status.free = Some(stats.free_bytes);
        status.suspect = stats.suspect_chunks > 0;
        status.dirty_regions = stats.dirty_regions;
        status.in_doubt_regions = stats.in_doubt_regions;
        status.counters.extend(stats.counters());
        status.counters.extend([
            ("device_ios", work.ios),
            ("device_operations", work.operations),
            ("device_busy_us", work.busy_us),
        ]);
    }
    let devices = shards.iter().flat_map(|shard| &shard.devices);
    if let Some((_, device)) = devices.into_iter().find(|(index, _)| *index == disk.index) {
        (status.direct, status.iopoll) = (device.direct, device.iopoll);
    }
    status.counters.extend([("failures", disk.failures)]);
    status.counters.extend(
        disk.faults
            .as_ref()
            .map(|faults| ("faults_injected", faults.faults())),
    );
    status
}

/// The volumes of all reactors.
pub(crate) fn mirrors(shards: &[ShardStatus]) -> BTreeMap<VolumeIndex, &MirrorStatus> {
    let volumes = shards.iter().flat_map(|shard| &shard.volumes);
    volumes.map(|(index, mirror)| (*index, mirror)).collect()
}

/// The number of regions that still have to be compared or copied.
fn remaining_regions(mirror: &MirrorStatus) -> u64 {
    mirror.regions_unsettled + mirror.regions_to_rebuild
}

/// For each volume that heals, the number of remaining regions. `name` returns the name of a volume.
pub(crate) fn healing<'a>(
    shards: &[ShardStatus],
    name: impl Fn(VolumeIndex) -> Option<&'a str>,
) -> BTreeMap<&'a str, u64> {
    let volumes = shards.iter().flat_map(|shard| &shard.volumes);
    let healing = volumes.filter(|(_, mirror)| remaining_regions(mirror) > 0);
    healing
        .filter_map(|(index, mirror)| Some((name(*index)?, remaining_regions(mirror))))
        .collect()
}

/// The bytes that volumes have left to rebuild apart from their unreadable regions, and the number of those. `record` returns the record of a volume.
pub(crate) fn rebuilding<'a>(
    shards: &[ShardStatus],
    record: impl Fn(VolumeIndex) -> Option<&'a Volume>,
) -> (u64, u64) {
    let volumes = shards.iter().flat_map(|shard| &shard.volumes);
    let is_rebuilding = |(index, mirror): &&(VolumeIndex, MirrorStatus)| {
        mirror.regions_to_rebuild > 0
            && record(*index).is_some_and(|record| state(mirror, record.is_full()) != "moving")
    };
    volumes
        .filter(is_rebuilding)
        .fold((0, 0), |(bytes, unreadable), (_, mirror)| {
            (
                bytes
                    + mirror
                        .bytes_to_rebuild
                        .saturating_sub(mirror.regions_unreadable * REGION as u64),
                unreadable + mirror.regions_unreadable,
            )
        })
}

/// The status of a volume that is attached to this node. `mirror` is the report of its reactor, if there is one.
pub(crate) fn volume_status(
    name: &str,
    record: &Volume,
    export: Option<&Export>,
    mirror: Option<&MirrorStatus>,
) -> VolumeStatus {
    let mut status = VolumeStatus {
        past: unibody_client::snapshots::VolumePast::of(&record.past),
        name: name.to_owned(),
        number: record.id.into(),
        size: record.size,
        mirror: record.mirror,
        limit: unibody_client::replicas::Rates::of(record),
        stripe_unit: record.stripe_unit,
        stripe_width: record.stripe_width,
        state: "offline".into(),
        replicas: record.count_replicas(|_| true),
        ..VolumeStatus::default()
    };
    let Some(mirror) = mirror else { return status };
    status.in_sync = u64::from(mirror.in_sync);
    status.rebuilding = u64::from(mirror.rebuilding);
    status.stale = u64::from(mirror.stale + mirror.lost);
    status.regions_to_heal = remaining_regions(mirror);
    status.state = state(mirror, record.is_full()).into();
    status.counters = counters(mirror);
    if mirror.phase == Phase::Serving {
        status.backlog = BacklogStatus::list(mirror.chores);
    }
    if record.layout.code.is_some() || !record.columns.is_empty() {
        let coding = &mirror.coding;
        status.coded = Some(Box::new(crate::volumes::layout::coded_status(
            coding,
            record.mirror,
        )));
        status.counters.extend([
            ("stripes_written", coding.stripes_written),
            ("extents_shed", coding.extents_shed),
            ("extents_lifted", coding.extents_lifted),
            ("blocks_decoded", coding.blocks_decoded),
            ("stripes_undecodable", coding.stripes_undecodable),
            ("stripes_wrong", coding.stripes_wrong),
        ]);
    }
    status.chunks_with_one_copy = (mirror.exposed > 0).then_some(mirror.exposed.into());
    status.hashes = mirror.hashes.map(|pass| {
        Box::new(unibody_client::status::HashStatus {
            pass: pass.number,
            regions_left: pass.regions_left,
            bytes: pass.bytes,
            stripes: pass.stripes,
            stripes_differing: pass.stripes_differing,
            regions_differing: pass.regions_differing,
            first_differing: pass
                .first_differing
                .map(|(chunk, region)| format!("region {region} of chunk {chunk}")),
            hash: blake3::Hash::from_bytes(pass.hash).to_string(),
        })
    });
    if let Some(export) = export {
        let shared = export.shared();
        let [for_room, for_copies] = unibody_dataplane::frontend::Lack::ALL.map(|lack| shared.waiting(lack));
        status.waiting = (for_room + for_copies > 0)
            .then_some(unibody_client::status::WaitingStatus { for_room, for_copies });
        // Zeros are left out, because the status of thousands of idle volumes is long enough.
        let traffic = shared.traffic.list().into_iter().filter(|(_, value)| *value > 0);
        status.counters.extend(traffic);
        status.counters.extend(shared.counters.list());
        status
            .counters
            .extend([("connected", u64::from(export.connected()))]);
        let unibody_dataplane::frontend::Negotiated { virtio, protocol } = shared.negotiated();
        status.negotiated = export
            .connected()
            .then_some(unibody_client::status::NegotiatedStatus { virtio, protocol });
    }
    status
}

/// The state of a volume in one word. `is_full` tells whether all replicas are in sync according to the control state.
fn state(mirror: &MirrorStatus, is_full: bool) -> &'static str {
    match mirror.phase {
        Phase::New | Phase::Attaching => "attaching",
        Phase::Draining | Phase::Detached => "offline",
        Phase::Fenced => "fenced",
        Phase::Failed => "failed",
        Phase::Serving if mirror.unavailable > 0 => "unavailable",
        Phase::Serving if is_full && mirror.lost + mirror.coding.away == 0 && mirror.degraded => "moving",
        Phase::Serving if mirror.rebuilding + mirror.coding.rows_to_build > 0 => "healing",
        Phase::Serving if mirror.degraded => "degraded",
        Phase::Serving => "healthy",
    }
}

fn counters(mirror: &MirrorStatus) -> Counters {
    [
        ("operations", u64::from(mirror.ops)),
        ("bytes_synced", mirror.bytes_synced),
        ("read_repairs", mirror.read_repairs),
        ("regions_verified", mirror.regions_verified),
        ("blocks_repaired", mirror.blocks_repaired),
        ("generations_renewed", mirror.renewals),
        ("blocks_adopted", mirror.blocks_adopted),
        ("blocks_lost", mirror.blocks_lost),
        ("regions_unsettled", mirror.regions_unsettled),
        ("regions_to_rebuild", mirror.regions_to_rebuild),
        ("discards_ignored", mirror.discards_ignored),
        ("errors_io", mirror.errors_io),
        ("errors_no_space", mirror.errors_no_space),
        ("errors_timeout", mirror.errors_timeout),
        ("answers_odd", mirror.answers_odd),
    ]
    .into_iter()
    .collect()
}

pub(crate) fn reactor_status(shard: &ShardStatus) -> ReactorStatus {
    let r = &shard.reactor;
    let counters = [
        ("turns", r.turns),
        ("busy_turns", r.busy_turns),
        ("busy_us", r.busy_us),
        ("sleeps", r.sleeps),
        ("enters", r.enters),
        ("requests", r.requests),
        ("direct_reads", r.direct_reads),
        ("errors", r.errors),
        ("bytes_copied_in", r.copied_in),
        ("bytes_copied_out", r.copied_out),
        ("waits", r.waits),
        ("queues_polled", r.queues_polled),
        ("queues_idle", r.queues_idle),
        ("buffers_lent", r.buffers_lent),
    ];
    ReactorStatus {
        core: r.core,
        counters: counters.into_iter().collect(),
    }
}
