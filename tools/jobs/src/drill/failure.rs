//! The drills in which disks fail: fill, hash, load, fail, heal, put back, hash, read, load, read.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use unibody_client::Target;
use unibody_client::api::{ClusterStatus, DiskSummary};
use unibody_client::drills::Step;
use unibody_client::layout::{LayoutChange, NewLayout};
use unibody_client::local_request::{Fault, LocalRequest};
use unibody_dataplane::ids::CHUNK;
use unibody_state::Isolation;
use unibody_state::planner::forecast;

use super::bound::{Coded, Placement, Rates, Rebuild, bound};
use super::certificate::DiskShare;
use super::forecast::Forecast;
use super::session::Session;
use super::{Kind, Machines};
use crate::load::Load;
use crate::load::work::Pattern;

/// Each link is measured for this long.
const PROBE: Duration = Duration::from_secs(1);
/// A load that is less far behind its rate has got over the pause of the failure.
const CAUGHT_UP: Duration = Duration::from_millis(10);

/// Seconds for which each disk was busy between two moments. Disks that were never busy, as those in memory, are left out.
fn busy(before: &ClusterStatus, after: &ClusterStatus) -> BTreeMap<String, f64> {
    let busy_us = |status: &ClusterStatus, uuid: &str| {
        let disk = status.disks.iter().find(|disk| disk.disk.uuid == uuid)?;
        disk.disk.counters.get("device_busy_us")
    };
    let seconds = |disk: &DiskSummary| {
        let uuid = &disk.disk.uuid;
        let us = busy_us(after, uuid)?.checked_sub(busy_us(before, uuid)?)?;
        (us > 0).then(|| (uuid.clone(), us as f64 / 1e6))
    };
    after.disks.iter().filter_map(seconds).collect()
}

/// What each disk has read and written for background work between two moments.
fn shares(before: &ClusterStatus, after: &ClusterStatus, rates: &Rates) -> Vec<DiskShare> {
    let share = |disk: &DiskSummary| {
        let earlier = before
            .disks
            .iter()
            .find(|other| other.disk.uuid == disk.disk.uuid);
        let [read, written] = ["bytes_fetched", "bytes_installed"].map(|name| {
            let count = |disk: &DiskSummary| disk.disk.counters.get(name).unwrap_or(0);
            // A disk that was opened again counts from zero.
            count(disk)
                .checked_sub(earlier.map_or(0, count))
                .unwrap_or(count(disk))
        });
        let disk = rates
            .name_of
            .get(&disk.disk.uuid)
            .unwrap_or(&disk.disk.uuid)
            .clone();
        DiskShare { disk, read, written }
    };
    after.disks.iter().map(share).collect()
}

/// The rate of each disk that has moved its replicas of the volume between two moments, by the time for which it was busy.
fn disk_rates(placement: &Placement, before: &ClusterStatus, after: &ClusterStatus) -> BTreeMap<String, f64> {
    let rate = |(uuid, seconds): (String, f64)| {
        let bytes = placement.iter().flatten().filter(|other| **other == uuid).count() as u64 * CHUNK;
        (bytes > 0).then(|| (uuid, bytes as f64 / seconds))
    };
    busy(before, after).into_iter().filter_map(rate).collect()
}

/// The rate from each other node to this one. This node gets the best of them.
fn link_rates(session: &Session, status: &ClusterStatus) -> Result<BTreeMap<String, f64>> {
    let mut rates = BTreeMap::new();
    for node in status.nodes.iter().filter(|node| node.name != status.node) {
        let client = session
            .client
            .at(node.addresses.first().context("a node has no address")?);
        let (began, mut bytes) = (Instant::now(), 0);
        while began.elapsed() < PROBE {
            bytes += client.drill_probe(&session.name)?;
        }
        rates.insert(node.name.clone(), bytes as f64 / began.elapsed().as_secs_f64());
    }
    let best = rates.values().copied().reduce(f64::max);
    rates.extend(best.map(|best| (status.node.clone(), best)));
    Ok(rates)
}

/// The disks of the volume's chunks, and those of its groups.
fn placed(session: &Session) -> Result<(Placement, Placement)> {
    let width = session
        .plan
        .new
        .layout
        .scheme()
        .map(|scheme| scheme.width() as usize);
    Ok(session
        .client
        .drill_placement(&session.name)?
        .into_iter()
        .partition(|disks| Some(disks.len()) != width))
}

/// Has all data coded. Coding then goes on under the load, but not beside an idle rebuild.
fn sink(session: &mut Session) -> Result<()> {
    let (target, name) = (Target::from(&session.client), session.name.clone());
    let cool = |seconds| {
        target.set_layout(
            &name,
            LayoutChange {
                layout: NewLayout {
                    cold_after: Some(seconds),
                    ..NewLayout::default()
                },
                ..LayoutChange::default()
            },
        )
    };
    cool(1)?;
    session.wait("coding the volume", |session| {
        let coded = session.own().and_then(|volume| volume.coded.as_deref());
        Ok(coded.is_some_and(|coded| coded.is_at_rest() && coded.coded >= session.plan.new.size))
    })?;
    session.mark("all its data is in stripes");
    if session.plan.is_idle {
        cool(unibody_state::COLD_AFTER)?;
    }
    session.hash("before", 3)
}

