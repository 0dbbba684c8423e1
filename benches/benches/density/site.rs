//! A cluster with many tiny guests, and how figures are printed.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use unibody_client::Client;
use unibody_client::Serving;
use unibody_client::api::NewVolume;
use unibody_harness::figures::range;
use unibody_harness::{Cluster, Plan, retry};
use unibody_vmm_adapter::guest::{BUILT_IN, verdict};

/// Time for each step.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(900);
/// Requests to the API at once.
const AT_ONCE: usize = 16;

/// The size of the measurement.
pub(crate) struct Bench {
    /// Only show that the benchmark works.
    pub(crate) quick: bool,
    pub(crate) vms: Option<usize>,
    pub(crate) runs: usize,
}

impl Bench {
    pub(crate) fn size<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }
}

pub(crate) fn row(what: &str, figure: impl std::fmt::Display) {
    println!("| {what} | {figure} |");
}

/// Prints the median and the range of several runs.
pub(crate) fn spread(what: &str, mut values: Vec<f64>) {
    row(what, range(&mut values, 2));
}

/// Waits until a condition holds. It is checked rarely, to leave the processors to the nodes.
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let outcome = retry(TIMEOUT, Duration::from_millis(200), || {
        holds().then_some(()).ok_or(())
    });
    outcome.unwrap_or_else(|()| panic!("waited {TIMEOUT:?} until {what}"));
}

/// Does `work` for each number below `count`, on so many threads.
pub(crate) fn side_by_side(threads: usize, count: usize, work: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                numbers.take_while(|number| *number < count).for_each(&work);
            });
        }
    });
}

pub(crate) fn name(number: usize) -> String {
    format!("v{number}")
}

/// Nodes whose reactors share core 0. VM `vN` has the mirrored volume `vN`.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) api: Client,
}

impl Site {
    pub(crate) fn start(nodes: usize) -> Self {
        let plan = Plan::with(&["--cores", "0", "--memory", "1T"]);
        let mut cluster = Plan { disk: "1T", ..plan }.start(nodes.min(3), 3);
        (4..=nodes).for_each(|node| cluster.join(node, true));
        cluster.run(1, &["cluster", "set", "--balance", "off"]);
        let api = Client::new(&cluster.address(1), &cluster.token(&["--for-api"]));
        Site { cluster, api }
    }

    pub(crate) fn create_volumes(&self, count: usize) {
        side_by_side(AT_ONCE, count, |number| {
            let mut volume = NewVolume::new(&name(number), 64 << 20, 2);
            volume.stripe_width = Some(1);
            let target = unibody_client::Target::Cluster(self.api.clone());
            target.create_volume(&volume, &Serving::default()).unwrap();
        });
    }

    /// Defines a VM whose guest has this mode.
    pub(crate) fn define(&self, name: &str, mode: &str, memory: &str) {
        let text = format!(
            "name = '{name}'\nmemory = '{memory}'\nvmm = 'qemu'\n[boot]\nkernel = '{BUILT_IN}'\ncmdline = '{mode} {name}'\n\
             [[volumes]]\nname = '{name}'\n"
        );
        self.api.define_new_vm(name, text).unwrap();
    }

    /// Creates VMs with their volumes.
    pub(crate) fn create_vms(&self, count: usize, mode: &str) {
        self.create_volumes(count);
        side_by_side(AT_ONCE, count, |number| self.define(&name(number), mode, "16M"));
    }

    /// Starts VMs on a node, or wherever they fit, and waits until each guest has checked its disk.
    pub(crate) fn start_vms(&self, count: usize, node: Option<usize>) {
        side_by_side(AT_ONCE, count, |number| {
            self.api
                .start_vm(&name(number), node.map(|node| format!("n{node}")))
                .unwrap();
        });
        self.await_guests(count, &[1, 2, 3]);
    }

    pub(crate) fn log(&self, node: usize, number: usize) -> PathBuf {
        self.cluster.runtime(node).serial_log(&name(number))
    }

    /// Waits until each guest has checked its disk on one of these nodes.
    pub(crate) fn await_guests(&self, count: usize, nodes: &[usize]) {
        let mut left = Vec::from_iter(0..count);
        until("all guests have checked their disks", || {
            let has_checked = |number: &usize| {
                nodes
                    .iter()
                    .any(|node| verdict(&self.log(*node, *number)).map(Result::unwrap).is_some())
            };
            while left.pop_if(|number| has_checked(number)).is_some() {}
            left.is_empty()
        });
    }

    /// Kills VMs for good, and removes what their guests have said.
    pub(crate) fn kill_vms(&self, count: usize, nodes: &[usize]) {
        side_by_side(AT_ONCE, count, |number| {
            self.api.stop_vm(&name(number), 0).unwrap()
        });
        until("all VMs have stopped", || {
            self.api.status().unwrap().vms.iter().all(|vm| vm.node.is_none())
        });
        for (node, number) in nodes
            .iter()
            .flat_map(|node| (0..count).map(move |number| (*node, number)))
        {
            std::fs::remove_file(self.log(node, number)).ok();
        }
    }
}
