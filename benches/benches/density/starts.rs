//! How long many VMs take to start, and to run again after the loss of their node, beside a script that starts the same VMMs.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use unibody_client::usage::MachineUsage;
use unibody_harness::figures::ratio;
use unibody_harness::{Owned, Place, retry};
use unibody_vmm_adapter::guest::{KERNEL, verdict};

use crate::site::{Bench, Site, TIMEOUT, name, row, side_by_side, spread, until};

/// What a tiny guest, its emulating VMM and its volume take at most, and what is left to the machine, bytes.
const MEMORY: (u64, u64) = (23 << 20, 2 << 30);
/// VMMs that the script starts at once, for each core.
const SCRIPT_PER_CORE: usize = 4;
/// The seconds after which the leader takes VMs from a silent node: its lease, and the margin.
const LEASE: f64 = 7.0;

fn available() -> u64 {
    MachineUsage::read(&[]).unwrap().memory_available
}

/// The command line of the VMM of `v0`, without what needs a node: the hold at the start, and the descriptors of log and memory.
fn command_line(site: &Site) -> Vec<String> {
    let (node, process) = (1..=3)
        .find_map(|node| Some((node, site.cluster.vmm(node, "v0")?)))
        .unwrap();
    let read = |file| fs::read_to_string(format!("/proc/{}/{file}", process.pid)).unwrap();
    let status = read("status");
    let cores = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"))
        .unwrap();
    let home = site.cluster.home(node);
    let line = read("cmdline")
        .replace("/dev/fdset/0", "tty.log")
        .replace(&format!("{home}/vms/v0"), ".")
        .replace(&format!("{home}/volumes/v0.sock"), "v0.vol");
    let mut words = Vec::from_iter(
        ["taskset", "-c", cores.trim()]
            .into_iter()
            .chain(line.split_terminator('\0'))
            .map(String::from),
    );
    words.retain(|word| !["-S", "--preconfig", "-add-fd"].contains(&&**word) && !word.starts_with("fd="));
    // A node passes this by QMP.
    words.extend(["-append", "live v0"].map(String::from));
    for word in &mut words {
        if let Some((memory, _)) = word.split_once(",mem-path=") {
            *word = memory.replace("memory-backend-file", "memory-backend-memfd");
        }
    }
    words
}

/// The seconds in which a script starts such VMMs on the same cores, until each guest has checked its disk. The volumes are served already.
fn by_script(site: &Site, line: &[String], count: usize) -> f64 {
    let mut sockets = Vec::new();
    until("all volumes are served", || {
        let volumes = site.api.status().unwrap().volumes.into_iter();
        sockets = volumes
            .filter_map(|one| Some((one.volume.name, one.volume.socket?)))
            .collect();
        sockets.len() == count
    });
    let (place, vmms, begun) = (Place::new(), Mutex::new(Vec::new()), Instant::now());
    let threads = SCRIPT_PER_CORE * std::thread::available_parallelism().unwrap().get();
    side_by_side(threads, count, |number| {
        let (name, socket) = &sockets[number];
        let dir = place.path(name);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("guest"), KERNEL).unwrap();
        symlink(socket, dir.join("v0.vol")).unwrap();
        let mut command = Command::new(&line[0]);
        command.args(
            line[1..]
                .iter()
                .map(|word| word.replace("live v0", &format!("live {name}"))),
        );
        let errors = fs::File::create(dir.join("errors")).unwrap();
        let mut vmm = Owned::new(command.current_dir(&dir).stderr(errors).spawn().unwrap());
        let checked = || {
            let errors = || fs::read_to_string(dir.join("errors")).unwrap();
            assert!(vmm.is_alive(), "the script's VMM has ended: {}", errors());
            verdict(&Path::join(&dir, "tty.log")).ok_or("the guest has said nothing")
        };
        retry(TIMEOUT, Duration::from_millis(50), checked)
            .unwrap()
            .unwrap();
        vmms.lock().unwrap().push(vmm);
    });
    begun.elapsed().as_secs_f64()
}

pub(crate) fn start(bench: &Bench) {
    let site = Site::start(3);
    let fit = (available().saturating_sub(MEMORY.1) / MEMORY.0).min(1000) as usize;
    let count = bench.vms.unwrap_or(bench.size(fit, 3));
    site.create_vms(count, "live");
    let (mut ours, mut script, mut memory) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..bench.runs {
        let (before, begun) = (available(), Instant::now());
        site.start_vms(count, None);
        ours.push(begun.elapsed().as_secs_f64());
        memory.push(before.saturating_sub(available()) as f64 / count as f64 / f64::from(1 << 20));
        until("the status shows all VMs", || {
            site.api
                .status()
                .unwrap()
                .vms
                .iter()
                .all(|vm| vm.state == "running")
        });
        let line = command_line(&site);
        site.kill_vms(count, &[1, 2, 3]);
        script.push(by_script(&site, &line, count));
    }
    row("running VMs on three nodes", count);
    spread("memory for each, MiB", memory);
    row("starting them, by the script's time", ratio(&ours, &script));
    spread("starting them, s", ours);
    spread("the script, s", script);
}

pub(crate) fn failover(bench: &Bench) {
    let (mut site, count) = (Site::start(3), bench.size(100, 2));
    site.create_vms(count, "live");
    let (mut ours, mut script) = (Vec::new(), Vec::new());
    for _ in 0..bench.runs {
        let victim = if site.cluster.leader(1) == Some(3) { 2 } else { 3 };
        site.start_vms(count, Some(victim));
        site.cluster.wait_whole(1);
        let (line, begun) = (command_line(&site), Instant::now());
        site.cluster.kill(victim);
        side_by_side(8, count, |number| {
            _ = site.cluster.kill_vmm(victim, &name(number))
        });
        site.await_guests(count, &[1, 5 - victim]);
        ours.push(begun.elapsed().as_secs_f64());
        site.cluster.restart(victim);
        site.kill_vms(count, &[1, 2, 3]);
        site.cluster.wait_whole(1);
        script.push(by_script(&site, &line, count));
    }
    let after_lease = Vec::from_iter(ours.iter().map(|seconds| seconds - LEASE));
    spread(&format!("{count} VMs of a lost node run again, s"), ours);
    row(
        "that less the lease, by the script's time",
        ratio(&after_lease, &script),
    );
}
