//! The names and descriptions of the metrics.
//!
//! Every metric has a name that follows the conventions of Prometheus: counters end in `_total`, times are in seconds
//! and sizes in bytes. The code has shorter names and other units for its counters, which `status --json` shows too.

use std::borrow::Cow;

use Kind::{Counter, Gauge, Histogram};
use unibody_dataplane::ids::{BLOCK, REGION};

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Never decreases while the process runs.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// Has the series `_bucket`, `_sum` and `_count`.
    Histogram,
}

/// All metrics: the name that the code uses for its counter, the kind and the
/// description. Sorted by name. The prefix `unibody_` is left out.
#[rustfmt::skip]
pub(super) const METRICS: &[(&str, Kind, &str)] = &[
    ("backup_failed", Gauge, "1 if the last run of the schedule has failed."),
    ("backup_last_run_timestamp_seconds", Gauge, "When the last run of the schedule began, or failed; 0 until the first has ended."),
    ("backup_overdue", Gauge, "1 if a whole period of the schedule has passed without a run."),
    ("cluster_usable_bytes", Gauge, "Space for volumes with two copies, with room to copy everything again after the loss of a node if enough nodes would be left."),
    ("disk_bytes_fetched", Counter, "Data that was read for rebuilds and other background work."),
    ("disk_bytes_installed", Counter, "Data that was written by rebuilds and other background work."),
    ("disk_cache_hits", Counter, "Pages of extent records that were found in memory."),
    ("disk_cache_misses", Counter, "Pages of extent records that had to be read from the disk."),
    ("disk_capacity_bytes", Gauge, "Space for data on the disk."),
    ("disk_carried", Counter, "Writes whose data went through the journal."),
    ("disk_checkpoints", Counter, "Completed checkpoints."),
    ("disk_chunks", Gauge, "Replicas of chunks on the disk."),
    ("disk_cleaned", Counter, "Chunks that were marked clean."),
    ("disk_data_writes", Counter, "Writes of data that were sent to the device."),
    ("disk_device_busy_us", Counter, "Time in which the device was working on at least one I/O."),
    ("disk_device_flushes", Counter, "Flushes that were sent to the device."),
    ("disk_device_ios", Counter, "I/Os that the device has completed."),
    ("disk_device_operations", Counter, "Operations that the device has completed. Adjacent I/Os can share one."),
    ("disk_digests", Counter, "Regions whose checksums were sent to an owner for comparison."),
    ("disk_failures", Counter, "Times the disk failed and was taken out of service."),
    ("disk_faults_injected", Counter, "Faults that were injected for drills."),
    ("disk_flushes", Counter, "Flushes that the owners of volumes requested."),
    ("disk_free_bytes", Gauge, "Free space on the disk."),
    ("disk_freed", Counter, "Extents that were freed."),
    ("disk_health_passed", Gauge, "0 if the device reports that it is failing, otherwise 1."),
    ("disk_health_timestamp_seconds", Gauge, "When the device last reported its health."),
    ("disk_installs", Counter, "Extents that were written to bring a replica up to date."),
    ("disk_journal_blocks", Counter, "Data that was written to the journal."),
    ("disk_journal_size", Gauge, "Size of the journal."),
    ("disk_journal_used", Gauge, "Part of the journal that is in use."),
    ("disk_log_blocks", Counter, "Blocks appended to the log."),
    ("disk_marks", Counter, "Regions that were marked dirty."),
    ("disk_media_errors", Gauge, "Media errors or bad sectors that the device reports."),
    ("disk_mismatches", Counter, "Blocks whose checksum was wrong when they were read."),
    ("disk_missing_extents", Gauge, "Extents whose data was missing when the disk was opened. It is lost unless another replica has it."),
    ("disk_pages_home", Counter, "Pages of extent records that were written to their final place on disk, after the journal."),
    ("disk_quarantined_slots", Gauge, "Places for extents that are not used because their records are damaged."),
    ("disk_read_errors", Counter, "Blocks that the device could not read."),
    ("disk_reads", Counter, "Completed reads."),
    ("disk_refused", Counter, "Requests refused as invalid, or because they came from a former owner or named a replica that is not here."),
    ("disk_summaries", Counter, "Replicas whose records were hashed, so that a rebuild skips what is equal."),
    ("disk_suspect_chunks", Gauge, "Chunks with damage that is not repaired yet."),
    ("disk_temperature_celsius", Gauge, "Temperature of the device."),
    ("disk_under_way", Gauge, "Requests that are in progress or waiting."),
    ("disk_unerased_bytes", Gauge, "Free space that may still hold former contents. On a device, the node zeroes it in the background."),
    ("disk_up", Gauge, "1 if the disk is in service, otherwise 0."),
    ("disk_wear_percent", Gauge, "Used part of the device's rated write endurance."),
    ("disk_writes", Counter, "Completed writes."),
    ("disk_zeroes", Counter, "Completed requests to write zeros."),
    ("link_asked_us", Counter, "Sum of the times from sending requests to the peer until their answers. Less the peer's link_served_seconds_total, it is the time on the link."),
    ("link_bad_frames", Counter, "Connections with the peer that were closed because of an invalid frame."),
    ("link_connections", Counter, "Connections with the peer that were established."),
    ("link_credit_waits", Counter, "Requests that had to wait because the peer had no room for more."),
    ("link_late_answers", Counter, "Answers to requests that had been given up."),
    ("link_mismatches", Counter, "Blocks from the peer that did not match their checksum."),
    ("link_received_bytes", Counter, "Data that was received from the peer."),
    ("link_refused", Counter, "Requests between this node and the peer that were refused without asking a disk."),
    ("link_requests", Counter, "Requests that were sent to disks of the peer."),
    ("link_resent", Counter, "Requests that were sent again over a new connection."),
    ("link_sent_bytes", Counter, "Data that was sent to the peer."),
    ("link_served_us", Counter, "Sum of the times that disks of this node took for requests of the peer."),
    ("raft_applied", Gauge, "Number of the last applied entry of Raft's log."),
    ("raft_last", Gauge, "Number of the last entry of Raft's log."),
    ("raft_leads", Gauge, "1 if this node is Raft's leader, otherwise 0."),
    ("raft_proposals_answered", Counter, "Proposals with a known outcome."),
    ("raft_proposals_unknown", Counter, "Proposals whose outcome stayed unknown."),
    ("raft_term", Gauge, "Raft's current term."),
    ("reactor_buffers_lent", Gauge, "Large buffers that requests are currently using."),
    ("reactor_busy_turns", Counter, "Turns of the reactor's loop that found work."),
    ("reactor_busy_us", Counter, "Time of the turns that found work."),
    ("reactor_bytes_copied_in", Counter, "Data that was copied out of the memory of guests."),
    ("reactor_bytes_copied_out", Counter, "Data that was copied into the memory of guests."),
    ("reactor_direct_reads", Counter, "Reads that went straight to a disk of their reactor."),
    ("reactor_enters", Counter, "Calls of io_uring_enter."),
    ("reactor_errors", Counter, "Requests of guests that were answered with an error."),
    ("reactor_queues_idle", Gauge, "Virtqueues that wait for a notification from the guest."),
    ("reactor_queues_polled", Gauge, "Virtqueues that are being polled."),
    ("reactor_requests", Counter, "Requests of guests."),
    ("reactor_sleeps", Counter, "Times the reactor went to sleep."),
    ("reactor_turns", Counter, "Turns of the reactor's loop."),
    ("reactor_waits", Counter, "Requests that had to wait for memory or another limited resource."),
    ("request_duration_seconds", Histogram, "Latency of the requests of this node's guests, by kind: read, write or flush."),
    ("request_wait_us", Counter, "Sum of the times that the requests of this node's guests have waited, by cause. The cause reactor overlaps the others."),
    ("vm_cpu_us", Counter, "CPU time of the guest and its VMM."),
    ("vm_memory_resident_bytes", Gauge, "Resident memory of the guest and its VMM."),
    ("vm_volume_info", Gauge, "1 for each volume of a running VM."),
    ("vms_running", Gauge, "VMs of the cluster that run on this node."),
    ("volume_answers_odd", Counter, "Replies from disks that matched no request."),
    ("volume_backlog_behind", Gauge, "1 if the background work has missed its deadline."),
    ("volume_backlog_bytes", Gauge, "Part of the volume that the background work has yet to pass."),
    ("volume_backlog_left_seconds", Gauge, "Time until the deadline of the background work."),
    ("volume_blocks_adopted", Counter, "Blocks whose replicas differed after a power loss. All replicas got the content of one of them."),
    ("volume_blocks_decoded", Counter, "Blocks that reads have decoded from other columns."),
    ("volume_blocks_lost", Counter, "Blocks whose content is lost on all replicas."),
    ("volume_blocks_repaired", Counter, "Damaged blocks that were written again from a good replica."),
    ("volume_bytes_read", Counter, "Data that was read."),
    ("volume_bytes_synced", Counter, "Data that was copied to replicas to bring them up to date."),
    ("volume_bytes_written", Counter, "Data that was written."),
    ("volume_chains_malformed", Counter, "Requests with a broken chain of descriptors."),
    ("volume_chains_too_long", Counter, "Requests with a chain of descriptors that is too long or has a loop."),
    ("volume_chains_unmapped", Counter, "Requests with an address outside the guest's memory."),
    ("volume_coded_bytes", Gauge, "Data that is only in stripes."),
    ("volume_connected", Gauge, "1 if a guest's VMM is connected, otherwise 0."),
    ("volume_connections", Counter, "Accepted connections of VMMs."),
    ("volume_data_bytes", Gauge, "Data of a coded volume."),
    ("volume_discards_ignored", Counter, "Discarded extents that may have kept their space. Another trim frees them."),
    ("volume_errors_io", Counter, "Requests that failed because no valid replica could be read."),
    ("volume_errors_no_space", Counter, "Requests that failed because no disk had room."),
    ("volume_errors_timeout", Counter, "Requests that made no progress before the timeout, and failed."),
    ("volume_extents_lifted", Counter, "Extents that were copied from stripes into mirrors."),
    ("volume_extents_shed", Counter, "Extents that have left the mirrors of a coded volume."),
    ("volume_flush_us", Counter, "Sum of the times that flushes took."),
    ("volume_flushes", Counter, "Completed flushes."),
    ("volume_generations_renewed", Counter, "Times the owner renewed its generation because version numbers were running low. Harmless."),
    ("volume_heal_seconds", Gauge, "Estimated time until all replicas are in sync, at the pace of the last 30 s. Absent if nothing is being healed."),
    ("volume_logs_foreign", Counter, "VMMs that reconnected after the volume's contents were replaced. Their requests fail until the guest restarts."),
    ("volume_memory_truncated", Counter, "Times a guest's memory was truncated while it was in use."),
    ("volume_messages_refused", Counter, "Messages of VMMs that were refused or incomplete."),
    ("volume_on_disks_bytes", Gauge, "Space that a coded volume takes on all disks."),
    ("volume_operations", Gauge, "Requests of the guest that are in progress."),
    ("volume_queues_broken", Counter, "Virtqueues that were stopped because the guest's driver violated the virtio protocol."),
    ("volume_read_repairs", Counter, "Damaged blocks that were found by a read, which then used another replica."),
    ("volume_read_us", Counter, "Sum of the times that reads took."),
    ("volume_reads", Counter, "Completed reads."),
    ("volume_regions_to_heal", Gauge, "Data that has to be compared or copied until all replicas are in sync."),
    ("volume_regions_to_rebuild", Gauge, "Data that has to be copied to replicas that are being rebuilt."),
    ("volume_regions_unsettled", Gauge, "Data that has to be compared between replicas before a guest can use it."),
    ("volume_regions_verified", Counter, "Data that was read and compared on all replicas."),
    ("volume_replicas", Gauge, "Replicas of the volume's chunks."),
    ("volume_replicas_in_sync", Gauge, "Replicas that are in sync."),
    ("volume_requests_failed", Counter, "Requests that failed because the guest's memory was truncated, or because the volume's contents were replaced while the guest ran."),
    ("volume_requests_out_of_range", Counter, "Requests that were too large, had an invalid length, or reached beyond the end of the volume."),
    ("volume_requests_read_only", Counter, "Writes to a read-only volume."),
    ("volume_requests_resumed", Counter, "Requests that were resumed from the in-flight log after a reconnect."),
    ("volume_requests_unsupported", Counter, "Requests of an unknown kind or with unknown flags."),
    ("volume_size_bytes", Gauge, "Size of the volume."),
    ("volume_stripes_undecodable", Counter, "Parts of stripes that could not be rebuilt. Mirrors may have their data."),
    ("volume_stripes_written", Counter, "Stripes that were written or rewritten."),
    ("volume_stripes_wrong", Counter, "Stripes whose checksums contradicted their parity."),
    ("volume_write_us", Counter, "Sum of the times that writes took."),
    ("volume_writes", Counter, "Completed writes, discards and requests to write zeros."),
];

