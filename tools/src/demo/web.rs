//! The demo of the web console: a cluster with a few VMs, some load, a repository for backups and an admin.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use unibody_client::Target;
use unibody_client::access::{Acceptance, NewUser};
use unibody_client::snapshots::Kind;
use unibody_jobs::Caller;
use unibody_jobs::backup::{Access, MakeBackup};
use unibody_jobs::load::Load;
use unibody_jobs::load::work::Work;
use unibody_state::{Role, Secret};
use unibody_vmm_adapter::guest;

use super::nodes::{Cluster, NODES, home, name};
use super::{Story, wait, why_no_vms};

const VMS: [&str; NODES] = ["web", "db", "mail"];
const USER: &str = "demo";
/// Each node gets a second, sparse disk and this much memory, so that a real image fits.
const DISK_BYTES: u64 = 16 << 30;
const MEMORY_BYTES: u64 = 4 << 30;
/// The requests a second on the volume `data`, so that the charts show something.
const RATE: u64 = 100;

fn random_password() -> Result<String> {
    let mut bytes = [0; 8];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(format!("{:016x}", u64::from_le_bytes(bytes)))
}

/// Runs until a signal ends the process.
pub(super) fn play(dir: &Path, cores: &[usize], story: &Story) -> Result<()> {
    ensure!(
        !unibody_web::FILES.is_empty(),
        "the program was built without its web console: install npm (`apt install npm`), and run this again"
    );
    let cluster = Cluster::found(dir, NODES, cores, &[])?;
    let (client, target, no_vms) = (&cluster.client, Target::from(&cluster.client), why_no_vms(dir));
    for node in 0..NODES {
        let disk = dir.join(format!("large{}.img", node + 1));
        unibody_control::disks::format_disk(&disk, Some(DISK_BYTES), None, true)?;
        target.add_disk(Some(&name(node)), disk.display().to_string())?;
        client.set_memory(&name(node), Some(MEMORY_BYTES))?;
    }
    story.say(format_args!(
        "three nodes form a cluster, each with two disks, in {}",
        dir.display()
    ));
    for (node, vm) in VMS.into_iter().enumerate() {
        cluster.volume(vm, 1 << 30, node)?;
        let boot = format!(
            "boot = {{ kernel = '{}', cmdline = 'live {vm}' }}",
            guest::BUILT_IN
        );
        client.define_new_vm(
            vm,
            format!(
                "name = '{vm}'\nmemory = '64M'\ndisplay = true\n{boot}\nvolumes = [{{ name = '{vm}' }}]\n"
            ),
        )?;
        if no_vms.is_none() {
            client.start_vm(vm, Some(name(node)))?;
        }
    }
    wait("the VMs run", || {
        Ok((no_vms.is_some() || client.status()?.vms.iter().all(|vm| vm.state == "running")).then_some(()))
    })?;
    story.say(no_vms.map_or("three small VMs run".into(), |why| format!("no VM: {why}")));

    let password = random_password()?;
    target.take_snapshot(Kind::Vm, VMS[0], "first-boot", None)?;
    let repository = Access {
        location: Some(dir.join("backups").display().to_string()),
        password: Some(password.clone()),
        ..Access::default()
    };
    MakeBackup {
        repository,
        name: VMS[0].into(),
        volume: false,
        full: false,
        claim: false,
    }
    .run(&target, &Caller::default())?;
    let _load = Load::start(
        &cluster.volume("data", 512 << 20, 0)?,
        Work {
            rate: Some(RATE),
            ..super::load()
        },
    )?;

    let invitation = client
        .add_user(&NewUser {
            name: USER.into(),
            role: Role::Admin,
        })?
        .invitation;
    let session = client.accept_invitation(&Acceptance {
        invitation,
        password: Secret(password.clone()),
    })?;
    let (_, port) = client
        .connection()
        .1
        .rsplit_once(':')
        .context("an address has a port")?;
    crate::output::tell(format_args!(
        "\nOpen this link on this machine. It logs you in as `{USER}`, whose password is {password}:\n\n    \
         http://localhost:{port}/#/session/{}\n\nCommands reach the cluster with --node-dir {}. Ctrl-C ends it.",
        session.token.0,
        home(dir, 0).display()
    ));
    loop {
        std::thread::park();
    }
}
