//! Tells viewers what has changed since they last asked.
//!
//! A status asks every node, so all viewers of a node share one sample. The next is taken when somebody asks after a pause that grows
//! with the cluster. Each row has the number of the sample in which it last changed, so the node keeps nothing for a viewer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use tokio::sync::{Mutex, watch};
use unibody_client::api::{VmSummary, VolumeSummary};
use unibody_client::live::{Live, Load};
use unibody_client::tasks::TaskSummary;

use super::extract::Query;
use super::{Api, Reply, activity, tasks};
use crate::cluster::handle::status;
use crate::duties::history;
use crate::failure::{busy, unavailable};
use crate::load_history::{Counts, sum, traffic};

/// The pause between two samples: at least, and for each volume and VM.
const PAUSE: (Duration, Duration) = (Duration::from_millis(800), Duration::from_micros(400));
/// How long a request waits for a sample that is being taken, if there is one from less than [`OUTDATED`] before that was due.
const PATIENCE: Duration = Duration::from_millis(300);
const OUTDATED: Duration = Duration::from_secs(20);
/// A viewer that is more samples behind gets everything again.
const BEHIND_MAX: u64 = 120;

/// Rows by name, each with the number of its last change. One that is gone stays for a while, without a value.
#[derive(Default)]
struct Table<T>(BTreeMap<String, (u64, T)>);

impl<T: Clone + PartialEq> Table<Option<T>> {
    fn next(before: Option<&Self>, number: u64, rows: Vec<T>, name: fn(&T) -> &String) -> Self {
        let mut table: BTreeMap<_, _> = rows
            .into_iter()
            .map(|row| (name(&row).clone(), (number, Some(row))))
            .collect();
        for (name, (changed, old)) in before.iter().flat_map(|before| &before.0) {
            match table.get_mut(name) {
                Some((number, new)) if new == old => *number = *changed,
                None if old.is_some() => drop(table.insert(name.clone(), (number, None))),
                None if changed + BEHIND_MAX > number => drop(table.insert(name.clone(), (*changed, None))),
                _ => {}
            }
        }
        Table(table)
    }

    fn after(&self, number: Option<u64>, kind: &str, gone: &mut Vec<String>) -> Vec<T> {
        let changed = self.0.iter().filter(|(_, (changed, _))| Some(*changed) > number);
        gone.extend(
            changed
                .clone()
                .filter(|(_, (_, row))| row.is_none() && number.is_some())
                .map(|(name, _)| format!("{kind}/{name}")),
        );
        changed.filter_map(|(_, (_, row))| row.clone()).collect()
    }
}

struct Sample {
    /// The first one is random, so that the numbers of another node or process are not taken for these.
    number: u64,
    taken: Instant,
    /// All but the tables.
    rest: Live,
    vms: Table<Option<VmSummary>>,
    volumes: Table<Option<VolumeSummary>>,
    tasks: Table<Option<TaskSummary>>,
    /// The counters of the volumes that their owners have reported, by number and generation.
    counts: BTreeMap<(u64, u32), Counts>,
}

impl Sample {
    fn pause(&self) -> Duration {
        PAUSE.0 + PAUSE.1 * (self.vms.0.len() + self.volumes.0.len()) as u32
    }

