//! `unibody drill rescue` and `unibody drill site`. They destroy clusters, so they start their own, and use the commands of an operator.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use unibody_client::Target;
use unibody_client::local_request::Fault;
use unibody_vmm_adapter::guest;

use super::nodes::{Cluster, NODES, disk, home, log, name};
use super::process::Process;
use super::sequence::{self, BYTES, Load};
use super::{all_cores, wait, why_no_vms};
use crate::flags::node::client_of;
use crate::output::{self, Out};

const VOLUMES: [&str; 2] = ["left", "right"];

/// What is lost.
#[derive(Clone, Copy, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Disaster {
    /// Power, and the directories of all nodes.
    Rescue,
    /// A whole cluster.
    Site,
}

struct Certificate {
    began: Instant,
    /// Each check, whether it passes, and what was found.
    checks: Vec<(&'static str, bool, String)>,
}

impl Certificate {
    fn step(&self, what: &str) {
        eprintln!(
            "{}",
            unibody_jobs::Event::step_line(self.began.elapsed().as_secs_f64(), what)
        );
    }

    /// Checks that two volumes have at least so many writes. Returns how many they have.
    fn check(
        &mut self,
        what: &'static str,
        sockets: &[PathBuf],
        flushed: u64,
        needs_instant: bool,
    ) -> Result<u64> {
        let found =
            sequence::read(sockets).inspect_err(|why| self.checks.push((what, false, format!("{why:#}"))))?;
        let instant = match (needs_instant, found.is_one_instant) {
            (false, _) => "",
            (true, true) => ", and both disks are of one instant",
            (true, false) => ", but the disks are NOT of one instant",
        };
        let text = format!(
            "{flushed} writes were flushed; the first {} are there{instant}",
            found.writes
        );
        self.checks.push((
            what,
            found.writes >= flushed && (found.is_one_instant || !needs_instant),
            text,
        ));
        Ok(found.writes)
    }
}

impl Cluster {
    /// Runs a command on the first node.
    fn command(&self, line: &str, paths: &[&Path]) -> Result<Value> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(line.split(' '))
            .args(paths)
            .args(["--json", "--node-dir"])
            .arg(home(&self.dir, 0));
        let output = command
            .env("RESTIC_PASSWORD", "drill")
            .env_remove("RESTIC_PASSWORD_FILE")
            .output()?;
        ensure!(
            output.status.success(),
            "`unibody {line}` has failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    /// Runs a command that starts a VM. Without a VMM, it waits only for the task.
    fn start(&self, line: &str) -> Result<Value> {
        if why_no_vms(&self.dir).is_none() {
            return self.command(line, &[]);
        }
        let task = self.command(&format!("{line} --detach"), &[])?;
        self.command(
            &format!("task follow {}", task["id"].as_str().unwrap_or_default()),
            &[],
        )
    }

    fn sockets(&self, prefix: &str) -> Result<Vec<PathBuf>> {
        VOLUMES
            .iter()
            .map(|name| Target::from(&self.client).local_socket(&format!("{prefix}{name}")))
            .collect()
    }

    /// Defines the VM `web`. Its guest uses only its first disk, and the load stands in for it on the others.
    fn define_vm(&self) -> Result<()> {
        let mut text = format!(
            "name = 'web'\nmemory = '64M'\n[boot]\nkernel = '{}'\ncmdline = 'live web'\n",
            guest::BUILT_IN
        );
        for name in ["web"].iter().chain(&VOLUMES) {
            self.command(&format!("volume create {name} --size {BYTES} --copies 2"), &[])?;
            Target::from(&self.client).local_socket(name)?;
            text += &format!("[[volumes]]\nname = '{name}'\n");
        }
        self.client.define_new_vm("web", text)
    }

    /// Stops a VM, and returns the sockets of the load's disks.
    fn take_disks(&self, vm: &str, prefix: &str) -> Result<Vec<PathBuf>> {
        self.client.stop_vm(vm, 0)?;
        wait("the VM stops", || {
            Ok((self.client.vm(vm)?.summary.state == "stopped").then_some(()))
        })?;
        self.sockets(prefix)
    }

    fn destroy(&mut self, load: &Load) -> Result<()> {
        let killed = (0..NODES).try_for_each(|node| self.kill(node));
        load.is_abandoned.store(true, Ordering::SeqCst);
        killed
    }

    fn come_back(&mut self) -> Result<()> {
        (0..NODES).try_for_each(|node| self.restart(node))?;
        self.client = client_of(&home(&self.dir, 0))?;
        wait("all volumes are healthy", || {
            let status = self.client.status()?;
            Ok(
                (status.shutdown.is_none() && status.volumes.iter().all(|one| one.volume.state == "healthy"))
                    .then_some(()),
            )
        })
        .map(drop)
    }
}

fn rescue(dir: &Path, certificate: &mut Certificate) -> Result<()> {
    let (mut cluster, key) = (
        Cluster::found(dir, NODES, &all_cores(), &["--faults"])?,
        dir.join("key"),
    );
    let text = |path: PathBuf| path.display().to_string();
    std::fs::write(&key, cluster.command("cluster recovery-key", &[])?.to_string())?;
    cluster.define_vm()?;
    for node in 0..NODES {
        Target::from(&cluster.client).set_fault(Some(&name(node)), &text(disk(dir, node)), Fault::Cached)?;
    }
    certificate.step("three nodes run, and a load writes to two disks of a VM");
    let (cloned, flushed) = Load::during(&cluster.sockets("")?, 0, |load| {
        let before = load.flushed();
        cluster.command("vm clone web copy", &[])?;
        cluster.destroy(load).map(|()| before)
    })?;
    (0..NODES).try_for_each(|node| std::fs::remove_dir_all(home(dir, node)))?;
    certificate.step("the VM was cloned. Then all nodes have lost their power and their directories");
    let begin = |node| {
        let [key, home, disk] = [key.clone(), home(dir, node), disk(dir, node)].map(text);
        Process::start(
            [
                "cluster", "rescue", "--yes", "--key", &key, "--dir", &home, "--disk", &disk,
            ],
            &log(dir, node),
        )
    };
    let mut rescues: Vec<_> = (0..NODES).map(begin).collect::<Result<_>>()?;
    wait("the rescue", || {
        Ok((0..NODES)
            .all(|node| home(dir, node).join("node.json").exists())
            .then_some(()))
    })?;
    rescues.drain(..).try_for_each(Process::ended)?;
    certificate.step("`unibody cluster rescue` has run on each");
    cluster.come_back()?;
    certificate.step("the cluster has resumed, and all volumes are healthy");
    certificate.check("volumes", &cluster.sockets("")?, flushed, false)?;
    certificate.check("clone", &cluster.sockets("copy.")?, cloned, true)?;
    let vms = cluster.client.status()?.vms.len();
    certificate
        .checks
        .push(("VMs", vms == 2, format!("{vms} of 2 are defined")));
    Ok(())
}

fn site(dir: &Path, certificate: &mut Certificate) -> Result<()> {
    let found = |name: &str, count| {
        std::fs::create_dir(dir.join(name))?;
        Cluster::found(&dir.join(name), count, &all_cores(), &[])
    };
    let (mut first, second, repository) = (found("a", NODES)?, found("b", 1)?, dir.join("backups"));
    first.define_vm()?;
    certificate.step("two sites run, and a load writes to two disks of a VM at the first");
    let (saved, flushed) = Load::during(&first.sockets("")?, 0, |load| {
        first.command("backup create web --repository", &[&repository])?;
        second.command("standby follow web --copies 1 --repository", &[&repository])?;
        let before = load.flushed();
        first.command("backup create web", &[])?;
        second.command("standby sync web", &[])?;
        second.start("standby test web")?;
        first.destroy(load).map(|()| before)
    })?;
    certificate.step("the second site has followed two backups, and started a test. Then the first was lost");
    certificate.check("test", &second.take_disks("web-test", "web-test.")?, saved, true)?;
    second.start("standby fail-over web --force")?;
    let sockets = second.take_disks("web", "")?;
    let kept = certificate.check("failover", &sockets, saved, true)?;
    certificate.step(&format!(
        "the VM has failed over, without the {} writes after its last backup",
        flushed.saturating_sub(kept)
    ));
    first.come_back()?;
    // The numbers go on far beyond those of the first site, so that none of its lost writes can pass for a new one.
    let (_, flushed) = Load::during(&sockets, 2 * flushed, |_| {
        second.command("backup create web", &[])?;
        first.command("standby follow web --replace", &[])
    })?;
    second.command("standby hand-over web", &[])?;
    first.start("standby fail-over web")?;
    certificate.step("the first site has returned, followed the second, and taken the VM back");
    certificate
        .check("failback", &first.take_disks("web", "")?, flushed, true)
        .map(drop)
}

/// Runs a drill in a directory, and prints its certificate.
pub(crate) fn run(disaster: Disaster, dir: &Path, out: Out) -> Result<ExitCode> {
    let mut certificate = Certificate {
        began: Instant::now(),
        checks: Vec::new(),
    };
    let ended = match disaster {
        Disaster::Rescue => rescue(dir, &mut certificate),
        Disaster::Site => site(dir, &mut certificate),
    };
    let mut checks = certificate.checks;
    checks.extend(ended.err().map(|why| ("completed", false, format!("{why:#}"))));
    let (passed, word) = (checks.iter().all(|(_, passed, _)| *passed), |passed| {
        if passed { "pass" } else { "FAIL" }
    });
    let rows = checks
        .iter()
        .map(|(name, passed, text)| vec![(*name).into(), word(*passed).into(), text.clone()]);
    let text = format!(
        "\n{}\n\nVerdict: {}",
        output::list(&["CHECK", "RESULT", "FOUND"], rows, ""),
        word(passed)
    );
    let checks = Vec::from_iter(
        checks
            .iter()
            .map(|(name, passed, text)| json!({ "name": name, "passed": passed, "text": text })),
    );
    out.done(
        &text,
        &json!({ "kind": disaster, "passed": passed, "checks": checks }),
    )?;
    Ok(ExitCode::from(u8::from(!passed)))
}
