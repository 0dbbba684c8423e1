//! `unibody history`: the past load of the cluster, a node or a VM.

use anyhow::Result;
use clap::Args;
use serde_json::json;
use unibody_client::live::Sample;
use unibody_client::text::size;
use unibody_jobs::local_time;

use crate::flags::node::NodeArgs;
use crate::output::{self, Out};

#[derive(Args)]
pub(crate) struct HistoryArgs {
    /// cluster, node/NAME or vm/NAME.
    #[arg(default_value = "cluster")]
    of: String,
    /// Hours of history to show. The resolution is 10 seconds for up to 2 hours, otherwise 5 minutes.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=8 * 24))]
    hours: u64,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(args: &HistoryArgs, out: Out) -> Result<()> {
    let history = args.node.cluster()?.history(&args.of, args.hours * 3600)?;
    output::warn(
        history
            .missing
            .iter()
            .map(|node| format!("node {node} does not answer: what it has measured is missing")),
    );
    let row = |Sample { time, load }: &Sample| {
        vec![
            format!("{}:{:02}", local_time(*time), time % 60),
            format!("{} %", load.cpu / 10),
            size(load.memory),
            load.reads.to_string(),
            load.writes.to_string(),
            size(load.bytes_read),
            size(load.bytes_written),
            format!("{} µs", load.latency_us),
            if args.of.starts_with("vm/") {
                "-".into()
            } else {
                size(load.stored)
            },
        ]
    };
    let headings = [
        "TIME",
        "CPU",
        "MEMORY",
        "READS/S",
        "WRITES/S",
        "READ/S",
        "WRITTEN/S",
        "LATENCY",
        "STORED",
    ];
    out.done(
        &output::list(
            &headings,
            history.samples.iter().map(row),
            "nothing was measured in this time",
        ),
        &json!(history),
    )
}
