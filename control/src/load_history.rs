//! The load of one node and of its VMs over time.
//!
//! Two hours are in memory, in steps of 10 s. Eight days are in files, in steps of five minutes: one ring for each subject, in which a
//! step has a fixed place. A slot is nine little-endian words: the number of its step, and the values of a [`Load`] as floats. The
//! files are never flushed, and may be lost or deleted.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use unibody_client::live::{Load, Sample};

/// The seconds of a step, and the seconds that are kept: in memory, and in files.
pub(crate) const FINE: (u64, u64) = (10, 2 * 3600);
pub(crate) const COARSE: (u64, u64) = (300, 8 * 24 * 3600);
const SLOT_BYTES: usize = 36;
/// Most files. They take 119 MiB.
const FILES_MAX: usize = 1500;

/// Loads by subject.
pub(crate) type Loads = BTreeMap<String, Load>;
/// The counters of a volume from which its load follows, and their values.
pub(crate) const COUNTERS: [&str; 6] = [
    "reads",
    "writes",
    "bytes_read",
    "bytes_written",
    "read_us",
    "write_us",
];
pub(crate) type Counts = [u64; 6];

/// A load in a form that can be added up: it has the time of all requests in place of their mean.
type Values = [f32; 8];

fn values(load: &Load) -> Values {
    let time = load
        .latency_us
        .saturating_mul(load.reads.saturating_add(load.writes));
    [
        load.cpu,
        load.memory,
        load.reads,
        load.writes,
        load.bytes_read,
        load.bytes_written,
        time,
        load.stored,
    ]
    .map(|value| value as f32)
}

fn load(mut values: Values) -> Load {
    // Without requests the quotient is NaN, which is later converted to zero.
    values[6] /= values[2] + values[3];
    let [
        cpu,
        memory,
        reads,
        writes,
        bytes_read,
        bytes_written,
        latency_us,
        stored,
    ] = values.map(|value| value.round() as u64);
    Load {
        cpu,
        memory,
        reads,
        writes,
        bytes_read,
        bytes_written,
        latency_us,
        stored,
    }
}

fn total(all: impl IntoIterator<Item = Values>, parts: usize) -> Values {
    all.into_iter()
        .fold([0.0; 8], |sum: Values, one| {
            std::array::from_fn(|at| sum[at] + one[at])
        })
        .map(|sum| sum / parts as f32)
}

/// The sum of some loads, divided by `parts`.
pub(crate) fn sum<'a>(loads: impl IntoIterator<Item = &'a Load>, parts: usize) -> Load {
    load(total(loads.into_iter().map(values), parts))
}

/// The load between two readings of the same volumes. A volume that was attached anew counts from its next reading.
pub(crate) fn traffic<'a>(
    readings: impl IntoIterator<Item = (&'a Counts, &'a Counts)>,
    seconds: f32,
) -> Load {
    let one = |(before, now): (&Counts, &Counts)| {
        let [reads, writes, read, written, read_us, write_us] =
            std::array::from_fn(|at| now[at].saturating_sub(before[at]) as f32 / seconds);
        [0.0, 0.0, reads, writes, read, written, read_us + write_us, 0.0]
    };
    load(total(readings.into_iter().map(one), 1))
}

/// The history of a node. A subject is `node/NAME` or `vm/NAME`, with a valid name.
#[derive(Default)]
pub(crate) struct Recorder {
    dir: PathBuf,
    fine: BTreeMap<String, VecDeque<(u64, Values)>>,
}

