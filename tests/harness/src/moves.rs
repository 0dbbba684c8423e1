//! Moves of the VMs of a [`Cluster`], guests that show whether they have noticed, and the fault points of nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use serde_json::Value;
use unibody_vmm_adapter::{VmmKind, guest};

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

impl Cluster {
    /// Has a node stop when it next comes to a step of a move or of a restart in place.
    pub fn stop_at(&self, node: usize, step: &str) -> FaultPoint {
        let file = |verb| Path::new(&self.home(node)).join(format!("{verb}-at-{step}"));
        fs::write(file("stop"), "").unwrap();
        FaultPoint(file("stopped"))
    }

    /// Starts a VM whose guest writes, flushes and verifies its new volume in rounds.
    pub fn start_worker(&self, node: usize, name: &str, vmm: VmmKind) {
        self.create_volume(name);
        let path = self.definition(name, "32M");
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
            let lines = text.rsplit_once('\n').unwrap_or_default().0.lines();
            let numbers = lines.filter_map(|line| Some(line.rsplit_once("OK round ")?.1.trim()));
            numbers
                .map(|number| u32::from_str_radix(number, 16).unwrap())
                .collect::<Vec<_>>()
        };
        let before = rounds().len();
        let all = wait_within(TIMEOUT, "the guest works", || {
            Some(rounds()).filter(|all| all.len() >= before + 3)
        });
        assert_eq!(
            all.windows(2).find(|pair| pair[1] != pair[0] + 1 && pair[1] != 1),
            None
        );
        all.iter().filter(|round| **round == 1).count()
    }

    /// Moves a VM, and returns what the command says. It has to succeed.
    pub fn move_vm(&self, name: &str, to: usize) -> Value {
        self.json(to, &["vm", "move", name, &format!("--to=n{to}"), PATIENT])
    }

    /// Runs that command in the background, with more flags.
    pub fn begin_move(&self, name: &str, to: usize, flags: &[&str]) -> Child {
        self.begin(
            to,
            &[&["vm", "move", name, &format!("--to=n{to}"), PATIENT], flags].concat(),
        )
    }

    /// The file with the memory of a VM on a node.
    fn memory(&self, node: usize, name: &str) -> File {
        let files = fs::read_dir(format!("/proc/{}/fd", self.vmm(node, name).unwrap().pid)).unwrap();
        let is_memory = |path: &PathBuf| {
            let target = fs::read_link(path).unwrap_or_default();
            ["/memfd:memory-backend", "/memfd:ch_ram"]
                .iter()
                .any(|name| target.to_string_lossy().starts_with(name))
        };
        File::open(files.map(|file| file.unwrap().path()).find(is_memory).unwrap()).unwrap()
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
        let different: Vec<_> = pages
            .filter(|&at| page(&source, at) != page(&target, at))
            .collect();
        assert!(different.is_empty(), "the pages at {different:x?} differ");
        drop(point);
        assert!(moving.wait().unwrap().success(), "{}", self.run(to, &["events"]));
        assert!(self.vmm(from, name).is_none());
    }
}
