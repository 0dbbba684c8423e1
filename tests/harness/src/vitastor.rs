//! A Vitastor cluster that is running on this machine already. `VITASTOR_CONF` is the path of its configuration. fio is the
//! client, with the engine `libfio_vitastor.so`, or the one at `VITASTOR_ENGINE`.
//!
//! It needs `vitastor-cli`, which makes the images. All whose names begin with [`IMAGE`] are deleted first.
//! Only the OSDs count as its daemons.

use std::fs;
use std::process::Command;

use crate::{Job, JobReport, Place, stdout, words};

const IMAGE: &str = "unibody-bench";

/// The cluster, with one of its images.
pub struct Vitastor {
    conf: String,
    engine: String,
    image: String,
}

impl Vitastor {
    /// Creates and fills an image. `None` if no cluster is named.
    pub fn find(image_bytes: u64) -> Option<Self> {
        let vitastor = Vitastor {
            conf: std::env::var("VITASTOR_CONF").ok()?,
            engine: std::env::var("VITASTOR_ENGINE").unwrap_or("libfio_vitastor.so".into()),
            image: IMAGE.into(),
        };
        assert!(
            !vitastor.daemons().is_empty(),
            "VITASTOR_CONF is set, but no vitastor-osd runs on this machine"
        );
        if vitastor.cli("ls").contains(IMAGE) {
            vitastor.cli(&format!("rm --matching {IMAGE}*"));
        }
        Some(vitastor.filled(IMAGE.into(), image_bytes))
    }

    fn cli(&self, line: &str) -> String {
        stdout(
            Command::new("vitastor-cli")
                .args(words(line))
                .args(["--config_path", &self.conf]),
        )
    }

    fn of(&self, image: String) -> Self {
        Vitastor {
            conf: self.conf.clone(),
            engine: self.engine.clone(),
            image,
        }
    }

    fn filled(&self, image: String, bytes: u64) -> Self {
        self.cli(&format!("create {image} --size {bytes}"));
        let new = self.of(image);
        new.run(&Job::fill(bytes));
        new
    }

    /// A clone of another filled image.
    pub fn new_clone(&self, bytes: u64) -> Self {
        let (base, clone) = (
            self.filled(format!("{IMAGE}-base"), bytes),
            format!("{IMAGE}-clone"),
        );
        base.snapshot("image");
        self.cli(&format!("create {clone} --parent {}@image", base.image));
        self.of(clone)
    }

    /// Takes a snapshot.
    pub fn snapshot(&self, name: &str) {
        self.cli(&format!("snap-create {}@{name}", self.image));
    }

    /// Deletes one, and waits until it is merged.
    pub fn delete_snapshot(&self, name: &str) {
        self.cli(&format!("rm {}@{name}", self.image));
    }

    /// Writes the blocks of 4 KiB with these numbers, in this order.
    pub fn write_blocks(&self, blocks: impl Iterator<Item = usize>) {
        let writes = Vec::from_iter(blocks.map(|block| format!("job write {} 4096\n", block * 4096)));
        let (place, log) = (Place::new(), writes.concat());
        fs::write(
            place.path("log"),
            format!("fio version 2 iolog\njob add\njob open\n{log}job close\n"),
        )
        .unwrap();
        let report = self.run(&Job(format!(
            "filename=job iodepth=16 end_fsync=1 read_iolog={}",
            place.str("log")
        )));
        assert_eq!(report.requests as usize, writes.len());
    }

    /// Runs a load.
    pub fn run(&self, job: &Job) -> JobReport {
        job.with_fio(|fio| {
            fio.arg("--cpus_allowed=1")
                .arg(format!("--ioengine={}", self.engine))
                .arg(format!("--conf={}", self.conf))
                .arg(format!("--image={}", self.image))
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
