//! Checks the work that a user asks for, and describes it. What can be refused before an upload is refused here.

use unibody_client::guest_password;
use unibody_client::standby::StandbyAction;
use unibody_client::tasks::{BackingUp, BackupChoice, Restoring, Source, VmVerb, Work};
use unibody_client::text::size;
use unibody_state::{
    NAME_BYTES_MAX, NodeId, Refused, Role, SCHEDULED_BACKUP, STANDBY_TASK, Secret, State, TaskOrder, is_name,
    scratch_volume,
};

use crate::access::Identity;
use crate::api::{Api, vms};
use crate::clock::now;
use crate::cluster::handle::room;
use crate::duties::tasks::{choose_node, doomed};
use crate::failure::{Failure, bad_request, conflict, find_node};

/// The VMs that the title of a task names.
pub(super) const TITLE_VMS_MAX: usize = 3;

/// Longest work, bytes of JSON.
const WORK_BYTES_MAX: usize = 96 << 10;
/// Longest name and fingerprint of an uploaded file, bytes.
const LABEL_BYTES_MAX: usize = 1024;

/// The kind of some work, the beginning of its title, and its subject.
fn describe(work: &Work) -> (&'static str, &'static str, &str) {
    fn of(backup: &str) -> &str {
        backup.split('@').next().unwrap_or_default()
    }
    match work {
        Work::CreateVm(new) => ("create-vm", "Create VM", &new.name),
        Work::Import(new) if new.image => ("import", "Import image", &new.name),
        Work::Import(new) => ("import", "Import volume", &new.name),
        Work::ImportVm(new) => (
            "import-vm",
            "Import VM",
            new.choices.name.as_deref().unwrap_or_default(),
        ),
        Work::EachVm(each) => {
            let title = match each.verb {
                VmVerb::Start => "Start VMs",
                VmVerb::Stop => "Shut down VMs",
                VmVerb::Reboot => "Restart VMs",
                VmVerb::Snapshot => "Take snapshots of VMs",
                VmVerb::Schedule => "Schedule snapshots of VMs",
                VmVerb::Backup => "Back up VMs",
                VmVerb::Delete => "Delete VMs",
            };
            ("each-vm", title, "")
        }
        Work::CloneVm(clones) => ("clone-vm", "Clone VM", &clones.name),
        Work::DeleteVm(vm) => ("delete-vm", "Delete VM", &vm.name),
        Work::Backup(backup) if backup.claim => ("backup", "Claim and back up", &backup.name),
        Work::Backup(backup) => ("backup", "Back up", &backup.name),
        Work::ScheduledBackup(order) => (SCHEDULED_BACKUP, "Scheduled backup of", &order.job.name),
        Work::Restore(restore) => (
            "restore",
            "Restore",
            restore.name.as_deref().unwrap_or(of(&restore.backup)),
        ),
        Work::VerifyBackups(BackupChoice {
            backup: Some(backup), ..
        }) => ("verify-backups", "Verify backups of", of(backup)),
        Work::VerifyBackups(_) => ("verify-backups", "Verify all backups", ""),
        Work::ForgetBackup(BackupChoice {
            backup: Some(backup), ..
        }) => ("forget-backup", "Forget a backup of", of(backup)),
        Work::ForgetBackup(_) => ("forget-backup", "Free unused space of backups", ""),
        Work::ConnectRepository(_) => ("connect-repository", "Connect a backup repository", ""),
        Work::Standby(work) => {
            let title = match work.action {
                StandbyAction::Follow => "Follow the backups of",
                StandbyAction::Sync => "Update the standby",
                StandbyAction::Test => "Test the standby",
                StandbyAction::HandOver => "Hand over",
                StandbyAction::FailOver => "Fail over",
                StandbyAction::Remove => "Remove the standby",
            };
            (STANDBY_TASK, title, &work.name)
        }
        Work::Drill(drill) => ("drill", "Drill:", &drill.kind),
        Work::Bench(bench) => ("bench", "Benchmark on node", &bench.node),
        Work::AddDisk(disk) => ("add-disk", "Add a disk to node", &disk.node),
    }
}

/// Refuses a new VM or volume whose name is not valid or taken.
pub(super) fn check_names(state: &State, id: &str, work: &Work) -> Result<(), Refused> {
    if describe(work).2.split('.').next() == Some(&scratch_volume(id)) {
        return Err(Refused::Invalid(format!(
            "task {id} needs this name for its scratch volumes: use a random id"
        )));
    }
    let name = match work {
        Work::CreateVm(new) if state.vms.contains_key(&new.name) => {
            return Err(Refused::VmExists(new.name.clone()));
        }
        Work::CreateVm(new) => &new.name,
        Work::Import(new) => &new.name,
        _ => return Ok(()),
    };
    match name {
        _ if !is_name(name) => Err(Refused::Name(name.clone())),
        _ if state.volumes.contains_key(name) => Err(Refused::VolumeExists(name.clone())),
        _ => Ok(()),
    }
}

fn check_source(state: &State, source: &Source) -> Result<(), Failure> {
    match source {
        Source::Image(name) if !state.volumes.get(name).is_some_and(|volume| volume.past.image) => Err(
            conflict(format!("there is no image {name}: see `unibody image list`")),
        ),
        Source::Url(url) if !url.starts_with("http://") && !url.starts_with("https://") => {
            Err(bad_request("a URL begins with http:// or https://"))
        }
        Source::Upload(file) if file.file.len().max(file.fingerprint.len()) > LABEL_BYTES_MAX => {
            Err(bad_request(format!(
                "the name and the fingerprint of a file have at most {LABEL_BYTES_MAX} bytes"
            )))
        }
        Source::Upload(file) if file.size == 0 => Err(bad_request(format!("{} is empty", file.file))),
        _ => Ok(()),
    }
}

