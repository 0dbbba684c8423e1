//! `unibody events`: lists and follows the events of the cluster.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use unibody_client::api::EventRecord;

use crate::flags::node::NodeArgs;
use crate::output::Out;

/// Seconds that one request waits for a new event.
const WAIT_SECONDS: u64 = 30;
/// Pause after a request that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(crate) struct EventsArgs {
    /// Keep running, and print new events. With --json, each event is one line.
    #[arg(long, short)]
    follow: bool,
    /// Print only this many past events [default: all that the cluster keeps].
    #[arg(long, short = 'n', value_name = "N")]
    last: Option<usize>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(args: &EventsArgs, out: Out) -> Result<()> {
    let client = args.node.cluster()?;
    let mut events = client.events()?;
    let mut after = events.last().map_or(0, |event| event.number);
    events.drain(..events.len().saturating_sub(args.last.unwrap_or(usize::MAX)));
    if !args.follow {
        let lines: Vec<_> = events.iter().map(line).collect();
        return out.done(&lines.join("\n"), &serde_json::to_value(events)?);
    }
    let mut has_failed = false;
    loop {
        for event in events.drain(..) {
            after = event.number;
            match out.json {
                true => println!("{}", serde_json::to_string(&event)?),
                false => println!("{}", line(&event)),
            }
        }
        match client.events_after(after, WAIT_SECONDS) {
            Ok(new) => (events, has_failed) = (new, false),
            // The node may be restarting. The next request continues after the last event.
            Err(error) => {
                if !std::mem::replace(&mut has_failed, true) {
                    eprintln!("unibody: {error:#}; trying again");
                }
                std::thread::sleep(RETRY_PAUSE);
            }
        }
    }
}

/// An event with its local time.
fn line(event: &EventRecord) -> String {
    let time = unibody_client::text::local_time(event.time, "%F %T");
    let by = if event.user.is_empty() {
        String::new()
    } else {
        format!(" (by {})", event.user)
    };
    format!("{time}  {}  {:11}  {}{by}", event.node, event.kind, event.text)
}
