//! Reads fio's job files. An option means what it means to fio, or is known to have no effect here, or is refused with its line.
//! All refusals are reported at once.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

use super::work::{DEPTH_MAX, Length, Pattern, REQUEST_MAX, Size, Work};

const FILE_MAX: u64 = 1 << 20;
/// Most jobs of a file, with their copies.
const JOBS_MAX: usize = 256;
/// Options that concern fio's own way to the device.
const NO_EFFECT: [&str; 8] = [
    "ioengine",
    "thread",
    "filename",
    "directory",
    "norandommap",
    "randrepeat",
    "invalidate",
    "description",
];

/// A job of a file.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) work: Work,
    pub(crate) copies: u16,
    /// Jobs of one group run at the same time, and groups in turn.
    pub(crate) group: usize,
    /// Its group is reported as one job.
    pub(crate) is_merged: bool,
    /// Its options as they were written, without the global ones.
    pub(crate) options: BTreeMap<String, String>,
}

/// A job file.
#[derive(Debug, Default)]
pub(crate) struct JobFile {
    pub(crate) jobs: Vec<Job>,
    pub(crate) global: BTreeMap<String, String>,
    /// The options that have no effect.
    pub(crate) ignored: Vec<String>,
}

/// The options of a section so far.
#[derive(Clone)]
struct Section {
    job: Job,
    runtime: Option<Duration>,
    is_time_based: bool,
    waits: bool,
    rate_iops: Option<u64>,
}

fn number(text: &str, range: std::ops::RangeInclusive<u64>) -> Result<u64, String> {
    let found = text.parse().ok().filter(|number| range.contains(number));
    found.ok_or_else(|| format!("write one whole number from {} to {}", range.start(), range.end()))
}

/// Splits `4k` into 4 and `k`.
fn with_unit(text: &str) -> (Option<u64>, String) {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    (digits.parse().ok(), unit.to_ascii_lowercase())
}

fn bytes(text: &str) -> Result<u64, String> {
    let (count, unit) = with_unit(text);
    let shift = match unit.strip_suffix('b').unwrap_or(&unit) {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        "ki" | "mi" | "gi" | "ti" => {
            return Err("fio takes KiB for 1,000 bytes: write k, m, g or t for powers of 1,024".into());
        }
        _ => return Err("write one size, such as 4k or 10g".into()),
    };
    count
        .and_then(|count| count.checked_mul(1 << shift))
        .ok_or_else(|| "write one size, such as 4k or 10g".into())
}

fn size(text: &str) -> Result<Size, String> {
    match text.strip_suffix('%') {
        Some(percent) => number(percent, 0..=100).map(Size::Percent),
        None => bytes(text).map(Size::Bytes),
    }
}

fn time(text: &str) -> Result<Duration, String> {
    let (count, unit) = with_unit(text);
    let ms = match &*unit {
        "ms" | "msec" => Some(1),
        "" | "s" | "sec" => Some(1_000),
        "m" => Some(60_000),
        "h" => Some(3_600_000),
        "d" => Some(86_400_000),
        _ => None,
    };
    let ms = count
        .zip(ms)
        .and_then(|(count, ms)| count.checked_mul(ms))
        .filter(|&ms| ms <= 1_000_000_000_000);
    ms.map(Duration::from_millis)
        .ok_or_else(|| "write a time, such as 30, 500ms or 2m".into())
}

fn flag(text: &str) -> Result<bool, String> {
    Ok(text.is_empty() || number(text, 0..=1)? == 1)
}

/// The way of typing that has spoilt a refused option, if there is one. fio refuses these too.
fn typing_error(section: &Section, key: &str, value: &str) -> Option<&'static str> {
    let is_known =
        |key: &str, value: &str| NO_EFFECT.contains(&key) || section.clone().set(key, value).is_ok();
    if !key.is_ascii() || !value.is_ascii() {
        Some("it has a character that is not ASCII: type it again")
    } else if key.starts_with('[') {
        Some("a section is [NAME], alone in its line")
    } else if value.contains("${") {
        Some("variables are not replaced: write the value")
    } else if is_known(key, value.trim_matches(['"', '\''])) {
        Some("remove the quotes")
    } else if is_known(&key.to_ascii_lowercase(), &value.to_ascii_lowercase()) {
        Some("write it in lower case")
    } else {
        None
    }
}

