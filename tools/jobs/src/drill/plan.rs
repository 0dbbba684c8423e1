//! Decides what a drill does, from its request and the status of the cluster. It finds all reasons against it at once, before
//! anything is touched. The control state checks the redundancy of volumes itself.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use unibody_client::api::{ClusterStatus, DiskSummary, ErrorCode, Problem};
use unibody_client::drills::NewDrill;
use unibody_client::layout::{Code, NewLayout};
use unibody_dataplane::ids::CHUNK;
use unibody_state::FULL_PERCENT;

use super::{Drill, Kind};
use crate::load::work::{Pattern, Work};

/// The default size of the volume is not above this.
const SIZE_MAX: u64 = 16 << 30;

/// What a drill does.
pub(super) struct Plan {
    pub(super) kind: Kind,
    pub(super) is_demo: bool,
    pub(super) new: NewDrill,
    pub(super) work: Work,
    /// The node on which the drill runs.
    pub(super) here: String,
    /// What fails, in words, and its node.
    pub(super) victim: String,
    pub(super) victim_node: String,
    pub(super) phase: Duration,
    pub(super) back: Option<Duration>,
    pub(super) is_idle: bool,
    pub(super) judges_times: bool,
}

/// Refuses a load that a drill cannot run. `path` says where it is from.
pub fn check_work(work: &Work, path: &str) -> Result<()> {
    let writes = work.pattern == Pattern::Write || work.pattern == Pattern::Mixed && work.read_percent < 100;
    ensure!(
        writes,
        "the job in {path} writes nothing, so no write could be lost: use rw=randwrite or rw=randrw"
    );
    ensure!(
        work.bs.is_multiple_of(4096) && (1..=1 << 20).contains(&work.bs),
        "{path}: a drill needs a bs that is a multiple of 4k, up to 1m"
    );
    ensure!(
        (1..=128).contains(&work.depth),
        "{path}: iodepth times numjobs can be 128 at most"
    );
    Ok(())
}

/// The disks that fail.
fn victims<'a>(args: &Drill, status: &'a ClusterStatus) -> Result<Vec<&'a DiskSummary>> {
    if args.kind.has_guest() {
        return Ok(Vec::new());
    }
    let is_named = |disk: &&DiskSummary| match (&args.victim, args.kind) {
        (Some(name), Kind::Disk) => disk.disk.name == *name || disk.disk.uuid == *name,
        (Some(name), _) => disk.node == *name,
        (None, _) => disk.node != status.node || status.nodes.len() == 1,
    };
    let named: Vec<_> = status.disks.iter().filter(is_named).collect();
    let Some(&chosen) = named.iter().max_by_key(|disk| disk.replicas) else {
        bail!("there is no such disk, or node with disks: see `unibody disk list`");
    };
    if args.kind == Kind::Disk {
        ensure!(
            named.len() == 1 || args.victim.is_none(),
            "several nodes have a disk of this name: use its identity"
        );
        return Ok(vec![chosen]);
    }
    ensure!(
        chosen.node != status.node,
        "the drill runs on node {}, so that can not fail: run it on another node",
        status.node
    );
    Ok(status
        .disks
        .iter()
        .filter(|disk| disk.node == chosen.node)
        .collect())
}

