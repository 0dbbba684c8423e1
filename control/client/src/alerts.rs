//! The JSON of conditions and alerts, and the calls for them.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use unibody_state::Channel;
use utoipa::ToSchema;

use crate::Client;
use crate::cluster::path;

/// How bad a condition is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Data or VMs are unavailable now.
    Critical,
    /// It needs a person if it lasts.
    Warning,
    /// It is good to know, and causes no alert.
    Notice,
}

/// Something that is wrong in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Condition {
    /// It stays the same while the condition lasts.
    pub key: String,
    /// `no-majority`, `node-lost`, `node-maintenance`, `node-notice`, `disk-failed`, `disk-health`, `disk-full`, `disk-stuck`,
    /// `data-unavailable`, `data-degraded`, `vm`, `network`, `headroom`, `backlog`, `backup`, `certificate`, `alerts` or `advice`. Later versions
    /// may add kinds.
    pub kind: String,
    /// How bad it is.
    pub severity: Severity,
    /// The name of the node, VM, network or receiver, or the identity of the disk. Empty if it is about the cluster.
    pub subject: String,
    /// What is wrong, in a few words.
    pub title: String,
    /// The details, and what to do. Commands are between backquotes.
    pub text: String,
    /// The key of the condition that causes this one. Alerts name only the cause.
    pub parent: Option<String>,
    /// Whether alerts do not repeat it.
    pub acknowledged: bool,
}

/// A receiver of alerts, without its secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReceiverSummary {
    /// Its name.
    pub name: String,
    /// `mail`, `webhook` or `heartbeat`.
    pub kind: String,
    /// The address, or the host of the URL.
    pub to: String,
    /// When it last got a message, seconds since 1970.
    pub last: Option<u64>,
    /// Why the last delivery has failed.
    pub failure: Option<String>,
}

/// The settings of alerts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertSettings {
    /// The seconds for which a condition must last.
    pub delay: u32,
    /// The receivers.
    pub receivers: Vec<ReceiverSummary>,
}

/// Another delay of alerts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AlertDelay {
    /// The seconds for which a condition must last.
    pub delay: u32,
}

/// Says whether alerts are to repeat an open condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Acknowledgement {
    /// The key of the condition.
    pub key: String,
    /// True ends the repetitions.
    pub on: bool,
}

/// The outcome of a test message from each node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AlertTest {
    /// The nodes that have delivered it.
    pub sent: Vec<String>,
    /// The others, each with the reason.
    pub errors: BTreeMap<String, String>,
}

impl Client {
    /// What is wrong, the worst first.
    pub fn conditions(&self) -> Result<Vec<Condition>> {
        self.get("/v1/conditions")
    }

    /// The settings of alerts.
    pub fn alert_settings(&self) -> Result<AlertSettings> {
        self.get("/v1/alerts")
    }

    /// Sets the seconds for which a condition must last.
    pub fn set_alert_delay(&self, delay: u32) -> Result<()> {
        self.put("/v1/alerts", &AlertDelay { delay })
    }

    /// Adds or replaces a receiver.
    pub fn set_receiver(&self, name: &str, channel: &Channel) -> Result<()> {
        self.put(&path("alerts/receivers", name, ""), channel)
    }

    /// Removes a receiver.
    pub fn remove_receiver(&self, name: &str) -> Result<()> {
        self.delete(&path("alerts/receivers", name, ""))
    }

    /// Has each node send a test message.
    pub fn test_receiver(&self, name: &str) -> Result<AlertTest> {
        self.post(&path("alerts/receivers", name, "/test"), &())
    }

    /// Acknowledges a condition, or takes that back.
    pub fn acknowledge(&self, key: String, on: bool) -> Result<()> {
        self.put("/v1/alerts/acknowledged", &Acknowledgement { key, on })
    }
}
