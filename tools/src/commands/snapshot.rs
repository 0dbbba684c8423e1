//! `unibody snapshot`: takes, lists, restores, deletes and schedules snapshots of VMs and volumes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::Target;
use unibody_client::snapshots::{Kind, SnapshotList, SnapshotSummary};
use unibody_client::text::size;
use unibody_jobs::local_time;
use unibody_state::{BEFORE_RESTORE, Keep, Schedule};

use crate::flags::node::NodeArgs;
use crate::flags::time::parse_seconds;
use crate::output::{self, Out};

#[derive(Args)]
pub(crate) struct SnapshotArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Treat the name as a volume, even if there is a VM with this name.
    #[arg(long = "is-volume", global = true)]
    volume: bool,
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Subcommand)]
enum SnapshotCommand {
    /// Create a snapshot of a volume, or of all disks of a VM at one instant. The guest keeps running.
    Create {
        /// The VM or volume.
        name: String,
        /// The name of the snapshot [default: the date and time].
        snapshot: Option<String>,
        /// Delete it after this time, such as 12h or 7d.
        #[arg(long = "for", value_name = "TIME", value_parser = parse_seconds)]
        seconds: Option<u32>,
    },
    /// List the snapshots: when they were taken, what they hold, and what deleting each would free.
    #[command(alias = "ls")]
    List {
        /// The VM or volume [default: all that have snapshots].
        name: Option<String>,
    },
    /// List the files inside a snapshot, or get one.
    Files {
        /// The VM or volume.
        name: String,
        /// The snapshot.
        snapshot: String,
        #[command(flatten)]
        files: super::files::FilesArgs,
    },
    /// Roll back to a snapshot. The VM must be stopped. The current state is kept for 7 days as before-restore.
    Restore {
        /// The VM or volume.
        name: String,
        /// The snapshot.
        snapshot: String,
        /// Do not keep the current state. This works even if parts of it are unavailable.
        #[arg(long)]
        discard: bool,
    },
    /// Delete snapshots. Their space is freed in the background.
    Delete {
        /// The VM or volume.
        name: String,
        /// The snapshots.
        #[arg(required = true)]
        snapshots: Vec<String>,
    },
    /// Create snapshots regularly, and keep a given number of each kind. Without a number, show the schedule.
    Schedule {
        /// The VM or volume.
        name: String,
        /// How many hourly snapshots to keep.
        #[arg(long, value_name = "N")]
        hourly: Option<u16>,
        /// How many daily snapshots to keep.
        #[arg(long, value_name = "N")]
        daily: Option<u16>,
        /// How many weekly snapshots to keep.
        #[arg(long, value_name = "N")]
        weekly: Option<u16>,
        /// End the schedule. Its snapshots stay.
        #[arg(long, conflicts_with_all = ["hourly", "daily", "weekly"])]
        off: bool,
    },
}

pub(crate) fn run(args: SnapshotArgs, out: Out) -> Result<()> {
    let target = args.node.target()?;
    let kind = if args.volume { Kind::Volume } else { Kind::Any };
    let list = |name: &str| target.snapshots(kind, name);
    match args.command {
        SnapshotCommand::Create {
            name,
            snapshot,
            seconds,
        } => {
            let snapshot = snapshot
                .unwrap_or_else(|| jiff::ZonedDateTime::now().strftime("%Y-%m-%d-%H%M%S").to_string());
            target.take_snapshot(kind, &name, &snapshot, seconds)?;
            out.done(&snapshot, &json!({ "of": name, "snapshot": snapshot }))
        }
        SnapshotCommand::Files {
            name,
            snapshot,
            files,
        } => {
            let source = unibody_client::guest_files::FileSource {
                name,
                volume: args.volume,
                at: snapshot,
                repository: None,
            };
            match args.node.far() {
                Some(client) => files.through(&client, &source, out),
                None => files.here(&source, &Default::default(), &target, out),
            }
        }
        SnapshotCommand::List { name: None } => list_all(&target, args.volume, out),
        SnapshotCommand::List { name: Some(name) } => {
            let list = list(&name)?;
            out.done(list_text(&name, &list).trim_end(), &json!(list))
        }
        SnapshotCommand::Restore {
            name,
            snapshot,
            discard,
        } => {
            let volumes = target.restore_snapshot(kind, &name, &snapshot, discard)?;
            let mut text = format!("{name} is as it was at {snapshot} ({})", volumes.join(", "));
            if !discard {
                text += &format!("; the snapshot {BEFORE_RESTORE} keeps the previous state for 7 days");
            }
            out.done(
                &text,
                &json!({ "of": name, "snapshot": snapshot, "volumes": volumes }),
            )
        }
        SnapshotCommand::Delete { name, snapshots } => {
            for snapshot in &snapshots {
                target.delete_snapshot(kind, &name, snapshot)?;
            }
            out.done("", &json!({ "of": name, "deleted": snapshots }))
        }
        SnapshotCommand::Schedule {
            name,
            hourly,
            daily,
            weekly,
            off,
        } => {
            let old = if off {
                Schedule::default()
            } else {
                list(&name)?.schedule
            };
            let schedule = Schedule {
                hourly: hourly.unwrap_or(old.hourly),
                daily: daily.unwrap_or(old.daily),
                weekly: weekly.unwrap_or(old.weekly),
            };
            if off || hourly.or(daily).or(weekly).is_some() {
                target.schedule_snapshots(kind, &name, schedule)?;
            }
            out.done(
                &schedule_text(schedule),
                &json!({ "of": name, "schedule": schedule }),
            )
        }
    }
}

