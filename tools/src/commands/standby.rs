//! `unibody standby`: copies of another site's VMs. All but `list` are tasks.

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use unibody_client::standby::{StandbyAction, StandbySummary, StandbyWork};
use unibody_client::tasks::Work;
use unibody_client::text::size;
use unibody_client::vm_control::SECONDS_MAX;
use unibody_client::{Client, Target};
use unibody_jobs::backup::Access;
use unibody_jobs::local_time;
use unibody_jobs::task::Files;

use super::backup::RepositoryArgs;
use super::detach::DetachArgs;
use crate::flags::node::NodeArgs;
use crate::flags::time::parse_seconds;
use crate::output::{self, Out};

#[derive(Args)]
pub(crate) struct StandbyArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: StandbyCommand,
}

#[derive(Args)]
struct Subject {
    /// The VM.
    name: String,
    #[command(flatten)]
    detach: DetachArgs,
}

#[derive(Args)]
struct Following {
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Raise an alert if the standby is further behind [default: 1h].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    lag_max: Option<u32>,
}

#[derive(Subcommand)]
enum StandbyCommand {
    /// Copy the newest backup of another site's VM, and apply each later one. Repeat it to change the settings.
    Follow {
        #[command(flatten)]
        vm: Subject,
        #[command(flatten)]
        following: Following,
        /// Number of copies of new volumes, 1 to 3 [default: as at the other site].
        #[arg(long = "copies", value_name = "N")]
        mirror: Option<u32>,
        /// Make this site's stopped VM of that name the standby. A snapshot keeps its disks. For a standby: follow another branch.
        #[arg(long)]
        replace: bool,
        /// With --replace: also if the backups are of another VM with that name.
        #[arg(long, requires = "replace")]
        force: bool,
    },
    /// List the standbys and their lag.
    #[command(alias = "ls")]
    List,
    /// Apply the newest backup now.
    Sync(Subject),
    /// Start a clone of a standby, without a network. The standby goes on following.
    Test {
        #[command(flatten)]
        vm: Subject,
        /// The name of the clone [default: NAME-test].
        #[arg(long = "name", value_name = "NAME")]
        clone: Option<String>,
        /// Keep the NICs in the network OLD, and connect them to NEW. Can be repeated.
        #[arg(long = "map-network", value_name = "OLD=NEW", value_parser = pair)]
        networks: Vec<(String, String)>,
    },
    /// Begin a planned failover, at the site where the VM runs: shut it down, back it up, and make it a standby.
    HandOver {
        #[command(flatten)]
        vm: Subject,
        #[command(flatten)]
        following: Following,
        /// Kill the VM if its guest has not shut down after this time [default: fail after 5m, and kill nothing].
        #[arg(long, value_parser = crate::flags::time::seconds_in(0..=SECONDS_MAX), value_name = "TIME")]
        timeout: Option<u64>,
        /// Shut it down even if no other site has shown that it follows the VM and has room for it.
        #[arg(long)]
        force: bool,
    },
    /// Start the VM at this site, after the other one has handed it over.
    FailOver {
        #[command(flatten)]
        vm: Subject,
        /// The other site is lost, and does not run the VM. Start from the newest backup that is in reach.
        #[arg(long)]
        force: bool,
        /// Connect the NICs in the network OLD to NEW. Can be repeated.
        #[arg(long = "map-network", value_name = "OLD=NEW", value_parser = pair)]
        networks: Vec<(String, String)>,
    },
    /// Stop following, or take back a handover. The volumes stay, with the last backup that was applied.
    Delete {
        #[command(flatten)]
        vm: Subject,
        /// Delete the volumes too.
        #[arg(long)]
        volumes: bool,
        /// Keep this site's VM even if its handover cannot be taken back.
        #[arg(long)]
        force: bool,
    },
}

fn pair(text: &str) -> Result<(String, String)> {
    let (old, new) = text
        .split_once('=')
        .context("write the other site's network, `=`, and this site's")?;
    Ok((old.trim().into(), new.trim().into()))
}

