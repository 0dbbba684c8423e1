//! `unibody alert`: what is wrong, and who is told about it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;
use unibody_client::Client;
use unibody_client::alerts::{Condition, ReceiverSummary};
use unibody_client::text::read_file;
use unibody_jobs::local_time;
use unibody_state::{Channel, Mail, MailTls, Secret, Webhook, WebhookFormat};

use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{self, Out};

#[derive(Args)]
pub(crate) struct AlertArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: AlertCommand,
}

#[derive(Subcommand)]
enum AlertCommand {
    /// List the open conditions with their keys, and the receivers.
    #[command(alias = "ls")]
    List,
    /// Create a receiver, or replace it.
    Create(Box<ReceiverArgs>),
    /// Delete a receiver.
    Delete {
        /// Its name.
        name: String,
    },
    /// Send a test message from each node. Exits with 1 if any could not.
    Test {
        /// The receiver.
        name: String,
    },
    /// Stop the daily repetition of an open condition.
    Acknowledge {
        /// Its key in `alert list`.
        key: String,
        /// Resume the daily repetition of a condition.
        #[arg(long)]
        off: bool,
    },
}

#[derive(Args)]
#[command(group(ArgGroup::new("channel").required(true)))]
#[command(group(ArgGroup::new("smtp").multiple(true).conflicts_with_all(["webhook", "heartbeat"])))]
struct ReceiverArgs {
    /// Its name.
    #[arg(value_parser = flags::name)]
    name: String,
    /// Send mail to this address.
    #[arg(long, group = "channel", requires_all = ["from", "server"], value_name = "ADDRESS")]
    mail: Option<String>,
    /// The sender's address.
    #[arg(long = "sender", group = "smtp", value_name = "ADDRESS")]
    from: Option<String>,
    /// The mail server: smtp://HOST:PORT or smtps://HOST:PORT.
    #[arg(long, value_name = "URL", group = "smtp")]
    server: Option<String>,
    /// The user name for the mail server. Requires TLS.
    #[arg(long, group = "smtp", requires = "password_file")]
    user: Option<String>,
    /// A file whose first line is the password of that login.
    #[arg(long, value_name = "FILE", group = "smtp", requires = "user")]
    password_file: Option<PathBuf>,
    /// For a relay without a login: accept any certificate, or do not use TLS.
    #[arg(long, value_name = "unverified|off", group = "smtp", value_parser = flags::variant::<MailTls>)]
    tls: Option<MailTls>,
    /// Trust this certificate of the mail server, or of its authority.
    #[arg(long, value_name = "FILE", group = "smtp")]
    certificate: Option<PathBuf>,
    /// Post JSON to this URL.
    #[arg(long, value_name = "URL", group = "channel")]
    webhook: Option<String>,
    /// The JSON that the webhook expects [default: by its host].
    #[arg(long = "webhook-format", value_name = "json|teams|slack|discord", conflicts_with_all = ["mail", "heartbeat"], value_parser = flags::variant::<WebhookFormat>)]
    format: Option<WebhookFormat>,
    /// A file whose first line is the key with which that JSON is signed.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["mail", "heartbeat"])]
    secret_file: Option<PathBuf>,
    /// Call this URL each minute, so that an external service notices a dead cluster.
    #[arg(long, value_name = "URL", group = "channel")]
    heartbeat: Option<String>,
}

fn secret(path: &Path) -> Result<Secret> {
    let line = read_file(path)?.lines().next().unwrap_or_default().to_owned();
    ensure!(
        !line.is_empty(),
        "the first line of {} is empty: write the secret there",
        path.display()
    );
    Ok(Secret(line))
}

impl ReceiverArgs {
    fn channel(self) -> Result<Channel> {
        let secret = self
            .password_file
            .or(self.secret_file)
            .as_deref()
            .map(secret)
            .transpose()?;
        Ok(
            match (self.mail, self.from, self.server, self.webhook, self.heartbeat) {
                (Some(to), Some(from), Some(server), ..) => Channel::Mail(Mail {
                    server,
                    from,
                    to,
                    user: self.user,
                    password: secret,
                    tls: self.tls,
                    certificate: self
                        .certificate
                        .as_deref()
                        .map(super::certificate::read)
                        .transpose()?,
                }),
                (.., Some(url), _) => Channel::Webhook(Webhook {
                    url: Secret(url),
                    format: self.format,
                    secret,
                }),
                (.., Some(url)) => Channel::Heartbeat(Secret(url)),
                _ => bail!("give --mail, --webhook or --heartbeat"),
            },
        )
    }
}

pub(crate) fn run(args: AlertArgs, out: Out) -> Result<ExitCode> {
    let client = args.node.cluster()?;
    match args.command {
        AlertCommand::List => list(&client, out)?,
        AlertCommand::Create(new) => {
            let name = new.name.clone();
            client.set_receiver(&name, &new.channel()?)?;
            out.done(
                &format!("`unibody alert test {name}` sends a test message"),
                &json!({ "receiver": name }),
            )?;
        }
        AlertCommand::Delete { name } => {
            client.remove_receiver(&name)?;
            out.done("", &json!({ "receiver": name, "removed": true }))?;
        }
        AlertCommand::Test { name } => {
            let test = client.test_receiver(&name)?;
            let mut lines: Vec<_> = test.sent.iter().map(|node| format!("{node}: sent")).collect();
            lines.extend(
                test.errors
                    .iter()
                    .map(|(node, why)| format!("{node}: FAILED: {why}")),
            );
            out.done(&lines.join("\n"), &json!(test))?;
            return Ok(ExitCode::from(u8::from(!test.errors.is_empty())));
        }
        AlertCommand::Acknowledge { key, off } => {
            client.acknowledge(key.clone(), !off)?;
            out.done("", &json!({ "key": key, "acknowledged": !off }))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn list(client: &Client, out: Out) -> Result<()> {
    let (conditions, settings) = (client.conditions()?, client.alert_settings()?);
    let condition = |Condition {
                         key,
                         severity,
                         title,
                         text,
                         acknowledged,
                         ..
                     }: &Condition| {
        let mark = if *acknowledged { " (acknowledged)" } else { "" };
        format!(
            "{}: {title}\n  {text}\n  key: {key}{mark}\n",
            output::word(severity)
        )
    };
    let receiver = |receiver: &ReceiverSummary| {
        let last = match &receiver.failure {
            Some(why) => format!("FAILED: {why}"),
            None => receiver.last.map_or("-".into(), local_time),
        };
        vec![
            receiver.name.clone(),
            receiver.kind.clone(),
            receiver.to.clone(),
            last,
        ]
    };
    let open = match conditions.is_empty() {
        true => "no open conditions\n".to_owned(),
        false => conditions.iter().map(condition).collect(),
    };
    let headings = ["RECEIVER", "KIND", "TO", "LAST MESSAGE"];
    let receivers = output::list(
        &headings,
        settings.receivers.iter().map(receiver),
        "no receivers: see `unibody alert create`",
    );
    out.done(
        &format!("{open}\n{receivers}\ndelay: {} s", settings.delay),
        &json!({ "conditions": conditions, "receivers": settings.receivers, "delay": settings.delay }),
    )
}
