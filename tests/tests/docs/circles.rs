//! No modules of a crate import each other in a circle, and unit tests are where the convention has them.
//!
//! A module may use what its parents declare or hand on. Two modules of one parent, each with its children, never name
//! each other, directly or by way of others. Tests may use anything.

use std::collections::{BTreeMap, BTreeSet};

use super::{files, read};

/// The names of a module and its parents. The first is the crate's directory.
type Module<'a> = Vec<&'a str>;

/// The module that a file defines, unless it is a test or outside of `src`.
fn module(path: &str) -> Option<Module<'_>> {
    let (root, rest) = path.strip_suffix(".rs")?.split_once("/src/")?;
    let names = rest
        .split('/')
        .filter(|name| !matches!(*name, "mod" | "lib" | "main"));
    let module: Module = std::iter::once(root).chain(names).collect();
    (!module[1..]
        .iter()
        .any(|name| matches!(*name, "tests" | "fixtures")))
    .then_some(module)
}

/// Reads one path, or a tree of them as in `a::{b, c::d}`. Adds each to `found`, after `prefix`. Returns the rest.
fn read_tree<'a>(text: &'a str, mut prefix: Module<'a>, found: &mut Vec<Module<'a>>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = read_tree(rest, prefix.clone(), found);
            // This also skips `as NAME`.
            let end = rest.find([',', '}']).expect("a list should end");
            if rest[end..].starts_with('}') {
                return &rest[end + 1..];
            }
            rest = &rest[end + 1..];
        }
    }
    let (name, rest) = text.split_at(text.find(|c| !super::is_word(c)).unwrap_or(text.len()));
    prefix.push(name);
    match rest.strip_prefix("::") {
        Some(rest) => read_tree(rest, prefix, found),
        None => {
            found.push(prefix);
            rest
        }
    }
}

/// The paths in a module's code that begin with `crate` or `super`, from the crate's directory.
fn named<'a>(module: &Module<'a>, text: &'a str) -> Vec<Module<'a>> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let mut paths = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        let line = code[..at].rsplit('\n').next().unwrap_or_default();
        let is_inside = line.ends_with(|c| super::is_word(c) || c == ':') || line.ends_with("(in ");
        if !is_inside && !line.contains("//") && !code[..at].ends_with("#[cfg(doc)]\nuse ") {
            read_tree(&code[at..], Vec::new(), &mut paths);
        }
    }
    let resolve = |path: Module<'a>| {
        let ups = path.iter().take_while(|name| **name == "super").count();
        let (kept, skipped) = if ups == 0 {
            (1, 1)
        } else {
            (module.len() - ups, ups)
        };
        [&module[..kept], &path[skipped..]].concat()
    };
    paths.into_iter().map(resolve).collect()
}

/// The modules that are in a circle, or that use one that is.
fn circular<'a>(texts: &'a [(String, String)]) -> BTreeSet<String> {
    let modules: BTreeMap<Module, &str> = (texts.iter())
        .filter_map(|(path, text)| Some((module(path)?, text.as_str())))
        .collect();
    let mut uses: BTreeMap<Module<'a>, BTreeSet<Module<'a>>> = BTreeMap::new();
    for (module, text) in &modules {
        for path in named(module, text) {
            let shared = module.iter().zip(&path).take_while(|(a, b)| a == b).count();
            if let (Some(user), Some(used)) = (module.get(..=shared), path.get(..=shared))
                && modules.contains_key(used)
            {
                uses.entry(user.to_vec()).or_default().insert(used.to_vec());
            }
        }
    }
    loop {
        let before: BTreeSet<_> = uses.keys().cloned().collect();
        uses.retain(|_, used| !used.is_disjoint(&before));
        if uses.len() == before.len() {
            return before.iter().map(|module| module.join("/")).collect();
        }
    }
}

