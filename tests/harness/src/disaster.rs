//! The loss of nodes' directories in a [`Cluster`], its rescue, and a second site.

use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::cluster::{Cluster, TIMEOUT};
use crate::process::Owned;

impl Cluster {
    /// Exports the recovery key to a file, whose path it returns.
    pub fn export_key(&self) -> String {
        let (mut export, file) = (self.command(1, &["cluster", "recovery-key"]), self.str("key"));
        let status = export.stdout(std::fs::File::create(file).unwrap()).status();
        assert!(status.unwrap().success());
        self.str("key")
    }

    /// Kills nodes and their VMs, and moves their directories to `NAME.lost`.
    pub fn lose(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|&node| self.kill(node));
        for &node in nodes {
            for name in self.runtime(node).names().unwrap_or_default() {
                self.kill_vmm(node, &name);
            }
            let lost = self.home(node) + ".lost";
            std::fs::remove_dir_all(&lost).ok();
            std::fs::rename(self.home(node), lost).unwrap();
        }
    }

    /// The rescue of a node from its first disk.
    pub fn rescue_command(&self, node: usize, flags: &[&str]) -> Command {
        let mut command = self.command(
            node,
            &[
                "cluster",
                "rescue",
                "--json",
                "--dir",
                &self.home(node),
                "--disk",
                &self.disk(node),
            ],
        );
        command.args(flags);
        command
    }

    /// Runs the rescue on these nodes, each with its flags. Returns the report of the first.
    pub fn rescue(&self, nodes: &[(usize, &[&str])]) -> Value {
        let report = |node: usize| self.str(&format!("n{node}.report"));
        let begin = |&(node, flags): &(usize, &[&str])| {
            Owned::server(
                self.rescue_command(node, flags)
                    .stdout(std::fs::File::create(report(node)).unwrap())
                    .stderr(Stdio::inherit()),
            )
        };
        for mut process in Vec::from_iter(nodes.iter().map(begin)) {
            assert!(process.wait(TIMEOUT).expect("the rescue should end").success());
        }
        serde_json::from_slice(&std::fs::read(report(nodes[0].0)).unwrap()).unwrap()
    }

    /// Rescues three nodes, with the consent of the first.
    pub fn rescue_all(&self, key: &str) -> Value {
        self.rescue(&[
            (1, &["--key", key, "--yes"]),
            (2, &["--key", key]),
            (3, &["--key", key]),
        ])
    }

    /// Connects both clusters to the new repository `repository`.
    pub fn share_repository(&self, other: &Cluster) {
        let (repository, password) = (self.str("repository"), self.str("password"));
        std::fs::write(&password, "secret").unwrap();
        for site in [self, other] {
            site.run(
                1,
                &[
                    "backup",
                    "connect",
                    "--repository",
                    &repository,
                    "--password-file",
                    &password,
                ],
            );
        }
    }

    /// Applies the newest backup to a standby. Returns the bytes that were fetched, read and written, also by an automatic round.
    pub fn sync_standby(&self, name: &str) -> [u64; 3] {
        let backup = self.json(1, &["standby", "sync", name])["backup"]["id"].clone();
        let tasks = self.json(1, &["task", "list"]);
        let results = crate::each(&tasks).filter(|task| task["subject"] == name && task["state"] == "done");
        let results = results.map(|task| self.json(1, &["task", "follow", task["id"].as_str().unwrap()]));
        let rounds = Vec::from_iter(results.filter(|result| result["backup"]["id"] == backup));
        ["fetched", "read", "written"].map(|key| rounds.iter().filter_map(|round| round[key].as_u64()).sum())
    }

    /// Starts nodes together, and waits until their shutdown or rescue has ended.
    pub fn come_back(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|&node| self.launch(node));
        for &node in nodes {
            crate::wait_within(TIMEOUT, "the cluster resumes", || {
                self.try_status(node)
                    .filter(|status| status["confirmed"] == true && status["shutdown"].is_null())
            });
        }
    }
}

/// Corrupts each copy of a block of 4 KiB in the file of a disk that is not encrypted. Returns how many there were.
pub fn rot(disk: &str, block: &[u8]) -> usize {
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(disk)
        .unwrap();
    let (mut bytes, mut copies) = (vec![0; 1 << 20], 0);
    for start in (0..file.metadata().unwrap().len()).step_by(bytes.len()) {
        let len = file.read_at(&mut bytes, start).unwrap();
        for (at, _) in (start..)
            .step_by(block.len())
            .zip(bytes[..len].chunks(block.len()))
            .filter(|(_, there)| *there == block)
        {
            file.write_all_at(&[!block[0], !block[1]], at).unwrap();
            copies += 1;
        }
    }
    file.sync_all().unwrap();
    copies
}
