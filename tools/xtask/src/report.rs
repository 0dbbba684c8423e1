//! The outcome of the tests, from nextest's JUnit reports, and their times.

use std::path::Path;

use anyhow::{Result, ensure};

/// Number of tests in each list of the slowest.
const SLOWEST: usize = 15;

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

/// The outcomes of all phases.
#[derive(Default)]
pub(crate) struct Report {
    passed: usize,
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
            } else if skips.is_empty() {
                self.passed += 1;
            } else {
                self.skipped.push((name, skips));
            }
        }
        Ok(())
    }

    /// Prints the skips and the failures. They come last, since logs of CI get cut. If `is_strict`, only what needs one of
    /// [`MAY_LACK`] may be skipped.
    pub(crate) fn finish(&self, is_strict: bool) -> Result<()> {
        let mut unexpected = Vec::new();
        for (name, skips) in &self.skipped {
            println!("skipped in {name}\n    {}", skips.join("\n    "));
            if is_strict
                && skips
                    .iter()
                    .any(|why| !MAY_LACK.iter().any(|lack| why.contains(lack)))
            {
                unexpected.push(name);
            }
        }
        for (name, output) in &self.failed {
            println!("\nFAILED {name}\n{output}");
        }
        let failed = Vec::from_iter(self.failed.iter().map(|(name, _)| name));
        println!(
            "\n{} passed, {} skipped wholly or in part, {} failed",
            self.passed,
            self.skipped.len(),
            failed.len()
        );
        ensure!(failed.is_empty(), "these tests failed: {failed:#?}");
        ensure!(
            unexpected.is_empty(),
            "these tests must not be skipped: {unexpected:#?}"
        );
        ensure!(self.passed > 0, "no test has run");
        Ok(())
    }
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
                [false, true].map(|is_strict| report.finish(is_strict).is_ok()),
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
        assert_eq!(outcome("<failure/>"), (1, [false, false]));
        assert!(Report::default().finish(false).is_err());
    }
}