pub(super) fn plan(args: &Drill, is_demo: bool, status: &ClusterStatus) -> Result<Plan> {
    let victims = victims(args, status)?;
    let is_left = |disk: &&DiskSummary| {
        !disk.leaving && !victims.iter().any(|victim| victim.disk.uuid == disk.disk.uuid)
    };
    let left: Vec<_> = status.disks.iter().filter(is_left).collect();
    let free = |disk: &DiskSummary| disk.disk.free.unwrap_or(0);
    let room =
        |disk: &&DiskSummary| free(disk).saturating_sub(disk.disk.capacity / 100 * (100 - FULL_PERCENT));
    let tenth = status.disks.iter().map(free).sum::<u64>() / 10 / u64::from(args.mirror);
    let size = match (args.size, args.kind) {
        (Some(size), _) => size.checked_next_multiple_of(CHUNK).unwrap_or(size),
        (None, Kind::Vmm | Kind::Move) => CHUNK,
        (None, _) if is_demo => 1 << 30,
        (None, _) => (tenth / CHUNK * CHUNK).clamp(CHUNK, SIZE_MAX),
    };
    let dead = status.nodes.iter().filter(|node| !node.alive);
    let mut reasons: Vec<_> = dead
        .map(|node| format!("node {} does not answer", node.name))
        .collect();
    let code = (!reasons.is_empty()).then_some(ErrorCode::NodeLate);
    let failed = status
        .disks
        .iter()
        .filter(|disk| disk.disk.state != "online" && !disk.leaving);
    reasons.extend(
        failed.map(|disk| format!("disk {} of node {} is not in service", disk.disk.uuid, disk.node)),
    );
    let domains: BTreeSet<_> = left.iter().map(|disk| &disk.disk.domain).collect();
    if args.back.is_none() && domains.len() < args.mirror as usize {
        reasons.push(format!(
            "{} failure domains would be left, too few for {} copies{}",
            domains.len(),
            args.mirror,
            if victims.is_empty() { "" } else { ": use --back" }
        ));
    }
    if let Some(scheme) = args
        .code
        .filter(|scheme| args.back.is_none() && domains.len() < scheme.width() as usize)
    {
        reasons.push(format!(
            "{} failure domains would be left, too few to rebuild {scheme}: use --back",
            domains.len()
        ));
    }
    // The load overwrites all stripes, so their data is in the mirrors too.
    let column = args.code.map_or(0, |scheme| size / u64::from(scheme.data()));
    let stripes = column.saturating_mul(
        args.code
            .map_or(0, |scheme| domains.len().min(scheme.width() as usize) as u64),
    );
    // Each copy of a chunk needs another disk, so a disk can take one copy of the volume at most.
    if left
        .iter()
        .map(|disk| room(disk).min(size.saturating_add(column)))
        .sum::<u64>()
        < size
            .saturating_mul(domains.len().min(args.mirror as usize) as u64)
            .saturating_add(stripes)
    {
        reasons.push(format!(
            "the disks would be more than {FULL_PERCENT} % full: use a smaller --size, or wait until `unibody disk list` shows the \
             space of deleted volumes as free"
        ));
    }
    let error = format!("the drill was not begun: {}", reasons.join("; "));
    ensure!(reasons.is_empty(), Problem::new(error, code));
    Ok(Plan {
        kind: args.kind,
        is_demo,
        new: NewDrill {
            size,
            mirror: args.mirror,
            // The volume has to be on the victim, whichever class that has.
            layout: NewLayout {
                code: args.code.map(|scheme| Code(Some(scheme))),
                class: (!status.space.classes.is_empty()).then(|| "any".into()),
                ..NewLayout::default()
            },
            disks: victims.iter().map(|disk| disk.disk.uuid.clone()).collect(),
            volumes: args.volumes.clone(),
            accept_one_copy: args.accept_one_copy,
        },
        work: args.work.clone().unwrap_or(Work {
            pattern: Pattern::Mixed,
            is_random: true,
            depth: 32,
            ..Work::default()
        }),
        here: status.node.clone(),
        victim: match (victims.first(), args.kind) {
            (None, _) => "the VMM".into(),
            (Some(disk), Kind::Disk) => format!("disk {} of node {}", disk.disk.name, disk.node),
            (Some(disk), _) => format!("node {}", disk.node),
        },
        victim_node: victims.first().map_or_else(String::new, |disk| disk.node.clone()),
        phase: Duration::from_secs(args.seconds.unwrap_or(if is_demo { 5 } else { 30 })),
        back: args.back.map(Duration::from_secs),
        is_idle: args.idle,
        judges_times: args.judges_times.unwrap_or(!is_demo),
    })
}
