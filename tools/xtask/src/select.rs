//! Which tests run. A *selector* is the beginning of a line of `cargo nextest list`: a test binary, a space, and a test.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::step::output;

const TREE: &[&str] = &["unibody-tests::docs"];
const COMMANDS: &[&str] = &[
    "unibody-client",
    "unibody-jobs",
    "unibody-tools::bin/unibody",
    "unibody-tools::program node::",
];
const CONTROL: &[&str] = &["unibody-control", "unibody-tools::program corpora::"];
const JOBS: &[&str] = &[
    "unibody-tools::program cluster::drills::a_damaged_replica",
    "unibody-tools::program vms::commands::",
    "unibody-tools::program vms::create::",
];
const STORED: &[&str] = &[
    "unibody-tools::program corpora::",
    "unibody-tools::program node::released::",
];
const DRILLS: &[&str] = &[
    "unibody-tools::program cluster::all_nodes_are_killed_at_once",
    "unibody-tools::program cluster::a_node_is_replaced",
    "unibody-tools::program vms::a_vm_runs_elsewhere",
];
const SEEDS: &[&str] = &[
    "unibody-tests ",
    "unibody-tests::sim cluster::no_seed_finds_a_violation_and",
    "unibody-tests::sim cluster::seeds_that_once",
    "unibody-tests::sim cluster_snapshots::regressions",
    "unibody-tests::sim node::no_seed_finds_a_violation_and",
    "unibody-tests::sim node::seeds_that_once",
    "unibody-tests::sim node_snapshots::regressions",
];

/// What `--quick` runs if a path with this beginning has changed. The first row that fits counts.
const AFFECTED: &[(&str, &[&[&str]])] = &[
    ("README.md", &[&["unibody-tools::bin/unibody tests::"]]),
    ("benches/", &[&["unibody-benches"]]),
    ("tools/jobs/", &[COMMANDS, JOBS]),
    ("control/state/", &[&["unibody-state"], CONTROL, SEEDS, DRILLS]),
    ("tools/web/", &[&["unibody-tools::program web::the_page"]]),
    ("control/", &[CONTROL, COMMANDS, DRILLS]),
    (
        "dataplane/spdk/",
        &[&["unibody-spdk", "unibody-tools::program node::spdk::"]],
    ),
    (
        "dataplane/tests/",
        &[&["unibody-dataplane::plane", "unibody-spdk"]],
    ),
    ("dataplane/src/", &[&["unibody-dataplane"], STORED, SEEDS]),
    ("docs/formats/", &[&["unibody-control api::tests::"]]),
    ("docs/using/vms.md", &[&["unibody-control vms::host::"]]),
    (
        "docs/using/backup.md",
        &[&["unibody-tools::program node::backup::a_run_reads_only"]],
    ),
    ("docs/", &[]),
    ("tests/fuzz/", &[&["unibody-tools::program corpora::"]]),
    ("tests/src/", &[SEEDS]),
    ("tests/tests/docs/", &[]),
    ("tests/tests/sim/", &[&["unibody-tests::sim"]]),
    (
        "tools/src/",
        &[COMMANDS, &["unibody-tools::program vms::commands::"]],
    ),
    ("tools/tests/chaos/", &[&["unibody-tools::program chaos::"]]),
    ("tools/tests/cluster/", &[&["unibody-tools::program cluster::"]]),
    ("tools/tests/guest/", &[&["unibody-tools::program guest::"]]),
    ("tools/tests/node/", &[COMMANDS]),
    ("tools/tests/vms/", &[&["unibody-tools::program vms::"]]),
    ("tools/tests/web/", &[&["unibody-tools::program web::"]]),
    ("tools/monitoring/", &[&["unibody-control api::tests::metrics::"]]),
    ("tools/xtask/", &[&["xtask"]]),
    (
        "vmm-adapter/",
        &[&[
            "unibody-vmm-adapter",
            "unibody-tools::program guest::selfcheck::",
            "unibody-tools::program vms::commands::",
        ]],
    ),
];

/// The paths in `tree` that differ from the last published commit, whether they are committed or not. Without a remote,
/// those that differ from the last commit.
pub(crate) fn changed(tree: &Path) -> Result<Vec<String>> {
    let git = |arguments: &str| output(Command::new("git").args(arguments.split(' ')).current_dir(tree));
    let base = git("merge-base HEAD @{upstream}").or_else(|_| git("merge-base HEAD origin/main"));
    let base = base.unwrap_or_else(|_| "HEAD".into());
    let paths = git(&format!("diff -z --name-only --no-renames {}", base.trim()))?
        + &git("ls-files -z --others --exclude-standard")?;
    Ok(paths.split_terminator('\0').map(str::to_owned).collect())
}