/// Fills the volume and hashes its replicas, and measures disks and links on the way.
fn prepare(session: &mut Session) -> Result<(Placement, Rates)> {
    let (placement, _) = placed(session)?;
    let has_victim = placement
        .iter()
        .flatten()
        .any(|disk| session.plan.new.disks.contains(disk));
    ensure!(
        has_victim,
        "its volume has no copy on {}: use a larger --size",
        session.plan.victim
    );
    let empty = session.client.status()?;
    session.sweep(Pattern::Write)?;
    let filled = session.client.status()?;
    session.mark(format!(
        "volume {} is filled: {}",
        session.name,
        unibody_client::text::size(session.plan.new.size)
    ));
    session.hash("before", 1)?;
    let hashed = session.client.status()?;
    let by_disk = |text: fn(&DiskSummary) -> String| {
        let disks = hashed.disks.iter();
        disks.map(|disk| (disk.disk.uuid.clone(), text(disk))).collect()
    };
    let rates = Rates {
        parts: forecast::Rates {
            write: disk_rates(&placement, &empty, &filled),
            read: disk_rates(&placement, &filled, &hashed),
            link: link_rates(session, &hashed)?,
            owner: None,
        },
        node_of: by_disk(|disk| disk.node.clone()),
        class_of: by_disk(|disk| disk.disk.class.clone()),
        name_of: by_disk(|disk| format!("{} of node {}", disk.disk.name, disk.node)),
        busy: BTreeMap::new(),
    };
    Ok((placement, rates))
}

/// Makes the victim of a demo fail for real, or brings it back.
fn for_real(session: &Session, demo: &mut dyn Machines, is_failing: bool) -> Result<()> {
    let plan = &session.plan;
    let node = &*plan.victim_node;
    let disk = plan.new.disks[0].clone();
    let ask = |request: LocalRequest| session.client.command(Some(node), &request);
    match (plan.kind, is_failing) {
        (Kind::Disk, true) => ask(LocalRequest::DiskFail { disk, force: false }).map(drop),
        (Kind::Disk, false) => ask(LocalRequest::DiskReturn { disk }).map(drop),
        (Kind::Network, _) => demo.set_frozen(node, is_failing),
        (Kind::Power, true) => {
            ask(LocalRequest::DiskFault {
                disk,
                fault: Fault::PowerLoss,
            })?;
            // The disk loses its cache at its next I/O, and then fails.
            let end = Instant::now() + Duration::from_secs(10);
            let is_online =
                |status: ClusterStatus| status.disks.iter().all(|disk| disk.disk.state == "online");
            while is_online(session.client.status()?) && Instant::now() < end {}
            demo.set_running(node, false)
        }
        _ => demo.set_running(node, !is_failing),
    }
}

pub(super) fn run(session: &mut Session, mut demo: Option<&mut dyn Machines>) -> Result<()> {
    let (chunks, mut rates) = prepare(session)?;
    let scheme = session.plan.new.layout.scheme();
    scheme.iter().try_for_each(|_| sink(session))?;
    let (_, groups) = placed(session)?;
    let (kind, back) = (session.plan.kind, session.plan.back);
    let disks = session.plan.new.disks.clone();
    if kind == Kind::Power {
        enable_cache(session, &disks[0])?;
    }
    // A cluster without a forecast still gets its drill.
    let real = session.client.drill_forecast(&session.name, &disks).ok();
    let healthy = session.client.status()?;
    session.start_load()?;
    session.mark(format!("the load runs at {} requests a second", session.rate));
    session.enter(Some("before"));
    session.pass_phase()?;

    let cut = match kind {
        _ if demo.is_some() => Isolation::None,
        Kind::Network => Isolation::Silence,
        _ => Isolation::Failure,
    };
    let step = |cut, rebuild| Step {
        disks: disks.clone(),
        cut,
        rebuild,
        hash_pass: None,
    };
    let copied_before = copied(session);
    session.enter(Some("failing"));
    let began = session.now();
    session.set(step(cut, false))?;
    if let Some(demo) = &mut demo {
        for_real(session, &mut **demo, true)?;
    }
    session.mark(format!("{} fails", session.plan.victim));
    session.wait("noticing the failure", |session| {
        Ok(session.own().is_some_and(|volume| volume.stale > 0))
    })?;
    let noticed = session.mark("the failure is noticed");
    let_load_catch_up(session)?;
    let mut restore = |session: &mut Session| {
        session.set(step(Isolation::None, false))?;
        demo.iter_mut()
            .try_for_each(|demo| for_real(session, &mut **demo, false))?;
        session.mark(format!("{} is put back", session.plan.victim));
        anyhow::Ok(())
    };
    if let Some(away) = back {
        session.pass(away.saturating_sub(Duration::from_secs_f64(session.now() - began)))?;
    } else if session.plan.is_idle {
        session.set_rate(0);
        // Pacing counts guests as active for a second.
        session.pass(Duration::from_millis(1_100))?;
    }
    // Only the speed of an idle rebuild is judged. A status takes seconds while a node does not answer.
    let asked = session.now();
    let resting = session
        .plan
        .is_idle
        .then(|| session.client.status())
        .transpose()?;
    let asking_s = session.now() - asked;
    match back {
        Some(_) => restore(session)?,
        None => session.set(step(cut, true))?,
    }
    let (copying, whole) = follow_copying(session)?;
    session.enter(None);
    let rebuilt = session.client.status()?;
    if let Some(resting) = resting {
        rates.busy = busy(&resting, &rebuilt);
    }
    session.set_rate(session.rate);
    let ((moved, built), bytes) = (placed(session)?, copied(session).saturating_sub(copied_before));
    let coded = scheme.map(|scheme| Coded {
        before: groups,
        after: built,
        reads: scheme.data(),
        owner: session.plan.here.clone(),
        bytes,
    });
    let rebuild = Rebuild {
        noticed_s: noticed - began,
        decided_s: copying - noticed - asking_s,
        copied_s: whole - copying,
        bytes,
        bound: bound(&chunks, &moved, coded.as_ref(), &rates),
    };
    session.certificate.forecast = real.map(|real| Forecast::new(&real, &session.plan, &rebuild, &rates));
    session.certificate.shares = shares(&healthy, &rebuilt, &rates);
    session.certificate.rebuild = Some(rebuild);

    if back.is_none() {
        restore(session)?;
    }
    await_return(session, &disks)?;
    session.mark("all is as before");
    session.conclude()
}