impl Section {
    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        let work = &mut self.job.work;
        match key {
            "name" => self.job.name = value.into(),
            "rw" | "readwrite" => {
                (work.pattern, work.is_random) = match value.strip_prefix("rand").unwrap_or(value) {
                    "read" => (Pattern::Read, value != "read"),
                    "write" => (Pattern::Write, value != "write"),
                    "trim" => (Pattern::Trim, value != "trim"),
                    "rw" | "readwrite" => (Pattern::Mixed, value.starts_with("rand")),
                    _ => {
                        return Err(
                            "use read, write, rw, trim, randread, randwrite, randrw or randtrim".into(),
                        );
                    }
                }
            }
            "bs" | "blocksize" => match bytes(value)? {
                bs @ 1..=REQUEST_MAX if bs.is_multiple_of(512) => work.bs = bs,
                _ => return Err("a request is a multiple of 512 bytes, up to 1g".into()),
            },
            "iodepth" => work.depth = number(value, 1..=DEPTH_MAX as u64)? as usize,
            "numjobs" => self.job.copies = number(value, 1..=JOBS_MAX as u64)? as u16,
            "size" => work.size = Some(size(value)?),
            "offset" => work.offset = size(value)?,
            "runtime" => self.runtime = Some(time(value)?).filter(|time| !time.is_zero()),
            "ramp_time" => work.ramp = time(value)?,
            "time_based" => self.is_time_based = flag(value)?,
            "rwmixread" => work.read_percent = number(value, 0..=100)?,
            "rwmixwrite" => work.read_percent = 100 - number(value, 0..=100)?,
            "rate_iops" => {
                self.rate_iops = Some(number(value, 0..=u32::MAX.into())?).filter(|&rate| rate > 0)
            }
            "fsync" | "fdatasync" => work.flush_every = number(value, 0..=u32::MAX.into())?,
            "randseed" => work.seed = number(value, 0..=u64::MAX)?,
            "stonewall" | "wait_for_previous" => self.waits = flag(value)?,
            "group_reporting" => self.job.is_merged = flag(value)?,
            "verify" if value == "crc32c" => work.is_verified = true,
            "verify" => {
                return Err("only crc32c is known, and stands for the blocks of `bench --verify`".into());
            }
            "direct" if flag(value)? => {}
            "direct" => return Err("there is no page cache to measure here: use direct=1".into()),
            "random_distribution" if value == "random" => {}
            "random_distribution" => return Err("only `random` is known".into()),
            _ => {
                return Err(
                    "this option is not known: remove it, or run the file with fio in a guest".into(),
                );
            }
        }
        Ok(())
    }

    /// The job, once all its options are known.
    fn finish(mut self) -> Result<Job, String> {
        let work = &mut self.job.work;
        work.length = match (self.runtime, self.is_time_based) {
            (Some(time), true) => Length::Time(time),
            (None, true) => return Err("time_based needs a runtime".into()),
            (limit, false) => Length::Size(limit),
        };
        // fio limits each direction, so the more frequent one limits the mix.
        let share = if work.pattern == Pattern::Mixed {
            work.read_percent.max(100 - work.read_percent)
        } else {
            100
        };
        work.rate = self.rate_iops.map(|rate| rate * 100 / share);
        if work.is_verified && work.pattern == Pattern::Trim {
            return Err("a trim can not be verified".into());
        }
        Ok(self.job)
    }
}

/// Reads a job file. Says on stderr which options have no effect.
pub(crate) fn read(path: &Path) -> Result<JobFile> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_MAX + 1).read_to_end(&mut bytes));
    read.with_context(|| format!("{} can not be read", path.display()))?;
    if bytes.len() as u64 > FILE_MAX {
        bail!("{} is not a job file: it is longer than 1 MiB", path.display());
    }
    let text = unibody_control::text::decode(bytes).map_err(|why| anyhow!("{}: {why}", path.display()))?;
    match parse(&text) {
        Ok(file) => {
            if !file.ignored.is_empty() {
                eprintln!(
                    "unibody: these options have no effect here: {}",
                    file.ignored.join(", ")
                );
            }
            Ok(file)
        }
        Err(errors) => {
            let lines: Vec<_> = errors
                .iter()
                .map(|(line, why)| format!("{}:{line}: {why}", path.display()))
                .collect();
            bail!("nothing was run:\n{}", lines.join("\n"))
        }
    }
}

