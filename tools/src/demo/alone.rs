//! A node by itself (`unibody serve`) with four disk files. Disks fail, return and are replaced under load, and the
//! node is killed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use unibody_client::Target;
use unibody_client::status::VolumeStatus;
use unibody_jobs::load::Load;
use unibody_vmm_adapter::{RuntimeRoot, VmSpec, Vmm, VmmKind, guest};

use super::process::Process;
use super::{Story, check_disk, guest_says, process, wait};

const DISKS: usize = 4;
const DISK_BYTES: u64 = 1 << 30;

/// The demo's node.
struct Node {
    process: Process,
    target: Target,
}

impl Node {
    fn start(dir: &Path, core: usize) -> Result<Self> {
        let text = |name: &str| dir.join(name).display().to_string();
        let mut arguments = vec!["serve".to_owned(), "--cores".to_owned(), core.to_string()];
        arguments.extend(["--state".to_owned(), text("state")]);
        for disk in 0..DISKS {
            arguments.extend(["--disk".to_owned(), disk_path(dir, disk).display().to_string()]);
        }
        for (name, size) in [("demo", "1G"), ("vm", "64M")] {
            let socket = text(&format!("{name}.sock"));
            arguments.extend([
                "--volume".to_owned(),
                format!("{name},size={size},copies=2,socket={socket}"),
            ]);
        }
        let mut process = Process::start(arguments.iter().map(String::as_str), &dir.join("node.log"))?;
        process.ready()?;
        Ok(Node {
            process,
            target: Target::Alone(dir.join("state/control.sock")),
        })
    }

    /// Waits until all replicas are in sync. Returns how many seconds that took.
    fn heal(&self) -> Result<f64> {
        let (took, ()) = wait("redundancy is back", || {
            let volumes = self.target.volumes()?;
            Ok(volumes.iter().all(VolumeStatus::is_healed).then_some(()))
        })?;
        Ok(took)
    }

    fn stop(self) -> Result<()> {
        self.process.terminate()?;
        self.process.ended()
    }
}

fn disk_path(dir: &Path, disk: usize) -> PathBuf {
    dir.join(format!("disk{disk}.img"))
}

/// The VMMs of this machine, which boot a tiny guest with the volume `vm`.
struct Vms {
    there: Vec<Box<dyn Vmm>>,
    /// Why the others cannot be used.
    missing: Vec<String>,
    dir: PathBuf,
    runs: usize,
}

/// The VM's name, and the volume's.
const VM: &str = "vm";

impl Vms {
    fn find(dir: &Path) -> Self {
        let mut vms = Vms {
            there: Vec::new(),
            missing: Vec::new(),
            dir: dir.to_path_buf(),
            runs: 0,
        };
        let root = RuntimeRoot::new(dir.join("run"));
        process::own_vms(root.path());
        for vmm in VmmKind::ALL.map(|kind| kind.adapter(root.clone())) {
            match vmm.probe() {
                Ok(_) => vms.there.push(vmm),
                Err(error) => vms.missing.push(error.to_string()),
            }
        }
        vms
    }

    /// Boots the guest, each time under the next VMM, to write to the volume or to verify the written data. Returns the
    /// guest's result, or why there is no VM.
    fn run(&mut self, work: &str) -> Result<String> {
        if guest::KERNEL.is_empty() {
            return Ok("no VM: the demo's guest was not built, because gcc or ld was missing".into());
        }
        let Some(vmm) = self.there.get(self.runs % self.there.len().max(1)) else {
            return Ok(format!("no VM: {}", self.missing.join("; ")));
        };
        self.runs += 1;
        let log = self.dir.join(format!("{work}.serial"));
        let show = |name: &str| toml::Value::String(self.dir.join(name).display().to_string());
        let spec = VmSpec::parse(&format!(
            "name = '{VM}'\nmemory = '64M'\nserial_log = {}\n[boot]\nkernel = {}\ncmdline = '{work} demo'\n[[volumes]]\n\
             name = 'root'\nsocket = {}\n",
            show(&format!("{work}.serial")),
            show("guest"),
            show("vm.sock"),
        ))?;
        vmm.start(&spec)?;
        let said = guest_says(&log)?;
        vmm.kill(VM)?;
        Ok(format!("a VM under {}: {said}", vmm.name()))
    }
}

pub(super) fn play(dir: &Path, core: usize, story: &Story) -> Result<()> {
    let say = |text: String| story.say(text);
    for disk in 0..DISKS {
        unibody_control::disks::format_disk(&disk_path(dir, disk), Some(DISK_BYTES), None, true)?;
    }
    say(format!("formatted {DISKS} disks of 1 GiB in {}", dir.display()));
    let socket = dir.join("demo.sock");
    let node = Node::start(dir, core)?;
    say("a node serves a volume of 1 GiB, with two copies of all data, striped over the four disks".into());

    let mut vms = Vms::find(dir);
    say(vms.run("write")?);

    let load = Load::start(&socket, super::load())?;
    std::thread::sleep(Duration::from_secs(2));
    say(format!(
        "a client writes random blocks and checks them: {} requests so far",
        load.so_far()
    ));

    let name = disk_path(dir, 1).display().to_string();
    node.target.fail_disk(None, &name, false)?;
    wait("the volume runs without the disk", || {
        let volume = node.target.volume("demo")?.context("the volume is gone")?;
        Ok((volume.state == "degraded").then_some(()))
    })?;
    std::thread::sleep(Duration::from_secs(1));
    say(format!(
        "disk 1 was taken out of service under load; the volume is degraded, and still serves the client: {} requests",
        load.so_far()
    ));

    node.target.return_disk(None, &name, false)?;
    let took = node.heal()?;
    say(format!(
        "disk 1 has returned, and got the data that it missed in {took:.2} s, under load"
    ));

    let name = disk_path(dir, 2).display().to_string();
    node.target.fail_disk(None, &name, false)?;
    let spare = dir.join("spare.img");
    unibody_control::disks::format_disk(&spare, Some(DISK_BYTES), None, true)?;
    node.target
        .replace_disk(&name, spare.display().to_string(), false)?;
    let took = node.heal()?;
    say(format!(
        "disk 2 has failed for good; an empty disk replaced it, and got all of its data in {took:.2} s"
    ));
    std::fs::rename(&spare, disk_path(dir, 2))?;

    let mut written = load.finish()?;
    let checked = written.verify(&socket)?;
    say(format!(
        "the client has seen no error; its longest request took {:.0} ms; {checked} blocks verified",
        written.longest_ms()
    ));

    node.process.kill()?;
    say("the node is killed (SIGKILL)".into());
    let node = Node::start(dir, core)?;
    let checked = written.verify(&socket)?;
    say(format!("the node was restarted: {checked} blocks verified"));
    say(vms.run("verify")?);
    node.heal()?;
    node.stop()?;
    for disk in 0..DISKS {
        check_disk(&disk_path(dir, disk))?;
    }
    say("the node ended cleanly; all disks pass an offline check".into());
    Ok(())
}
