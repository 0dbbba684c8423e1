//! Who gets alerts, and what each receiver was told. Since format 17.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Applied, Refused, Secret, State, check_limit, check_range, is_name};

/// The default of [`Alerts::delay`].
const ALERT_DELAY: u32 = 120;
/// The values that it can have.
pub const ALERT_DELAYS: RangeInclusive<u32> = 1..=3600;
const RECEIVERS_MAX: usize = 32;
const ACKNOWLEDGED_MAX: usize = 1000;
/// Limit on each text of a channel, bytes.
const TEXT_BYTES_MAX: usize = 2048;
const CERTIFICATE_BYTES_MAX: usize = 32 << 10;

/// Mail by a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Mail {
    /// `smtp://HOST[:PORT]`, or `smtps://HOST[:PORT]`. With a login, TLS is required.
    pub server: String,
    /// The sender's address.
    pub from: String,
    /// The address that gets the mail.
    pub to: String,
    /// The login at the server.
    pub user: Option<String>,
    /// Its password.
    pub password: Option<Secret>,
    /// Without it, TLS is used if the server offers it, and the certificate is verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<MailTls>,
    /// The certificate of the server or of its authority as PEM, if the nodes do not trust that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
}

/// Weaker protection of mail, for a relay without a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MailTls {
    /// Any certificate is accepted.
    Unverified,
    /// STARTTLS is not used.
    Off,
}

/// The body that a webhook expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum WebhookFormat {
    /// Unibody's own JSON.
    Json,
    /// That with an Adaptive Card, for a workflow of Microsoft Teams.
    Teams,
    /// For Slack.
    Slack,
    /// For Discord.
    Discord,
}

/// A URL that gets a POST with JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Webhook {
    /// The URL.
    pub url: Secret,
    /// The key with which messages are signed.
    pub secret: Option<Secret>,
    /// Without it, the host of the URL decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<WebhookFormat>,
}

/// How a receiver is reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Channel {
    /// By mail.
    Mail(Mail),
    /// By a webhook.
    Webhook(Webhook),
    /// This URL gets no alerts. It is called each minute, so that a service outside notices a dead cluster.
    Heartbeat(Secret),
}

/// What a receiver was told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Told {
    /// The conditions that it takes to be open: their keys and texts.
    pub open: BTreeMap<String, String>,
    /// When the messages of the last day were sent, seconds since 1970.
    pub sent: Vec<u64>,
    /// Why the last delivery has failed.
    pub failure: Option<String>,
}

/// Somebody or something that gets alerts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Receiver {
    /// How it is reached.
    pub channel: Channel,
    /// What it was told.
    pub told: Told,
}

/// All that the control state knows about alerts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Alerts {
    /// Receivers by name.
    pub receivers: BTreeMap<String, Receiver>,
    /// The keys of the conditions that are not repeated.
    pub acknowledged: BTreeSet<String>,
    delay: Option<u32>,
}

impl Alerts {
    /// The seconds for which a condition must last before it is an alert.
    pub fn delay(&self) -> u32 {
        self.delay.unwrap_or(ALERT_DELAY)
    }
}

/// A change of [`Alerts`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum AlertCommand {
    /// Adds or replaces a receiver.
    Set(String, Channel),
    /// Removes one.
    Remove(String),
    /// Records a delivery, or its failure.
    Tell(String, Told),
    /// Acknowledges the condition with this key, or takes that back.
    Acknowledge(String, bool),
    /// Sets [`Alerts::delay`].
    Delay(u32),
}

impl Channel {
    /// Whether it has a key of format 23.
    pub(super) fn has_options(&self) -> bool {
        match self {
            Channel::Mail(mail) => mail.tls.is_some() || mail.certificate.is_some(),
            Channel::Webhook(hook) => hook.format.is_some(),
            Channel::Heartbeat(_) => false,
        }
    }

