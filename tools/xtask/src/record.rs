//! Remembers on which sources each suite has passed. The file is in the user's cache directory, so all checkouts share it.

use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::select;
use crate::step::output;
use crate::suites::{SUITES, Suite, Work, is_code};

/// A suite is due after so many commits, even if its sources are unchanged.
const COMMITS_MAX: u64 = 100;
/// These variables only say where a tool is. Any other that begins with `UNIBODY` may change what a suite checks.
pub(crate) const TOOLS: &[&str] = &[
    "UNIBODY_CLOUD_HYPERVISOR",
    "UNIBODY_FIRECRACKER",
    "UNIBODY_FIRMWARE",
    "UNIBODY_MINIO",
    "UNIBODY_QEMU",
    "UNIBODY_SPDK_TARGET",
];

fn digest(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// The files of a checkout, whether they are committed or not.
pub(crate) struct Tree {
    /// Paths, and the digests of their contents.
    files: Vec<(String, u64)>,
    commits: u64,
    /// The paths that are changed and not committed, and then those of each of the last commits, the newest first.
    changes: Vec<Vec<String>>,
}

impl Tree {
    pub(crate) fn read(root: &Path) -> Result<Self> {
        let git = |arguments: &str| output(Command::new("git").args(arguments.split(' ')).current_dir(root));
        let paths = git("ls-files -z --cached --others --exclude-standard")
            .context("the record of suites needs a git checkout")?;
        // A file that was deleted is left out, as it will be after the commit.
        let file = |path: &str| {
            let is_executable = fs::metadata(root.join(path)).ok()?.permissions().mode() & 0o100 != 0;
            Some((
                path.to_owned(),
                digest((fs::read(root.join(path)).ok()?, is_executable)),
            ))
        };
        let mut files = Vec::from_iter(paths.split_terminator('\0').filter_map(file));
        files.sort();
        let commits = git("rev-list --count HEAD")?.trim().parse()?;
        let log = git(&format!(
            "log --first-parent --diff-merges=on --no-renames --name-only --format=%x00 -{COMMITS_MAX}"
        ))?;
        let changes = git("diff --no-renames --name-only HEAD")? + &log;
        let changes = changes
            .split('\0')
            .map(|paths| paths.split_whitespace().map(str::to_owned).collect());
        Ok(Tree {
            files,
            commits,
            changes: changes.collect(),
        })
    }

    /// How many commits ago the sources of a suite were last changed.
    pub(crate) fn age(&self, suite: &Suite) -> usize {
        let is_changed = |paths: &Vec<String>| paths.iter().any(|path| suite.depends_on(path));
        self.changes.iter().position(is_changed).unwrap_or(usize::MAX)
    }

    fn digest_of(&self, counts: impl Fn(&str) -> bool) -> u64 {
        digest(Vec::from_iter(self.files.iter().filter(|(path, _)| counts(path))))
    }

    /// The digest of a suite's sources, and of what it runs.
    pub(crate) fn sources(&self, suite: &Suite) -> u64 {
        digest((
            self.digest_of(|path| suite.depends_on(path)),
            select::tests_of(suite, SUITES),
            suite.environment,
        ))
    }

    /// The digest of all code, and of the optional tools, without which tests skip themselves.
    pub(crate) fn code(&self) -> u64 {
        digest((
            self.digest_of(is_code),
            Vec::from_iter(TOOLS.iter().map(std::env::var_os)),
        ))
    }
}

/// One line of the file.
struct Pass {
    suite: String,
    sources: u64,
    code: u64,
    commits: u64,
    seconds: u64,
}

impl Pass {
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        let suite = words.next()?.to_owned();
        let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let [sources, code, commits, seconds] = numbers.try_into().ok()?;
        Some(Pass {
            suite,
            sources,
            code,
            commits,
            seconds,
        })
    }
}

/// How a suite stands on a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    Due,
    /// It has passed on today's sources, but on other code, at this count of commits.
    Earlier(u64),
    /// It has passed on today's code.
    Passed,
}

pub(crate) struct Record {
    file: PathBuf,
    passes: Vec<Pass>,
}

