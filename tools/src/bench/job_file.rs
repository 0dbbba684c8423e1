//! Reads fio's job files. All refusals are reported at once, each with its line.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use unibody_jobs::load::work::Pattern;

use super::details::Details;
use super::options::{JOBS_MAX, Job, Section, has_no_effect};

/// Most includes of a file, with those of the included ones.
const INCLUDES_MAX: usize = 4 * JOBS_MAX;

/// A job file.
#[derive(Debug, Default)]
pub(crate) struct JobFile {
    pub(crate) jobs: Vec<Job>,
    pub(crate) global: BTreeMap<String, String>,
    /// The options that have no effect.
    ignored: Vec<String>,
    /// What else differs from fio, or from what the file seems to say.
    notices: Vec<&'static str>,
}

impl JobFile {
    /// Says on stderr which options have no effect, and what else a user of fio might not expect.
    pub(super) fn tell_differences(&self) {
        if !self.ignored.is_empty() {
            eprintln!(
                "unibody: these options have no effect here: {}",
                self.ignored.join(", ")
            );
        }
        for notice in &self.notices {
            eprintln!("unibody: {notice}");
        }
    }
}

/// Replaces each `${NAME}` by that variable of the environment.
fn expand(mut line: &str) -> Result<String, String> {
    let mut expanded = String::new();
    while let Some((before, rest)) = line.split_once("${") {
        let (name, after) = rest.split_once('}').ok_or("a variable is written ${NAME}")?;
        let value = std::env::vars_os().find(|(key, _)| key == name);
        let (_, value) = value.ok_or_else(|| format!("the variable {name} is not set"))?;
        expanded += &format!("{before}{}", value.to_string_lossy());
        line = after;
    }
    Ok(expanded + line)
}

/// The way of typing that has spoilt a refused option, if there is one. fio refuses these too.
fn typing_error(section: &Section, key: &str, value: &str) -> Option<&'static str> {
    let is_known = |key: &str, value: &str| section.clone().set(key, value).is_ok();
    if !key.is_ascii() || !value.is_ascii() {
        Some("it has a character that is not ASCII: type it again")
    } else if key.starts_with('[') {
        Some("a section is [NAME], alone in its line")
    } else if is_known(key, value.trim_matches(['"', '\''])) {
        Some("remove the quotes")
    } else if is_known(&key.to_ascii_lowercase(), &value.to_ascii_lowercase()) {
        Some("write it in lower case")
    } else {
        None
    }
}

/// A line without its comment.
fn content(line: &str) -> &str {
    line.split([';', '#']).next().unwrap_or_default().trim()
}

/// The lines of a file, with those of other files in place of each `include`.
#[derive(Default)]
struct Lines {
    text: String,
    /// The file and the number of each.
    places: Vec<String>,
    files: usize,
}

impl Lines {
    fn add(&mut self, path: &Path) -> Result<()> {
        let text = unibody_client::text::read_file(path)?.replace("\r\n", "\n");
        for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
            let place = format!("{}:{number}", path.display());
            let Some(("include", name)) = content(line).split_once([' ', '\t']) else {
                self.text.extend([line, "\n"]);
                self.places.push(place);
                continue;
            };
            self.files += 1;
            ensure!(
                self.files <= INCLUDES_MAX,
                "{place}: there are more than {INCLUDES_MAX} includes: does a file include itself?"
            );
            let name = expand(name.trim()).map_err(|why| anyhow!("{place}: {why}"))?;
            // As in fio, a file beside this one is taken if the working directory has none.
            let beside = path.with_file_name(&name);
            let other = Some(Path::new(&name))
                .filter(|name| name.exists())
                .unwrap_or(&beside);
            ensure!(other.is_file(), "{place}: there is no file {}", other.display());
            self.add(other)?;
        }
        Ok(())
    }
}

/// Reads a job file.
pub(crate) fn read(path: &Path) -> Result<JobFile> {
    let mut lines = Lines::default();
    lines.add(path)?;
    parse(&lines.text).map_err(|errors| {
        let errors = errors
            .iter()
            .map(|(line, why)| format!("{}: {why}", lines.places[line - 1]));
        anyhow!("nothing was run:\n{}", Vec::from_iter(errors).join("\n"))
    })
}

