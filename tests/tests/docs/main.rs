//! Lints for the source tree and its documents.
//!
//! * The paths in back quotes in the architecture and in the life of a write or a read exist, and `path.rs::name` is defined
//!   there. In a table with a column `Function`, each name in back quotes in that column is defined in the row's file.
//! * No Rust file is too long.
//! * Each filter of a test command in a document matches a test.
//! * Every decision record is in the index, and every dependency in `docs/dependencies.md`.
//! * The code that the simulators run uses no clock, lock, thread, file or random number itself.
//! * No modules import each other in a circle (`circles`).
//! * Only the rules of the control state ask for a format in which no node serves (`formats`).
//! * No file names a directory of the machine on which it was written.
//!
//! Each lint is a function that takes text and returns what is wrong. Its test also runs it on wrong text. The lints do not
//! parse Rust (they find a definition by its keyword), and do not use git, so that they also work without its history.

mod circles;
mod formats;
mod vmms;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The documents whose paths and names are checked, and how many names each must have at least.
const CHECKED: &[(&str, usize)] = &[
    ("docs/architecture.md", 0),
    ("docs/developing/life-of-a-write.md", 8),
    ("docs/developing/life-of-a-read.md", 8),
];

/// Most lines of a Rust file.
const LINES_MAX: usize = 700;

/// Top-level directories. A word in back quotes that begins with one of them is a path in the tree.
const TOP: &[&str] = &[
    "dataplane",
    "control",
    "vmm-adapter",
    "tools",
    "benches",
    "tests",
    "docs",
];

/// The code that runs in the simulators, too. It must be deterministic: the same events have to give the same effects.
const CORES: &[&str] = &[
    "dataplane/src/store/",
    "dataplane/src/mirror/",
    "control/state/src/",
];
/// Names that this code must not use, because they can make it behave differently each time.
const IMPURE: &[&str] = &[
    "HashMap",
    "HashSet",
    "Instant",
    "SystemTime",
    "Mutex",
    "RwLock",
    "Atomic",
    "thread",
    "async",
    "std::env",
    "std::fs",
    "std::net",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the crate should be in the tree")
        .to_path_buf()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// All files of the tree except generated ones, relative to its root.
fn files() -> Vec<String> {
    fn walk(dir: &Path, root: &Path, found: &mut Vec<String>) {
        for entry in fs::read_dir(dir).expect("a directory of the tree should be readable") {
            let entry = entry.expect("an entry of a directory should be readable");
            let name = entry.file_name().to_string_lossy().into_owned();
            let kind = entry.file_type().expect("the type of a file should be readable");
            // Skip build outputs, git's own files, and the inputs of fuzz targets.
            if matches!(
                name.as_str(),
                "target" | ".git" | "corpus" | "artifacts" | "node_modules" | "dist" | "generated"
            ) {
                continue;
            }
            if kind.is_dir() {
                walk(&entry.path(), root, found);
            } else if kind.is_file() {
                let path = entry.path();
                let path = path
                    .strip_prefix(root)
                    .expect("the path should be below the root");
                found.push(path.to_string_lossy().into_owned());
            }
        }
    }
    let mut found = Vec::new();
    walk(&root(), &root(), &mut found);
    found.sort();
    found
}

/// The words in back quotes in a line.
fn quoted(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// The lines outside of code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        !fence && !fenced && !line.starts_with("    ")
    })
}

