//! `unibody token`: named tokens, which give a script or a command line on another machine one role.

use std::time::SystemTime;

use anyhow::Result;
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::access::TokenSummary;
use unibody_jobs::local_time;
use unibody_state::Role;

use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{self, Out};

#[derive(Args)]
pub(crate) struct TokenArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Create a token for UNIBODY_TOKEN, and print it. It cannot be shown again. It ends when the user who makes it is
    /// deleted, reset or demoted.
    Create {
        /// Its name.
        #[arg(value_parser = flags::name)]
        name: String,
        /// What it may do.
        #[arg(long, value_parser = flags::role())]
        role: Role,
        /// It expires after this time, such as 90d [default: never].
        #[arg(long = "for", value_name = "TIME", value_parser = flags::time::parse_seconds)]
        seconds: Option<u32>,
    },
    /// List the named tokens.
    #[command(alias = "ls")]
    List,
    /// Delete a token. Its tasks are cancelled.
    Delete {
        /// Its name.
        name: String,
    },
}

pub(crate) fn run(args: TokenArgs, out: Out) -> Result<()> {
    let client = args.node.cluster()?;
    match args.command {
        TokenCommand::Create { name, role, seconds } => {
            let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
            let new = TokenSummary {
                name,
                role,
                until: seconds.map(|seconds| now + u64::from(seconds)),
                maker: None,
            };
            let token = client.add_token(&new)?.token.0;
            out.done(
                &token,
                &json!({ "name": new.name, "role": role, "until": new.until, "token": token }),
            )
        }
        TokenCommand::List => {
            let tokens = client.tokens()?;
            let row = |token: &TokenSummary| {
                vec![
                    token.name.clone(),
                    token.role.to_string(),
                    token.until.map_or("never".into(), local_time),
                    match token.maker.as_deref() {
                        None => "unknown".into(),
                        Some("") => "the API token".into(),
                        Some(user) => user.into(),
                    },
                ]
            };
            out.done(
                &output::list(
                    &["TOKEN", "ROLE", "ENDS", "MAKER"],
                    tokens.iter().map(row),
                    "no named tokens",
                ),
                &json!(tokens),
            )
        }
        TokenCommand::Delete { name } => {
            client.remove_token(&name)?;
            out.done("", &json!({ "name": name, "removed": true }))
        }
    }
}
