//! Moves of the VMs of a [`Cluster`], guests that show whether they have noticed, and the fault points of nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use serde_json::Value;
use unibody_vmm_adapter::{Accel, VmmKind, guest};

use crate::cluster::Cluster;
use crate::wait::wait_within;

const TIMEOUT: Duration = Duration::from_secs(240);
/// No test depends on the length of a pause.
const PATIENT: &str = "--pause-max=240000";

/// A step at which a node with `--faults` waits until this is dropped.
pub struct FaultPoint(PathBuf);

impl FaultPoint {
    /// Waits until the node is there.
    pub fn wait(&self) {
        wait_within(TIMEOUT, &format!("{} exists", self.0.display()), || {
            self.0.exists().then_some(())
        });
    }
}

impl Drop for FaultPoint {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}

/// Whether a serial log may show `printed` as `logged`. QEMU logs a byte again if the console's socket was full.
fn may_show(printed: &str, logged: &str) -> bool {
    let mut runs = logged.as_bytes().chunk_by(u8::eq);
    let mut wanted = printed.as_bytes().chunk_by(u8::eq);
    wanted.all(|wanted| runs.next().is_some_and(|run| run.starts_with(wanted))) && runs.next().is_none()
}

/// The numbers of the rounds in a serial log. Each must follow the last one, or be the first of a boot.
fn rounds(log: &str) -> Result<Vec<u32>, String> {
    let mut all: Vec<u32> = Vec::new();
    for line in log.rsplit_once('\n').unwrap_or_default().0.lines() {
        if let [.., word, number] = Vec::from_iter(line.split_whitespace())[..]
            && may_show("round", word)
        {
            let next = all.last().map_or(1, |last| last + 1);
            let fits = |round: &u32| may_show(&format!("{round:x}"), number.trim_start_matches('0'));
            all.push(
                [next, 1]
                    .into_iter()
                    .find(fits)
                    .ok_or_else(|| format!("{line:?} is not round {next:x}"))?,
            );
        }
    }
    Ok(all)
}

/// The file in which a VMM has the memory of its guest.
pub fn guest_memory(pid: u32) -> File {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let is_memory = |path: &PathBuf| {
        let target = fs::read_link(path).unwrap_or_default();
        ["/memfd:memory-backend", "/memfd:ch_ram"]
            .iter()
            .any(|name| target.to_string_lossy().starts_with(name))
    };
    File::options()
        .read(true)
        .write(true)
        .open(files.map(|file| file.unwrap().path()).find(is_memory).unwrap())
        .unwrap()
}

impl Cluster {
    /// Has a node stop when it next comes to a step of a move or of a restart in place.
    pub fn stop_at(&self, node: usize, step: &str) -> FaultPoint {
        let file = |verb| Path::new(&self.home(node)).join(format!("{verb}-at-{step}"));
        fs::write(file("stop"), "").unwrap();
        FaultPoint(file("stopped"))
    }

    /// Starts a VM whose guest writes, flushes and verifies its new volume in rounds.
    pub fn start_worker(&self, node: usize, name: &str, vmm: VmmKind) {
        self.start_worker_with(node, name, vmm, "32M");
    }

    /// The same with so much memory.
    pub fn start_worker_with(&self, node: usize, name: &str, vmm: VmmKind, memory: &str) {
        self.create_volume(name);
        let path = self.definition(name, memory);
        let text = fs::read_to_string(&path).unwrap().replace("'live ", "'work ");
        // A slow restart of its node must not become a failover.
        fs::write(&path, format!("ha = false\n{text}")).unwrap();
        self.run(1, &["vm", "define", &path, "--vmm", &vmm.to_string()]);
        self.start_vm(node, name).unwrap();
        self.boots_after_work(name);
    }

