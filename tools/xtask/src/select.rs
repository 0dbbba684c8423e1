//! Turns suites into filters of nextest. A *selector* is the beginning of a line of `cargo nextest list`: a test binary, a space,
//! and a test.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::suites::{COMPUTING, IN_SLOW_MODULE, Suite};

fn matches(selector: &str, test: &str) -> bool {
    test.starts_with(selector) || selector == IN_SLOW_MODULE && test.contains(selector)
}

/// The tests that any of these selectors matches.
pub(crate) fn any_of(selectors: &[&str]) -> String {
    let term = |selector: &&str| match selector.split_once(' ') {
        Some((binary, test)) => format!("(binary_id(={binary}) & test(/^{test}/))"),
        None if *selector == IN_SLOW_MODULE => format!("test({selector})"),
        None => format!("binary_id(#{selector}*)"),
    };
    match selectors {
        [] => "none()".into(),
        _ => format!("({})", Vec::from_iter(selectors.iter().map(term)).join(" | ")),
    }
}

/// The tests that a suite runs: its own, without those for which another suite has a longer selector.
pub(crate) fn tests_of(suite: &Suite, all: &[Suite]) -> String {
    let others = all
        .iter()
        .filter(|other| other.name != suite.name)
        .flat_map(|other| other.tests);
    let mut filter = any_of(suite.again);
    for own in suite.tests {
        let longer = Vec::from_iter(
            others
                .clone()
                .copied()
                .filter(|other| other.starts_with(own) || *other == IN_SLOW_MODULE),
        );
        filter += &format!(" | ({} - {})", any_of(&[own]), any_of(&longer));
    }
    format!("({filter})")
}

/// Checks that each selector, and each `test(...)` in nextest's `config`, matches one of the tests in `list`.
pub(crate) fn check(list: &str, suites: &[Suite], config: &str) -> Result<()> {
    let selectors = suites
        .iter()
        .flat_map(|suite| [suite.tests, suite.again])
        .chain([COMPUTING])
        .flatten()
        .copied();
    let mut dead: BTreeSet<_> = selectors
        .filter(|selector| !list.lines().any(|line| matches(selector, line)))
        .collect();
    for (name, _) in config
        .split("test(")
        .skip(1)
        .filter_map(|rest| rest.split_once(')'))
    {
        let needle = name.trim_end_matches('/').replace("/^", " ");
        if !list.contains(&needle) {
            dead.insert(name);
        }
    }
    ensure!(
        dead.is_empty(),
        "these filters in tools/xtask/src or .config/nextest.toml match no test: {dead:?}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suites::SUITES;

    #[test]
    fn each_test_belongs_to_exactly_one_suite() {
        let all = Vec::from_iter(SUITES.iter().flat_map(|suite| suite.tests.iter().copied()));
        assert!(all.contains(&""));
        assert_eq!(
            BTreeSet::from_iter(&all).len(),
            all.len(),
            "a selector is listed twice"
        );
        let suites = [
            Suite {
                tests: &["a"],
                ..SUITES[0]
            },
            Suite {
                tests: &["a b"],
                again: &["c"],
                ..SUITES[1]
            },
        ];
        assert_eq!(
            suites.each_ref().map(|suite| tests_of(suite, &suites)),
            [
                "(none() | ((binary_id(#a*)) - ((binary_id(=a) & test(/^b/)))))",
                "((binary_id(#c*)) | (((binary_id(=a) & test(/^b/))) - none()))"
            ]
        );
    }

    #[test]
    fn a_filter_that_matches_no_test_is_an_error() {
        let list = COMPUTING.join("\n") + "\nx debian::boots";
        let check = |list: &str, config| {
            check(
                list,
                &[Suite {
                    tests: &["x debian::"],
                    ..SUITES[0]
                }],
                config,
            )
        };
        check(&list, "test(/^debian::/) | test(boots)").unwrap();
        assert!(check(&list, "test(/^boots/)").is_err());
        assert!(check(&list, "test(gone)").is_err());
        assert!(check(&list.replace("debian::", "ubuntu::"), "").is_err());
    }
}
