//! A Ceph cluster from Debian's packages: one monitor, one manager, and three OSDs with BlueStore on files. The pool
//! keeps two copies. fio's engine rbd is the client. Authentication is off. So is the client's cache, which would answer
//! writes before any daemon has got them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use unibody_harness::{Job, JobReport, stdout, words};

use super::Contender;

pub(crate) struct Ceph {
    dir: PathBuf,
}

const DAEMONS: [&str; 5] = ["mon.a", "mgr.x", "osd.0", "osd.1", "osd.2"];
/// Time for each part of the cluster to become ready.
const TIMEOUT: Duration = Duration::from_secs(60);

impl Ceph {
    /// Starts the cluster and fills an image. `None` if Ceph is not installed.
    pub(crate) fn start(dir: &Path, image_bytes: u64) -> Option<Self> {
        let fio = Command::new("fio").arg("--enghelp").output().ok()?;
        let has = |program: &str| Command::new(program).arg("--version").output().is_ok();
        if !String::from_utf8_lossy(&fio.stdout).contains("rbd")
            || !["ceph-mon", "ceph-mgr", "ceph-osd"].into_iter().all(has)
        {
            return None;
        }
        let ceph = Ceph {
            dir: dir.join("ceph"),
        };
        let place = |name: &str| ceph.dir.join(name).display().to_string();
        fs::create_dir(&ceph.dir).expect("the directory should be writable");
        let (fsid, dir) = (uuid(), ceph.dir.display());
        let monitor = "[v2:127.0.0.1:43300,v1:127.0.0.1:46789]";
        let osd_bytes = image_bytes + (2 << 30);
        let conf = format!(
            "[global]\nfsid = {fsid}\nmon host = {monitor}\nauth cluster required = none\nauth service required = none\n\
             auth client required = none\nosd pool default size = 2\nosd crush chooseleaf type = 0\n\
             osd objectstore = bluestore\nbluestore block size = {osd_bytes}\nrun dir = {dir}\npid file = {dir}/$name.pid\n\
             log file = {dir}/$name.log\nadmin socket = {dir}/$name.asok\nmon data = {dir}/mon\nosd data = {dir}/osd$id\n\
             mgr data = {dir}/mgr\n[client]\nrbd cache = false\nadmin socket =\nlog file =\n"
        );
        fs::write(place("ceph.conf"), conf).expect("the directory should be writable");
        for name in ["mon", "mgr", "osd0", "osd1", "osd2"] {
            fs::create_dir(place(name)).expect("the directory should be writable");
        }
        let map = place("monmap");
        ceph.run_program(
            "monmaptool",
            &["--create", "--addv", "a", monitor, "--fsid", &fsid, &map],
        );
        ceph.run_program("ceph-mon", &["--mkfs", "-i", "a", "--monmap", &map]);
        ceph.run_program("ceph-mon", &["-i", "a"]);
        ceph.run_program("ceph-mgr", &["-i", "x"]);
        for id in ["0", "1", "2"] {
            let uuid = uuid();
            ceph.run_program("ceph", &["osd", "new", &uuid]);
            ceph.run_program("ceph-osd", &["-i", id, "--mkfs", "--osd-uuid", &uuid]);
            ceph.run_program("ceph-osd", &["-i", id]);
        }
        ceph.wait_for("osd stat", "3 up");
        ceph.run_program("ceph", &["osd", "pool", "create", "rbd", "32"]);
        ceph.wait_for("pg stat", "33 active+clean");
        let size = format!("{image_bytes}B");
        ceph.run_program("rbd", &["create", "v", "--size", &size]);
        ceph.run(&Job::fill(image_bytes));
        Some(ceph)
    }

    /// Runs a program of Ceph, which must succeed. Returns its output.
    fn run_program(&self, program: &str, args: &[&str]) -> String {
        stdout(
            Command::new(program)
                .args(args)
                .env("CEPH_CONF", self.dir.join("ceph.conf")),
        )
    }

    /// Repeats the command `ceph {question}` until its output contains `answer`.
    fn wait_for(&self, question: &str, answer: &str) {
        let words: Vec<&str> = question.split(' ').collect();
        let what = format!("`ceph {question}` says {answer:?}");
        unibody_harness::wait_within(TIMEOUT, &what, || {
            self.run_program("ceph", &words).contains(answer).then_some(())
        });
    }
}

fn uuid() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/uuid").expect("Linux should have this file");
    text.trim().to_owned()
}

impl Contender for Ceph {
    fn run(&self, job: &Job) -> JobReport {
        let flags = words("--ioengine=rbd --pool=rbd --rbdname=v");
        job.with_fio(|fio| fio.args(flags).env("CEPH_CONF", self.dir.join("ceph.conf")))
    }

    fn daemons(&self) -> Vec<u32> {
        let pid = |name: &str| {
            let text = fs::read_to_string(self.dir.join(format!("{name}.pid"))).ok()?;
            text.trim().parse().ok()
        };
        DAEMONS.iter().filter_map(|name| pid(name)).collect()
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        for pid in self.daemons() {
            // An error means that the daemon has ended already.
            Command::new("kill").args(["-9", &pid.to_string()]).status().ok();
        }
    }
}
