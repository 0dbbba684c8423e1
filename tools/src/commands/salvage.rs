//! `unibody volume salvage`: goes on with older data where the newest is gone.

use anyhow::{Result, bail};
use clap::Args;
use serde_json::json;
use unibody_client::Target;
use unibody_client::salvage::{SalvageAction, SalvageRequest};

use crate::flags::node::NodeArgs;
use crate::output::{Out, confirm};

#[derive(Args)]
pub(crate) struct SalvageArgs {
    /// The volume. The bases of a clone are salvaged with it.
    name: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Only show what would be rolled back.
    #[arg(long, conflicts_with_all = ["yes", "discard", "acknowledge"])]
    dry_run: bool,
    /// Erase the older data that `--lost` has kept. Its parts are then I/O errors until they are written.
    #[arg(long, conflicts_with = "acknowledge")]
    discard: bool,
    /// Stop reporting that the volume has lost data, or is unfinished.
    #[arg(long)]
    acknowledge: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(args: SalvageArgs, out: Out) -> Result<()> {
    let (target, name) = (args.node.target()?, &args.name);
    let decide = |action, plan| target.salvage(name, Some(SalvageRequest { action, plan }));
    if args.acknowledge {
        return out.done("", &json!(decide(SalvageAction::Acknowledge, None)?));
    }
    let plan = target.salvage(name, None)?;
    let lines = plan.lines.join("\n");
    if args.dry_run {
        return out.done(&lines, &json!(plan));
    }
    if !plan.has_data() {
        bail!("{lines}");
    }
    let (action, question, done) = match args.discard {
        true => (
            SalvageAction::Discard,
            "Erase that older data instead? All snapshots lose these parts too.",
            "has no older data any more",
        ),
        false => (
            SalvageAction::Serve,
            "Go on?",
            "is salvaged. Restart any guest of it that no cluster runs",
        ),
    };
    if !args.yes {
        eprintln!("With a salvage:\n{lines}");
        if !confirm(question)? {
            bail!("nothing was changed: --yes skips the confirmation");
        }
    }
    let shown = if args.yes && !args.discard {
        lines + "\n"
    } else {
        String::new()
    };
    out.done(
        &format!("{shown}Volume {name} {done}."),
        &json!(decide(action, Some(plan.id))?),
    )
}

/// What a disk that was given up has left of the volumes. The disk is given up even if they cannot be listed.
pub(crate) fn after_loss(target: &Target) -> impl Iterator<Item = String> {
    let volumes = target.volumes().unwrap_or_default().into_iter();
    volumes.filter_map(|volume| {
        Some(format!(
            "volume {}: {}",
            volume.name,
            volume.unreadable.or(volume.damage)?
        ))
    })
}