/// Lists the snapshots of all VMs, and of the volumes that belong to none. With `by_volume`, of each volume by itself.
fn list_all(target: &Target, by_volume: bool, out: Out) -> Result<()> {
    let vms = match target.cluster() {
        Ok(client) if !by_volume => client.status()?.vms,
        _ => Vec::new(),
    };
    let owners: BTreeMap<_, _> = vms
        .iter()
        .flat_map(|vm| vm.volumes.iter().map(|volume| (volume, &vm.name)))
        .collect();
    let (mut found, mut listed) = (BTreeMap::new(), BTreeSet::new());
    for volume in target.volumes()? {
        if !volume.has_snapshots() || listed.contains(&volume.name) {
            continue;
        }
        let of_vm = owners.get(&volume.name).and_then(|&vm| {
            let list: SnapshotList = target.snapshots(Kind::Vm, vm).ok()?;
            // Read-only volumes are in no snapshot of a VM.
            list.volumes
                .contains(&volume.name)
                .then(|| ((vm.clone(), true), list))
        });
        let (subject, list) = match of_vm {
            Some(of_vm) => of_vm,
            None => (
                (volume.name.clone(), false),
                target.snapshots(Kind::Volume, &volume.name)?,
            ),
        };
        listed.extend(list.volumes.iter().cloned());
        found.insert(subject, list);
    }
    let (mut texts, mut lists) = (Vec::new(), Vec::new());
    for ((name, is_vm), list) in found {
        let (kind, word) = if is_vm {
            (Kind::Vm, "VM")
        } else {
            (Kind::Volume, "volume")
        };
        texts.push(format!("{word} {name}\n{}", list_text(&name, &list)));
        let mut value = json!(list);
        (value["of"], value["kind"]) = (json!(name), json!(kind));
        lists.push(value);
    }
    let text = if texts.is_empty() {
        "there are no snapshots".into()
    } else {
        texts.join("\n")
    };
    out.done(text.trim_end(), &json!(lists))
}

fn schedule_text(schedule: Schedule) -> String {
    match (schedule.hourly, schedule.daily, schedule.weekly) {
        (0, 0, 0) => "no schedule".into(),
        (hourly, daily, weekly) => format!("schedule: {hourly} hourly, {daily} daily, {weekly} weekly"),
    }
}

fn list_text(name: &str, list: &SnapshotList) -> String {
    let bytes = |bytes: Option<u64>| bytes.map_or("?".into(), size);
    let row = |snapshot: &SnapshotSummary| {
        let kept = match snapshot.keep {
            Keep::Forever => "until deleted".into(),
            Keep::Until(time) => format!("until {}", local_time(time)),
            Keep::Scheduled(_) => "by schedule".into(),
        };
        let (name, time) = (snapshot.name.clone(), local_time(snapshot.time));
        vec![
            name,
            time,
            size(snapshot.size),
            bytes(snapshot.added),
            bytes(snapshot.frees),
            snapshot.clones.to_string(),
            kept,
        ]
    };
    let rows: Vec<_> = list.snapshots.iter().map(row).collect();
    let headings = ["SNAPSHOT", "TAKEN", "SIZE", "ADDED", "FREES", "CLONES", "KEPT"];
    let mut text = match rows.is_empty() {
        true => format!("{name} has no snapshots\n"),
        false => format!("{}\n", output::table(&headings, &rows).trim_end()),
    };
    for snapshot in &list.snapshots {
        if snapshot.volumes.len() < list.volumes.len() {
            text += &format!("{} has only {}\n", snapshot.name, snapshot.volumes.join(", "));
        }
        if snapshot.mixed {
            text += &format!("{} is not of one instant of the VM\n", snapshot.name);
        }
        if snapshot.doubtful {
            text += &format!(
                "{} may have been deleted after the backup that the control state was restored from\n",
                snapshot.name
            );
        }
    }
    if list.schedule != Schedule::default() {
        text += &(schedule_text(list.schedule) + "\n");
    }
    if list.freeing {
        text += "the space of deleted snapshots is being freed\n";
    }
    text
}
