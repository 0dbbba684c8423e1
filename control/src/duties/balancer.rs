//! On the leader: measures the load of all nodes each minute, and carries out what `planner::load` and `planner::homes` want.
//! Only the leader keeps the measurements, so a new one waits for some minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use unibody_client::usage::{NodeUsage, Usage};
use unibody_state::planner::homes::Stays;
use unibody_state::planner::load::{Balancer, MINUTES, Minute, NodeLoad, Plan};
use unibody_state::{Balancing, Command, EventKind, MigrationCommand, MoveCause, MoveOrder, State};

use crate::clock::now;
use crate::cluster::Reports;
use crate::cluster::handle::ask::Reported;
use crate::cluster::handle::{ClusterHandle, usage};
use crate::cluster::leader::fit::Question;
use crate::failure::name_of;

const MINUTE: Duration = Duration::from_secs(60);
/// Shortest time between two events about a trouble for which nothing moves.
const ADVICE_INTERVAL: Duration = Duration::from_secs(3600);
/// A volume that reads so many bytes a second is brought home even if other replicas have to make room.
const BUSY: u64 = 1_000_000;
/// Most volumes that get a new home in a minute.
const HOMES_MAX: usize = 256;

/// The last measurements.
pub(crate) type Minutes = tokio::sync::watch::Sender<Vec<Minute>>;

/// What a node has done between two readings. `None` if it was restarted in between, or does not say.
fn between(old: &NodeUsage, new: &NodeUsage) -> Option<NodeLoad> {
    let (before, machine) = (old.machine.as_ref()?, new.machine.as_ref()?);
    let time_us = new
        .clock_us
        .checked_sub(old.clock_us)
        .filter(|us| u128::from(*us) > MINUTE.as_micros() / 2)?;
    let rate = |old: u64, new: u64| new.saturating_sub(old) * 1000 / time_us;
    let vms = new.vms.iter().filter_map(|(name, vm)| {
        let old = old.vms.get(name)?;
        Some((
            name.clone(),
            (rate(old.cpu_us, vm.cpu_us), rate(old.waited_us, vm.waited_us)),
        ))
    });
    Some(NodeLoad {
        cores: machine.cores * 1000,
        busy: (machine.cores * 1000).saturating_sub(rate(before.idle_us, machine.idle_us)),
        stalled: rate(before.stalled_us, machine.stalled_us) / 10,
        memory: machine.memory,
        memory_used: machine.memory.saturating_sub(machine.memory_available),
        vms: vms.collect(),
    })
}

fn minute(state: &State, old: &Usage, new: &Usage) -> Minute {
    let load = |name| between(old.nodes.get(name)?, new.nodes.get(name)?);
    state
        .servers()
        .filter_map(|(id, node)| Some((*id, load(&node.name)?)))
        .collect()
}

/// The busy volumes of VMs that run at home.
fn followers(state: &State, old: &Usage, new: &Usage) -> BTreeSet<String> {
    let mut volumes = BTreeSet::new();
    for vm in state.vms.values().filter(|_| state.balancing != Balancing::Off) {
        let Some(node) = vm.node.map(|node| name_of(state, node)) else {
            continue;
        };
        let read = |usage: &Usage, volume: &str| {
            usage
                .nodes
                .get(&node)?
                .volumes
                .get(volume)?
                .get("bytes_read")
                .copied()
        };
        let is_read = |volume: &&String| {
            read(old, volume)
                .zip(read(new, volume))
                .is_some_and(|(old, new)| new > old + BUSY * MINUTE.as_secs())
        };
        let is_home = |name: &&String| {
            state
                .volumes
                .get(*name)
                .is_some_and(|volume| volume.home == vm.node)
        };
        volumes.extend(vm.spec.volumes.iter().filter(is_home).filter(is_read).cloned());
    }
    volumes
}

/// Whether a move of a VM is sure to fail. The attempt would keep two nodes from other moves for a while.
fn lacks_migration(reported: &Reported, name: &str) -> bool {
    let mut guests = reported.values().filter_map(|status| status.guests.get(name));
    guests.any(|guest| guest.lacks_migration)
}

