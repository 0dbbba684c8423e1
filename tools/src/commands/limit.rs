//! `unibody volume limit` and `unibody vm limit`: the highest rates of guests.

use anyhow::Result;
use clap::{ArgGroup, Args};
use serde_json::json;
use unibody_client::Target;
use unibody_client::replicas::LimitChange;
use unibody_dataplane::disk::spec::{SpecError, parse_size};

use crate::output::Out;

#[derive(Args)]
#[command(group(ArgGroup::new("rate").required(true).multiple(true)))]
pub(crate) struct LimitArgs {
    /// Its name.
    name: String,
    /// Maximum requests per second, at least 100. 0 removes this limit.
    #[arg(long, value_name = "N", group = "rate")]
    iops: Option<u64>,
    /// Maximum bytes read and written per second, at least 1M. 0 removes this limit.
    #[arg(long, value_name = "SIZE", group = "rate", value_parser = parse_rate)]
    bandwidth: Option<u64>,
}

fn parse_rate(text: &str) -> Result<u64, SpecError> {
    if text == "0" {
        Ok(0)
    } else {
        parse_size(text.trim_end_matches("/s"))
    }
}

pub(super) fn run(
    target: &Target,
    LimitArgs {
        name,
        iops,
        bandwidth,
    }: LimitArgs,
    vm: bool,
    out: Out,
) -> Result<()> {
    let limits = target.set_limit(&name, LimitChange { iops, bandwidth, vm })?;
    let lines = Vec::from_iter(limits.iter().map(|(volume, rates)| format!("{volume}: {rates}")));
    out.done(&lines.join("\n"), &json!({ "limits": limits }))
}
