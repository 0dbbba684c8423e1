//! Keeps the command line small: one verb for one action, and one meaning for each flag. What the last release shows is still accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use clap::{Arg, Command};

use super::GROUPS;

/// Each command that the help of release 0.5.0 shows, with its flags. One that ends in `=` takes a value.
const RELEASED: &str = include_str!("released.txt");

fn program() -> Command {
    let mut program = crate::program();
    program.build();
    program
}

/// The commands that the help shows, each with its words.
fn visible(command: &Command) -> Vec<(String, &Command)> {
    let shown = (command.get_subcommands()).filter(|one| !one.is_hide_set() && one.get_name() != "help");
    let with_all_below = |one| {
        let name = Command::get_name(one);
        let below = visible(one).into_iter();
        let below = below.map(move |(words, command)| (format!("{name} {words}"), command));
        [(name.to_owned(), one)].into_iter().chain(below)
    };
    shown.flat_map(with_all_below).collect()
}

fn visible_flags(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let shown = command.get_arguments().filter(|flag| !flag.is_hide_set());
    shown.filter_map(|flag| Some((flag.get_long()?, flag)))
}

/// The flag that a word such as `--size` or `-n`  names.
fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| {
        let long = flag.get_long().map(|name| format!("--{name}"));
        let short = flag.get_short().map(|letter| format!("-{letter}"));
        [long, short]
            .into_iter()
            .flatten()
            .any(|spelling| spelling == word)
    })
}

#[test]
fn every_released_spelling_is_accepted() {
    let program = program();
    for line in RELEASED.lines() {
        let mut command = &program;
        for word in line.split(' ') {
            if !word.starts_with('-') {
                command = (command.find_subcommand(word)).unwrap_or_else(|| panic!("{word} in {line}"));
                continue;
            }
            let flag = find_flag(command, word.trim_end_matches('='));
            let takes_value = flag.map(|flag| flag.get_action().takes_values());
            assert_eq!(takes_value, Some(word.ends_with('=')), "{word} in {line}");
        }
    }
}

#[test]
fn a_flag_takes_one_kind_of_value_everywhere() {
    let program = program();
    let mut kinds = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (words, command) in visible(&program) {
        for (name, flag) in visible_flags(command) {
            // A flag whose value is optional is also a switch.
            let needs_value = flag.get_num_args().is_some_and(|count| count.min_values() > 0);
            let value = flag.get_value_names().filter(|_| needs_value);
            let value = value.map(|names| names[0].to_string());
            assert_ne!(
                value.as_deref(),
                Some("SECONDS"),
                "{words} --{name}: use `flags::time`"
            );
            kinds.entry(name).or_default().insert(value, words.clone());
        }
    }
    kinds.retain(|_, kinds| kinds.len() > 1);
    assert!(kinds.is_empty(), "{kinds:#?}");
}

#[test]
fn only_the_chosen_words_are_visible() {
    let synonyms = "take forget move ls rm new make change modify update get info check revoke destroy";
    let program = program();
    for (words, command) in visible(&program) {
        let is_allowed = match command.get_name() {
            // These join what exists anyway. Everything else is created and deleted.
            "add" | "remove" => words.starts_with("disk ") || words.starts_with("node "),
            // It opens an editor.
            "edit" => words == "vm edit",
            name => !synonyms.split(' ').any(|synonym| synonym == name),
        };
        assert!(is_allowed, "{words}");
        assert!(command.get_all_aliases().all(|alias| alias == "ls"), "{words}");
        for (name, flag) in visible_flags(command) {
            assert_eq!(flag.get_all_aliases(), None, "{words} --{name}");
        }
        let help = command.clone().render_long_help().to_string().to_lowercase();
        assert!(
            !help.contains("replica") && !help.contains("mirror"),
            "{words}: say copy"
        );
    }
}

