//! Does the same with each of several VMs.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use unibody_client::Target;
use unibody_client::snapshots::Kind;
use unibody_client::tasks::{EachVm, VmDeletion, VmVerb};

use crate::backup::{Access, MakeBackup};
use crate::caller::Caller;
use crate::vm::delete;

/// Seconds that each guest has to shut down.
const GUEST_SECONDS: u64 = 60;

fn one(all: &EachVm, name: &str, target: &Target, caller: &Caller) -> Result<()> {
    let client = target.cluster()?;
    match all.verb {
        VmVerb::Start => client.start_vm(name, None),
        VmVerb::Stop => client.stop_vm(name, GUEST_SECONDS),
        VmVerb::Reboot => client.reboot_vm(name, GUEST_SECONDS),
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
