//! Does the same with each of several VMs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use unibody_client::Target;
use unibody_client::api::VmReboot;
use unibody_client::snapshots::Kind;
use unibody_client::tasks::{EachVm, VmDeletion, VmVerb};
use unibody_client::vm_control::WAIT_SECONDS;

use crate::backup::{Access, MakeBackup};
use crate::caller::Caller;
use crate::vm::delete;

/// How long the task waits for the next VM to start or stop, and the pause between two looks.
const PATIENCE: Duration = Duration::from_secs(WAIT_SECONDS);
const PAUSE: Duration = Duration::from_secs(1);

fn one(all: &EachVm, name: &str, target: &Target, caller: &Caller) -> Result<()> {
    let client = target.cluster()?;
    match all.verb {
        VmVerb::Start => client.start_vm(name, None),
        VmVerb::Stop => client.stop_vm(name, None),
        VmVerb::Reboot => client.reboot_vm(name, VmReboot::default()),
        VmVerb::Snapshot => target.take_snapshot(
            Kind::Vm,
            name,
            all.snapshot.as_ref().context("`snapshot` is missing")?,
            None,
        ),
        VmVerb::Schedule => {
            target.schedule_snapshots(Kind::Vm, name, all.schedule.context("`schedule` is missing")?)
        }
        VmVerb::Backup => {
            let repository = Access {
                location: all.repository.clone(),
                ..Access::default()
            };
            MakeBackup {
                repository,
                name: name.into(),
                volume: false,
                full: false,
                claim: false,
            }
            .run(target, caller)
            .map(drop)
        }
        VmVerb::Delete => delete::run(
            &VmDeletion {
                name: name.into(),
                volumes: all.volumes,
                snapshots: all.volumes,
            },
            target,
        )
        .map(drop),
    }
}

/// Waits until the VMs run or are stopped, since the task is not done before. Returns the others, each with its state.
fn late<'a>(
    all: &EachVm,
    names: Vec<&'a String>,
    target: &Target,
    caller: &Caller,
) -> Result<Vec<(&'a str, String)>> {
    let goal = match all.verb {
        VmVerb::Start => "running",
        VmVerb::Stop => "stopped",
        _ => return Ok(Vec::new()),
    };
    let (mut left, mut end) = (BTreeSet::from_iter(names), Instant::now() + PATIENCE);
    loop {
        let (vms, before) = (target.cluster()?.status()?.vms, left.len());
        let vms = Vec::from_iter(
            vms.into_iter()
                .filter(|vm| vm.state != goal && left.contains(&vm.name)),
        );
        let late = Vec::from_iter(vms.into_iter().filter_map(|vm| {
            let why = format!(
                "it is {}{}",
                vm.state,
                vm.error.map(|why| format!("; {why}")).unwrap_or_default()
            );
            Some((*left.get(&vm.name)?, why))
        }));
        left = late.iter().map(|(name, _)| *name).collect();
        if left.len() < before {
            end = Instant::now() + PATIENCE;
        }
        if late.is_empty() || Instant::now() > end {
            return Ok(late.into_iter().map(|(name, why)| (&**name, why)).collect());
        }
        caller.check()?;
        std::thread::sleep(PAUSE);
    }
}

pub(super) fn run(all: &EachVm, target: &Target, caller: &Caller) -> Result<()> {
    let mut failed = BTreeMap::new();
    for (done, name) in (0..).zip(&all.vms) {
        caller
            .check()
            .with_context(|| format!("{name} and the VMs after it are unchanged"))?;
        caller.progress(name, done, all.vms.len() as u64);
        failed.extend(
            one(all, name, target, caller)
                .err()
                .map(|error| (&**name, format!("{name}: {error:#}"))),
        );
    }
    let asked = all.vms.iter().filter(|name| !failed.contains_key(name.as_str()));
    for (name, why) in late(all, asked.collect(), target, caller)? {
        failed.insert(name, format!("{name}: {why}"));
    }
    let (names, reasons): (Vec<_>, Vec<_>) = failed.into_iter().unzip();
    ensure!(
        names.is_empty(),
        "{} of {} have failed ({}). {}",
        names.len(),
        all.vms.len(),
        names.join(", "),
        reasons.join(". ")
    );
    Ok(())
}
