//! The outcome of the tests, from nextest's JUnit reports, and their times.

use std::path::Path;

use anyhow::{Result, ensure};

/// Number of tests in each list of the slowest.
const SLOWEST: usize = 15;

/// What `.config/run-test.sh` prints instead of running a test.
const LEFT: &str = "LEFT for lack of time";

/// What a machine may lack even after all packages are installed. Other skips mean that its set-up is broken.
const MAY_LACK: &[&str] = &[
    "Cloud Hypervisor",
    "cloud-hypervisor",
    "SPDK",
    "minio",
    "two cores",
    "be polled",
    "Linux 6.6",
    "no direct I/O",
    "does not deallocate",
];

/// The outcomes of the tests of a suite.
#[derive(Default)]
pub(crate) struct Report {
    passed: usize,
    /// Tests that have not begun, because the time was over.
    pub(crate) left: usize,
    /// Tests that have left out all or a part of their work, with the lines that say why.
    skipped: Vec<(String, Vec<String>)>,
    /// With their output.
    failed: Vec<(String, String)>,
}

impl Report {
    pub(crate) fn add(&mut self, junit: &str) -> Result<()> {
        let document = roxmltree::Document::parse(junit)?;
        for case in document
            .descendants()
            .filter(|node| node.has_tag_name("testcase"))
        {
            let name = ["classname", "name"]
                .map(|key| case.attribute(key).unwrap_or_default())
                .join(" ");
            let children = |tags: [&'static str; 2]| {
                case.children()
                    .filter(move |node| tags.contains(&node.tag_name().name()))
            };
            let output: String = children(["system-out", "system-err"])
                .filter_map(|node| node.text())
                .collect();
            let skips = Vec::from_iter(output.lines().filter_map(|line| {
                Some(
                    line.split_once("SKIPPED")?
                        .1
                        .trim_start_matches([':', ' '])
                        .to_owned(),
                )
            }));
            if children(["failure", "error"]).next().is_some() {
                self.failed.push((name, output));
            } else if output.starts_with(LEFT) {
                self.left += 1;
            } else if skips.is_empty() {
                self.passed += 1;
            } else {
                self.skipped.push((name, skips));
            }
        }
        Ok(())
    }

    /// Fails if a test was skipped for a reason outside of [`MAY_LACK`].
    pub(crate) fn check_skips(&self) -> Result<()> {
        let is_allowed = |why: &String| MAY_LACK.iter().any(|lack| why.contains(lack));
        let unexpected = self
            .skipped
            .iter()
            .filter(|(_, skips)| !skips.iter().all(is_allowed));
        let unexpected = Vec::from_iter(unexpected.map(|(name, _)| name));
        ensure!(unexpected.is_empty(), "these tests were skipped: {unexpected:#?}");
        Ok(())
    }

    /// Fails if a test has failed or none has run, and with `is_strict` also as [`Report::check_skips`] does.
    pub(crate) fn verdict(&self, is_strict: bool) -> Result<()> {
        let failed = Vec::from_iter(self.failed.iter().map(|(name, _)| name));
        ensure!(failed.is_empty(), "these tests failed: {failed:#?}");
        if is_strict {
            self.check_skips()?;
        }
        ensure!(self.passed + self.left > 0, "no test has run");
        Ok(())
    }
}

/// Prints the skips and the failures. They come last, since logs of CI get cut.
pub(crate) fn print(reports: &[Report]) {
    let skipped = Vec::from_iter(reports.iter().flat_map(|report| &report.skipped));
    let failed = Vec::from_iter(reports.iter().flat_map(|report| &report.failed));
    for (name, skips) in &skipped {
        println!("skipped in {name}\n    {}", skips.join("\n    "));
    }
    for (name, output) in &failed {
        println!("\nFAILED {name}\n{output}");
    }
    let passed: usize = reports.iter().map(|report| report.passed).sum();
    println!(
        "\n{passed} passed, {} skipped wholly or in part, {} failed",
        skipped.len(),
        failed.len()
    );
}

/// Prints the tests that took longest, and those that took most CPU time, from the lines of `.config/run-test.sh`.
pub(crate) fn print_slowest(times: &Path) -> Result<()> {
    let text = std::fs::read_to_string(times)?;
    let parse = |line| {
        let [wall, user, system, test] = str::splitn(line, 4, ' ').collect::<Vec<_>>().try_into().ok()?;
        let seconds = |text: &str| text.parse::<f64>().ok();
        Some(([seconds(wall)?, seconds(user)? + seconds(system)?], test))
    };
    let mut tests: Vec<_> = text.lines().filter_map(parse).collect();
    if tests.is_empty() {
        return Ok(());
    }
    for (column, title) in ["the longest tests", "the tests with the most CPU time"]
        .iter()
        .enumerate()
    {
        tests.sort_by(|(a, _), (b, _)| b[column].total_cmp(&a[column]));
        println!("\n wall s   CPU s  {title}");
        for ([wall, cpu], test) in tests.iter().take(SLOWEST) {
            println!("{wall:7.0} {cpu:7.0}  {test}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_are_counted_apart_and_only_listed_ones_pass_a_strict_run() {
        let outcome = |case: &str| {
            let mut report = Report::default();
            report
                .add(&format!(
                    "<testsuite><testcase/><testcase>{case}</testcase></testsuite>"
                ))
                .unwrap();
            (
                report.passed,
                [false, true].map(|is_strict| report.verdict(is_strict).is_ok()),
            )
        };
        assert_eq!(outcome("<system-err>fine</system-err>"), (2, [true, true]));
        assert_eq!(
            outcome("<system-err>SKIPPED: no SPDK</system-err>"),
            (1, [true, true])
        );
        assert_eq!(
            outcome("<system-err>SKIPPED: no SPDK\nSKIPPED: no root</system-err>"),
            (1, [true, false])
        );
        let script = crate::step::source().join(".config/run-test.sh");
        for (last_start, passed) in [("1", 1), ("99999999999", 2)] {
            let mut command = std::process::Command::new(&script);
            let said = crate::step::output(
                command
                    .arg("true")
                    .env("UNIBODY_LAST_START", last_start)
                    .env_remove("UNIBODY_TIMES"),
            )
            .unwrap();
            assert_eq!(outcome(&format!("<system-out>{said}</system-out>")).0, passed);
        }
        assert_eq!(outcome("<failure/>"), (1, [false, false]));
        assert!(Report::default().verdict(false).is_err());
    }
}
