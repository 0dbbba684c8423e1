//! A load in fio's options, which fio and `unibody bench` run alike.

use std::process::Command;

use serde_json::Value;

use crate::{Place, program, program_path, stdout, words};

/// Options of fio as in a job file, separated by spaces.
pub struct Job(pub String);

/// The result of a job that either reads or writes. Flushes do not count as requests.
#[derive(Clone, Copy, Debug)]
pub struct JobReport {
    /// Requests that were answered.
    pub requests: f64,
    /// The same for each second.
    pub iops: f64,
    /// Median latency, microseconds.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// CPU time of the load generator.
    pub cpu_seconds: f64,
}

/// A command on core 1 at idle priority, for a program that never sleeps. The scheduler takes that core for free, so a loop
/// device's kernel worker gets it at once. The process ends with this thread.
///
/// On a busy machine it hardly runs at all. `UNIBODY_LOAD_NICE` gives it that nice value instead.
pub fn yielding_on_core_1() -> Command {
    let mut command = Command::new("setpriv");
    command.args(words("--pdeathsig KILL taskset -c 1"));
    match std::env::var("UNIBODY_LOAD_NICE") {
        Ok(nice) => command.args(["nice", "-n", &nice]),
        Err(_) => command.args(words("chrt --idle 0")),
    };
    command
}

impl Job {
    /// The size of the requests of [`Job::fill`].
    pub const FILL_BYTES: u64 = 128 << 10;

    /// Requests of 4 KiB all over `bytes`. Each run needs its own `seed`, or it would meet the blocks of the last one.
    pub fn random(options: &str, bytes: u64, seconds: u32, seed: usize) -> Self {
        Job(format!(
            "{options} bs=4k size={bytes} norandommap time_based runtime={seconds} randrepeat=0 randseed={seed}"
        ))
    }

    /// Writes all of `bytes`.
    pub fn fill(bytes: u64) -> Self {
        Job(format!(
            "rw=write bs={} iodepth=8 size={bytes} end_fsync=1",
            Self::FILL_BYTES
        ))
    }

    /// Measures it with `unibody bench`, [on core 1](yielding_on_core_1).
    pub fn on_volume(&self, socket: &str) -> JobReport {
        report(&self.bench(yielding_on_core_1().arg(program_path()), socket))
    }

    /// The same at normal priority, for a benchmark that runs as a test.
    pub fn on_any_core(&self, socket: &str) -> JobReport {
        report(&self.bench(&mut program(), socket))
    }

    /// Runs it with `unibody bench` at normal priority, so that it ends on a busy machine too.
    pub fn prepare_volume(&self, socket: &str) {
        self.bench(&mut program(), socket);
    }

    fn bench(&self, program: &mut Command, socket: &str) -> String {
        let place = Place::new();
        let text = format!("[job] ioengine=io_uring direct=1 {} ", self.0).replace(' ', "\n");
        std::fs::write(place.path("job"), text).expect("the directory should be writable");
        let arguments = ["bench", socket, "--force", "--json", "--job", &place.str("job")];
        stdout(program.args(arguments))
    }

    /// Runs it with fio. `target` adds the engine and what that needs.
    pub fn with_fio(&self, target: impl FnOnce(&mut Command) -> &mut Command) -> JobReport {
        let mut fio = Command::new("fio");
        fio.args(words("--name=job --thread --direct=1 --output-format=json"));
        let fio = target(&mut fio).args(self.0.split(' ').map(|option| format!("--{option}")));
        report(&stdout(fio))
    }
}

fn report(text: &str) -> JobReport {
    let begin = text.find('{').expect("the report should be JSON");
    let report: Value = serde_json::from_str(&text[begin..]).expect("the report should be JSON");
    let job = &report["jobs"][0];
    let side = &job[if job["read"]["total_ios"] == 0 {
        "write"
    } else {
        "read"
    }];
    let number = |value: &Value| {
        value
            .as_f64()
            .unwrap_or_else(|| panic!("a number is missing: {job}"))
    };
    let cores = (number(&job["usr_cpu"]) + number(&job["sys_cpu"])) / 100.0;
    JobReport {
        requests: number(&side["total_ios"]),
        iops: number(&side["iops"]),
        p50: number(&side["clat_ns"]["percentile"]["50.000000"]) / 1e3,
        p99: number(&side["clat_ns"]["percentile"]["99.000000"]) / 1e3,
        cpu_seconds: cores * number(&side["runtime"]) / 1e3,
    }
}