    async fn take(api: &Api, before: Option<&Sample>) -> Sample {
        // A task that is shown as done has made its VM, so the tasks are those from before the status.
        let view = api.cluster.view();
        let ((mut status, conditions), activity) =
            tokio::join!(status::with_conditions(api), activity::of_all(api));
        let (taken, number) = (
            Instant::now(),
            before.map_or(crate::random::random() as u64 >> 1, |before| before.number + 1),
        );
        let (vms, mut volumes) = (
            std::mem::take(&mut status.vms),
            std::mem::take(&mut status.volumes),
        );
        let (mut loads, mut counts) = (activity.loads, BTreeMap::new());
        loads.insert(
            "cluster".into(),
            sum(
                loads
                    .iter()
                    .filter(|(name, _)| name.starts_with("node/"))
                    .map(|(_, load)| load),
                1,
            ),
        );
        for VolumeSummary {
            volume, generation, ..
        } in volumes.iter_mut().filter(|one| one.volume.state != "offline")
        {
            let (key, now) = ((volume.number, *generation), history::counts(volume));
            let load = before.and_then(|before| {
                Some(traffic(
                    [(before.counts.get(&key)?, &now)],
                    (taken - before.taken).as_secs_f32(),
                ))
            });
            loads.extend(
                load.filter(|load| *load != Load::default())
                    .map(|load| (format!("volume/{}", volume.name), load)),
            );
            counts.insert(key, now);
            (volume.counters, volume.socket) = Default::default();
        }
        let time_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        Sample {
            number,
            taken,
            counts,
            rest: Live {
                version: number.to_string(),
                time_ms,
                status,
                conditions,
                loads,
                last_event: view.state.last_event(),
                ..Live::default()
            },
            vms: Table::next(before.map(|old| &old.vms), number, vms, |vm| &vm.name),
            volumes: Table::next(before.map(|old| &old.volumes), number, volumes, |one| {
                &one.volume.name
            }),
            tasks: Table::next(
                before.map(|old| &old.tasks),
                number,
                tasks::summaries(&view.state, &activity.tasks),
                |task| &task.id,
            ),
        }
    }

    fn after(&self, number: Option<u64>) -> Live {
        let (number, mut gone) = (
            number.filter(|number| self.number.wrapping_sub(*number) < BEHIND_MAX),
            Vec::new(),
        );
        Live {
            whole: number.is_none(),
            age_ms: self.taken.elapsed().as_millis() as u64,
            vms: self.vms.after(number, "vm", &mut gone),
            volumes: self.volumes.after(number, "volume", &mut gone),
            tasks: self.tasks.after(number, "task", &mut gone),
            gone,
            ..self.rest.clone()
        }
    }
}

/// The last sample of a node.
#[derive(Default)]
pub(super) struct Sampler {
    last: watch::Sender<Option<Arc<Sample>>>,
    turn: Arc<Mutex<()>>,
    is_hurried: AtomicBool,
}

impl Sampler {
    /// Makes the next pause the shortest, since a person waits to see a change.
    pub(super) fn hurry(&self) {
        self.is_hurried.store(true, Ordering::Relaxed);
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct After {
    after: Option<String>,
}

/// The status, the conditions, the load and the tasks, for a client that asks about once a second.
#[utoipa::path(get, path = "/v1/live", params(("after" = Option<String>, Query, description = "The `version` of the last answer.")),
    responses((status = 200, body = Live)))]
pub(super) async fn live(State(api): State<Api>, Query(After { after }): Query<After>) -> Reply<Live> {
    let (turn, mut samples) = (
        Arc::clone(&api.clients.sampler.turn).try_lock_owned(),
        api.clients.sampler.last.subscribe(),
    );
    let last = samples
        .borrow_and_update()
        .clone()
        .filter(|last| last.taken.elapsed() < last.pause() + OUTDATED);
    let is_hurried = api.clients.sampler.is_hurried.load(Ordering::Relaxed);
    if last
        .as_ref()
        .is_none_or(|last| last.taken.elapsed() >= if is_hurried { PAUSE.0 } else { last.pause() })
    {
        let patience = if last.is_some() { PATIENCE } else { OUTDATED };
        if let Ok(turn) = turn {
            api.clients.sampler.is_hurried.store(false, Ordering::Relaxed);
            tokio::spawn(async move {
                api.clients
                    .sampler
                    .last
                    .send_replace(Some(Arc::new(Sample::take(&api, last.as_deref()).await)));
                drop(turn);
            });
        }
        // The answer says how old it is.
        tokio::time::timeout(patience, samples.changed()).await.ok();
    }
    let sample = samples.borrow().clone().ok_or_else(|| unavailable(busy()))?;
    Ok(Json(sample.after(after.and_then(|text| text.parse().ok()))))
}
