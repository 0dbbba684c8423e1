//! `unibody bench --job`, beside the real fio.

use serde_json::Value;

use crate::common::{Node, Place, fails, runs};

const FILE: &str = "[global]\nbs=8k\nsize=2m\nverify=crc32c\n[fill]\nrw=write\nfsync=16\n[mix]\nstonewall\nrw=randrw\niodepth=4\n\
                    numjobs=3\ngroup_reporting\n";

fn node(place: &Place, options: &[&str]) -> (Node, String) {
    let (volume, control) = (place.volume("v", "size=64M,mirror=1"), place.str("control.sock"));
    let flags = [
        &["--disk", "mem:256M", "--volume", &volume, "--control", &control],
        options,
    ]
    .concat();
    (Node::start(&flags), place.str("v.sock"))
}

/// Checks that fio has each of our keys, with a value of the same type.
fn assert_within(ours: &Value, theirs: &Value, path: &str) {
    const OWN: [&str; 8] = [
        "unibody version",
        "total_err",
        "verified_blocks",
        "server",
        "polls",
        "percentile",
        "global options",
        "job options",
    ];
    assert_eq!(
        std::mem::discriminant(ours),
        std::mem::discriminant(theirs),
        "{path}"
    );
    for (key, value) in ours
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| !OWN.contains(&key.as_str()))
    {
        assert_within(value, &theirs[key], &format!("{path}/{key}"));
    }
    for (value, theirs) in ours
        .as_array()
        .into_iter()
        .flatten()
        .zip(theirs.as_array().into_iter().flatten())
    {
        assert_within(value, theirs, path);
    }
}

/// Runs the file `job.fio`, and returns the report.
fn run_job(place: &Place, socket: &str) -> Value {
    serde_json::from_str(&runs(&[
        "bench",
        socket,
        "--job",
        &place.str("job.fio"),
        "--json",
    ]))
    .unwrap()
}

#[test]
fn a_job_file_gives_the_jobs_and_amounts_that_fio_gives() {
    let place = Place::new();
    let (_node, socket) = node(&place, &[]);
    std::fs::write(place.path("job.fio"), FILE).unwrap();
    let ours = run_job(&place, &socket);
    // fio would add a pass that reads back what it wrote.
    std::fs::write(
        place.path("plain.fio"),
        FILE.replace("verify=crc32c", "filename=data"),
    )
    .unwrap();
    let mut fio = std::process::Command::new("fio");
    let output = fio
        .args(["--output-format=json", "plain.fio"])
        .current_dir(place.path(""))
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let theirs: Value = serde_json::from_str(&text[text.find('{').unwrap()..]).unwrap();
    assert_within(&ours, &theirs, "");
    let amounts = |all: &Value| {
        let amount = |job: &Value| {
            let bytes = ["read", "write"].map(|side| job[side]["io_bytes"].as_u64().unwrap());
            (
                job["jobname"].clone(),
                job["groupid"].clone(),
                bytes[0] > 0,
                bytes[0] + bytes[1],
            )
        };
        all["jobs"]
            .as_array()
            .unwrap()
            .iter()
            .map(amount)
            .collect::<Vec<_>>()
    };
    assert_eq!(amounts(&ours), amounts(&theirs));
    let (fill, mix) = (&ours["jobs"][0], &ours["jobs"][1]);
    assert_eq!(
        fill["job options"]["fsync"],
        theirs["jobs"][0]["job options"]["fsync"]
    );
    assert_eq!(fill["sync"]["total_ios"], 16);
    assert_eq!(
        mix["verified_blocks"],
        mix["read"]["io_bytes"].as_u64().unwrap() / 4096
    );
    let percentiles = |job: &Value| {
        job["read"]["clat_ns"]["percentile"]
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect::<Vec<_>>()
    };
    assert_eq!(percentiles(mix), percentiles(&theirs["jobs"][1]));

    std::fs::write(place.path("job.fio"), "[a]\nrw=trim\nzonemode=zbd\n").unwrap();
    assert!(fails(&["bench", &socket, "--job", &place.str("job.fio")]).contains("job.fio:3: zonemode=zbd"));
    runs(&["bench", &socket, "--verify-only", "--size", "2M"]);
    assert!(
        fails(&["bench", &socket, "--job", &place.str("job.fio"), "--bs", "4K"])
            .contains("cannot be used with")
    );
}

/// Each request takes 20 ms or more, so the 50th is answered 950 ms or more after it was due. A slower machine only adds to that.
#[test]
fn at_a_fixed_rate_latency_counts_from_when_a_request_was_due() {
    let place = Place::new();
    let (node, socket) = node(&place, &["--faults"]);
    node.run(&["disk", "fault", "mem0", "delay=20"]);
    std::fs::write(
        place.path("job.fio"),
        "[a]\nrw=write\nsize=200k\nrate_iops=1000\n",
    )
    .unwrap();
    let report = run_job(&place, &socket);
    assert!(
        report["jobs"][0]["write"]["clat_ns"]["max"].as_u64() >= Some(950_000_000),
        "{report}"
    );
}
