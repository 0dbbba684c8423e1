//! A node serves only from `FORMAT_SERVED` on. So only the rules of the control state, which replay old logs, may ask for an older format.

use std::collections::BTreeSet;

use unibody_state::FORMAT_SERVED;

use super::{files, read};

/// The names of the formats that every node which serves has.
fn old_names() -> BTreeSet<String> {
    let text = read("control/state/src/formats.rs");
    let constants = text.lines().filter_map(|line| {
        let (name, number) = line.split_once("const FORMAT_WITH_")?.1.split_once(": u32 = ")?;
        let number: u32 = number.trim_end_matches(';').parse().unwrap();
        (number <= FORMAT_SERVED).then(|| format!("FORMAT_WITH_{name}"))
    });
    constants.collect()
}

/// Whether a line names such a format, or compares a format with its number.
fn asks_for_old_format(line: &str, names: &BTreeSet<String>) -> bool {
    let words = Vec::from_iter(line.split(|c: char| !c.is_alphanumeric() && !"_<>=".contains(c)));
    let words = Vec::from_iter(words.into_iter().filter(|word| !word.is_empty()));
    let compares = words.array_windows().any(|[what, how, number]| {
        let is_old = number
            .parse()
            .is_ok_and(|number: u32| (6..=FORMAT_SERVED).contains(&number));
        *what == "format" && ["<", "<=", ">", ">="].contains(how) && is_old
    });
    compares || words.iter().any(|word| names.contains(*word))
}

#[test]
fn only_the_rules_of_the_state_know_old_formats() {
    let names = old_names();
    for (line, expected) in [
        ("if state.format >= FORMAT_WITH_KEYS {", true),
        ("return status.format < 23;", true),
        ("if state.format >= FORMAT_WITH_SAFE_DEFAULTS {", false),
    ] {
        assert_eq!(asks_for_old_format(line, &names), expected, "{line}");
    }
    let is_checked = |path: &String| {
        let is_code = [".rs", ".ts", ".tsx"].iter().any(|end| path.ends_with(end));
        let is_rule = path.starts_with("control/state/") && !path.contains("/planner/");
        is_code && path.contains("/src/") && !is_rule
    };
    let mut found = Vec::new();
    for path in files().into_iter().filter(is_checked) {
        let text = read(&path);
        let lines = text.lines().filter(|line| asks_for_old_format(line, &names));
        found.extend(lines.map(|line| format!("{path}: {}", line.trim())));
    }
    assert_eq!(found, [""; 0]);
}
