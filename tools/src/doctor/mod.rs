//! Checks a machine for what will hurt a node later. The checks change nothing, and need no running node.
//!
//! * `machine`: its processor, kernel, clock, system disk and memory; `peers`: its way to the other nodes
//! * `report`: a file for a bug report

mod machine;
mod peers;
pub(crate) mod report;

use std::path::Path;
use std::process::{Command, Stdio};

use serde::Serialize;
use unibody_control::cluster::NodeConfig;
use unibody_dataplane::disk::spec::DiskSpec;

/// A node, or what is to become one.
pub(crate) struct Subject<'a> {
    /// It need not exist.
    pub(crate) dir: &'a Path,
    pub(crate) config: Option<&'a NodeConfig>,
    pub(crate) is_witness: bool,
    pub(crate) disks: Vec<DiskSpec>,
    /// The addresses of the other nodes.
    pub(crate) peers: Vec<String>,
}

/// The outcome of one check.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    check: &'static str,
    pub(crate) problem: bool,
    /// What was found, and what to do about a problem.
    text: String,
}

impl Finding {
    fn ok(check: &'static str, text: impl Into<String>) -> Self {
        Finding {
            check,
            problem: false,
            text: text.into(),
        }
    }

    fn problem(check: &'static str, text: impl Into<String>) -> Self {
        Finding {
            check,
            problem: true,
            text: text.into(),
        }
    }

    /// What was `found`. It is a problem if there is a `fix`.
    fn judged(check: &'static str, found: String, fix: Option<&str>) -> Self {
        match fix {
            Some(fix) => Finding::problem(check, format!("{found}: {fix}")),
            None => Finding::ok(check, found),
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let verdict = if self.problem { "WARNING" } else { "ok" };
        write!(f, "{verdict:<9}{:<13}{}", self.check, self.text)
    }
}

/// Runs all checks.
pub(crate) fn examine(subject: &Subject) -> Vec<Finding> {
    let mut all = machine::examine(subject);
    all.extend(peers::examine(&subject.peers));
    all
}

/// The output of a program that describes the machine. A failure gives an empty text.
pub(crate) fn look(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output();
    let bytes = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim_end().to_owned()
}