/// The next plan. The nodes are asked only about the VMs that it would move.
pub(crate) async fn plan(
    handle: &ClusterHandle,
    minutes: &Minutes,
    state: &Arc<State>,
) -> Result<Plan, String> {
    let (mut lacks, mut asked) = (BTreeMap::new(), BTreeSet::new());
    loop {
        let (theirs, minutes, known) = (Arc::clone(state), minutes.borrow().clone(), lacks.clone());
        let planned = tokio::task::spawn_blocking(move || {
            Balancer {
                state: &theirs,
                minutes: &minutes,
                now: now(),
                lacks: &known,
            }
            .plan()
        });
        let plan = planned.await.map_err(|error| error.to_string())??;
        let Some(name) = plan
            .choice
            .as_ref()
            .map(|choice| &choice.vm)
            .filter(|name| asked.insert((*name).clone()))
        else {
            return Ok(plan);
        };
        let (vm, nodes) = (&state.vms[name], state.servers().map(|(node, _)| *node).collect());
        let reported = handle.disk_reports(state).await;
        if lacks_migration(&reported, name) {
            let why = "its VMM can not live-migrate it";
            lacks.extend(
                state
                    .nodes
                    .keys()
                    .map(|&node| ((name.clone(), node), why.to_owned())),
            );
            continue;
        }
        let survey = handle
            .survey(
                state,
                Question {
                    vms: [(name.clone(), Arc::clone(vm))].into(),
                    nodes,
                },
            )
            .await;
        for &node in &survey.question.nodes {
            lacks.extend(
                survey
                    .missing(name, vm, node)
                    .pop()
                    .map(|why| ((name.clone(), node), why)),
            );
        }
    }
}

/// Begins the move of a plan, or says in an event why there is none.
async fn act(handle: &ClusterHandle, state: &State, plan: Plan, advised: &mut Option<Instant>) {
    let record = |subject: &str, text| handle.cluster.record(EventKind::Balance, subject, text);
    match (plan.choice, plan.troubles.first()) {
        (Some(choice), _) if state.balancing == Balancing::On => {
            let (name, order) = (
                choice.vm.clone(),
                MoveOrder::new(choice.to, MoveCause::Balance, now()),
            );
            let begin = MigrationCommand::Begin {
                number: state.vms[&name].next_epoch(),
                name,
                order,
            };
            // Otherwise the next minute plans again.
            if handle.propose(Command::Migration(begin)).await.is_ok() {
                record(&choice.vm, choice.text);
            }
        }
        (_, None) => return,
        _ if advised.is_some_and(|at| at.elapsed() < ADVICE_INTERVAL) => return,
        (Some(choice), _) => record(&choice.vm, format!("advice: {}", choice.text)),
        (None, Some(trouble)) => record(
            "",
            format!("{trouble}. No VM can migrate: `unibody cluster balance` says why"),
        ),
    }
    *advised = Some(Instant::now());
}

/// Runs for as long as the node does.
pub(crate) async fn run(handle: ClusterHandle, minutes: Minutes, reports: Arc<Reports>) {
    let (mut last, mut advised, mut stays) = (Usage::default(), None, Stays::default());
    loop {
        tokio::time::sleep(MINUTE).await;
        let state = Arc::clone(&handle.cluster.view().state);
        let has_work = state.nodes.len() > 1 && !state.vms.is_empty();
        let is_active = has_work && state.shutdown.is_none() && handle.cluster.is_leader();
        let new = if is_active {
            usage::read(&handle, true).await
        } else {
            Usage::default()
        };
        let (state, old) = (
            Arc::clone(&handle.cluster.view().state),
            std::mem::replace(&mut last, new),
        );
        minutes.send_modify(|minutes| {
            minutes.push(minute(&state, &old, &last));
            minutes.drain(..minutes.len().saturating_sub(MINUTES));
        });
        reports.set_followers(followers(&state, &old, &last));
        if !is_active || state.balancing == Balancing::Off {
            stays = Stays::default();
            continue;
        }
        for command in stays.pass(&state, 1).into_iter().take(HOMES_MAX) {
            if handle.propose(command).await.is_err() {
                // The next minute tries again.
                break;
            }
        }
        if let Ok(plan) = plan(&handle, &minutes, &state).await {
            act(&handle, &state, plan, &mut advised).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_client::usage::{MachineUsage, VmUsage};

    use super::*;

    #[test]
    fn two_readings_give_thousandths_of_cores_unless_the_node_was_restarted() {
        let reading = |seconds: u64| {
            let us = seconds * 1_000_000;
            NodeUsage {
                clock_us: us,
                vms: [(
                    "a".into(),
                    VmUsage {
                        cpu_us: 2 * us,
                        waited_us: us / 2,
                        ..VmUsage::default()
                    },
                )]
                .into(),
                machine: Some(MachineUsage {
                    cores: 4,
                    idle_us: us,
                    stalled_us: us / 10,
                    memory: 8,
                    memory_available: 3,
                }),
                ..NodeUsage::default()
            }
        };
        let load = NodeLoad {
            cores: 4000,
            busy: 3000,
            stalled: 10,
            memory: 8,
            memory_used: 5,
            vms: [("a".into(), (2000, 500))].into(),
        };
        assert_eq!(between(&reading(100), &reading(160)), Some(load));
        assert_eq!(between(&reading(100), &reading(0)), None);
    }
}