#[test]
fn the_top_help_has_each_command_in_one_group() {
    let mut program = program();
    let mut all = Vec::from_iter(visible(&program).into_iter().map(|(words, _)| words));
    all.retain(|words| !words.contains(' '));
    all.sort();
    let mut grouped = GROUPS.map(|(_, names)| names).concat();
    grouped.sort_unstable();
    assert_eq!(all, grouped);
    let help = program.render_help().to_string();
    assert!(
        help.starts_with("Unibody runs") && help.contains("\nServers:\n  cluster "),
        "{help}"
    );
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
}

#[test]
fn flags_are_shown_only_where_they_matter() {
    let program = program();
    let showing = |flag: &str| {
        let mut all = visible(&program);
        all.retain(|(_, command)| visible_flags(command).any(|(name, _)| name == flag));
        BTreeSet::from_iter(all.into_iter().map(|(words, _)| words))
    };
    let is_volume = showing("is-volume");
    assert!(is_volume.contains("backup create") && !is_volume.contains("backup prune"));
    #[cfg(feature = "spdk")]
    {
        assert_eq!(
            showing("spdk-memory"),
            super::OPEN_DISKS.map(|path| path.join(" ")).into()
        );
        for line in [
            "--spdk-memory 99 serve",
            "serve --spdk-memory 99",
            "vm list --spdk-memory 99",
        ] {
            let matches = crate::program()
                .no_binary_name(true)
                .get_matches_from(line.split(' '));
            assert_eq!(matches.get_one("spdk_memory"), Some(&99u32), "{line}");
        }
    }
}

/// The first word of a command line that the program does not know. Words that may be prose or values are passed over.
fn unknown_word<'a>(program: &Command, line: &'a str) -> Option<&'a str> {
    let mut command = program;
    for word in line.split(' ') {
        let name = word.split('=').next().unwrap_or_default();
        let is_word =
            |text: &str| !text.is_empty() && text.bytes().all(|c| c.is_ascii_lowercase() || c == b'-');
        if let Some(below) = command.find_subcommand(word) {
            command = below;
        } else if word == "--" {
            break;
        } else if name.strip_prefix("--").is_some_and(is_word) {
            if find_flag(command, name).is_none() && !command.has_subcommands() {
                return Some(word);
            }
        } else if command.is_subcommand_required_set() {
            return Some(word).filter(|word| is_word(word) && !std::ptr::eq(command, program));
        }
    }
    None
}

/// Finds the commands in the files below a path that the program does not know. Returns how many commands it has read.
fn check_advice(program: &Command, path: &Path, wrong: &mut Vec<String>) -> usize {
    if path.file_name().unwrap().to_string_lossy().starts_with("tests") {
        return 0;
    }
    if let Ok(entries) = path.read_dir() {
        return (entries.map(|entry| check_advice(program, &entry.unwrap().path(), wrong))).sum();
    }
    let text = String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = Vec::from_iter(product.split("unibody ").skip(1));
    for line in lines
        .iter()
        .filter_map(|rest| rest.split(['`', '\n', '#', '|', ';', '&', '(', ')']).next())
    {
        wrong.extend(
            unknown_word(program, line).map(|word| format!("{}: {word} in `{line}`", path.display())),
        );
    }
    lines.len()
}

#[test]
fn advice_and_the_manual_use_words_that_exist() {
    let program = program();
    for (line, word) in [
        ("vm move a --to n", Some("move")),
        ("vm swap a --to qemu", Some("--to")),
        ("vm migrate a --to n", None),
    ] {
        assert_eq!(unknown_word(&program, line), word);
    }
    let (root, mut wrong) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), Vec::new());
    let places = "control/src control/state/src control/client/src vmm-adapter/src dataplane/src tools/src tools/jobs/src tools/web/src \
                  README.md docs/using";
    let read = (places.split(' ')).map(|place| check_advice(&program, &root.join(place), &mut wrong));
    assert!(read.sum::<usize>() > 500);
    assert!(wrong.is_empty(), "{wrong:#?}");
}