    fn check(&self) -> Result<(), Refused> {
        let refuse = |why: &str| Err(Refused::Invalid(why.into()));
        let is_url = |url: &str, schemes: [&str; 2]| {
            url.split_once("://").is_some_and(|(scheme, rest)| {
                schemes.contains(&scheme) && !rest.is_empty() && !rest.contains(' ')
            })
        };
        let is_address = |text: &str| {
            text.trim_matches('@').contains('@')
                && text
                    .bytes()
                    .all(|c| c.is_ascii_graphic() && !b"<>,;\"".contains(&c))
        };
        let texts: Vec<&String> = match self {
            Channel::Mail(mail) if !is_url(&mail.server, ["smtp", "smtps"]) || mail.server.contains('@') => {
                return refuse(
                    "write the mail server as smtp://HOST:PORT or smtps://HOST:PORT, without a login",
                );
            }
            Channel::Mail(mail) if !is_address(&mail.from) || !is_address(&mail.to) => {
                return refuse("write sender and receiver each as one plain address, such as it@example.com");
            }
            Channel::Mail(mail) if mail.user.is_some() != mail.password.is_some() => {
                return refuse("a login needs both a user and a password");
            }
            Channel::Mail(mail)
                if mail.tls.is_some() && (mail.user.is_some() || mail.certificate.is_some()) =>
            {
                return refuse(
                    "a login and a certificate need verified TLS: leave them out, or the choice of TLS",
                );
            }
            Channel::Mail(mail) if mail.tls == Some(MailTls::Off) && mail.server.starts_with("smtps") => {
                return refuse("smtps:// always uses TLS: write smtp://");
            }
            Channel::Mail(mail)
                if mail
                    .certificate
                    .as_ref()
                    .is_some_and(|pem| pem.len() > CERTIFICATE_BYTES_MAX) =>
            {
                return refuse(&format!(
                    "the certificate has more than {CERTIFICATE_BYTES_MAX} bytes: give only that of the server or its authority"
                ));
            }
            Channel::Mail(Mail {
                server,
                from,
                to,
                user,
                password,
                ..
            }) => [server, from, to]
                .into_iter()
                .chain(user)
                .chain(password.iter().map(|text| &text.0))
                .collect(),
            Channel::Webhook(Webhook { url, .. }) | Channel::Heartbeat(url)
                if !is_url(&url.0, ["http", "https"]) =>
            {
                return refuse("the URL must begin with http:// or https://, and have no spaces");
            }
            Channel::Webhook(Webhook { url, secret, .. }) => {
                secret.iter().chain([url]).map(|text| &text.0).collect()
            }
            Channel::Heartbeat(url) => vec![&url.0],
        };
        match texts
            .iter()
            .any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control))
        {
            true => refuse(&format!(
                "each value must be one line of at most {TEXT_BYTES_MAX} bytes"
            )),
            false => Ok(()),
        }
    }
}

impl State {
    pub(super) fn apply_alerts(&mut self, command: &AlertCommand) -> Result<Applied, Refused> {
        let alerts = Arc::make_mut(&mut self.alerts);
        let missing = |name| Refused::Absent(format!("receiver {name}: see `unibody alert list`"));
        match command {
            AlertCommand::Set(name, _) if !is_name(name) => return Err(Refused::Name(name.clone())),
            AlertCommand::Set(name, channel) => {
                channel.check()?;
                check_limit(
                    alerts.receivers.keys().filter(|other| *other != name).count(),
                    RECEIVERS_MAX,
                    "receivers of alerts",
                )?;
                alerts.receivers.insert(
                    name.clone(),
                    Receiver {
                        channel: channel.clone(),
                        told: Told::default(),
                    },
                );
            }
            AlertCommand::Remove(name) => drop(alerts.receivers.remove(name).ok_or_else(|| missing(name))?),
            AlertCommand::Tell(name, told) => {
                alerts.receivers.get_mut(name).ok_or_else(|| missing(name))?.told = told.clone()
            }
            AlertCommand::Acknowledge(key, true) => {
                check_limit(
                    alerts.acknowledged.len(),
                    ACKNOWLEDGED_MAX,
                    "acknowledged conditions",
                )?;
                alerts.acknowledged.insert(key.clone());
            }
            AlertCommand::Acknowledge(key, false) => drop(alerts.acknowledged.remove(key)),
            AlertCommand::Delay(seconds) => {
                check_range("the delay of alerts", *seconds, ALERT_DELAYS)?;
                alerts.delay = Some(*seconds);
            }
        }
        Ok(Applied::Done)
    }
}