/// Metrics whose standard name is not just the code's name with `_total`: the code's name, the standard name, and the unit in
/// which the code counts.
#[rustfmt::skip]
const RENAMED: &[(&str, &str, Unit)] = &[
    ("disk_device_busy_us", "disk_device_busy_seconds_total", Unit::Microseconds),
    ("disk_journal_blocks", "disk_journal_written_bytes_total", Unit::Blocks),
    ("disk_journal_size", "disk_journal_size_bytes", Unit::Blocks),
    ("disk_journal_used", "disk_journal_used_bytes", Unit::Blocks),
    ("link_asked_us", "link_asked_seconds_total", Unit::Microseconds),
    ("link_served_us", "link_served_seconds_total", Unit::Microseconds),
    ("reactor_busy_us", "reactor_busy_seconds_total", Unit::Microseconds),
    ("request_wait_us", "request_wait_seconds_total", Unit::Microseconds),
    ("reactor_bytes_copied_in", "reactor_copied_in_bytes_total", Unit::Standard),
    ("reactor_bytes_copied_out", "reactor_copied_out_bytes_total", Unit::Standard),
    ("volume_bytes_synced", "volume_synced_bytes_total", Unit::Standard),
    ("volume_regions_to_heal", "volume_to_heal_bytes", Unit::Regions),
    ("volume_regions_to_rebuild", "volume_to_rebuild_bytes", Unit::Regions),
    ("volume_regions_unsettled", "volume_unsettled_bytes", Unit::Regions),
    ("volume_regions_verified", "volume_verified_bytes_total", Unit::Regions),
    ("vm_cpu_us", "vm_cpu_seconds_total", Unit::Microseconds),
    ("volume_read_us", "volume_read_seconds_total", Unit::Microseconds),
    ("volume_write_us", "volume_write_seconds_total", Unit::Microseconds),
    ("volume_flush_us", "volume_flush_seconds_total", Unit::Microseconds),
    ("volume_bytes_read", "volume_read_bytes_total", Unit::Standard),
    ("volume_bytes_written", "volume_written_bytes_total", Unit::Standard),
];

/// The unit in which the code counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// A plain number, seconds or bytes, which are served unchanged.
    Standard,
    Microseconds,
    /// Blocks of 4 KiB.
    Blocks,
    /// Regions of 1 MiB.
    Regions,
}

impl Unit {
    /// Converts a value to seconds or bytes.
    pub(super) fn convert(self, value: u64) -> f64 {
        match self {
            Unit::Standard => value as f64,
            Unit::Microseconds => value as f64 / 1e6,
            Unit::Blocks => value as f64 * BLOCK as f64,
            Unit::Regions => value as f64 * REGION as f64,
        }
    }
}

/// The standard name of a metric, and the unit in which the code counts it.
pub(super) fn standard(name: &str, kind: Kind) -> (Cow<'_, str>, Unit) {
    if let Some((_, standard, unit)) = RENAMED.iter().find(|(own, ..)| *own == name) {
        return (Cow::Borrowed(standard), *unit);
    }
    match kind {
        Counter if !name.ends_with("_total") => (Cow::Owned(format!("{name}_total")), Unit::Standard),
        _ => (Cow::Borrowed(name), Unit::Standard),
    }
}
