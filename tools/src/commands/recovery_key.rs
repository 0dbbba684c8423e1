//! `unibody cluster recovery-key`. A new key makes the one in the safe useless, so the ledgers change to it only once it is stored.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use serde_json::json;
use unibody_client::recovery::KeyExport;
use unibody_client::text::read_file;
use unibody_control::ledger::RecoveryKey;

use crate::flags::node::NodeArgs;
use crate::output::{self, Out};

#[derive(clap::Args)]
pub(crate) struct KeyArgs {
    /// Print nothing. This file has the new key, which replaces the earlier one from now on.
    #[arg(long, value_name = "FILE")]
    confirm: Option<PathBuf>,
    /// Give up a newer control state that the disks have.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// Prints a line. Returns whether it is durable in a file.
fn print(line: &str) -> std::io::Result<bool> {
    let mut output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let is_file = output.metadata()?.is_file();
    if is_file {
        // The shell has created it for everybody to read. Some file systems have no modes.
        output.set_permissions(PermissionsExt::from_mode(0o600)).ok();
    }
    writeln!(output, "{line}")?;
    match is_file {
        true => output.sync_all().map(|()| true),
        false => Ok(false),
    }
}

pub(crate) fn run(KeyArgs { confirm, force, node }: &KeyArgs, out: Out) -> Result<()> {
    let target = node.target()?;
    let export = |confirm: Option<String>| {
        target.export_key(KeyExport {
            force: *force,
            hold: confirm.is_none(),
            confirm,
        })
    };
    if let Some(file) = confirm {
        let stored: RecoveryKey = read_file(file)?.parse().map_err(anyhow::Error::msg)?;
        let end = export(Some(stored.fingerprint()))?.fingerprint;
        return out.done(
            &format!("The recovery key in use ends in {end}."),
            &json!({ "fingerprint": end }),
        );
    }
    let new = export(None)?;
    eprintln!(
        "unibody: keep this key outside of the cluster. With a data disk it opens all data and secrets"
    );
    let line = match out.json {
        true => serde_json::to_string_pretty(&new)?,
        false => new.key.0.clone(),
    };
    let is_stored = print(&line).context("the key can not be written, so nothing was changed")?;
    match new.replaces {
        Some(old)
            if !is_stored
                && !output::confirm(&format!(
                    "Have you stored it? The key that ends in {old} is useless then."
                ))? =>
        {
            bail!(
                "the new key is not in use yet. The one that ends in {old} stays valid, until `unibody cluster recovery-key --confirm FILE` has read the new one"
            )
        }
        _ => export(Some(new.fingerprint)).map(drop),
    }
}
