//! How `vm stop`, `vm reboot` and `vm swap` wait for a guest. Only `--timeout` kills one.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;
use unibody_client::Client;
use unibody_client::api::VmReboot;
use unibody_jobs::vm::kills::Kills;
use unibody_vmm_adapter::Timeout;

use super::several::Done;
use super::state::{until, until_started};
use super::{KILL, vmms};
use crate::flags::SECONDS_MAX;
use crate::flags::time::seconds_in;

#[derive(Args)]
pub(crate) struct GuestTimeout {
    /// Kill the VM if its guest has not shut down after this time.
    #[arg(long, value_parser = seconds_in(0..=SECONDS_MAX), value_name = "TIME")]
    timeout: Option<u64>,
    /// Fail if its guest has not shut down after this time. The guest may still do so later [default: 5m].
    #[arg(long, value_parser = seconds_in(0..=SECONDS_MAX), value_name = "TIME", conflicts_with = "timeout")]
    patience: Option<u64>,
}

impl GuestTimeout {
    pub(super) fn how(&self) -> VmReboot {
        VmReboot {
            seconds: self.timeout,
            wait: self.patience,
        }
    }

    /// The same for a VM of this machine.
    pub(super) fn timeout(&self) -> Timeout<'static> {
        let timeout = Timeout::from(Duration::from_secs(self.how().patience()));
        match self.timeout {
            Some(_) => timeout,
            None => timeout.sparing(),
        }
    }

    /// How a VM has ended, for the user. `can_ask`: its VMM has a power button.
    pub(super) fn outcome(&self, was_killed: bool, can_ask: bool) -> String {
        match self.timeout {
            _ if !was_killed => "stopped".to_owned(),
            Some(seconds) if can_ask => {
                format!("killed, because its guest did not shut down within {seconds} s")
            }
            Some(_) => "killed, because its VMM has no power button".to_owned(),
            None => "killed by another command".to_owned(),
        }
    }

    /// Stops a VM of a cluster.
    pub(super) fn stop(&self, client: &Client, name: &str) -> Result<Done> {
        let (kills, can_ask) = (Kills::watch(client, name)?, vmms::has_button(client, name));
        client.stop_vm(name, self.timeout)?;
        let patience = Duration::from_secs(self.how().patience());
        match self.timeout {
            Some(_) => until(client, name, "stopped", patience + KILL)?,
            None => until(client, name, "stopped", patience).with_context(|| {
                format!("VM {name} stops when its guest has shut down, or with `unibody vm kill {name}`")
            })?,
        }
        let killed = kills.was_killed();
        let text = format!("{name}: {}", self.outcome(killed, can_ask));
        Ok((text, json!({ "vm": name, "stopped": true, "killed": killed })))
    }

    /// Reboots a VM of a cluster.
    pub(super) fn reboot(&self, client: &Client, name: &str) -> Result<Done> {
        let (kills, can_ask) = (Kills::watch(client, name)?, vmms::has_button(client, name));
        client.reboot_vm(name, self.how())?;
        let killed = kills.was_killed();
        let node = until_started(client, name)?.summary.node;
        let text = format!("{name}: {}, then started again", self.outcome(killed, can_ask));
        Ok((text, json!({ "vm": name, "node": node, "killed": killed })))
    }
}