/// Refuses copies and codes that the cluster cannot have.
fn check_layout(state: &State, work: &Work) -> Result<(), Failure> {
    let (layout, mirror) = match work {
        _ if work.uploads().is_empty() => return Ok(()),
        Work::CreateVm(new) if !matches!(new.image, Some(Source::Image(_))) => (&new.layout, new.mirror),
        Work::Import(new) if new.image => (&Default::default(), new.mirror.or(Some(2))),
        Work::Import(new) => (&new.layout, new.mirror),
        Work::ImportVm(new) => (&new.choices.layout, new.choices.mirror),
        _ => return Ok(()),
    };
    let (layout, copies) = crate::volumes::layout::of_new(state, layout, mirror)?;
    let domains = unibody_state::planner::classes::domains(state, layout.class.as_deref());
    match copies as usize > domains {
        true => Err(conflict(format!(
            "{copies} copies need disks in {copies} failure domains, and there are {domains}: add a node, or use --copies {}",
            domains.max(1)
        ))),
        false => Ok(()),
    }
}

/// The order for some work, and its node.
pub(super) fn new(
    api: &Api,
    state: &State,
    who: &Identity,
    mut work: Work,
) -> Result<(TaskOrder, NodeId), Failure> {
    state.check_not_shut_down()?;
    let mut node = choose_node(api, state);
    check_layout(state, &work)?;
    match &mut work {
        Work::CreateVm(new) => {
            let (needs, definition) = api.host.check(&new.definition).map_err(bad_request)?;
            if needs.name != new.name {
                return Err(bad_request(format!(
                    "this is the definition of VM {}, not of VM {}",
                    needs.name, new.name
                )));
            }
            vms::check_rights(api, state, who, &needs, &definition)?;
            if let Some(Secret(password)) = &mut new.password {
                *password = guest_password::hash(password).map_err(|error| bad_request(error.to_string()))?;
            }
        }
        Work::Backup(BackingUp { repository, .. })
        | Work::Restore(Restoring { repository, .. })
        | Work::VerifyBackups(BackupChoice { repository, .. })
        | Work::ForgetBackup(BackupChoice { repository, .. }) => {
            repository
                .iter()
                .try_for_each(|location| state.backups.repository(location).map(drop))?;
        }
        Work::ImportVm(new) if who.role < Role::Admin => {
            new.choices.new_macs = true;
            // A download shows its description only when it is complete.
            (new.choices.networks.values())
                .filter(|name| state.networks.contains_key(*name))
                .try_for_each(|name| vms::check_open_to_operators(state, name))?;
        }
        Work::EachVm(each) => each.vms.iter().try_for_each(|name| state.vm(name).map(drop))?,
        Work::ScheduledBackup(_) => return Err(conflict("only schedules submit this task: use `backup`")),
        Work::Standby(work) => match work.action {
            _ if !is_name(&work.name) => return Err(Refused::Name(work.name.clone()).into()),
            StandbyAction::Follow => {}
            StandbyAction::HandOver => _ = state.vm(&work.name)?,
            _ => _ = state.standby(&work.name)?,
        },
        Work::Bench(bench) => {
            node = find_node(state, &bench.node)?;
            state.check_serves(node)?;
        }
        Work::AddDisk(disk) => {
            node = find_node(state, &disk.node)?;
            state.check_serves(node)?;
        }
        Work::Import(_)
        | Work::ImportVm(_)
        | Work::CloneVm(_)
        | Work::DeleteVm(_)
        | Work::ConnectRepository(_)
        | Work::Drill(_) => {}
    }
    work.sources()
        .into_iter()
        .try_for_each(|source| check_source(state, source))?;
    let (upload, disks) = (
        work.uploads()
            .iter()
            .fold(0u64, |sum, file| sum.saturating_add(file.size)),
        room::space(state).disks,
    );
    // Zeros take no space, so a raw file may be larger than the disks.
    if upload / 16 > disks {
        return Err(conflict(format!(
            "{} do not fit on disks of {}",
            size(upload),
            size(disks)
        )));
    }
    let text = serde_json::json!([work, doomed(state, &work)]).to_string();
    if text.len() > WORK_BYTES_MAX {
        return Err(bad_request(format!(
            "the work of a task has at most {} KiB",
            WORK_BYTES_MAX >> 10
        )));
    }
    let (kind, title, subject) = describe(&work);
    let names = names_in_title(&work).unwrap_or_else(|| subject.to_owned());
    let subject = subject[..subject.floor_char_boundary(NAME_BYTES_MAX)].replace(char::is_control, " ");
    let order = TaskOrder {
        work: Secret(text),
        kind: kind.into(),
        title: format!("{title} {names}").trim_end().into(),
        subject,
        user: who.user.clone(),
        role: who.role,
        time: now(),
        upload,
        // A second deletion could meet something else under the same name.
        repeats: !matches!(
            work,
            Work::Drill(_) | Work::Bench(_) | Work::AddDisk(_) | Work::ForgetBackup(_)
        ) && !matches!(&work, Work::EachVm(each) if matches!(each.verb, VmVerb::Reboot | VmVerb::Snapshot | VmVerb::Delete)),
    };
    Ok((order, node))
}

/// The first VMs of a task for several.
fn names_in_title(work: &Work) -> Option<String> {
    let Work::EachVm(each) = work else {
        return None;
    };
    let rest = if each.vms.len() > TITLE_VMS_MAX {
        " and others"
    } else {
        ""
    };
    Some(each.vms[..each.vms.len().min(TITLE_VMS_MAX)].join(", ") + rest)
}