impl Record {
    pub(crate) fn of_user() -> Self {
        let cache = std::env::var_os("XDG_CACHE_HOME")
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from);
        let cache = cache.or_else(|| Some(std::env::home_dir()?.join(".cache")));
        Record::at(cache.unwrap_or_else(crate::step::target).join("unibody/suites"))
    }

    /// A missing file or a damaged line only makes suites due.
    fn at(file: PathBuf) -> Self {
        let text = fs::read(&file).unwrap_or_default();
        let passes = String::from_utf8_lossy(&text)
            .lines()
            .filter_map(Pass::parse)
            .collect();
        Record { file, passes }
    }

    pub(crate) fn standing(&self, suite: &Suite, tree: &Tree) -> Standing {
        let (sources, code) = (tree.sources(suite), tree.code());
        let passes = self
            .passes
            .iter()
            .filter(|pass| pass.suite == suite.name && pass.sources == sources);
        let standing = |pass: &Pass| match tree.commits.abs_diff(pass.commits) {
            _ if pass.code == code => Standing::Passed,
            ..=COMMITS_MAX => Standing::Earlier(pass.commits),
            _ => Standing::Due,
        };
        passes.map(standing).max().unwrap_or(Standing::Due)
    }

    fn last_minutes(&self, suite: &Suite) -> Option<f64> {
        let last = self.passes.iter().rfind(|pass| pass.suite == suite.name)?;
        Some(last.seconds as f64 / 60.0)
    }

    /// How many times longer than in the table suites take on this machine.
    pub(crate) fn slowness(&self) -> f64 {
        let known = SUITES
            .iter()
            .filter_map(|suite| Some((self.last_minutes(suite)?, f64::from(suite.minutes))));
        let (here, listed) = known.fold((0.0, 0.0), |sums, one| (sums.0 + one.0, sums.1 + one.1));
        (here / listed).max(1.0)
    }

    /// How long a suite is expected to take.
    pub(crate) fn minutes(&self, suite: &Suite) -> f64 {
        // The other kinds of work compile, and their last run may have had a warm build.
        self.last_minutes(suite)
            .filter(|_| suite.work == Work::Tests)
            .unwrap_or_else(|| f64::from(suite.minutes) * self.slowness())
    }

    pub(crate) fn add(&mut self, suite: &Suite, tree: &Tree, seconds: u64) -> Result<()> {
        let line = format!(
            "{} {} {} {} {seconds}",
            suite.name,
            tree.sources(suite),
            tree.code(),
            tree.commits
        );
        self.passes.extend(Pass::parse(&line));
        let append = || {
            fs::create_dir_all(self.file.with_file_name(""))?;
            // The line break comes first, in case the last line was cut off.
            fs::File::options()
                .create(true)
                .append(true)
                .open(&self.file)?
                .write_all(format!("\n{line}").as_bytes())
        };
        append().with_context(|| format!("{} cannot be written: set XDG_CACHE_HOME", self.file.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_lasts_until_its_sources_change_or_many_commits_later() {
        let (dir, cache) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let after = |script: &str| {
            output(Command::new("sh").args(["-ec", script]).current_dir(&dir)).unwrap();
            Tree::read(dir.path()).unwrap()
        };
        let (suite, file) = (
            Suite {
                sources: &["a/"],
                ..SUITES[0]
            },
            cache.path().join("suites"),
        );
        let standing = |tree: &Tree| Record::at(file.clone()).standing(&suite, tree);
        let first = after(
            "git init -q; git config user.name a; git config user.email a@b; git config commit.gpgsign false
            mkdir a; touch a/x a/gone; git add .; git commit -qm 1; rm a/gone; touch a/y",
        );
        assert_eq!(standing(&first), Standing::Due);
        fs::write(&file, b"basic 1 \xff").unwrap();
        Record::at(file.clone()).add(&suite, &first, 60).unwrap();
        for (script, expected) in [
            ("git add .; git commit -qm 2; touch a/README.md", Standing::Passed),
            ("touch other", Standing::Earlier(1)),
            ("echo 1 >a/x", Standing::Due),
            (": >a/x; touch a/new", Standing::Due),
            ("rm a/new; git mv a/y a/z", Standing::Due),
            ("git mv a/z a/y", Standing::Earlier(1)),
        ] {
            assert_eq!(standing(&after(script)), expected, "{script}");
        }
        let later = [101, 102].map(|commits| standing(&Tree { commits, ..after("") }));
        assert_eq!(later, [Standing::Earlier(1), Standing::Due]);
        let larger = Suite {
            again: &["more"],
            ..suite
        };
        assert_eq!(Record::at(file).standing(&larger, &first), Standing::Due);
        let ages = ["git add .; git commit -qm 3", "echo 2 >a/x", "git commit -qam 4"]
            .map(|script| after(script).age(&suite));
        assert_eq!(ages, [2, 0, 1]);
    }

    #[test]
    fn a_slow_machine_gets_longer_estimates() {
        let cache = tempfile::tempdir().unwrap();
        let mut record = Record::at(cache.path().join("new/suites"));
        let listed = f64::from(SUITES[2].minutes);
        assert_eq!(record.minutes(&SUITES[2]), listed);
        let tree = Tree {
            files: Vec::new(),
            commits: 0,
            changes: Vec::new(),
        };
        record
            .add(&SUITES[0], &tree, u64::from(SUITES[0].minutes) * 180)
            .unwrap();
        assert_eq!(record.minutes(&SUITES[2]), 3.0 * listed);
    }
}
