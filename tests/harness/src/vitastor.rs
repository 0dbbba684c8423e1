//! A Vitastor cluster that is running on this machine already. `VITASTOR_CONF` is the path of its configuration. fio is the
//! client, with the engine `libfio_vitastor.so`, or the one at `VITASTOR_ENGINE`.
//!
//! The cluster needs an image with the name [`IMAGE`] and the size of our volume, which is overwritten.
//! Only the OSDs count as its daemons.

use std::fs;
use std::process::Command;

use crate::{Job, JobReport, stdout};

const IMAGE: &str = "unibody-bench";

/// The cluster, with its filled image.
pub struct Vitastor {
    conf: String,
    engine: String,
}

impl Vitastor {
    /// Fills the image. `None` if no cluster is named.
    pub fn find(image_bytes: u64) -> Option<Self> {
        let vitastor = Vitastor {
            conf: std::env::var("VITASTOR_CONF").ok()?,
            engine: std::env::var("VITASTOR_ENGINE").unwrap_or("libfio_vitastor.so".into()),
        };
        assert!(
            !vitastor.daemons().is_empty(),
            "VITASTOR_CONF is set, but no vitastor-osd runs on this machine"
        );
        let filled = vitastor.run(&Job::fill(image_bytes)).requests as u64;
        assert_eq!(
            filled,
            image_bytes / Job::FILL_BYTES,
            "the image should have {image_bytes} bytes"
        );
        Some(vitastor)
    }

    /// Runs a load after a new snapshot, which it then deletes. This needs `vitastor-cli`.
    pub fn run_with_snapshot(&self, job: &Job) -> JobReport {
        let snapshot = format!("{IMAGE}@run");
        let cli = |verb: &str| {
            stdout(Command::new("vitastor-cli").args([verb, &snapshot, "--config_path", &self.conf]))
        };
        cli("snap-create");
        let report = self.run(job);
        cli("rm");
        report
    }

    /// Runs a load.
    pub fn run(&self, job: &Job) -> JobReport {
        job.with_fio(|fio| {
            fio.arg("--cpus_allowed=1")
                .arg(format!("--ioengine={}", self.engine))
                .arg(format!("--conf={}", self.conf))
                .arg(format!("--image={IMAGE}"))
        })
    }

    /// Process ids of the OSDs.
    pub fn daemons(&self) -> Vec<u32> {
        let processes = fs::read_dir("/proc").expect("/proc should be mounted").flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // An OSD names its process `osd` and its number, so the program's file tells.
        pids.filter(|pid| {
            fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe.ends_with("vitastor-osd"))
        })
        .collect()
    }
}