/// Returns the errors with their lines, if there are any.
fn parse(text: &str) -> Result<JobFile, Vec<(usize, String)>> {
    let (mut file, mut errors) = (JobFile::default(), Vec::new());
    let mut global = Section {
        job: Job {
            name: String::new(),
            work: Work::default(),
            copies: 1,
            group: 0,
            is_merged: false,
            options: BTreeMap::new(),
        },
        runtime: None,
        is_time_based: false,
        waits: false,
        rate_iops: None,
    };
    let mut sections: Vec<(usize, Section)> = Vec::new();
    let mut is_global = None;
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
        let line = line.split([';', '#']).next().unwrap_or_default().trim();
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
            let (section, options) = match (is_global, sections.last_mut()) {
                (Some(false), Some((_, section))) => (section, None),
                (Some(_), _) => (&mut global, Some(&mut file.global)),
                (None, _) => {
                    errors.push((
                        number,
                        format!("{key} stands before the first section: begin with [global] or [NAME]"),
                    ));
                    continue;
                }
            };
            options
                .unwrap_or(&mut section.job.options)
                .insert(key.into(), value.into());
            if NO_EFFECT.contains(&key) {
                file.ignored.push(key.into());
            } else if let Err(why) = section.set(key, value) {
                let why = typing_error(section, key, value).unwrap_or(&why);
                errors.push((number, format!("{line}: {why}")));
            }
        }
    }
    let mut group = 0;
    for (number, section) in sections {
        group += usize::from(section.waits && !file.jobs.is_empty());
        match section.finish() {
            Ok(job) => file.jobs.push(Job { group, ..job }),
            Err(why) => errors.push((number, why)),
        }
    }
    let reads = |job: &Job| job.work.is_verified && job.work.pattern != Pattern::Write;
    if file.jobs.iter().any(|job| job.work.is_verified) && !file.jobs.iter().any(reads) {
        errors.push((
            1,
            "verify checks what is read: add a job with stonewall, rw=read and verify=crc32c".into(),
        ));
    }
    let verified = || file.jobs.iter().filter(|job| job.work.is_verified);
    let fills = |job: &&Job| job.work.pattern == Pattern::Write && !job.work.is_random;
    let filled = verified().find(fills).map_or(usize::MAX, |job| job.group);
    if verified().any(|job| job.work.pattern != Pattern::Read && !fills(&job) && job.group <= filled) {
        errors.push((
            1,
            "random or mixed requests leave blocks unwritten, which verify would take for lost: begin with a job with \
             rw=write and verify=crc32c, and put stonewall after it"
                .into(),
        ));
    }
    match file.jobs.iter().map(|job| usize::from(job.copies)).sum() {
        0 if errors.is_empty() => errors.push((1, "there is no job: add a section such as [job1]".into())),
        ..=JOBS_MAX => {}
        _ => errors.push((1, format!("there are more than {JOBS_MAX} jobs"))),
    }
    file.ignored.sort();
    file.ignored.dedup();
    errors.is_empty().then_some(file).ok_or(errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "; a comment\n[global]\nioengine=libaio\ndirect=1\nbs = 8K # eight\nruntime=2m\ntime_based\n\n[mixed]\n\
                        rw=randrw\nrwmixwrite=20\nrate_iops=800\niodepth=4\nnumjobs=2\n[whole]\nstonewall\ntime_based=0\n\
                        rw=write\nsize=50%\noffset=1mb\nfsync=8\n";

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
                (&*mixed.name, mixed.copies, mixed.group, &mixed.work),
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
                (&["ioengine".to_owned()][..], "8K")
            );
        }
    }

    #[test]
    fn all_errors_are_named_with_their_lines() {
        let text = "bs=4k\n[a]\nbs=4KiB\nbs=4k-16k\ndirect=0\nzonemode=zbd\niodepth=0\nverify=md5\ntime_based\nrw=trimwrite\n";
        let errors = parse(text).unwrap_err();
        let expected = [
            (1, "before the first section"),
            (3, "1,000 bytes"),
            (4, "one size"),
            (5, "direct=1"),
            (6, "zonemode=zbd: this option is not known"),
            (7, "1 to 128"),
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
            ("[a]\nrw=write\nverify=crc32c", "rw=read"),
            ("[a]\nrw=randrw\nverify=crc32c", "begin with a job with rw=write"),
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
            ("size=${SIZE}", "variables"),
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
        let mut random = crate::bench::work::Random::new(1);
        for _ in 0..20_000 {
            let mut text = FILE.to_owned();
            for _ in 0..3 {
                let from = text.floor_char_boundary(random.below(text.len() as u64) as usize);
                let to = text.ceil_char_boundary((from + random.below(3) as usize).min(text.len()));
                text.replace_range(from..to, pieces[random.below(pieces.len() as u64) as usize]);
            }
            if let Ok(file) = parse(&text) {
                assert!(
                    file.jobs
                        .iter()
                        .all(|job| job.work.bs > 0 && job.work.depth > 0 && job.work.rate != Some(0))
                );
            }
        }
    }
}