#[test]
fn no_modules_import_each_other() {
    let sources = files().into_iter().filter(|path| module(path).is_some());
    let texts: Vec<_> = sources.map(|path| (path.clone(), read(&path))).collect();
    assert!(texts.len() > 400, "found only {} files", texts.len());
    assert_eq!(circular(&texts), BTreeSet::new());

    let wrong = [
        ("x/src/lib.rs", "use a::A;"),
        (
            "x/src/a.rs",
            "use super::{\n    Root,\n    b::{self, B as C},\n};",
        ),
        ("x/src/b/mod.rs", "// crate::d\nmod c;"),
        (
            "x/src/b/c.rs",
            "fn f() { crate::a::g() }\nuse super::super::d::D;",
        ),
        (
            "x/src/d.rs",
            "use crate::Root;\n#[cfg(test)]\nmod tests {\n use crate::a;\n}",
        ),
    ];
    let wrong = wrong.map(|(path, text)| (path.to_owned(), text.to_owned()));
    assert_eq!(circular(&wrong), ["x/a".to_owned(), "x/b".to_owned()].into());
}

#[test]
fn nothing_in_the_control_plane_imports_its_api() {
    let api = ["control", "api"];
    let imports_api = |path: &str, text: &str| {
        module(path).is_some_and(|module| {
            !module.starts_with(&api) && named(&module, text).iter().any(|used| used.starts_with(&api))
        })
    };
    let mut sources = files().into_iter().filter(|path| module(path).is_some());
    assert_eq!(sources.find(|path| imports_api(path, &read(path))), None);
    assert!(imports_api(
        "control/src/duties/alerts.rs",
        "use crate::{api::Api, b};"
    ));
    assert!(imports_api("control/src/stream.rs", "fn f() { super::api::g() }"));
}

#[test]
fn unit_tests_have_no_other_names_than_tests() {
    let is_misnamed = |path: &String| {
        let names = path.strip_suffix(".rs").and_then(|path| path.split_once("/src/"));
        names.is_some_and(|(_, rest)| {
            rest.split('/')
                .any(|name| name.starts_with("tests_") || name.ends_with("_tests"))
        })
    };
    assert_eq!(files().into_iter().find(is_misnamed), None);
    assert!(is_misnamed(&"x/src/a_tests/b.rs".into()) && is_misnamed(&"x/src/tests_a.rs".into()));
}

/// The names in the mirror's folder that a file may not use, if it names any. A part uses only other parts. The other folders
/// use the parts and what `mod.rs` declares, and so reach each other only through the methods of `Mirror`.
fn forbidden_in_mirror<'a>(path: &'a str, text: &'a str) -> BTreeSet<&'a str> {
    const FOLDERS: [&str; 6] = ["chunks", "coding", "disks", "io", "resync", "snapshots"];
    let Some(module) = module(path) else {
        return BTreeSet::new();
    };
    let ["dataplane", "mirror", folder, ..] = module[..] else {
        return BTreeSet::new();
    };
    let forbidden = |used: Module<'a>| match used[..] {
        ["dataplane", "mirror", name, ..]
            if name != folder && (folder == "parts" || FOLDERS.contains(&name)) =>
        {
            Some(name)
        }
        _ => None,
    };
    named(&module, text).into_iter().filter_map(forbidden).collect()
}

#[test]
fn the_folders_of_the_mirror_use_only_its_parts() {
    let sources = Vec::from_iter(
        files()
            .into_iter()
            .filter(|path| path.starts_with("dataplane/src/mirror/")),
    );
    assert!(sources.len() > 80, "found only {} files", sources.len());
    for path in sources {
        assert_eq!(
            forbidden_in_mirror(&path, &read(&path)),
            BTreeSet::new(),
            "{path}"
        );
    }

    let text = "use super::set::Set;
use crate::mirror::{Mirror, io::read, parts::slab};";
    let forbidden = |path| Vec::from_iter(forbidden_in_mirror(path, text));
    assert_eq!(forbidden("dataplane/src/mirror/parts/a.rs"), ["Mirror", "io"]);
    assert_eq!(forbidden("dataplane/src/mirror/disks/a.rs"), ["io"]);
    assert!(forbidden("dataplane/src/mirror/io/a.rs").is_empty());
}
