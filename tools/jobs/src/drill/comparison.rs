//! What the drill of VMMs has found out about each of them, its verdicts, and its table as text and as HTML.

use serde::Serialize;
use unibody_client::text::size;

use crate::html::escape;

/// The VMMs of a drill. It is empty for other drills.
#[derive(Default, Serialize)]
pub(super) struct Comparison {
    /// The guest and its load, in words.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) guest: String,
    pub(super) vmms: Vec<Findings>,
}

/// How a guest has fared when its node was upgraded or killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fate {
    /// Its requests go on, under the same process.
    GoesOn,
    /// It has booted again.
    Restarted,
    /// It does not work any more.
    Lost,
}

impl Fate {
    pub(super) fn word(self) -> &'static str {
        match self {
            Fate::GoesOn => "goes on",
            Fate::Restarted => "restarted",
            Fate::Lost => "lost",
        }
    }
}

/// One VMM. What was not measured is `None`.
#[derive(Default, Serialize)]
pub(super) struct Findings {
    pub(super) name: String,
    pub(super) version: Option<String>,
    /// Why the node does not have it.
    pub(super) missing: Option<String>,
    /// The first thing that went wrong.
    pub(super) failure: Option<String>,
    pub(super) is_emulated: Option<bool>,
    /// What its confinement lacks.
    pub(super) gaps: Option<Vec<String>>,
    /// From the start of its process to the answer to the guest's first request.
    pub(super) first_request_s: Option<f64>,
    /// Resident after the load, without the guest's memory.
    pub(super) memory_bytes: Option<u64>,
    pub(super) iops: Option<f64>,
    pub(super) p99_us: Option<f64>,
    /// The CPU time of its process for each request. That includes the guest's processor.
    pub(super) cpu_us: Option<f64>,
    /// The same for the node that serves the volume.
    pub(super) node_cpu_us: Option<f64>,
    pub(super) virtio_features: Vec<String>,
    pub(super) protocol_features: Vec<String>,
    /// Whether each boot under it has found what the boot before had written.
    pub(super) has_right_data: Option<bool>,
    pub(super) upgrade: Option<Fate>,
    pub(super) kill: Option<Fate>,
}

/// A column of numbers: its heading, its value, and how that is written.
type Number = (&'static str, fn(&Findings) -> Option<f64>, fn(f64) -> String);
/// A column of words.
type Word = (&'static str, fn(&Findings) -> Option<&'static str>);

fn whole(value: f64) -> String {
    format!("{value:.0}")
}

fn tenths(value: f64) -> String {
    format!("{value:.1}")
}

const NUMBERS: [Number; 6] = [
    (
        "first request",
        |vmm| vmm.first_request_s,
        |seconds| format!("{seconds:.2} s"),
    ),
    (
        "memory",
        |vmm| vmm.memory_bytes.map(|bytes| bytes as f64),
        |bytes| size(bytes as u64),
    ),
    ("IOPS", |vmm| vmm.iops, whole),
    ("p99 µs", |vmm| vmm.p99_us, whole),
    ("CPU µs", |vmm| vmm.cpu_us, tenths),
    ("node's µs", |vmm| vmm.node_cpu_us, tenths),
];
const WORDS: [Word; 3] = [
    ("data", |vmm| {
        vmm.has_right_data
            .map(|is_right| if is_right { "right" } else { "WRONG" })
    }),
    ("upgrade", |vmm| vmm.upgrade.map(Fate::word)),
    ("kill", |vmm| vmm.kill.map(Fate::word)),
];
const NOTHING: &str = "-";
const LEGEND: &str =
    "Memory is the VMM's own. CPU time is for each request; the VMM's includes the guest's processor.";

impl Findings {
    /// Records a failure, unless there was one before.
    pub(super) fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why.replace('\n', " "));
    }

    /// Whether it has passed, if that is known, and the text of its row.
    pub(super) fn judge(&self) -> (Option<bool>, String) {
        if let Some(why) = &self.missing {
            return (None, why.clone());
        }
        if let Some(why) = &self.failure {
            return (Some(false), why.clone());
        }
        let (Some(iops), Some(p99), Some(true)) = (self.iops, self.p99_us, self.has_right_data) else {
            return (None, "the drill did not get that far".into());
        };
        let how = if self.is_emulated == Some(true) {
            "emulated"
        } else {
            "under KVM"
        };
        let text = format!(
            "its guest found its data, and made {iops:.0} requests a second with a p99 of {p99:.0} µs, {how}"
        );
        (Some(true), text)
    }

    /// The facts that are too long for the table, each with its name.
    fn facts(&self) -> Vec<(&'static str, String)> {
        let emulated = if self.is_emulated == Some(true) {
            "; the guest is emulated"
        } else {
            ""
        };
        let gaps = self.gaps.as_ref().map(|gaps| match gaps.is_empty() {
            true => "complete".to_owned(),
            false => gaps.join("; "),
        });
        let list = |names: &[String]| (!names.is_empty()).then(|| names.join(", "));
        let facts = [
            (
                "version",
                self.version
                    .as_ref()
                    .map(|version| format!("{version}{emulated}")),
            ),
            ("confinement", gaps),
            ("virtio", list(&self.virtio_features)),
            ("vhost-user", list(&self.protocol_features)),
        ];
        facts
            .into_iter()
            .filter_map(|(name, text)| Some((name, text?)))
            .collect()
    }
}

/// A cell of the table: its text, and for a number its part of the column's largest.
type Cell = (String, Option<f64>);

