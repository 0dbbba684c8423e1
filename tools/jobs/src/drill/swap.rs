//! The drill of a VMM swap. A small guest writes blocks under QEMU, and has to find them after each swap. The verified load runs
//! on the same volume before and after.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use unibody_client::Client;
use unibody_client::local_request::LocalRequest;
use unibody_vmm_adapter::guest;

use super::certificate::Outage;
use super::session::Session;

/// The guest ignores Cloud Hypervisor's power button, so there it is killed after this time, seconds.
const SHUTDOWN: u64 = 1;

/// Refuses the drill if the node cannot run one of the VMMs.
pub(super) fn check(client: &Client, node: &str, via: &str) -> Result<()> {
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
    let (dir, name) = (session.prepare_guest()?, session.name.clone());
    // The node may still run a version without the built-in guest.
    let (kernel, serial) = (dir.path().join("guest"), dir.path().join("serial"));
    std::fs::write(&kernel, guest::KERNEL)?;
    let text = |path: &Path| toml::Value::String(path.display().to_string());
    let definition = format!(
        "name = '{name}'\nmemory = '64M'\nvmm = 'qemu'\nserial_log = {}\n[boot]\nkernel = {}\ncmdline = 'live {name}'\n\
         [[volumes]]\nname = '{name}'\n",
        text(&serial),
        text(&kernel),
    );
    session.client.define_new_vm(&name, definition)?;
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
    session.conclude_guest(SHUTDOWN)
}
