//! Measures the load of this node every ten seconds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use unibody_client::live::Load;
use unibody_client::status::{NodeStatus, VolumeStatus};
use unibody_client::usage::{MachineUsage, VmUsage};

use super::Duties;
use crate::clock::now;
use crate::cluster::handle::{ClusterHandle, usage};
use crate::failure::name_of;
use crate::load_history::{COARSE, COUNTERS, Counts, FINE, Loads, Recorder, traffic};

/// Locks the recorder. The lock may be held during file I/O, so only threads that may block take it.
pub(crate) fn lock(recorder: &Mutex<Recorder>) -> MutexGuard<'_, Recorder> {
    recorder.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn counts(volume: &VolumeStatus) -> Counts {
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
    fn new(handle: &ClusterHandle, status: &NodeStatus) -> Self {
        Reading {
            at: Instant::now(),
            volumes: status
                .volumes
                .iter()
                .map(|volume| (volume.name.clone(), counts(volume)))
                .collect(),
            vms: usage::vms(handle, &status.vms),
            machine: MachineUsage::read(&handle.cores).unwrap_or_default(),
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
pub(crate) async fn record(handle: ClusterHandle, duties: Arc<Duties>) {
    let (mut last, mut unsaved) = (None::<Reading>, now() / COARSE.0);
    loop {
        tokio::time::sleep(Duration::from_secs(FINE.0 - now() % FINE.0)).await;
        let time = now() / FINE.0 * FINE.0;
        let Some(status) = handle.own_status().await else {
            continue;
        };
        let ended = Some(std::mem::replace(&mut unsaved, time / COARSE.0)).filter(|step| *step != unsaved);
        let is_tight = ended.is_some() && handle.cluster.is_short_of_space();
        let (handle, duties, before) = (handle.clone(), Arc::clone(&duties), last.take());
        let step = tokio::task::spawn_blocking(move || {
            let reading = Reading::new(&handle, &status);
            let loads = before
                .map(|before| reading.since(&before, &name_of(&handle.cluster.view().state, handle.me)))
                .unwrap_or_default();
            let mut recorder = lock(&duties.history);
            recorder.record(time.saturating_sub(FINE.0), &loads);
            duties.loads.send_replace(loads);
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