/// Returns the errors with their lines, if there are any.
fn parse(text: &str) -> Result<JobFile, Vec<(usize, String)>> {
    let (mut file, mut errors) = (JobFile::default(), Vec::new());
    let mut global = Section::default();
    global.job.copies = 1;
    let mut sections: Vec<(usize, Section)> = Vec::new();
    let mut is_global = None;
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
        let line = content(line);
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            // To fio, [global2] is global too, and [Global] is a job.
            is_global = Some(name.starts_with("global"));
            if is_global == Some(false) {
                if name.trim().eq_ignore_ascii_case("global") {
                    errors.push((
                        number,
                        format!("{line}: fio would run this as a job: write [global]"),
                    ));
                }
                sections.push((number, global.clone()));
                sections.last_mut().expect("it was just added").1.job.name = name.into();
            }
        } else if !line.is_empty() {
            let (key, value) = line
                .split_once('=')
                .map_or((line, ""), |(key, value)| (key.trim(), value.trim()));
            let value = match expand(value) {
                Ok(value) => value,
                Err(why) => {
                    errors.push((number, format!("{line}: {why}")));
                    continue;
                }
            };
            let value = &*value;
            let (section, options) = match (is_global, sections.last_mut()) {
                (Some(false), Some((_, section))) => (section, None),
                (Some(_), _) => (&mut global, Some(&mut file.global)),
                (None, _) => {
                    errors.push((
                        number,
                        format!("{key} appears before the first section: begin with [global] or [NAME]"),
                    ));
                    continue;
                }
            };
            options
                .unwrap_or(&mut section.job.options)
                .insert(key.into(), value.into());
            if has_no_effect(key) || key == "filename" {
                file.ignored.push(key.into());
            }
            if let Err(why) = section.set(key, value) {
                let why = typing_error(section, key, value).unwrap_or(&why);
                errors.push((number, format!("{line}: {why}")));
            }
        }
    }
    let (mut stage, mut group) = (0, 0);
    for (number, section) in sections {
        stage += usize::from(section.waits && !file.jobs.is_empty());
        group += usize::from((section.waits || section.begins_group) && !file.jobs.is_empty());
        let mut job = match section.finish(&mut file.notices) {
            Ok(job) => Job { stage, group, ..job },
            Err(why) => {
                errors.push((number, why));
                continue;
            }
        };
        if let Some(name) = &job.details.after
            && !file.jobs.iter().any(|other| other.name == *name)
        {
            errors.push((
                number,
                format!("wait_for={name}: no job before this one has that name"),
            ));
        }
        // The reads of a mix can be checked only where an earlier job has written every block.
        let fills = |other: &Job| writes_all_of(other, &job);
        job.details.reads_blindly = job.work.pattern == Pattern::Mixed && !file.jobs.iter().any(fills);
        file.jobs.push(job);
        if file.jobs.len() > JOBS_MAX {
            break;
        }
    }
    match file.jobs.iter().map(|job| usize::from(job.copies)).sum() {
        0 if errors.is_empty() => errors.push((1, "there is no job: add a section such as [job1]".into())),
        ..=JOBS_MAX => {}
        _ => errors.push((1, format!("there are more than {JOBS_MAX} jobs"))),
    }
    file.ignored.sort();
    file.ignored.dedup();
    file.notices.sort_unstable();
    file.notices.dedup();
    errors.is_empty().then_some(file).ok_or(errors)
}

