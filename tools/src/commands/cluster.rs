//! `unibody cluster`: shows and changes the settings of the cluster.

use anyhow::Result;
use clap::Subcommand;
use unibody_client::api::Settings;

use crate::flags::node::NodeArgs;
use crate::output::Out;

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the settings.
    Show {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Change the settings.
    Set {
        /// Seconds after which the VMs of a node that has lost the cluster are cut off from the network, 6 to 600. One
        /// second later other nodes start them. Choose more than a restart of a node's daemon takes.
        #[arg(long, value_name = "SECONDS")]
        vm_timeout: u32,
        #[command(flatten)]
        node: NodeArgs,
    },
}

pub(crate) fn run(command: ClusterCommand, out: Out) -> Result<()> {
    let settings = match command {
        ClusterCommand::Show { node } => node.cluster()?.settings()?,
        ClusterCommand::Set { vm_timeout, node } => {
            let settings = Settings { vm_timeout };
            node.cluster()?.set_settings(&settings)?;
            settings
        }
    };
    let text = format!("vm-timeout: {} s", settings.vm_timeout);
    out.done(&text, &serde_json::to_value(settings)?)
}