impl Recorder {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Recorder {
            dir,
            fine: BTreeMap::new(),
        }
    }

    fn path(&self, subject: &str) -> PathBuf {
        self.dir.join(subject.replace('/', "-"))
    }

    /// Records the loads of the step that has begun at `time`.
    pub(crate) fn record(&mut self, time: u64, loads: &Loads) {
        self.fine.retain(|_, samples| {
            while samples.pop_front_if(|(old, _)| *old + FINE.1 <= time).is_some() {}
            // The clock may have been set back.
            while samples.pop_back_if(|(later, _)| *later >= time).is_some() {}
            !samples.is_empty()
        });
        for (subject, load) in loads {
            self.fine
                .entry(subject.clone())
                .or_default()
                .push_back((time, values(load)));
        }
    }

    /// The mean of a subject in the long step with this number, from memory.
    fn mean(&self, subject: &str, step: u64) -> Option<Values> {
        let samples = self
            .fine
            .get(subject)?
            .iter()
            .filter(|(time, _)| time / COARSE.0 == step);
        let count = samples.clone().count();
        (count > 0).then(|| total(samples.map(|(_, values)| *values), count))
    }

    /// Writes the long step with this number, and deletes the files that are outdated or too many.
    pub(crate) fn save(&self, step: u64) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        for (subject, mean) in self
            .fine
            .keys()
            .filter_map(|subject| Some((subject, self.mean(subject, step)?)))
            .take(FILES_MAX)
        {
            let slot: Vec<u8> = [step as u32]
                .into_iter()
                .chain(mean.map(f32::to_bits))
                .flat_map(u32::to_le_bytes)
                .collect();
            let file = File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(self.path(subject))?;
            file.write_all_at(&slot, step % (COARSE.1 / COARSE.0) * SLOT_BYTES as u64)?;
        }
        let aged = |file: fs::DirEntry| {
            Some((
                file.metadata()
                    .ok()?
                    .modified()
                    .ok()?
                    .elapsed()
                    .unwrap_or_default(),
                file.path(),
            ))
        };
        let mut files: Vec<_> = fs::read_dir(&self.dir)?.flatten().filter_map(aged).collect();
        files.sort();
        let kept = files
            .partition_point(|(age, _)| age.as_secs() < COARSE.1)
            .min(FILES_MAX);
        files[kept..]
            .iter()
            .try_for_each(|(_, path)| fs::remove_file(path))
    }

    /// Deletes all files, because the control state needs their room.
    pub(crate) fn give_way(&self) {
        // The directory may not exist.
        fs::remove_dir_all(&self.dir).ok();
    }

    /// The samples of the last seconds, in the steps that go back so far.
    pub(crate) fn read(&self, subject: &str, seconds: u64, now: u64) -> Vec<Sample> {
        let mut all = BTreeMap::new();
        if seconds <= FINE.1 {
            all.extend(self.fine.get(subject).into_iter().flatten().copied());
        } else {
            for slot in fs::read(self.path(subject))
                .unwrap_or_default()
                .as_chunks::<SLOT_BYTES>()
                .0
            {
                let word = |at: usize| u32::from_le_bytes(slot.as_chunks().0[at]);
                all.insert(
                    u64::from(word(0)) * COARSE.0,
                    std::array::from_fn(|at| f32::from_bits(word(at + 1))),
                );
            }
            all.extend(
                self.mean(subject, now / COARSE.0)
                    .map(|mean| (now - now % COARSE.0, mean)),
            );
        }
        all.range(now.saturating_sub(seconds)..=now)
            .map(|(&time, values)| Sample {
                time,
                load: load(*values),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_week_outlives_the_process_in_a_file_of_bounded_size() {
        let dir = tempfile::tempdir().unwrap();
        let (mut recorder, steps) = (Recorder::new(dir.path().into()), 6_000_000..6_003_000);
        for step in steps.clone() {
            for (late, reads, latency_us) in [(0, 100, 10), (10, 300, 50)] {
                recorder.record(
                    step * 300 + late,
                    &[(
                        "vm/a".into(),
                        Load {
                            cpu: step % 1000,
                            reads,
                            latency_us,
                            ..Load::default()
                        },
                    )]
                    .into(),
                );
            }
            recorder.save(step).unwrap();
        }
        let now = steps.end * 300;
        assert_eq!(
            [recorder.read("vm/a", 600, now).len(), recorder.fine["vm/a"].len()],
            [4, 48]
        );
        assert_eq!(fs::metadata(recorder.path("vm/a")).unwrap().len(), 82_944);
        let week = Recorder::new(dir.path().into()).read("vm/a", 7 * 86_400, now);
        let expected = (steps.end - 2016..steps.end).map(|step| Sample {
            time: step * 300,
            load: Load {
                cpu: step % 1000,
                reads: 200,
                latency_us: 40,
                ..Load::default()
            },
        });
        assert!(week.into_iter().eq(expected));
    }

    #[test]
    fn counters_that_begin_anew_make_no_load() {
        let (before, now) = ([10, 0, 0, 0, 0, 0], [30, 20, 8192, 0, 300, 500]);
        assert_eq!(
            traffic([(&before, &now), (&now, &before)], 2.0),
            Load {
                reads: 10,
                writes: 10,
                bytes_read: 4096,
                latency_us: 20,
                ..Load::default()
            }
        );
    }
}
