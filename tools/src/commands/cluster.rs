//! `unibody cluster`: settings, balance by load, upgrades, shutdown and rescue.

use anyhow::Result;
use clap::{ArgGroup, Subcommand};
use serde_json::json;
use unibody_client::Client;
use unibody_client::api::Settings;
use unibody_client::layout::{Code, Storage};
use unibody_client::moves::Advice;
use unibody_state::{Balancing, OperatorRights, StorageSettings};

use crate::flags::node::NodeArgs;
use crate::flags::time::any_seconds;
use crate::output::Out;

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the settings.
    Show {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Change the settings.
    #[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
    Set {
        /// The time after which the VMs of a node that has lost the cluster are cut off from the network, 6s to 10m. One
        /// second later other nodes start them. Choose more than a restart of a node's daemon takes.
        #[arg(long, value_name = "TIME", value_parser = any_seconds, group = "setting")]
        vm_timeout: Option<u32>,
        /// Whether the cluster migrates VMs off contended nodes, only advises that in its events, or does neither.
        #[arg(long, value_parser = ["on", "advise", "off"], group = "setting")]
        balance: Option<String>,
        /// The erasure code of new volumes without --code and --copies: 2+1, 4+1, 4+2 or off.
        #[arg(long, group = "setting")]
        code: Option<Code>,
        /// The copies of new volumes without --code and --copies. auto is 3 if their class has 12 disks in four failure domains, and otherwise 2.
        #[arg(long, value_parser = ["auto", "1", "2", "3"], value_name = "N", group = "setting")]
        copies: Option<String>,
        /// Whether scheduled and expiring snapshots are deleted before their time when a disk is 90 % full. Otherwise overwrites wait.
        #[arg(long, value_parser = ["on", "off"], group = "setting")]
        delete_snapshots_early: Option<String>,
        /// How long a condition must last before an alert is sent, 1s to 1h.
        #[arg(long, value_name = "TIME", value_parser = any_seconds, group = "setting")]
        alert_delay: Option<u32>,
        /// The hosts without a public address from which operators may import images, each as HOST or HOST:PORT. '' is none.
        #[arg(long, value_name = "A,B", value_delimiter = ',', group = "setting")]
        operator_import_hosts: Option<Vec<String>>,
        /// The bridged networks to which operators may connect VMs. '' is none.
        #[arg(long, value_name = "A,B", value_delimiter = ',', group = "setting")]
        operator_networks: Option<Vec<String>>,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Replace the cluster's secret. All tokens, logins and invitations are revoked; running backups and open consoles are aborted. Guests keep running.
    Rotate {
        /// Rotate even if tasks are unfinished or nodes are unreachable. Those nodes trust the old secret until they have caught up.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Shut down all guests and detach all volumes, so that power can be cut. Everything starts again when the servers do.
    Shutdown(super::shutdown::ShutdownArgs),
    /// End a shutdown now, and start the VMs that ran before it.
    Resume {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Print the key for `cluster rescue`. From then on every data disk keeps an encrypted copy of the control state.
    RecoveryKey(super::recovery_key::KeyArgs),
    /// Rebuild the nodes from their data disks, after their directories or a majority were lost. Run it on every server at the same time.
    Rescue(super::rescue::RescueArgs),
    /// Show which VM the balancer would migrate now, and why. Nothing is changed.
    Balance {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Restart one node after the other with the program that is installed there, while the guests keep running.
    Upgrade {
        /// Stop after a node whose guests have waited for more than this many milliseconds.
        #[arg(long, value_name = "MS", default_value_t = 1000)]
        pause_max: u64,
        #[command(flatten)]
        node: NodeArgs,
    },
}

pub(crate) fn run(command: ClusterCommand, out: Out) -> Result<()> {
    match command {
        ClusterCommand::Show { node } => show(&node.cluster()?, out),
        ClusterCommand::Set {
            vm_timeout,
            balance,
            code,
            copies,
            delete_snapshots_early,
            alert_delay,
            operator_import_hosts,
            operator_networks,
            node,
        } => {
            let client = node.cluster()?;
            if let Some(code) = code {
                client.set_default_code(code)?;
            }
            if copies.is_some() || delete_snapshots_early.is_some() {
                let old = client.storage()?.settings;
                client.set_storage(StorageSettings {
                    copies: copies.map_or(old.copies, |copies| copies.parse().ok()),
                    delete_snapshots_early: delete_snapshots_early
                        .map_or(old.delete_snapshots_early, |word| word == "on"),
                })?;
            }
            if let Some(vm_timeout) = vm_timeout {
                client.set_settings(&Settings { vm_timeout })?;
            }
            if let Some(balance) = balance {
                client.set_balancing(serde_json::from_value(balance.into())?)?;
            }
            if let Some(delay) = alert_delay {
                client.set_alert_delay(delay)?;
            }
            if operator_import_hosts.is_some() || operator_networks.is_some() {
                operators(&client, operator_import_hosts, operator_networks)?;
            }
            show(&client, out)
        }
        ClusterCommand::Rotate { force, node } => super::rotate::run(&node.cluster()?, force, out),
        ClusterCommand::Shutdown(args) => super::shutdown::run(&args, out),
        ClusterCommand::Resume { node } => {
            node.cluster()?.resume()?;
            out.done("", &json!({ "resumed": true }))
        }
        ClusterCommand::RecoveryKey(args) => super::recovery_key::run(&args, out),
        ClusterCommand::Rescue(args) => super::rescue::run(args, out),
        ClusterCommand::Balance { node } => {
            let advice = node.cluster()?.advice()?;
            out.done(&advice_text(&advice), &json!(advice))
        }
        ClusterCommand::Upgrade { pause_max, node } => {
            super::upgrade::run(&node.cluster()?, None, pause_max, out)
        }
    }
}

fn show(client: &Client, out: Out) -> Result<()> {
    let mut settings = json!(client.settings()?);
    let mut text = format!("vm-timeout: {} s", settings["vm_timeout"]);
    let (advice, code) = (client.advice()?, client.default_code()?);
    settings["balance"] = json!(advice.balance);
    text += &format!("\nbalance: {}", settings["balance"].as_str().unwrap_or_default());
    settings["code"] = json!(code);
    text += &format!("\ncode: {code}");
    // A node of release 0.5.0 has no such settings.
    if let Ok(Storage {
        settings: storage,
        new_copies,
    }) = client.storage()
    {
        settings["copies"] = json!(storage.copies);
        settings["delete_snapshots_early"] = json!(storage.delete_snapshots_early);
        text += &format!(
            "\ncopies: {}\ndelete-snapshots-early: {}",
            storage
                .copies
                .map_or(format!("auto (now {new_copies})"), |copies| copies.to_string()),
            if storage.delete_snapshots_early {
                "on"
            } else {
                "off"
            }
        );
    }
    if let Ok(alerts) = client.alert_settings() {
        settings["alert_delay"] = json!(alerts.delay);
        text += &format!("\nalert-delay: {} s", alerts.delay);
    }
    if let Ok(rights) = client.operator_rights() {
        settings["operators"] = json!(rights);
        text += &format!("\n{}", rights_text(&rights));
    }
    out.done(&text, &settings)
}

/// Replaces the lists that are given. Returns what is open to operators.
fn operators(
    client: &Client,
    hosts: Option<Vec<String>>,
    networks: Option<Vec<String>>,
) -> Result<OperatorRights> {
    let names = |given: Vec<String>| {
        given
            .iter()
            .map(|name| name.trim().to_owned())
            .filter(|name| !name.is_empty())
            .collect()
    };
    let (old, changes) = (client.operator_rights()?, hosts.is_some() || networks.is_some());
    let new = OperatorRights {
        import_hosts: hosts.map_or(old.import_hosts, names),
        networks: networks.map_or(old.networks, names),
    };
    if changes {
        client.set_operator_rights(&new)?;
    }
    Ok(new)
}

fn rights_text(rights: &OperatorRights) -> String {
    let [hosts, networks] = [&rights.import_hosts, &rights.networks].map(|list| {
        if list.is_empty() {
            "none".into()
        } else {
            list.join(",")
        }
    });
    format!("operator-import-hosts: {hosts}\noperator-networks: {networks}")
}

fn advice_text(advice: &Advice) -> String {
    if let Some(why) = &advice.waits {
        return format!("Nothing migrates at present: {why}");
    }
    if advice.troubles.is_empty() {
        return "Nothing to migrate: no node is hot, and all rules hold".into();
    }
    let chosen = advice.next.as_ref().map(|next| &next.text);
    let line = |trouble| {
        chosen
            .filter(|text| text.starts_with(&format!("{trouble}.")))
            .unwrap_or(trouble)
            .clone()
    };
    let mut lines: Vec<_> = advice.troubles.iter().map(line).collect();
    lines.extend(advice.rejected.iter().map(|why| format!("  {why}")));
    if let Some(next) = advice.next.as_ref().filter(|_| advice.balance != Balancing::On) {
        lines.push(format!(
            "`unibody vm migrate {} --to {}` makes this migration, and `unibody cluster set --balance on` all such migrations",
            next.vm, next.to
        ));
    }
    lines.join("\n")
}
