//! `unibody volume limit` and `unibody vm limit`: the most that guests may use.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::{ArgGroup, Args};
use serde_json::json;
use unibody_client::replicas::{LimitChange, Rates};
use unibody_client::vm_limit::VmLimitChange;
use unibody_client::{Client, Target};
use unibody_dataplane::disk::spec::{SpecError, parse_size};

use crate::output::Out;

#[derive(Args)]
#[command(group(ArgGroup::new("rate").required(true).multiple(true)))]
pub(crate) struct LimitArgs {
    /// Its name.
    name: String,
    /// Maximum disk requests per second, at least 100. 0 removes this limit.
    #[arg(long, value_name = "N", group = "rate")]
    iops: Option<u64>,
    /// Maximum bytes read and written per second, at least 1M. 0 removes this limit.
    #[arg(long, value_name = "SIZE", group = "rate", value_parser = parse_rate)]
    bandwidth: Option<u64>,
}

#[derive(Args)]
pub(crate) struct VmLimitArgs {
    #[command(flatten)]
    disks: LimitArgs,
    /// Maximum processor time: cores as in 1.5, or percent of a core as in 150%. 0 removes this limit.
    #[arg(long, value_name = "CORES", group = "rate", value_parser = parse_cpu)]
    cpu: Option<u32>,
    /// Maximum traffic of each NIC in each direction: bytes per second as in 10M, or bits as in 100Mbit. 0 removes this limit.
    #[arg(long = "traffic", value_name = "RATE", group = "rate", value_parser = parse_traffic)]
    network: Option<u64>,
}

/// A number times `unit`. Only 0 gives 0, which would remove a limit.
fn scaled(number: &str, unit: f64) -> Option<u64> {
    let number = number
        .trim()
        .parse::<f64>()
        .ok()
        .filter(|number| number.is_finite() && *number >= 0.0)?;
    Some(((number * unit).round() as u64).max((number > 0.0).into()))
}

/// Percent of a core.
fn parse_cpu(text: &str) -> Result<u32, &'static str> {
    let percent = text
        .strip_suffix('%')
        .map_or_else(|| scaled(text, 100.0), |percent| scaled(percent, 1.0));
    percent
        .and_then(|percent| percent.try_into().ok())
        .ok_or("write cores as in 1.5, or percent of a core as in 150%")
}

/// Bytes a second.
fn parse_traffic(text: &str) -> Result<u64, String> {
    let lower = text.to_ascii_lowercase();
    let Some(bits) = ["bit", "bit/s", "bps"]
        .iter()
        .find_map(|unit| lower.strip_suffix(unit))
    else {
        return parse_rate(text).map_err(|error| error.to_string());
    };
    let bytes = [('k', 1e3), ('m', 1e6), ('g', 1e9)]
        .iter()
        .find_map(|(prefix, unit)| scaled(bits.strip_suffix(*prefix)?, unit / 8.0));
    bytes
        .filter(|_| !text.ends_with("Bps"))
        .ok_or("write bits as in 100Mbit or 2.5Gbit, or bytes as in 10M".into())
}

fn parse_rate(text: &str) -> Result<u64, SpecError> {
    if text == "0" {
        Ok(0)
    } else {
        parse_size(text.trim_end_matches("/s"))
    }
}

fn lines(limits: &BTreeMap<String, Rates>) -> Vec<String> {
    limits
        .iter()
        .map(|(volume, rates)| format!("{volume}: {rates}"))
        .collect()
}

pub(super) fn of_volume(
    target: &Target,
    LimitArgs {
        name,
        iops,
        bandwidth,
    }: LimitArgs,
    out: Out,
) -> Result<()> {
    let limits = target.set_limit(
        &name,
        LimitChange {
            iops,
            bandwidth,
            vm: false,
        },
    )?;
    out.done(&lines(&limits).join("\n"), &json!({ "limits": limits }))
}

pub(super) fn of_vm(client: Client, args: VmLimitArgs, out: Out) -> Result<()> {
    let (
        LimitArgs {
            name,
            iops,
            bandwidth,
        },
        mut text,
    ) = (args.disks, Vec::new());
    let mut answer = json!({ "limits": {} });
    if args.cpu.is_some() || args.network.is_some() {
        let change = VmLimitChange {
            cpu_percent: args.cpu,
            network: args.network,
        };
        let limits = client.limit_vm(&name, change)?;
        text.push(format!("VM {name}: {limits}"));
        answer["vm"] = json!(limits);
    }
    if iops.is_some() || bandwidth.is_some() {
        let limits = Target::Cluster(client).set_limit(
            &name,
            LimitChange {
                iops,
                bandwidth,
                vm: true,
            },
        );
        let limits = limits.inspect_err(|_| crate::output::warn(&text))?;
        text.extend(lines(&limits));
        answer["limits"] = json!(limits);
    }
    out.done(&text.join("\n"), &answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read_as_people_write_them() {
        let cpu = ["1.5", "150%", "0", "0.001", "-1", "nan", "1e30", "1,5"].map(|text| parse_cpu(text).ok());
        assert_eq!(
            cpu,
            [Some(150), Some(150), Some(0), Some(1), None, None, None, None]
        );
        let rates = ["10M", "100Mbit", "2.5 Gbit/s", "8Mbps", "0", "8MBps", "bit"]
            .map(|text| parse_traffic(text).ok());
        assert_eq!(
            rates,
            [
                Some(10 << 20),
                Some(12_500_000),
                Some(312_500_000),
                Some(1_000_000),
                Some(0),
                None,
                None
            ]
        );
    }
}
