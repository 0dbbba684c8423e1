//! Measures the load of this node every ten seconds, and joins the histories of all nodes.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use serde::Deserialize;
use unibody_client::live::{History, Load, Sample};
use unibody_client::status::{NodeStatus, VolumeStatus};
use unibody_client::usage::{MachineUsage, VmUsage};
use unibody_state::is_name;

use super::ask::PASSED_ON;
use super::extract::Query;
use super::failure::{Failure, bad_request, name_of};
use super::{Api, usage};
use crate::history::{COARSE, COUNTERS, Counts, FINE, Loads, Recorder, sum, traffic};
use crate::snapshots::now;

/// It may be held while files are read or written, so only threads that may block take it.
fn lock(recorder: &Mutex<Recorder>) -> MutexGuard<'_, Recorder> {
    recorder.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn counts(volume: &VolumeStatus) -> Counts {
    COUNTERS.map(|name| volume.counters.get(name).unwrap_or(0))
}

/// The counters of this node at one time.
struct Reading {
    at: Instant,
    volumes: BTreeMap<String, Counts>,
    vms: BTreeMap<String, VmUsage>,
    machine: MachineUsage,
    stored: u64,
}

impl Reading {
    fn new(api: &Api, status: &NodeStatus) -> Self {
        Reading {
            at: Instant::now(),
            volumes: status
                .volumes
                .iter()
                .map(|volume| (volume.name.clone(), counts(volume)))
                .collect(),
            vms: usage::vms(api, &status.vms),
            machine: MachineUsage::read(&api.0.cores).unwrap_or_default(),
            stored: status
                .disks
                .iter()
                .filter_map(|disk| Some(disk.capacity.saturating_sub(disk.free?)))
                .sum(),
        }
    }

    fn since(&self, before: &Reading, node: &str) -> Loads {
        let seconds = (self.at - before.at).as_secs_f32();
        let pair = |name: &String| before.volumes.get(name).zip(self.volumes.get(name));
        let thousandths =
            |now_us: u64, before_us| (now_us.saturating_sub(before_us) as f32 / seconds / 1e3) as u64;
        let of_vm = |(name, vm): (&String, &VmUsage)| {
            let cpu = thousandths(
                vm.cpu_us,
                before.vms.get(name).map_or(vm.cpu_us, |old| old.cpu_us),
            );
            (
                format!("vm/{name}"),
                Load {
                    cpu,
                    memory: vm.memory,
                    ..traffic(vm.volumes.iter().filter_map(pair), seconds)
                },
            )
        };
        let machine = &self.machine;
        let of_node = Load {
            cpu: (machine.cores * 1000).saturating_sub(thousandths(machine.idle_us, before.machine.idle_us)),
            memory: machine.memory.saturating_sub(machine.memory_available),
            stored: self.stored,
            ..traffic(self.volumes.keys().filter_map(pair), seconds)
        };
        self.vms
            .iter()
            .map(of_vm)
            .chain([(format!("node/{node}"), of_node)])
            .collect()
    }
}

/// Records the load for as long as the node runs. The steps follow the wall clock, so that those of all nodes can be added.
pub(super) async fn record(api: Api) {
    let (mut last, mut unsaved) = (None::<Reading>, now() / COARSE.0);
    loop {
        tokio::time::sleep(Duration::from_secs(FINE.0 - now() % FINE.0)).await;
        let time = now() / FINE.0 * FINE.0;
        let Some(status) = api.own_status().await else {
            continue;
        };
        let ended = Some(std::mem::replace(&mut unsaved, time / COARSE.0)).filter(|step| *step != unsaved);
        let is_tight = ended.is_some() && api.0.cluster.is_short_of_space();
        let (api, before) = (api.clone(), last.take());
        let step = tokio::task::spawn_blocking(move || {
            let reading = Reading::new(&api, &status);
            let loads = before
                .map(|before| reading.since(&before, &name_of(&api.0.cluster.view().state, api.0.me)))
                .unwrap_or_default();
            let mut recorder = lock(&api.0.history);
            recorder.record(time.saturating_sub(FINE.0), &loads);
            api.0.loads.send_replace(loads);
            match ended {
                Some(_) if is_tight => recorder.give_way(),
                Some(step) if let Err(error) = recorder.save(step) => {
                    tracing::warn!("the history of the load can not be written: {error}")
                }
                _ => {}
            }
            reading
        });
        last = step.await.ok();
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Range {
    of: String,
    seconds: u64,
}

/// The load of the cluster, a node or a VM over time. That of a VM follows it from node to node.
#[utoipa::path(get, path = "/v1/history", params(("of" = String, Query, description = "`cluster`, `node/NAME` or `vm/NAME`."),
    ("seconds" = u64, Query, description = "How far back, at most eight days.")),
    responses((status = 200, body = History)))]
pub(super) async fn history(
    State(api): State<Api>,
    Query(Range { of, seconds }): Query<Range>,
    headers: HeaderMap,
) -> Result<Json<History>, Failure> {
    let view = api.0.cluster.view();
    let subject = match of.split_once('/') {
        _ if seconds > COARSE.1 => {
            return Err(bad_request(format!(
                "the history goes back {} seconds at most",
                COARSE.1
            )));
        }
        None if of == "cluster" => format!("node/{}", name_of(&view.state, api.0.me)),
        Some(("node" | "vm", name)) if is_name(name) => of.clone(),
        _ => {
            return Err(bad_request(
                "there is a history of cluster, node/NAME and vm/NAME",
            ));
        }
    };
    let own = api.clone();
    let mut samples =
        tokio::task::spawn_blocking(move || lock(&own.0.history).read(&subject, seconds, now()))
            .await
            .unwrap_or_default();
    let mut history = History {
        step: if seconds <= FINE.1 { FINE.0 } else { COARSE.0 },
        samples: Vec::new(),
        missing: Vec::new(),
    };
    // The nodes record a step at slightly different times, and a sum of some would look like a drop.
    let mut complete = u64::MAX;
    if !headers.contains_key(PASSED_ON) {
        if of == "cluster" {
            complete = now().saturating_sub(FINE.0 + 2);
        }
        for (node, answer) in api
            .get_from_others::<History>(&view.state, &format!("/v1/history?of={of}&seconds={seconds}"))
            .await
        {
            let name = name_of(&view.state, node);
            match answer {
                Ok(theirs) => samples.extend(theirs.samples),
                Err(_) => history.missing.extend(
                    of.strip_prefix("node/")
                        .is_none_or(|only| only == name)
                        .then_some(name),
                ),
            }
        }
    }
    samples.sort_by_key(|sample| sample.time);
    for same in samples
        .chunk_by(|a, b| a.time == b.time)
        .filter(|same| same[0].time <= complete)
    {
        let load = sum(
            same.iter().map(|sample| &sample.load),
            if of == "cluster" { 1 } else { same.len() },
        );
        history.samples.push(Sample {
            time: same[0].time,
            load,
        });
    }
    Ok(Json(history))
}
