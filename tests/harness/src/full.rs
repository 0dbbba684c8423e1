//! Disks that a benchmark fills, and the check that they are what its figures claim.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use unibody_dataplane::disk::spec::parse_size;

use crate::{LoopDevice, Node, Place, each, program_path, run, runs, words};

/// Reads the size of a disk's data from a flag.
///
/// # Errors
/// It is no even number of chunks, which three disks with two copies need to be equally full.
pub fn parse_data_size(text: &str) -> Result<u64, String> {
    match parse_size(text).map_err(|error| error.to_string())? {
        bytes if bytes > 0 && bytes.is_multiple_of(128 << 20) => Ok(bytes),
        _ => Err("use a multiple of 128M".into()),
    }
}

/// A formatted loop device with little more room than its data needs.
pub struct FullDisk {
    /// The device.
    pub device: LoopDevice,
    data_bytes: u64,
}

impl FullDisk {
    /// Makes a disk of which `data_bytes` take 91 to 93 %. From 95 % on, a cluster would move replicas away.
    pub fn new(dir: &Path, data_bytes: u64, has_cache: bool) -> Self {
        let device = LoopDevice::new(dir, (data_bytes / 10 * 11).next_multiple_of(1 << 20), has_cache);
        runs(&["disk", "format", device.path()]);
        FullDisk { device, data_bytes }
    }

    /// The flag for a cache that holds all records.
    pub fn cache_flag(&self) -> String {
        format!("--cache={}", (self.data_bytes / 256).max(64 << 20))
    }

    /// Starts a node by itself on core 0, with one volume as large as the data. Also returns the volume's socket.
    pub fn serve(&self, place: &Place) -> (Node, String) {
        let volume = place.volume("v", &format!("size={},copies=1", self.data_bytes));
        let mut command = Command::new("setpriv");
        command
            .args(words("--pdeathsig KILL taskset -c 0"))
            .arg(program_path());
        command.args(["serve", "--cores=0", "--log=warn", &self.cache_flag()]);
        command.args(["--state", &place.str("state"), "--disk", self.device.path()]);
        command.args(["--volume", &volume]);
        let (node, line) = Node::spawn_command(command, ["--control", &place.str("state/control.sock")]);
        assert_eq!(line, "ready\n", "the node did not start");
        (node, place.str("v.sock"))
    }

    /// Panics unless the disk is 90 % full, used with direct I/O, and has a log. Returns the misses of its cache
    /// so far, which must not grow during a measurement.
    pub fn check(&self, status: &Value) -> u64 {
        let disk = each(&status["disks"]).find(|disk| disk["name"] == self.device.path());
        let disk = disk.expect("the status should have the disk");
        let number = |value: &Value| {
            value
                .as_u64()
                .unwrap_or_else(|| panic!("a number is missing: {disk}"))
        };
        assert!(
            disk["kind"] == "block" && disk["direct"] == true,
            "no direct I/O: {disk}"
        );
        assert!(
            number(&disk["free"]) * 10 <= number(&disk["capacity"]),
            "not 90 % full: {disk}"
        );
        if disk["encrypted"] != true {
            // The status has neither the superblock's version nor the checkpoint's lap: see `docs/formats/disk.md`.
            let flags = format!("if={} iflag=direct bs=8K count=1", self.device.path());
            let head = run(Command::new("dd").args(words(&flags))).expect("the disk should be readable");
            let word = |at: usize| u32::from_le_bytes(*head.stdout[at..].first_chunk().unwrap());
            assert!(word(8) >= 3, "in a format without a log: {disk}");
            assert!(word(4096 + 164) > 0, "no log: {disk}");
        }
        number(&disk["counters"]["cache_misses"])
    }
}