impl Comparison {
    /// The columns in which any VMM has a value: the heading, and a cell for each VMM.
    fn columns(&self) -> Vec<(&'static str, Vec<Cell>)> {
        let numbers = NUMBERS.map(|(heading, of, text)| {
            let most = self.vmms.iter().filter_map(of).fold(f64::MIN_POSITIVE, f64::max);
            let cell = |vmm| of(vmm).map(|value| (text(value), Some(value / most)));
            (heading, self.vmms.iter().map(cell).collect::<Vec<_>>())
        });
        let words = WORDS.map(|(heading, of)| {
            let cell = |vmm| of(vmm).map(|word| (word.to_owned(), None));
            (heading, self.vmms.iter().map(cell).collect())
        });
        let or_nothing = |cell: Option<Cell>| cell.unwrap_or((NOTHING.into(), None));
        (numbers.into_iter().chain(words))
            .filter(|(_, cells)| cells.iter().any(Option::is_some))
            .map(|(heading, cells)| (heading, cells.into_iter().map(or_nothing).collect()))
            .collect()
    }

    /// Its lines in the text of a certificate.
    pub(super) fn lines(&self) -> Vec<String> {
        let names = || self.vmms.iter().map(|vmm| vmm.name.as_str());
        let Some(width) = names().map(|name| name.len().max(3)).max() else {
            return Vec::new();
        };
        let mut table: Vec<_> = ["VMM"]
            .into_iter()
            .chain(names())
            .map(|name| format!("{name:width$}"))
            .collect();
        for (heading, cells) in self.columns() {
            let texts = || {
                [heading]
                    .into_iter()
                    .chain(cells.iter().map(|cell| cell.0.as_str()))
            };
            let width = 2 + texts().map(|text| text.chars().count()).max().unwrap_or(0);
            for (line, text) in table.iter_mut().zip(texts()) {
                *line += &format!("{text:>width$}");
            }
        }
        let mut lines = vec![String::new(), format!("The guest is {}.", self.guest)];
        lines.extend(table);
        lines.extend([LEGEND.into(), String::new()]);
        for vmm in &self.vmms {
            for (index, (what, text)) in vmm.facts().into_iter().enumerate() {
                let name = if index == 0 { &*vmm.name } else { "" };
                lines.push(format!("{name:width$}  {what:12} {text}"));
            }
        }
        lines
    }

    /// Its part of the page of a certificate.
    pub(super) fn html(&self) -> String {
        if self.vmms.is_empty() {
            return String::new();
        }
        let columns = self.columns();
        let headings: String = columns
            .iter()
            .map(|(heading, _)| format!("<th>{heading}"))
            .collect();
        let (mut rows, mut facts) = (String::new(), String::new());
        for (index, vmm) in self.vmms.iter().enumerate() {
            let name = escape(&vmm.name);
            rows += &format!("<tr><th>{name}");
            for (text, part) in columns.iter().map(|(_, cells)| &cells[index]) {
                rows += &format!("<td>{text}");
                rows.extend(part.map(|part| format!(r#"<i style="width:{:.2}em"></i>"#, part * 5.0)));
            }
            for (index, (what, text)) in vmm.facts().into_iter().enumerate() {
                let name = if index == 0 { &*name } else { "" };
                facts += &format!("<tr><th>{name}<td class>{what}<td>{}", escape(&text));
            }
        }
        format!(
            "<h2>The VMMs</h2><p>The guest is {}.\n<div class=\"wide\"><table class=\"numbers compared\"><tr><th>VMM{headings}{rows}\
             </table></div>\n<p><small>{LEGEND}</small><table>{facts}</table>",
            escape(&self.guest)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(name: &str, iops: f64) -> Findings {
        Findings {
            name: name.into(),
            iops: Some(iops),
            p99_us: Some(80.0),
            has_right_data: Some(true),
            ..Findings::default()
        }
    }

    #[test]
    fn a_vmm_passes_only_if_it_was_measured_and_its_data_was_checked() {
        let holds = |change: fn(&mut Findings)| {
            let mut vmm = measured("a", 1.0);
            change(&mut vmm);
            vmm.judge().0
        };
        assert_eq!(holds(|_| ()), Some(true));
        assert_eq!(holds(|vmm| vmm.iops = None), None);
        assert_eq!(holds(|vmm| vmm.has_right_data = None), None);
        assert_eq!(holds(|vmm| vmm.missing = Some(String::new())), None);
        assert_eq!(holds(|vmm| vmm.fail(String::new())), Some(false));
    }

    #[test]
    fn bars_are_parts_of_the_largest_and_text_stays_text() {
        let mut vmms = vec![measured("<a>", 50.0), measured("b", 200.0), Findings::default()];
        (vmms[0].version, vmms[0].gaps) = (Some("<v>".into()), Some(vec!["<g>".into()]));
        let comparison = Comparison {
            guest: "<k>".into(),
            vmms,
        };
        let page = comparison.html();
        assert!(
            page.contains(r#">50<i style="width:1.25em">"#)
                && page.contains(r#">200<i style="width:5.00em">"#)
        );
        assert!(
            !["<a>", "<v>", "<g>", "<k>", "upgrade"]
                .iter()
                .any(|text| page.contains(text)),
            "{page}"
        );
        let table = [
            "VMM  IOPS  p99 µs   data",
            "<a>    50      80  right",
            "b     200      80  right",
            "        -       -      -",
        ];
        assert_eq!(comparison.lines()[2..6], table);
    }
}