    /// Waits until a guest has done three more rounds. Returns how often it has booted. No round of a boot may be missing or
    /// come twice, as it would if two guests ran, or one went on from old memory.
    pub fn boots_after_work(&self, name: &str) -> usize {
        let serial = PathBuf::from(self.str(&format!("{name}.serial")));
        let rounds = || {
            let text = String::from_utf8_lossy(&fs::read(&serial).unwrap_or_default()).into_owned();
            assert!(!text.contains("GUEST FAIL"), "{:?}", guest::verdict(&serial));
            rounds(&text).unwrap()
        };
        let before = rounds().len();
        let all = wait_within(TIMEOUT, "the guest works", || {
            Some(rounds()).filter(|all| all.len() >= before + 3)
        });
        all.iter().filter(|round| **round == 1).count()
    }

    /// Moves a VM, and returns what the command says. It has to succeed.
    pub fn move_vm(&self, name: &str, to: usize) -> Value {
        self.json(to, &["vm", "migrate", name, &format!("--to=n{to}"), PATIENT])
    }

    /// Runs that command in the background, with more flags.
    pub fn begin_move(&self, name: &str, to: usize, flags: &[&str]) -> Child {
        self.begin(
            to,
            &[&["vm", "migrate", name, &format!("--to=n{to}"), PATIENT], flags].concat(),
        )
    }

    /// Begins a move of a worker that takes minutes. Zeros would not be sent, so it fills memory that the guest does not use.
    pub fn begin_slow_move(&self, name: &str, from: usize, to: usize) -> Child {
        self.memory(from, name)
            .write_all_at(&vec![0x5a; 12 << 20], 16 << 20)
            .unwrap();
        self.begin_move(name, to, &["--bandwidth=64K"])
    }

    /// The file with the memory of a VM on a node.
    fn memory(&self, node: usize, name: &str) -> File {
        guest_memory(self.vmm(node, name).unwrap().pid)
    }

    /// Moves a VM, and checks that both nodes have the same memory before the switch.
    pub fn move_and_compare(&self, name: &str, from: usize, to: usize) {
        let (source, point) = (self.memory(from, name), self.stop_at(from, "switch"));
        let mut moving = self.begin_move(name, to, &[]);
        wait_within(TIMEOUT, "the source is about to switch", || {
            assert!(
                moving.try_wait().unwrap().is_none(),
                "{}",
                self.run(to, &["events"])
            );
            point.0.exists().then_some(())
        });
        let target = self.memory(to, name);
        let page = |file: &File, at| {
            let mut page = [0; 4096];
            file.read_exact_at(&mut page, at).unwrap();
            page
        };
        let pages = (0..source.metadata().unwrap().len()).step_by(4096);
        let difference = |at: u64| {
            let (ours, theirs) =
                Some((page(&source, at), page(&target, at))).filter(|(ours, theirs)| ours != theirs)?;
            let differs = |i: &usize| ours[*i] != theirs[*i];
            Some(at + (0..4096).find(differs)? as u64..=at + (0..4096).rfind(differs)? as u64)
        };
        let different: Vec<_> = pages.filter_map(difference).collect();
        // KVM rewrites the guest's wall clock when it loads a processor. Linux has these 12 bytes at the start of a large page.
        let has_kvm = self.runtime(to).running(name).unwrap().unwrap().accel == Accel::Kvm;
        let is_clock = matches!(&different[..], [bytes] if has_kvm && bytes.end() % (2 << 20) < 12);
        assert!(
            different.is_empty() || is_clock,
            "the bytes at {different:x?} differ"
        );
        drop(point);
        assert!(moving.wait().unwrap().success(), "{}", self.run(to, &["events"]));
        assert!(self.vmm(from, name).is_none());
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_byte_may_come_twice_but_no_round() {
        assert_eq!(
            super::rounds("round 01\nrouund 22\nround 1\nround 7"),
            Ok(vec![1, 2, 1])
        );
        assert!(super::rounds("round 1\nround 2\nround 2\n").is_err());
        assert!(super::rounds("round 1\nround 3\n").is_err());
    }
}
