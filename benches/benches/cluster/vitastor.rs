//! A Vitastor cluster that is running on this machine already. `VITASTOR_CONF` is the path of its configuration. fio is the
//! client, with the engine `libfio_vitastor.so`, or the one at `VITASTOR_ENGINE`.
//!
//! The cluster needs an image with the name [`IMAGE`], which is overwritten. Only the OSDs count as its daemons.

use std::fs;
use std::process::Command;

use unibody_harness::{stdout, words};

use super::{Contender, Outcome, SPAN, Work, run_fio};

const IMAGE: &str = "unibody-bench";

pub(crate) struct Vitastor {
    conf: String,
    engine: String,
}

impl Vitastor {
    /// Fills the image. `None` if no cluster is named.
    pub(crate) fn find() -> Option<Self> {
        let vitastor = Vitastor {
            conf: std::env::var("VITASTOR_CONF").ok()?,
            engine: std::env::var("VITASTOR_ENGINE").unwrap_or("libfio_vitastor.so".into()),
        };
        assert!(
            !vitastor.daemons().is_empty(),
            "VITASTOR_CONF is set, but no vitastor-osd runs on this machine"
        );
        vitastor.fio(&["--rw=write", "--bs=128k", "--iodepth=8", "--end_fsync=1"]);
        Some(vitastor)
    }

    fn fio(&self, args: &[&str]) -> String {
        let mut fio = Command::new("fio");
        fio.args(words(
            "--name=v --thread --direct=1 --cpus_allowed=1 --output-format=json",
        ))
        .arg(format!("--ioengine={}", self.engine))
        .arg(format!("--conf={}", self.conf))
        .arg(format!("--image={IMAGE}"))
        .arg(format!("--size={SPAN}"));
        stdout(fio.args(args))
    }
}

impl Contender for Vitastor {
    fn run(&mut self, work: Work) -> Outcome {
        run_fio(work, &self.daemons(), |args| self.fio(args))
    }

    fn daemons(&self) -> Vec<u32> {
        let processes = fs::read_dir("/proc").expect("/proc should be mounted").flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // An OSD names its process `osd` and its number, so the program's file tells.
        pids.filter(|pid| {
            fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe.ends_with("vitastor-osd"))
        })
        .collect()
    }
}
