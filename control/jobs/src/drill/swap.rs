//! The drill of a VMM swap. A small guest writes blocks under QEMU, and has to find them after each swap. The verified load runs
//! on the same volume before and after.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use unibody_client::Client;
use unibody_client::local_request::LocalRequest;
use unibody_vmm_adapter::guest;

use super::certificate::Outage;
use super::session::Session;
use crate::load::work::Pattern;

/// The guest ignores Cloud Hypervisor's power button, so there it is killed after this time, seconds.
const SHUTDOWN: u64 = 1;

/// Refuses the drill if its guest is missing, or if the node cannot run one of the VMMs.
pub(super) fn check(client: &Client, node: &str, via: &str) -> Result<()> {
    ensure!(
        !guest::KERNEL.is_empty(),
        "the drill's guest was not built, because gcc or ld was missing: install them, and build the program again"
    );
    let vmms = client.command(Some(node), &LocalRequest::Vmms)?;
    for vmm in vmms.as_array().into_iter().flatten() {
        if let Some(why) = vmm["error"]
            .as_str()
            .filter(|_| vmm["vmm"] == via || vmm["vmm"] == "qemu")
        {
            bail!("the drill was not begun: on node {node}, {why}");
        }
    }
    Ok(())
}

/// Waits for the result of a guest that has just been started.
fn guest_says(session: &mut Session, serial: &Path) -> Result<String> {
    session.wait("the guest's start", |_| Ok(guest::verdict(serial).is_some()))?;
    let said = guest::verdict(serial).context("the guest's log is gone")?;
    said.map_err(|said| {
        let broken = session
            .certificate
            .broken
            .insert(format!("the guest reports: {said}"));
        anyhow!(broken.clone())
    })
}

pub(super) fn run(session: &mut Session, via: &str) -> Result<()> {
    let (socket, name) = (session.socket.clone(), session.name.clone());
    let size = session.plan.new.size;
    // The node may have a temporary directory of its own, so the files go where it serves the volume.
    let dir = tempfile::Builder::new()
        .prefix(&name)
        .tempdir_in(socket.parent().context("the socket has no directory")?)?;
    let (kernel, serial) = (dir.path().join("guest"), dir.path().join("serial"));
    std::fs::write(&kernel, guest::KERNEL)?;
    session.sweep(Pattern::Write)?;
    session.hash("before", 1)?;
    session.measure("before")?;

    let text = |path: &Path| toml::Value::String(path.display().to_string());
    let definition = format!(
        "name = '{name}'\nmemory = '64M'\nvmm = 'qemu'\nserial_log = {}\n[boot]\nkernel = {}\ncmdline = 'live {name}'\n\
         [[volumes]]\nname = '{name}'\n",
        text(&serial),
        text(&kernel),
    );
    session.client.define_new_vm(&name, definition)?;
    (0..guest::BLOCKS).for_each(|n| session.ledger().forget(n * size / guest::BLOCKS));
    session.client.start_vm(&name, Some(session.plan.here.clone()))?;
    let said = guest_says(session, &serial)?;
    session.mark(format!("the VM runs under qemu: its guest {said}"));
    for (from, to) in [("qemu", via), (via, "qemu")] {
        // The next result has to be that of the next guest.
        std::fs::remove_file(&serial)?;
        let began = session.now();
        if from == to {
            session.client.reboot_vm(&name, SHUTDOWN)?;
        } else {
            session.client.swap_vm(&name, to.into(), SHUTDOWN)?;
        }
        let stopped = session.now();
        let said = guest_says(session, &serial)?;
        let runs = session.mark(format!("the VM runs under {to}: its guest {said}"));
        session.certificate.outages.push(Outage {
            from: from.into(),
            to: to.into(),
            stopped_s: stopped - began,
            started_s: runs - stopped,
            has_found_its_data: said.starts_with("verified"),
        });
    }
    session.client.stop_vm(&name, SHUTDOWN)?;
    session.wait("the VM's stop", |session| {
        Ok(session
            .client
            .status()?
            .vms
            .iter()
            .any(|vm| vm.name == name && vm.state == "stopped"))
    })?;
    session.attach()?;
    session.conclude()
}
