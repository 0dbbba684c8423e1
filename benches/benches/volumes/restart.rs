//! The time from the start of a node's process to the first completed write, after an orderly end and after a crash.
//!
//! Opening a disk reads all of its records, so the time that `dd` takes to read them is printed beside each figure.

use std::process::Command;
use std::time::Instant;

use unibody_dataplane::ids::EXTENT;
use unibody_dataplane::store::layout::Layout;
use unibody_harness::figures::range;
use unibody_harness::{Owned, Place, runs};

use crate::guest::Guest;
use crate::node::{Bench, TIMEOUT, seconds, start};

const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// A node with one volume of one replica. Sizes are bytes.
struct Case {
    name: &'static str,
    disks: usize,
    disk: u64,
    volume: u64,
    /// So many bytes of the volume are written, so each of their extents has a record.
    written: u64,
}

pub(crate) fn measure(bench: &Bench) {
    let case = |name, disks, disk, volume, written| Case {
        name,
        disks,
        disk,
        volume,
        written,
    };
    let cases = match bench.quick {
        true => vec![case("1 GiB", 1, GIB, GIB, GIB / 16)],
        // A disk has room for thin chunks of four times its size.
        false => vec![
            case("64 GiB, a full disk of 17 GiB", 1, 17 * GIB, 64 * GIB, 16 * GIB),
            case("64 GiB, empty disks of 18 TiB", 2, 9 * TIB, 64 * GIB, 0),
            case("64 TiB, empty disks of 18 TiB", 2, 9 * TIB, 64 * TIB, 0),
        ],
    };
    for case in cases {
        measure_case(&case);
    }
}

fn measure_case(case: &Case) {
    let dir = Place::new();
    let place = |name: &str| dir.str(name);
    let disks: Vec<_> = (0..case.disks).map(|n| place(&format!("d{n}"))).collect();
    let (state, socket) = (place("state"), place("v.sock"));
    let volume = format!("v,size={},copies=1,socket={socket}", case.volume);
    let mut serve = vec!["serve", "--state", &state, "--volume", &volume];
    for disk in &disks {
        runs(&["disk", "format", disk, "--size", &case.disk.to_string()]);
        serve.extend(["--disk", disk]);
    }
    let mut node = start(&serve);
    Guest::connect(&socket).fill(case.written.max(EXTENT as u64));
    for (how, end) in [
        (
            "an orderly end",
            (|node| _ = node.terminate(TIMEOUT)) as fn(&mut Owned),
        ),
        ("a crash", Owned::kill),
    ] {
        let (mut first_write, mut reading) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            end(&mut node);
            reading.push(read_records(&disks, case.disk));
            let begun = Instant::now();
            node = start(&serve);
            Guest::connect(&socket).write([case.volume / 2]);
            first_write.push(seconds(begun));
        }
        let (first_write, reading) = (range(&mut first_write, 2), range(&mut reading, 2));
        println!(
            "| {}: first write after {how} | {first_write} s; reading the records: {reading} s |",
            case.name
        );
    }
}

/// Seconds that `dd` takes to read the records of all disks at once, past the page cache.
fn read_records(disks: &[String], bytes: u64) -> f64 {
    let layout = Layout::plan(0, bytes, None).expect("the disk should be large enough");
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for disk in disks {
            let mut dd = Command::new("dd");
            dd.args([
                "of=/dev/null",
                "bs=1M",
                "iflag=direct,skip_bytes,count_bytes",
                "status=none",
            ])
            .arg(format!("if={disk}"))
            .arg(format!("skip={}", layout.records))
            .arg(format!("count={}", layout.data - layout.records));
            scope.spawn(move || assert!(dd.status().expect("`dd` should be installed").success()));
        }
    });
    seconds(begun)
}
