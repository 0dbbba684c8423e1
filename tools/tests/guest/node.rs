//! A node with disk files, as a child process.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use unibody_client::socket::{Request, call};
use unibody_client::status::NodeStatus;
use unibody_harness::{retry, run};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A node. It is killed when this is dropped.
pub(crate) struct Node {
    process: unibody_harness::Node,
    dir: PathBuf,
    disks: usize,
}

impl Node {
    /// Formats `disks` disk files in `dir`.
    pub(crate) fn format(dir: &Path, disks: usize, bytes: u64) -> Result<()> {
        for disk in 0..disks {
            unibody_control::disks::format_disk(&disk_path(dir, disk), Some(bytes), None, true)?;
        }
        Ok(())
    }

    /// Copies the files of a stopped node from `dir` to `to`, without the disk `lost`. `disks` is the number of its disks.
    pub(crate) fn copy_without(lost: usize, dir: &Path, disks: usize, to: &Path) -> Result<()> {
        std::fs::create_dir(to)?;
        let kept = (0..disks).filter(|disk| *disk != lost);
        let kept = kept.map(|disk| disk_path(dir, disk));
        let mut copy = Command::new("cp");
        copy.args(["-r", "--sparse=always"]).arg(dir.join("state"));
        run(copy.args(kept).arg(to))?;
        Ok(())
    }

    /// Starts a node on the first `disks` disks of `dir`, serving volume `v` as `dir/v.sock`.
    pub(crate) fn start(dir: &Path, disks: usize, volume: &str) -> Result<Self> {
        let mut flags = vec![
            format!("--state={}", dir.join("state").display()),
            format!("--volume=v,{volume},socket={}", dir.join("v.sock").display()),
        ];
        flags.extend((0..disks).map(|disk| format!("--disk={}", disk_path(dir, disk).display())));
        let process = unibody_harness::Node::start(&flags.iter().map(String::as_str).collect::<Vec<_>>());
        let dir = dir.to_path_buf();
        Ok(Node { process, dir, disks })
    }

    /// The volume's socket.
    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("v.sock")
    }

    /// Name of a disk of this node.
    pub(crate) fn disk(&self, disk: usize) -> String {
        disk_path(&self.dir, disk).display().to_string()
    }

    /// Sends a request to the node.
    pub(crate) fn ask(&self, request: &Request) -> Result<serde_json::Value> {
        Ok(call(&self.dir.join("state/control.sock"), request)?)
    }

    /// The node's status.
    pub(crate) fn status(&self) -> Result<NodeStatus> {
        Ok(serde_json::from_value(self.ask(&Request::Status)?)?)
    }

    /// Waits until `condition` is true for the node's status. `name` describes it in the error after a timeout.
    pub(crate) fn wait(&self, name: &str, condition: impl Fn(&NodeStatus) -> bool) -> Result<()> {
        let look = || match self.status() {
            Ok(status) if !condition(&status) => Err(anyhow!("{name}: not within {TIMEOUT:?}: {status:?}")),
            outcome => Ok(outcome.map(drop)),
        };
        retry(TIMEOUT, Duration::from_millis(100), look)?
    }

    /// Waits until every replica is in sync and nothing is left to compare.
    pub(crate) fn heal(&self) -> Result<()> {
        self.wait("full redundancy", |status| {
            status
                .volumes
                .iter()
                .all(|v| v.state == "healthy" && v.regions_to_heal == 0 && v.in_sync == v.replicas)
        })
    }

    /// Takes a disk out.
    pub(crate) fn fail(&self, disk: usize) -> Result<()> {
        let (disk, force) = (self.disk(disk), false);
        self.ask(&Request::DiskFail { disk, force }).map(drop)
    }

    /// Returns a disk, and waits for full redundancy.
    pub(crate) fn put_back(&self, disk: usize) -> Result<()> {
        let (disk, older) = (self.disk(disk), false);
        self.ask(&Request::DiskReturn { disk, older })?;
        self.heal()
    }

    /// Kills the node.
    pub(crate) fn kill(self) {
        self.process.kill();
    }

    /// Ends the node with SIGTERM, and checks every disk offline.
    pub(crate) fn finish(self) -> Result<()> {
        let code = self.process.terminate();
        ensure!(code == Some(0), "the node ended with {code:?}");
        for disk in 0..self.disks {
            let report = unibody_control::disks::check_disk(&disk_path(&self.dir, disk), &mut |_, _| {})?;
            let first = report.findings.first().map(ToString::to_string);
            ensure!(
                report.findings_total == 0 && report.in_doubt == 0 && report.closed,
                "disk {disk}: {first:?}, {report:?}"
            );
        }
        Ok(())
    }
}

fn disk_path(dir: &Path, disk: usize) -> PathBuf {
    dir.join(format!("disk{disk}.img"))
}