impl Following {
    /// Connects the cluster to the repository, unless it knows it.
    fn apply(self, work: &mut StandbyWork, client: &Client, out: Out) -> Result<()> {
        (work.repository, work.lag_max) = (self.repository.place().given()?, self.lag_max);
        let known = Target::from(client).backup_settings()?.repositories;
        let Some(location) = work
            .repository
            .as_ref()
            .filter(|location| !known.contains(location))
        else {
            return Ok(());
        };
        // Connecting to a missing directory would create an empty repository.
        let is_local = location.starts_with('/') && crate::flags::node::is_here(client.connection().1);
        ensure!(
            !is_local || Access::is_within_reach(location),
            "there is no repository at {location}: mount it on all nodes"
        );
        self.repository.connect_cluster(client, location, &out.caller())
    }
}

fn lag(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

fn list(all: &[StandbySummary], out: Out) -> Result<()> {
    let row = |one: &StandbySummary| {
        let state = one
            .problem
            .clone()
            .or(one.task.as_ref().map(|task| format!("task {task}")));
        let [time, lag] = [one.time.map(local_time), one.lag.map(lag)].map(|text| text.unwrap_or("-".into()));
        vec![
            one.name.clone(),
            one.repository.clone(),
            time,
            lag,
            state.unwrap_or("ready".into()),
        ]
    };
    let none = "There are no standbys. `unibody standby follow NAME --repository REPOSITORY` makes one.";
    out.done(
        &output::list(
            &["VM", "REPOSITORY", "AS OF", "LAG", "STATE"],
            all.iter().map(row),
            none,
        ),
        &json!(all),
    )
}

fn text(StandbyWork { name, action, .. }: &StandbyWork, result: &Value) -> String {
    let time = local_time(
        result["time"]
            .as_u64()
            .or(result["backup"]["time"].as_u64())
            .unwrap_or_default(),
    );
    let vm = result["vm"].as_str().unwrap_or(name);
    match action {
        StandbyAction::Follow | StandbyAction::Sync => {
            format!(
                "the standby {name} has the backup of {time}; {} were fetched",
                size(result["fetched"].as_u64().unwrap_or_default())
            )
        }
        StandbyAction::Test => format!(
            "VM {vm} runs with the data of {time}. To end the test: `unibody vm stop {vm}`, then `unibody vm delete {vm} --volumes`"
        ),
        StandbyAction::HandOver => format!(
            "VM {name} is stopped and backed up. Now run `unibody standby fail-over {name}` at the other site"
        ),
        StandbyAction::FailOver => format!("VM {name} runs here with the data of {time}"),
        StandbyAction::Remove => String::new(),
    }
}

pub(crate) fn run(args: StandbyArgs, out: Out) -> Result<()> {
    let (mut client, mut work) = (args.node.cluster()?, StandbyWork::default());
    let (action, vm) = match args.command {
        StandbyCommand::List => return list(&client.status()?.standbys, out),
        StandbyCommand::Follow {
            vm,
            following,
            mirror,
            replace,
            force,
        } => {
            following.apply(&mut work, &client, out)?;
            (work.mirror, work.replace, work.force) = (mirror, replace, force);
            (StandbyAction::Follow, vm)
        }
        StandbyCommand::Sync(vm) => (StandbyAction::Sync, vm),
        StandbyCommand::Test { vm, clone, networks } => {
            (work.clone, work.networks) = (clone, networks.into_iter().collect());
            (StandbyAction::Test, vm)
        }
        StandbyCommand::HandOver {
            vm,
            following,
            timeout,
            force,
        } => {
            (work.timeout, work.force) = (timeout, force);
            following.apply(&mut work, &client, out)?;
            (StandbyAction::HandOver, vm)
        }
        StandbyCommand::FailOver { vm, force, networks } => {
            (work.force, work.networks) = (force, networks.into_iter().collect());
            (StandbyAction::FailOver, vm)
        }
        StandbyCommand::Delete { vm, volumes, force } => {
            (work.volumes, work.force) = (volumes, force);
            (StandbyAction::Remove, vm)
        }
    };
    (work.name, work.action) = (vm.name, action);
    let result = vm.detach.run(
        &mut client,
        &Work::Standby(work.clone()),
        &Files::default(),
        &out.caller(),
        out,
    )?;
    let Some(result) = result else { return Ok(()) };
    if let (StandbyAction::Test | StandbyAction::FailOver, Some(vm)) = (action, result["vm"].as_str()) {
        super::vm::until_started(&client, vm)
            .with_context(|| format!("this site has VM {vm} now, but its start is not confirmed"))?;
    }
    out.done(&text(&work, &result), &result)
}