/// Whether `other` writes every block of `job`, with checked content, before that begins.
fn writes_all_of(other: &Job, job: &Job) -> bool {
    let (theirs, ours) = (&other.work, &job.work);
    let plain = Details {
        read_back: other.details.read_back,
        is_synchronous: other.details.is_synchronous,
        refill: other.details.refill,
        ..Details::default()
    };
    theirs.is_verified
        && theirs.pattern == Pattern::Write
        && !theirs.is_random
        && other.stage < job.stage
        && other.details == plain
        && job.details.increment.is_none()
        && (theirs.offset, theirs.size) == (ours.offset, ours.size)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use unibody_jobs::load::work::{Length, Size, Work};

    use super::*;

    const FILE: &str = "; a comment\n[global]\nioengine=libaio\ndirect=1\nbs = 8K # eight\nruntime=2m\ntime_based\n\n[mixed]\n\
                        rw=randrw\nrwmixwrite=20\nrate_iops=800\niodepth=4\nnumjobs=2\n[whole]\nstonewall\ntime_based=0\n\
                        rw=write\nsize=50%\noffset=1mb\nfsync=8\nthread\n";

    #[test]
    fn options_mean_what_they_mean_to_fio_however_the_file_was_saved() {
        for text in [
            FILE.into(),
            FILE.replace('\n', "\r\n"),
            FILE.replace('\n', "\r"),
            FILE.replacen('\n', "\r\n", 5),
            FILE.replace('\n', " \t\n  \n  "),
            FILE.replace('\n', " ; Größe, 埂 ✅\n"),
            FILE.trim_end().into(),
            FILE.replace("runtime", "[global-times]\nruntime"),
        ] {
            let file = parse(&text).unwrap();
            let [mixed, whole] = &file.jobs[..] else {
                panic!("{file:?}")
            };
            let (two_minutes, bs) = (Duration::from_secs(120), 8192);
            let expected = Work {
                pattern: Pattern::Mixed,
                is_random: true,
                read_percent: 80,
                rate: Some(1_000),
                depth: 4,
                length: Length::Time(two_minutes),
                bs,
                ..Work::default()
            };
            assert_eq!(
                (
                    &*mixed.name,
                    mixed.copies,
                    mixed.group,
                    &mixed.plain_work().unwrap()
                ),
                ("mixed", 2, 0, &expected)
            );
            let expected = Work {
                pattern: Pattern::Write,
                size: Some(Size::Percent(50)),
                offset: Size::Bytes(1 << 20),
                flush_every: 8,
                length: Length::Size(Some(two_minutes)),
                bs,
                ..Work::default()
            };
            assert_eq!((whole.copies, whole.group, &whole.work), (1, 1, &expected));
            assert_eq!(
                (&file.ignored[..], &*file.global["bs"]),
                (&["thread".to_owned()][..], "8K")
            );
        }
    }

    #[test]
    fn included_files_are_read_in_place_and_named_in_errors() {
        let dir = tempfile::tempdir().unwrap();
        let read = |included: &str| {
            std::fs::write(
                dir.path().join("a.fio"),
                "[a]\nbs=8k\ninclude b.fio # more\nsync=dsync\n",
            )
            .unwrap();
            std::fs::write(dir.path().join("b.fio"), included).unwrap();
            read(&dir.path().join("a.fio")).map_err(|error| format!("{error:#}"))
        };
        let job = read("ioengine=libaio\r\nbs=16k\r\niodepth=16\r\niodepth_low=4\r\nsync=0")
            .unwrap()
            .jobs
            .remove(0);
        assert_eq!(
            (job.work.bs, job.details.refill, job.details.is_synchronous),
            (16_384, 12, true)
        );
        for (included, words) in [
            ("\nrw=up", "b.fio:2: rw=up"),
            ("include c.fio", "b.fio:1: there is no file"),
            ("include a.fio", "include itself"),
        ] {
            let error = read(included).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn all_errors_are_named_with_their_lines() {
        let text = "bs=4k\n[a]\nbs=4KiB\nbs=4k-16k\nioengine=cpuio\nnrfiles=2\niodepth=0\nverify=pattern\ntime_based\nrw=trimwrite\n";
        let errors = parse(text).unwrap_err();
        let expected = [
            (1, "before the first section"),
            (3, "1,000 bytes"),
            (4, "one size"),
            (5, "use libaio"),
            (6, "nrfiles=2: this option is not known"),
            (7, "1 to 4096"),
            (8, "crc32c"),
            (10, "randtrim"),
            (2, "needs a runtime"),
        ];
        assert_eq!(errors.len(), expected.len(), "{errors:?}");
        for ((line, why), (expected, words)) in errors.iter().zip(expected) {
            assert!(*line == expected && why.contains(words), "{line}: {why}");
        }
        for (text, words) in [
            ("", "no job"),
            ("[a]\nrw=write\nbs=512\nverify=crc32c", "4k"),
            ("[a]\nwait_for=b\n[b]", "no job before"),
            ("[a]\nbssplit=4k/60:8k/60", "add up to 100"),
            ("[a]\nrate=1m\nrate_iops=5", "exclude"),
            ("[a]\nioengine=null", "needs a size"),
            ("[a]\nnumjobs=256\n[b]", "more than"),
        ] {
            assert!(parse(text).unwrap_err()[0].1.contains(words), "{text}");
        }
    }

    #[test]
    fn a_typing_error_is_named_as_such() {
        for (line, words) in [
            ("rw=Write", "lower case"),
            ("IODEPTH=4", "lower case"),
            ("bs=\"8k\"", "quotes"),
            ("direct='1'", "quotes"),
            ("rw=ｗｒｉｔｅ", "not ASCII"),
            ("size=${NO_SUCH_SIZE}", "not set"),
            ("[b", "[NAME]"),
            ("[Global]", "write [global]"),
            ("rw=write.", "use read, write"),
            ("rw=", "use read, write"),
        ] {
            let errors = parse(&format!("[a]\n{line}\n")).unwrap_err();
            assert!(
                matches!(&errors[..], [(2, why)] if why.starts_with(line) && why.contains(words)),
                "{errors:?}"
            );
        }
    }

    #[test]
    fn no_mutation_of_a_file_panics() {
        let pieces = [
            "99999999999999999999",
            "18446744073709551615",
            "é",
            "=",
            "[",
            "]",
            "%",
            "\n",
            "t",
            "0",
            "",
        ];
        let mut random = unibody_jobs::load::work::Random::new(1);
        let more = "bssplit=4k/50:8k/,16k\nrw=rw:-8k\n[c]\nrw=randread:4\nbsrange=4k-16k\nba=512\nss=bw:1%\nss_dur=3\n\
                    random_distribution=zoned:50/5:50/\nrate=1m,2m\nrate_iops=0\nwait_for=whole\nloops=2\n";
        let whole = format!("{FILE}{more}");
        parse(&whole).unwrap();
        for _ in 0..5_000 {
            let mut text = whole.clone();
            for _ in 0..3 {
                let from = text.floor_char_boundary(random.below(text.len() as u64) as usize);
                let to = text.ceil_char_boundary((from + random.below(3) as usize).min(text.len()));
                text.replace_range(from..to, pieces[random.below(pieces.len() as u64) as usize]);
            }
            if let Ok(file) = parse(&text) {
                assert!(
                    file.jobs
                        .iter()
                        .all(|job| job.details.bounds(&job.work).all(|bs| bs > 0) && job.work.depth > 0)
                );
            }
        }
    }
}
