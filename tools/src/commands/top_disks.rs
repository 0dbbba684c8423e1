//! `unibody top --disks`: how busy each disk, link and reactor is, and what requests wait for.

use serde::Serialize;
use unibody_client::text::size;
use unibody_client::waits::{Explanation, Interval, Loads, Readings};

use crate::output::table;

/// The load between two readings, the busiest first.
#[derive(Serialize)]
pub(super) struct Hardware {
    #[serde(flatten)]
    loads: Loads,
    waits: Explanation,
}

impl Hardware {
    pub(super) fn between(before: &Readings, now: &Readings) -> Self {
        let interval = Interval::between(before, now);
        let mut loads = interval.loads();
        loads.disks.sort_by(|a, b| b.waiting.total_cmp(&a.waiting));
        loads
            .links
            .sort_by(|a, b| b.bytes_per_s.total_cmp(&a.bytes_per_s));
        loads
            .reactors
            .sort_by(|a, b| b.busy_percent.total_cmp(&a.busy_percent));
        Hardware {
            loads,
            waits: interval.explain(None),
        }
    }

    /// The tables and the verdict, shortened to about so many lines.
    pub(super) fn text(&self, lines: usize) -> String {
        let Loads {
            disks,
            links,
            reactors,
        } = &self.loads;
        let node = |name: &str| if name.is_empty() { "-" } else { name }.to_owned();
        let percent = |percent: f64| format!("{percent:.0} %");
        let disks = disks.iter().map(|disk| {
            vec![
                disk.disk.clone(),
                node(&disk.node),
                percent(disk.busy_percent),
                format!("{:.0}", disk.operations_per_s),
                format!("{:.1}", disk.waiting),
                format!("{:.1}", disk.background),
            ]
        });
        let links = links.iter().map(|link| {
            vec![
                link.from.clone(),
                link.to.clone(),
                link.busy_percent.map_or("-".into(), percent),
                size(link.bytes_per_s as u64),
                format!("{:.0}", link.requests_per_s),
                link.round_trip_us
                    .map_or("-".into(), |us| format!("{:.3}", us / 1e3)),
            ]
        });
        let reactors = reactors
            .iter()
            .map(|one| vec![one.core.to_string(), node(&one.node), percent(one.busy_percent)]);
        let tables: [(&[&str], Vec<_>); 3] = [
            (
                &["DISK", "NODE", "BUSY", "OPERATIONS/S", "WAITING", "BACKGROUND"],
                disks.collect(),
            ),
            (
                &["LINK FROM", "TO", "BUSY", "SENT/S", "REQUESTS/S", "ROUND TRIP MS"],
                links.collect(),
            ),
            (&["CORE", "NODE", "BUSY"], reactors.collect()),
        ];
        let end = self.waits.lines();
        // Each table has a heading and an empty line, and one line counts the rows that are left out.
        let room = lines.saturating_sub(end.len() + 2 * tables.len() + 1);
        let counts = tables.each_ref().map(|(_, rows)| rows.len());
        let shown = |most: usize| counts.iter().map(|count| most.min(*count)).sum::<usize>();
        let most = (1..=shown(usize::MAX))
            .take_while(|most| shown(*most) <= room)
            .last()
            .unwrap_or(1);
        let mut text = String::new();
        for (headings, rows) in tables.iter().filter(|(_, rows)| !rows.is_empty()) {
            text += &(table(headings, &rows[..most.min(rows.len())]) + "\n");
        }
        if shown(most) < shown(usize::MAX) {
            text += &format!(
                "  {} more rows: --once prints all\n",
                shown(usize::MAX) - shown(most)
            );
        }
        text + &end.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;

    #[test]
    fn a_small_window_keeps_the_busiest_disks_and_the_verdict() {
        let reading = |us: u64| {
            let disks = Map::from_iter((0..24).map(|n| (n.to_string(), json!({ "name": format!("d{n}") }))));
            let node = json!({ "clock_us": us, "disks": disks, "reactors": { "0": {} }, "all": { "disks": { "17": us } } });
            serde_json::from_value(json!({ "nodes": { "n1": node }, "errors": {} })).unwrap()
        };
        let hardware = Hardware::between(&reading(1_000_000), &reading(2_000_000));
        let text = hardware.text(12);
        assert!(
            text.lines().count() <= 12 && text.contains("22 more rows"),
            "{text}"
        );
        assert!(
            text.lines().nth(1).unwrap().trim_start().starts_with("d17 "),
            "{text}"
        );
        assert!(
            text.ends_with("100 % of the time was spent waiting for disk d17 of n1"),
            "{text}"
        );
        assert!(!hardware.text(usize::MAX).contains("more rows"));
    }
}