/// The selectors of the tests that changes of these paths can affect. `None` stands for all tests.
pub(crate) fn affected(paths: &[String]) -> Option<BTreeSet<&'static str>> {
    let mut selectors = BTreeSet::from_iter(TREE.iter().copied());
    for path in paths
        .iter()
        .filter(|path| path.starts_with("docs/") || *path == "README.md" || !path.ends_with(".md"))
    {
        let (_, groups) = AFFECTED
            .iter()
            .find(|(beginning, _)| path.starts_with(beginning))?;
        selectors.extend(groups.concat());
    }
    Some(selectors)
}

/// The selectors as a filter of nextest.
pub(crate) fn filter<'a>(selectors: impl IntoIterator<Item = &'a &'a str>) -> String {
    let term = |selector: &&str| match selector.split_once(' ') {
        Some((binary, test)) => format!("(binary_id(={binary}) & test(/^{test}/))"),
        None => format!("binary_id(#{selector}*)"),
    };
    format!(
        "({})",
        Vec::from_iter(selectors.into_iter().map(term)).join(" | ")
    )
}

/// Checks that each selector here and in `more`, and each `test(...)` in nextest's `config`, matches one of the tests in `list`.
pub(crate) fn check(list: &str, more: &[&str], config: &str) -> Result<()> {
    let rows = AFFECTED.iter().flat_map(|(_, groups)| groups.concat());
    let selectors = rows.chain(TREE.iter().copied()).chain(more.iter().copied());
    let mut dead: BTreeSet<_> = selectors
        .filter(|selector| !list.lines().any(|line| line.starts_with(selector)))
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

    #[test]
    fn a_change_selects_the_tests_of_its_row_and_an_unknown_path_all() {
        let of = |paths: &str| affected(&paths.split(' ').map(str::to_owned).collect::<Vec<_>>());
        let tree_and =
            |groups: &[&[&'static str]]| Some(groups.concat().into_iter().chain([TREE[0]]).collect());
        assert_eq!(
            of("CHANGELOG.md docs/glossary.md benches/README.md"),
            tree_and(&[])
        );
        assert_eq!(
            of("control/state/src/lib.rs"),
            tree_and(&[&["unibody-state"], CONTROL, SEEDS, DRILLS])
        );
        assert_eq!(
            of("tests/src/lib.rs tools/tests/node/mod.rs"),
            tree_and(&[SEEDS, COMMANDS])
        );
        for unknown in [
            "Cargo.lock",
            "docs/glossary.md tests/harness/src/lib.rs",
            "new/src/lib.rs",
        ] {
            assert_eq!(of(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn each_row_names_a_path_and_is_not_hidden_by_an_earlier_one() {
        for (at, (path, _)) in AFFECTED.iter().enumerate() {
            assert!(crate::step::source().join(path).exists(), "{path}");
            assert!(
                !AFFECTED[..at]
                    .iter()
                    .any(|(earlier, _)| path.starts_with(earlier)),
                "{path}"
            );
        }
    }

    #[test]
    fn a_filter_that_matches_no_test_is_an_error() {
        let rows = AFFECTED.iter().flat_map(|(_, groups)| groups.concat());
        let list = rows
            .chain(TREE.iter().copied())
            .chain(["x debian::"])
            .collect::<Vec<_>>()
            .join("\n");
        let check = |list: &str, config| check(list, &["x debian::"], config);
        check(&list, "test(/^node::/) | test(seeds_that)").unwrap();
        assert!(check(&list, "test(/^seeds_that/)").is_err());
        assert!(check(&list, "test(gone)").is_err());
        assert!(check(&list.replace("debian::", "ubuntu::"), "").is_err());
    }

    #[test]
    fn changes_are_what_is_committed_edited_renamed_or_new_since_the_published_commit() {
        let dir = tempfile::tempdir().unwrap();
        let script = "git init -q . && git config user.name a && git config user.email a@b && echo 1 >same && echo 2 >edited \
            && echo 3 >old && git add . && git commit -qm 1 && git branch published && git branch -qu published \
            && git mv old renamed && git commit -qm 2 && echo 4 >edited && echo 5 >new";
        output(Command::new("sh").args(["-c", script]).current_dir(&dir)).unwrap();
        assert_eq!(changed(dir.path()).unwrap(), ["edited", "old", "renamed", "new"]);
        output(
            Command::new("git")
                .args(["branch", "--unset-upstream"])
                .current_dir(&dir),
        )
        .unwrap();
        assert_eq!(changed(dir.path()).unwrap(), ["edited", "new"]);
    }
}
