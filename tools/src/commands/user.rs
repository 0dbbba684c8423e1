//! `unibody user`: the people who log in to the web console.

use anyhow::Result;
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::Client;
use unibody_client::access::{Invitation, NewUser, UserSummary};
use unibody_jobs::local_time;
use unibody_state::Role;

use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{self, Out};

#[derive(Args)]
pub(crate) struct UserArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Subcommand)]
enum UserCommand {
    /// Create a user, and print the link with which they set their password.
    Create(WithRole),
    /// List the users.
    #[command(alias = "ls")]
    List,
    /// Give a user another role. A lower one ends the tokens that they have made.
    Set(WithRole),
    /// Revoke a user's password, one-time codes, sessions and tokens, and print a new link.
    Reset {
        /// Their name.
        name: String,
    },
    /// Delete a user. Their sessions and tokens are revoked, and their tasks are cancelled.
    Delete {
        /// Their name.
        name: String,
    },
}

#[derive(Args)]
struct WithRole {
    /// Their name.
    #[arg(value_parser = flags::name)]
    name: String,
    /// What they may do.
    #[arg(long, value_parser = flags::role())]
    role: Role,
}

pub(crate) fn run(args: UserArgs, out: Out) -> Result<()> {
    let client = args.node.cluster()?;
    match args.command {
        UserCommand::Create(WithRole { name, role }) => {
            let new = NewUser { name, role };
            invite(&client, &new.name, &client.add_user(&new)?, out)
        }
        UserCommand::Reset { name } => {
            let invitation = naming_ended_tokens(&client, &name, || client.reset_user(&name))?;
            invite(&client, &name, &invitation, out)
        }
        UserCommand::List => {
            let users = client.users()?;
            let row = |user: &UserSummary| {
                let login = match user.invited_until {
                    Some(until) => format!("invited until {}", local_time(until)),
                    None if user.totp => "password and one-time code".into(),
                    None => "password".into(),
                };
                vec![user.name.clone(), user.role.to_string(), login]
            };
            let none = "no users: `unibody user create NAME --role admin` adds one";
            out.done(
                &output::list(&["USER", "ROLE", "LOGIN"], users.iter().map(row), none),
                &json!(users),
            )
        }
        UserCommand::Set(WithRole { name, role }) => {
            naming_ended_tokens(&client, &name, || client.set_role(&name, role))?;
            out.done("", &json!({ "user": name, "role": role }))
        }
        UserCommand::Delete { name } => {
            naming_ended_tokens(&client, &name, || client.remove_user(&name))?;
            out.done("", &json!({ "user": name, "removed": true }))
        }
    }
}

/// Changes a user, and names the tokens that have ended with that.
fn naming_ended_tokens<T>(client: &Client, user: &str, change: impl FnOnce() -> Result<T>) -> Result<T> {
    let mut tokens = client.tokens()?;
    let outcome = change()?;
    // The credential of this command may have ended too, and then all of the user's have.
    let left = client.tokens().unwrap_or_default();
    tokens.retain(|token| token.maker.as_deref() == Some(user) && !left.contains(token));
    output::warn(
        tokens
            .iter()
            .map(|token| format!("token {} has ended, because {user} has made it", token.name)),
    );
    Ok(outcome)
}

fn invite(client: &Client, name: &str, invitation: &Invitation, out: Out) -> Result<()> {
    let (until, link) = (local_time(invitation.until), &invitation.link.0);
    let mut text = format!("{name} sets a password with this link, once, until {until}:\n  {link}");
    // The link is shown only once, so nothing may fail here.
    let fingerprint = client
        .certificates()
        .ok()
        .and_then(|all| all.nodes)
        .map(|nodes| nodes.fingerprint);
    if let Some(fingerprint) = &fingerprint {
        text += &format!(
            "\nIf the browser warns of the certificate, compare its SHA-256 fingerprint:\n  {fingerprint}"
        );
    }
    let mut value = json!(invitation);
    (value["user"], value["fingerprint"]) = (json!(name), json!(fingerprint));
    out.done(&text, &value)
}