/// Has the disk keep its writes in a cache until they are flushed, so that a power cut loses some.
fn enable_cache(session: &Session, disk: &str) -> Result<()> {
    let cached = LocalRequest::DiskFault {
        disk: disk.to_owned(),
        fault: Fault::Cached,
    };
    session.client.command(Some(&session.plan.victim_node), &cached)?;
    Ok(())
}

/// The bytes that the rebuilds of the drill's volume have copied so far.
fn copied(session: &Session) -> u64 {
    let count = session
        .own()
        .and_then(|volume| volume.counters.get("bytes_synced"));
    count.unwrap_or(0)
}

fn await_return(session: &mut Session, disks: &[String]) -> Result<()> {
    session.wait("the return of the victim", |session| {
        if !session.status.volumes.iter().all(Session::is_whole) {
            return Ok(false);
        }
        let status = session.client.status()?;
        let is_back = |disk: &DiskSummary| disk.disk.state == "online" || !disks.contains(&disk.disk.uuid);
        Ok(status.nodes.iter().all(|node| node.alive) && status.disks.iter().all(is_back))
    })?;
    Ok(())
}

/// Waits until the redundancy is whole again. Returns when the copying began and ended.
fn follow_copying(session: &mut Session) -> Result<(f64, f64)> {
    let is_whole = |session: &Session| session.own_volume().is_some_and(Session::is_whole);
    let is_copying = |session: &Session| {
        session
            .own()
            .is_some_and(|volume| volume.state == "healing" || volume.rebuilding > 0)
    };
    session.wait("beginning to copy", |session| {
        Ok(is_copying(session) || is_whole(session))
    })?;
    session.enter(Some("copying"));
    let copying = session.mark("copying begins");
    session.wait("the return of redundancy", |session| Ok(is_whole(session)))?;
    let whole = session.mark("redundancy is whole");
    Ok((copying, whole))
}

/// The load goes on only when the lost replicas are dropped. Its pause is not an effect of copying.
fn let_load_catch_up(session: &mut Session) -> Result<()> {
    let answered = session.load.as_ref().map_or(0, Load::so_far);
    let patience = Instant::now() + Duration::from_secs(30);
    let mut own_is_short = false;
    session.wait("going on without the victim", |session| {
        own_is_short |= session.own_volume().is_some_and(|volume| !volume.is_full);
        let has_caught_up = session
            .load
            .as_ref()
            .is_some_and(|load| load.so_far() > answered && load.lag() < CAUGHT_UP);
        Ok(own_is_short && has_caught_up || Instant::now() > patience)
    })?;
    let lag = session.load.as_ref().map_or(Duration::ZERO, Load::lag);
    if Instant::now() > patience && lag >= CAUGHT_UP {
        // Otherwise this backlog would count as the latency of copying. A rest makes the load forget it.
        session.mark(format!(
            "the drill timed out waiting for the load to catch up, and skips {:.1} s of its requests",
            lag.as_secs_f64()
        ));
        session.set_rate(0);
        session.pass(Duration::from_millis(200))?;
        session.set_rate(session.rate);
    }
    Ok(())
}