fn cells(line: &str) -> Option<Vec<&str>> {
    let line = line.trim().strip_prefix('|')?;
    Some(
        line.strip_suffix('|')
            .unwrap_or(line)
            .split('|')
            .map(str::trim)
            .collect(),
    )
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Whether `source` defines `name`. It can be any item, or a function of a type as `Type::function`.
fn defines(source: &str, name: &str) -> bool {
    const KEYWORDS: &[&str] = &["fn", "struct", "enum", "trait", "const", "static", "type", "mod"];
    let name = name.trim_end_matches("()");
    let defined = |name: &str, keywords: &[&str]| {
        source.match_indices(name).any(|(at, _)| {
            let (before, after) = (&source[..at], &source[at + name.len()..]);
            let before_word = before.trim_end();
            !after.starts_with(is_word)
                && before_word.len() < before.len()
                && keywords.iter().any(|keyword| {
                    before_word
                        .strip_suffix(keyword)
                        .is_some_and(|rest| !rest.ends_with(is_word))
                })
        })
    };
    let mentioned = |name: &str| {
        source.match_indices(name).any(|(at, _)| {
            !source[..at].ends_with(is_word) && !source[at + name.len()..].starts_with(is_word)
        })
    };
    match name.rsplit_once("::") {
        Some((kind, function)) => mentioned(kind) && defined(function, &["fn"]),
        None => defined(name, KEYWORDS),
    }
}

/// Checks the paths and names in a document. Returns the errors, and the number of checked names.
fn check_names(
    text: &str,
    source_of: impl Fn(&str) -> Option<String>,
    exists: impl Fn(&str) -> bool,
) -> (Vec<String>, usize) {
    let (mut wrong, mut names) = (Vec::new(), 0);
    let mut column = None;
    for (number, line) in prose(text) {
        let mut file = None;
        for word in quoted(line) {
            let (path, name) = match word.split_once(".rs::") {
                Some((path, name)) => (format!("{path}.rs"), Some(name)),
                None => (word.to_owned(), None),
            };
            let top = path.split('/').next().unwrap_or_default();
            if !path.contains('/') || !TOP.contains(&top) {
                continue;
            }
            if !exists(&path) {
                wrong.push(format!("line {number}: there is no {path}"));
                continue;
            }
            if let Some(name) = name {
                names += 1;
                if !source_of(&path).is_some_and(|source| defines(&source, name)) {
                    wrong.push(format!("line {number}: {path} does not define {name}"));
                }
            } else if path.ends_with(".rs") && file.is_none() {
                file = Some(path);
            }
        }
        let Some(cells) = cells(line) else {
            column = None;
            continue;
        };
        if let Some(at) = cells
            .iter()
            .position(|cell| cell.eq_ignore_ascii_case("function"))
        {
            column = Some(at);
            continue;
        }
        for name in column
            .and_then(|at| cells.get(at))
            .into_iter()
            .flat_map(|cell| quoted(cell))
        {
            names += 1;
            match file.as_deref().map(&source_of) {
                None => wrong.push(format!(
                    "line {number}: a function without an existing file: {name}"
                )),
                Some(source) if !source.as_deref().is_some_and(|source| defines(source, name)) => {
                    wrong.push(format!(
                        "line {number}: {} does not define {name}",
                        file.as_deref().unwrap_or("")
                    ));
                }
                Some(_) => {}
            }
        }
    }
    (wrong, names)
}

#[test]
fn paths_and_names_in_documents_exist() {
    for &(document, least) in CHECKED {
        let source_of = |path: &str| fs::read_to_string(root().join(path)).ok();
        let exists = |path: &str| {
            let found = root().join(path);
            found.exists() && (found.is_dir() || !path.ends_with('/'))
        };
        let (wrong, names) = check_names(&read(document), source_of, exists);
        assert!(wrong.is_empty(), "{document}:\n{}", wrong.join("\n"));
        assert!(
            names >= least,
            "{document} names only {names} functions, at least {least} are expected: name the function of each step"
        );
    }
}

#[test]
fn errors_in_a_document_are_found() {
    let source = "impl Queue {\n    pub fn poll(&mut self) {}\n}\nconst DEPTH: u32 = 1;\n";
    let check = |text: &str| {
        let source_of = |path: &str| (path == "dataplane/src/queue.rs").then(|| source.to_owned());
        check_names(text, source_of, |path| {
            matches!(path, "dataplane/src/queue.rs" | "docs/")
        })
    };
    let table = |name: &str| {
        format!(
            "| Step | File | Function |\n| --- | --- | --- |\n| 1 | `dataplane/src/queue.rs` | `{name}` |\n"
        )
    };
    for right in ["poll", "poll()", "Queue::poll", "DEPTH"] {
        assert_eq!(check(&table(right)), (vec![], 1), "{right}");
    }
    for wrong in ["pol", "oll", "push", "Ring::poll", "Queue", "Queue::DEPTH"] {
        assert_eq!(check(&table(wrong)).0.len(), 1, "{wrong}");
    }
    assert_eq!(check("see `dataplane/src/queue.rs::poll` in `docs/`").0.len(), 0);
    assert_eq!(check("see `dataplane/src/queue.rs::gone`").0.len(), 1);
    assert_eq!(check("see `dataplane/src/gone.rs`").0.len(), 1);
    assert_eq!(
        check("| Function |\n| --- |\n| `poll` |\n").0.len(),
        1,
        "a name without its file"
    );
    assert_eq!(
        check("```\n`dataplane/src/gone.rs`\n```\nand `and/or`").0.len(),
        0,
        "code, and other words"
    );
}

#[test]
fn no_rust_file_is_too_long() {
    let files = files();
    let rust: Vec<_> = files.iter().filter(|path| path.ends_with(".rs")).collect();
    assert!(rust.len() > 20, "found only {} Rust files", rust.len());
    let mut wrong = Vec::new();
    for path in rust {
        let lines = read(path).lines().count();
        if lines > LINES_MAX {
            wrong.push(format!(
                "{path} has {lines} lines, {LINES_MAX} are allowed: split it"
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The full names of the tests in a file, with the modules that its path and its `mod tests` give.
fn test_names(path: &str, source: &str) -> Vec<String> {
    let in_crate = path.split_once("/src/").or(path.split_once("/tests/"));
    let file = in_crate.map_or(path, |(_, file)| file).trim_end_matches(".rs");
    let module = file.trim_end_matches("/mod").replace('/', "::");
    let inner = if source.contains("\nmod tests {") {
        "::tests"
    } else {
        ""
    };
    let tests = source.split("#[test]").skip(1);
    let names = tests.filter_map(|rest| Some(rest.split_once("fn ")?.1.split_once('(')?.0));
    names.map(|name| format!("{module}{inner}::{name}")).collect()
}

/// The commands in a document that could pass without a test: those of `cargo only` with a filter that matches none of
/// `tests`, and all of `cargo test`, which does not mind that.
fn dead_commands<'a>(text: &'a str, tests: &[String]) -> Vec<&'a str> {
    let code = text.lines().flat_map(|line| match line.starts_with("    ") {
        true => vec![line],
        false => quoted(line).collect(),
    });
    let is_dead = |command: &&str| match command.split_once("cargo only ") {
        Some((_, arguments)) => {
            let words = arguments
                .split_whitespace()
                .take_while(|word| !word.starts_with(['-', '#']));
            let mut filters = words.filter(|word| *word != "FILTER");
            filters.any(|filter| !tests.iter().any(|test| test.contains(filter)))
        }
        None => command.contains("cargo test ") || command.contains("cargo nextest run "),
    };
    code.filter(is_dead).collect()
}

#[test]
fn documented_filters_match_tests() {
    let files = files();
    let with = |ending: &'static str| files.iter().filter(move |path| path.ends_with(ending));
    let tests: Vec<_> = with(".rs")
        .flat_map(|path| test_names(path, &read(path)))
        .collect();
    for path in with(".md") {
        assert_eq!(
            dead_commands(&read(path), &tests),
            [""; 0],
            "{path}: use `cargo only` with the name of a test"
        );
    }
    let text = "`cargo only ::documented_filters --no-capture`\n    A=1 cargo only docs:: every_devise\n`cargo test -p x`";
    assert_eq!(dead_commands(text, &tests).len(), 2);
}

/// The numbers of lines whose code uses one of the names in [`IMPURE`].
fn impure(text: &str) -> Vec<usize> {
    let uses = |line: &str, name: &str| {
        line.match_indices(name).any(|(at, _)| {
            let rest = &line[at + name.len()..];
            !line[..at].ends_with(is_word) && (name == "Atomic" || !rest.starts_with(is_word))
        })
    };
    let code = |line: &str| line.split("//").next().unwrap_or_default().to_owned();
    let lines = (1..).zip(text.lines().map(code));
    let found = lines.filter(|(_, line)| IMPURE.iter().any(|name| uses(line, name)));
    found.map(|(number, _)| number).collect()
}

#[test]
fn simulated_code_is_deterministic() {
    let (mut files_seen, mut wrong) = (0, Vec::new());
    for path in files() {
        let name = path.rsplit('/').next().unwrap_or_default();
        let is_core = CORES.iter().any(|core| path.starts_with(core));
        if is_core && name.ends_with(".rs") && !name.contains("tests") && !path.contains("/tests/") {
            files_seen += 1;
            wrong.extend(impure(&read(&path)).iter().map(|line| format!("{path}:{line}")));
        }
    }
    assert!(
        files_seen > 40,
        "found only {files_seen} files: is CORES correct?"
    );
    assert!(
        wrong.is_empty(),
        "these lines use clocks, locks or other names in IMPURE:\n{}",
        wrong.join("\n")
    );

    assert_eq!(
        impure("let now = Instant::now();\n// Instant\nuse x::AtomicU64;\nlet threads = 1;"),
        [1, 3]
    );
}

/// Checks the index of decision records. Returns the errors.
fn check_decisions(index: &str, records: &BTreeSet<String>) -> Vec<String> {
    let mut wrong = Vec::new();
    let listed: BTreeSet<String> = index
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| target.ends_with(".md") && !target.contains('/'))
        .map(str::to_owned)
        .collect();
    wrong.extend(
        records
            .difference(&listed)
            .map(|name| format!("{name} is not in the index")),
    );
    wrong.extend(
        listed
            .difference(records)
            .map(|name| format!("the index names {name}, which does not exist")),
    );
    let mut numbers = BTreeSet::new();
    for name in records {
        let number = name.split('-').next().unwrap_or_default();
        if number.len() != 4 || !number.chars().all(|c| c.is_ascii_digit()) {
            wrong.push(format!("{name} must begin with a number of four digits"));
        } else if !numbers.insert(number) {
            wrong.push(format!("two records have the number {number}"));
        }
    }
    wrong
}

#[test]
fn every_decision_is_in_the_index() {
    let records: BTreeSet<String> = files()
        .iter()
        .filter_map(|path| path.strip_prefix("docs/decisions/"))
        .filter(|name| *name != "README.md")
        .map(str::to_owned)
        .collect();
    let wrong = check_decisions(&read("docs/decisions/README.md"), &records);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let two = ["0001-a.md", "0001-b.md"].map(str::to_owned).into();
    assert_eq!(
        check_decisions("[a](0001-a.md) [b](0001-b.md)", &two).len(),
        1,
        "two records with the same number"
    );
    assert_eq!(
        check_decisions("[a](0001-a.md) [c](0002-c.md)", &two).len(),
        3,
        "one record is not in the index, one does not exist, and two have the same number"
    );
}

/// Checks `docs/dependencies.md`. `declared` are the dependencies of the workspace, `used` those of its crates. Returns the
/// errors.
fn check_dependencies(document: &str, declared: &BTreeSet<String>, used: &BTreeSet<String>) -> Vec<String> {
    let (mut in_use, mut later) = (BTreeSet::new(), BTreeSet::new());
    let mut section = "";
    for (_, line) in prose(document) {
        if let Some(title) = line.strip_prefix("## ") {
            section = title.trim();
        }
        if let Some(first) = cells(line).and_then(|cells| quoted(cells[0]).next()) {
            match section {
                "In use" => in_use.insert(first.to_owned()),
                "Not used yet" => later.insert(first.to_owned()),
                _ => false,
            };
        }
    }
    let mut wrong: Vec<String> = Vec::new();
    let known: BTreeSet<_> = in_use.union(&later).cloned().collect();
    wrong.extend(
        declared
            .difference(&known)
            .map(|name| format!("{name} is not in the document")),
    );
    wrong.extend(
        used.difference(&in_use)
            .map(|name| format!("{name} is used, but not listed under `In use`")),
    );
    wrong.extend(
        in_use
            .difference(used)
            .map(|name| format!("{name} is listed under `In use`, but no crate uses it")),
    );
    wrong
}

#[test]
fn every_dependency_has_a_reason() {
    fn external(table: &toml::Table) -> impl Iterator<Item = String> {
        let ours =
            |name: &str, value: &toml::Value| name.starts_with("unibody-") || value.get("path").is_some();
        table
            .iter()
            .filter(move |(name, value)| !ours(name, value))
            .map(|(name, _)| name.clone())
    }
    let parse = |path: &str| {
        read(path)
            .parse::<toml::Table>()
            .unwrap_or_else(|error| panic!("{path}: {error}"))
    };
    let workspace = parse("Cargo.toml");
    let declared: BTreeSet<String> = external(
        workspace["workspace"]["dependencies"]
            .as_table()
            .expect("the dependencies should be a table"),
    )
    .collect();
    let mut used = BTreeSet::new();
    for path in files().iter().filter(|path| path.ends_with("/Cargo.toml")) {
        let manifest = parse(path);
        let mut places = vec![&manifest];
        if let Some(targets) = manifest.get("target").and_then(toml::Value::as_table) {
            places.extend(targets.values().filter_map(toml::Value::as_table));
        }
        for place in places {
            for kind in ["dependencies", "dev-dependencies", "build-dependencies"] {
                if let Some(table) = place.get(kind).and_then(toml::Value::as_table) {
                    used.extend(external(table));
                }
            }
        }
    }
    assert!(
        used.len() > 5,
        "found only {} dependencies in the manifests",
        used.len()
    );
    let wrong = check_dependencies(&read("docs/dependencies.md"), &declared, &used);
    assert!(wrong.is_empty(), "docs/dependencies.md:\n{}", wrong.join("\n"));

    let set = |names: &[&str]| names.iter().map(|name| name.to_string()).collect();
    let text = "## In use\n\n| `a` | x |\n| `b` | x |\n\n## Not used yet\n\n| `c` | x |\n";
    assert_eq!(
        check_dependencies(text, &set(&["a", "c"]), &set(&["a", "b"])),
        Vec::<String>::new()
    );
    assert_eq!(
        check_dependencies(text, &set(&["d"]), &set(&["a", "b"])).len(),
        1,
        "not listed"
    );
    assert_eq!(
        check_dependencies(text, &set(&[]), &set(&["a", "b", "c"])).len(),
        1,
        "used by now"
    );
    assert_eq!(
        check_dependencies(text, &set(&[]), &set(&["a"])).len(),
        1,
        "not used any more"
    );
}

/// The numbers of lines with paths in directories that only the author's machine has.
fn machine_paths(text: &str) -> Vec<usize> {
    // Build these names from parts, so that this file does not match itself.
    let needles = ["work", "root", "home"].map(|name| format!("/{name}/"));
    let inside = |c: char| is_word(c) || matches!(c, '-' | '.' | '/' | '}' | '$');
    let found = |line: &str| {
        needles.iter().any(|needle| {
            line.match_indices(needle.as_str())
                .any(|(at, _)| !line[..at].ends_with(inside))
        })
    };
    (1..)
        .zip(text.lines())
        .filter(|(_, line)| found(line))
        .map(|(number, _)| number)
        .collect()
}

#[test]
fn no_file_has_paths_of_the_authors_machine() {
    let mut wrong = Vec::new();
    for path in files() {
        // Binary files are skipped.
        if let Ok(text) = fs::read_to_string(root().join(&path)) {
            wrong.extend(machine_paths(&text).iter().map(|line| format!("{path}:{line}")));
        }
    }
    assert!(
        wrong.is_empty(),
        "these lines have paths of the author's machine:\n{}",
        wrong.join("\n")
    );

    let directory = "work";
    assert_eq!(machine_paths(&format!("right\nsee `/{directory}/x`")), [2]);
    assert_eq!(machine_paths("docs/work/x and ./root/x"), [] as [usize; 0]);
}
