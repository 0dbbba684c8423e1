//! `unibody volume set` and `unibody volume verify`: how many copies a volume has, and whether they are equal.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{ArgGroup, Args};
use serde_json::json;
use unibody_client::Target;
use unibody_client::layout::LayoutChange;
use unibody_client::replicas::{Copies, VerifyAction, VerifySummary};
use unibody_state::MIRROR_MAX;

use super::layout::LayoutArgs;
use crate::flags::node::NodeArgs;
use crate::output::Out;
use crate::output::progress::Bar;

/// Pause between two questions about a pass.
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Args)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true).args(["mirror", "code", "class", "cold_class", "cold_after"])))]
pub(crate) struct SetArgs {
    /// The volume or image.
    name: String,
    /// Number of copies of all data, 1 to 3. New copies are filled in the background, while guests keep running.
    #[arg(long = "copies", value_parser = clap::value_parser!(u32).range(1..=i64::from(MIRROR_MAX)), value_name = "N")]
    mirror: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Treat the name as a VM: change all of its volumes.
    #[arg(long = "is-vm")]
    vm: bool,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Args)]
pub(crate) struct VerifyArgs {
    /// The volume [default: all].
    name: Option<String>,
    /// Start the check and return without waiting. `unibody status` shows what is found.
    #[arg(long, conflicts_with_all = ["take", "acknowledge"])]
    no_wait: bool,
    /// Restore the saved copies of this disk, where another was kept and the block was not written since. Stop the guest first.
    #[arg(long, value_name = "DISK", requires = "name", conflicts_with = "acknowledge")]
    take: Option<String>,
    /// Remove what was found from the status. The saved copies stay.
    #[arg(long, requires = "name")]
    acknowledge: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn set(args: SetArgs, out: Out) -> Result<()> {
    let change = LayoutChange {
        layout: args.layout.into(),
        mirror: args.mirror,
        vm: args.vm,
    };
    let (Some(mirror), vm, true) = (args.mirror, args.vm, change.layout.is_empty()) else {
        return set_layout(&args.node.target()?, &args.name, change, out);
    };
    let copies = Copies { mirror, vm };
    let changed = args.node.target()?.set_copies(&args.name, copies)?;
    let noun = if mirror == 1 { "copy" } else { "copies" };
    let text = match changed.is_empty() {
        true => "nothing has to change".into(),
        false => format!(
            "{mirror} {noun}: {}. `unibody status` shows when all are in sync",
            changed.join(", ")
        ),
    };
    out.done(&text, &json!({ "volumes": changed, "mirror": mirror }))
}

fn set_layout(target: &Target, name: &str, change: LayoutChange, out: Out) -> Result<()> {
    let (changed, mut lines) = (target.set_layout(name, change)?, Vec::new());
    for volume in target
        .volumes()?
        .into_iter()
        .filter(|volume| changed.contains(&volume.name))
    {
        let layout = volume.layout.unwrap_or_default();
        let classes = [("mirrors", &layout.class), ("stripes", &layout.cold_class)].map(|(part, class)| {
            class
                .as_ref()
                .map(|class| format!(", {part} on {class}"))
                .unwrap_or_default()
        });
        lines.push(format!(
            "{}: code {}, copies {}{}",
            volume.name,
            layout.code,
            volume.mirror,
            classes.concat()
        ));
        lines.extend(layout.notes.iter().map(|note| format!("  {note}")));
    }
    lines.push(
        if changed.is_empty() {
            "nothing has to change"
        } else {
            "The data follows in the background: see `unibody volume list`"
        }
        .into(),
    );
    out.done(&lines.join("\n"), &json!({ "volumes": changed }))
}

/// Waits until no pass is running and no copies are being put back.
fn wait(target: &Target, name: &str, out: Out) -> Result<VerifySummary> {
    let (mut bar, mut is_told) = (Bar::new(name, out), false);
    loop {
        let summary = target.verify(name, None)?;
        if let Some(problem) = summary.problem {
            bar.end();
            bail!("{problem}");
        }
        if summary.regions_left == 0 && !summary.taking {
            bar.end();
            return Ok(summary);
        }
        if summary.waits && !std::mem::replace(&mut is_told, true) {
            eprintln!(
                "unibody: volume {name} is compared when all its copies are in sync. The check continues if you press Ctrl-C"
            );
        }
        bar.show(
            summary.regions.saturating_sub(summary.regions_left),
            summary.regions,
        );
        std::thread::sleep(PAUSE);
    }
}

/// The identity of the disk with this name. Any other text is taken for the beginning of an identity.
fn identity(target: &Target, disk: String) -> Result<String> {
    let (disks, _) = target.disks_and_volumes()?;
    let mut named = disks.into_iter().filter(|known| known.name == disk);
    Ok(match (named.next(), named.next()) {
        (Some(only), None) => only.uuid,
        _ => disk,
    })
}

/// The exit code of a check. If it has not passed, says why.
fn verdict(has_passed: bool, why: &str) -> ExitCode {
    if !has_passed {
        eprintln!("unibody: {why}");
    }
    ExitCode::from(u8::from(!has_passed))
}

pub(crate) fn verify(args: VerifyArgs, out: Out) -> Result<ExitCode> {
    let target = args.node.target()?;
    let names = match args.name {
        Some(name) => vec![name],
        None => target.volumes()?.into_iter().map(|volume| volume.name).collect(),
    };
    if args.acknowledge {
        let summary = target.verify(&names[0], Some(VerifyAction::Acknowledge))?;
        out.done("", &json!(summary))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(disk) = args.take {
        target.verify(&names[0], Some(VerifyAction::Take(identity(&target, disk)?)))?;
        let summary = wait(&target, &names[0], out)?;
        let (taken, all) = (summary.blocks_taken, summary.blocks_differing);
        out.done(
            &format!("{taken} of {all} saved blocks were put back"),
            &json!(summary),
        )?;
        let why = "the others were written or merged since, or the volume's node has no saved copy of them from that disk";
        return Ok(verdict(taken >= all, why));
    }
    let mut summaries = std::collections::BTreeMap::new();
    for name in &names {
        summaries.insert(name, target.verify(name, Some(VerifyAction::Begin))?);
    }
    for (name, summary) in summaries.iter_mut().filter(|_| !args.no_wait) {
        *summary = wait(&target, name, out)?;
        match (&summary.findings[..], summary.mirror) {
            _ if out.json => {}
            ([], 1) => println!("volume {name} has one copy: there is nothing to compare"),
            ([], _) => println!("volume {name}: no copies differ"),
            (findings, _) => println!("{}", findings.join("\n")),
        }
    }
    out.done("", &json!(summaries))?;
    let mut volumes = target.volumes()?;
    volumes.retain(|volume| !args.no_wait && names.contains(&volume.name));
    let damage =
        (volumes.iter()).filter_map(|one| Some(format!("volume {}: {}", one.name, one.damage.as_ref()?)));
    let damage = Vec::from_iter(damage).join("\n");
    if !damage.is_empty() {
        return Ok(verdict(false, &damage));
    }
    for volume in &volumes {
        match volume
            .coded
            .as_ref()
            .filter(|coded| coded.coded > 0)
            .map(|coded| coded.stripes_wrong)
        {
            Some(1..) => {
                return Ok(verdict(
                    false,
                    &format!(
                        "volume {} has wrong parity: see `unibody volume list`",
                        volume.name
                    ),
                ));
            }
            Some(0) if !out.json => println!("volume {}: no parity is wrong", volume.name),
            _ => {}
        }
    }
    let has_passed = args.no_wait || summaries.values().all(|summary| summary.blocks_differing == 0);
    Ok(verdict(
        has_passed,
        "copies have differed, and are equal now. See --take and --acknowledge",
    ))
}
