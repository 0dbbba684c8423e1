//! The demo of a cluster. A client uses one volume, a VM another.
//! First a node is killed that only has copies, then the node of the VM. Both return.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use unibody_client::api::{ClusterStatus, NewVolume, VmDefinition, VmSummary};
use unibody_client::{Serving, Target};
use unibody_jobs::load::Load;
use unibody_vmm_adapter::{RuntimeRoot, find, guest};

use super::nodes::{Cluster, NODES, disk, home, name};
use super::{Story, check_disk, guest_says, wait, why_no_vms};
use crate::flags::node::runtime;

/// The volume of the client, and that of the VM.
const DATA: &str = "data";
const ROOT: &str = "root";
/// The VM.
const VM: &str = "web1";

impl Cluster {
    /// Creates a volume with two copies and attaches it to a node. Returns its socket.
    pub(super) fn volume(&self, name: &str, size: u64, node: usize) -> Result<PathBuf> {
        let near = Some(self::name(node));
        let new = NewVolume {
            near,
            ..NewVolume::new(name, size, 2)
        };
        Target::from(&self.client).create_volume(&new, &Serving::default())?;
        Ok(self.client.attach(name, new.near)?.socket)
    }

    /// Waits until all nodes answer and all replicas are in sync. Returns how many seconds that took.
    fn heal(&self) -> Result<f64> {
        let (took, ()) = wait("redundancy is back", || {
            let status = self.client.status()?;
            let nodes = status.nodes.iter().all(|node| node.alive);
            let volumes = status.volumes.iter().all(|volume| volume.volume.is_healed());
            Ok((nodes && volumes).then_some(()))
        })?;
        Ok(took)
    }

    fn vm(&self) -> Result<VmSummary> {
        let vms = self.client.status()?.vms;
        vms.into_iter().find(|vm| vm.name == VM).context("the VM is gone")
    }

    /// The node on which the VM runs, if it does.
    fn vm_runs(&self) -> Result<Option<String>> {
        let vm = self.vm()?;
        Ok(vm.node.filter(|_| vm.state == "running"))
    }

    /// Defines the VM and starts it. Returns the guest's result, or why there is no VM.
    fn start_vm(&self, node: usize) -> Result<Result<String, String>> {
        if let Some(why) = why_no_vms(&self.dir) {
            return Ok(Err(why));
        }
        let text = |path: PathBuf| toml::Value::String(path.display().to_string());
        let definition = format!(
            "name = '{VM}'\nmemory = '64M'\nserial_log = {}\n[boot]\nkernel = {}\ncmdline = 'live demo'\n[[volumes]]\nname = \
             '{ROOT}'\n",
            text(self.serial()),
            text(self.dir.join("guest")),
        );
        self.client
            .define_vm(VM, &VmDefinition::replacing(None, definition))?;
        self.client.start_vm(VM, Some(name(node)))?;
        wait("the VM runs", || self.vm_runs())?;
        guest_says(&self.serial()).map(Ok)
    }

    fn serial(&self) -> PathBuf {
        self.dir.join("serial")
    }

    /// Stops the VM. The guest may not support a shutdown, so it is killed too.
    fn stop_vm(&self) -> Result<()> {
        let node = self.vm()?.node.context("the VM is placed on no node")?;
        self.client.stop_vm(VM, 60)?;
        let root = RuntimeRoot::new(runtime(&self.dir.join(node)));
        wait("the VM is stopped", || {
            if let Some(vmm) = find(&root, VM)? {
                vmm.kill(VM)?;
            }
            Ok((self.vm()?.state == "stopped").then_some(()))
        })?;
        Ok(())
    }
}

/// The state of a volume.
fn state_of(status: &ClusterStatus, name: &str) -> Result<String> {
    let volume = status.volumes.iter().find(|volume| volume.volume.name == name);
    Ok(volume.context("the volume is gone")?.volume.state.clone())
}

pub(super) fn play(dir: &Path, cores: &[usize], story: &Story) -> Result<()> {
    let mut cluster = Cluster::found(dir, NODES, cores, &[])?;
    story.say(format_args!(
        "three nodes form a cluster, each with its own process, port, directory and disk of 2 GiB, in {}",
        dir.display()
    ));
    let socket = cluster.volume(DATA, 512 << 20, 0)?;
    cluster.volume(ROOT, 64 << 20, 1)?;
    story.say("two volumes are striped over the nodes, with two copies of all data: `data` is attached to n1, `root` to n2");
    let vm = match cluster.start_vm(1)? {
        Ok(said) => {
            story.say(format_args!(
                "VM {VM} runs on n2 with volume `root`: its guest {said}"
            ));
            true
        }
        Err(why) => {
            story.say(format_args!("no VM: {why}"));
            false
        }
    };
    let load = Load::start(&socket, super::load())?;
    std::thread::sleep(Duration::from_secs(2));
    story.say(format_args!(
        "a client writes random blocks to `data` and checks them: {} requests so far",
        load.so_far()
    ));

    let before = load.so_far();
    cluster.kill(2)?;
    story.say("n3 is killed (SIGKILL) under load");
    let (took, ()) = wait("the volume is served without the node", || {
        let degraded = state_of(&cluster.client.status()?, DATA)? == "degraded";
        Ok((degraded && load.so_far() > before + 1000).then_some(()))
    })?;
    let runs = match vm && cluster.vm_runs()?.is_some() {
        true => "; the VM still runs",
        false => "",
    };
    story.say(format_args!(
        "`data` is degraded, and serves the client again after {took:.1} s: {} requests{runs}",
        load.so_far()
    ));
    cluster.restart(2)?;
    let took = cluster.heal()?;
    story.say(format_args!(
        "n3 has returned, and got the data that it missed in {took:.1} s, under load"
    ));

    // The next result has to be that of the restarted guest.
    std::fs::remove_file(cluster.serial()).ok();
    cluster.kill(1)?;
    story.say(if vm {
        "n2, the VM's node, is killed (SIGKILL)"
    } else {
        "n2 is killed (SIGKILL)"
    });
    if vm {
        let (took, node) = wait("the VM runs on another node", || {
            let node = cluster.vm_runs()?.filter(|node| *node != "n2");
            Ok(node.filter(|_| guest::verdict(&cluster.serial()).is_some()))
        })?;
        let said = guest_says(&cluster.serial())?;
        ensure!(
            said.starts_with("verified"),
            "the guest has not found its data: it {said}"
        );
        story.say(format_args!(
            "the VM runs on {node} after {took:.1} s, of which 7 s make sure that it runs nowhere else: its guest {said}"
        ));
    }
    cluster.restart(1)?;
    let took = cluster.heal()?;
    story.say(format_args!(
        "n2 has returned, and got the data that it missed in {took:.1} s, under load"
    ));
    if vm {
        let left_behind = RuntimeRoot::new(runtime(&home(dir, 1)));
        wait("the old process of the VM has ended", || {
            Ok(find(&left_behind, VM)?.is_none().then_some(()))
        })?;
        story.say("n2 has ended the old process of the VM");
    }

    let mut written = load.finish()?;
    let checked = written.verify(&socket)?;
    story.say(format_args!(
        "the client has seen no error; its longest request took {:.0} ms; {checked} blocks verified",
        written.longest_ms()
    ));
    if vm {
        cluster.stop_vm()?;
    }
    cluster.heal()?;
    story.say("all copies are in sync");
    cluster.stop()?;
    for node in 0..NODES {
        check_disk(&disk(dir, node))?;
    }
    story.say("the nodes ended cleanly; all disks pass an offline check");
    Ok(())
}
