//! `unibody bench --job`, beside the real fio.

use serde_json::Value;
use unibody_harness::each;

use crate::client::Client;
use crate::node::common::{Node, Place, bench, fails, runs, serve};

const FILE: &str = "[global]\nbs=8k\nsize=2m\nverify=crc32c\ndo_verify=0\nioengine=libaio\n[fill]\nrw=write\nfsync=16\n[mix]\nstonewall\nrw=randrw\niodepth=4\n\
                    numjobs=3\ngroup_reporting\n";

fn node(place: &Place, options: &[&str]) -> (Node, String) {
    let (volume, control) = (place.volume("v", "size=64M,copies=1"), place.str("control.sock"));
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
        each(&all["jobs"]).map(amount).collect::<Vec<_>>()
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
    bench(&socket, "--verify-only --size 2M");
    assert!(
        fails(&["bench", &socket, "--job", &place.str("job.fio"), "--bs", "4K"])
            .contains("cannot be used with")
    );
}

/// The size of the volume, and of fio's file, on which both run the same jobs.
const SMALL: usize = 4 << 20;

/// For each job: its group, and the bytes and requests of its reads and writes.
fn amounts(report: &Value) -> Vec<String> {
    let amount = |job: &Value| {
        let sides =
            ["read", "write"].map(|side| format!("{} in {}", job[side]["io_bytes"], job[side]["total_ios"]));
        format!("{} {}: {sides:?}", job["groupid"], job["jobname"])
    };
    each(&report["jobs"]).map(amount).collect()
}

/// The numbers of the sectors that are not zero.
fn written(disk: &[u8]) -> Vec<usize> {
    let is_written = |sector: &usize| disk[sector * 512..][..512] != [0; 512];
    (0..disk.len() / 512).filter(is_written).collect()
}

#[test]
fn jobs_make_as_many_requests_as_those_of_fio_and_write_the_same_sectors() {
    let place = Place::new();
    let (volume, control) = (place.volume("v", "size=4M,copies=1"), place.str("control.sock"));
    let _node = Node::start(&["--disk", "mem:64M", "--volume", &volume, "--control", &control]);
    let socket = place.str("v.sock");
    for job in [
        "rw=randwrite size=1m offset=12k iodepth=256 ioengine=libaio",
        "rw=randwrite size=1m verify=md5",
        "rw=write size=256k verify=crc32c verify_backlog=8 loops=2",
        "rw=write size=1m ioengine=null",
        "rw=write size=256k sync=1",
        "rw=randwrite size=1m ioengine=libaio iodepth=16 iodepth_batch_submit=16 iodepth_batch_complete_min=8 iodepth_low=4",
        "rw=write bs=4k,32k size=1m loops=3 timeout=60",
        "rw=write size=1m io_size=100k loops=2 end_fsync=1",
        "rw=write size=64k io_size=1m",
        "rw=write filesize=128k size=256k",
        "rw=write number_ios=10 loops=2 thinktime=100",
        "rw=write:12k io_size=1m",
        "rw=write:12k",
        "rw=write:4k size=1m",
        "rw=write:-8k io_size=64k",
        "rw=write bssplit=16k/30:16k/ size=1m rate=100m",
        "rw=write bsrange=8k-8k size=25%",
        "rw=write numjobs=3 size=64k offset_increment=1m",
        "rw=write zonemode=strided zonesize=64k zoneskip=192k",
        "rw=read size=1m zonemode=strided zonesize=64k zoneskip=64k",
        "rw=write:4k size=256k offset=3840k",
        "rw=write size=8k [b] new_group wait_for=a rw=read size=16k [c] stonewall rw=randread size=32k",
    ] {
        let text = format!("[global]\nfilename=data\n[a]\n{}\n", job.replace(' ', "\n"));
        std::fs::write(place.path("job.fio"), text).unwrap();
        std::fs::write(place.path("data"), vec![0; SMALL]).unwrap();
        let mut fio = std::process::Command::new("fio");
        fio.args(["--output-format=json", "--eta=never", "job.fio"]);
        let text = String::from_utf8(fio.current_dir(place.path("")).output().unwrap().stdout).unwrap();
        let theirs: Value = serde_json::from_str(&text[text.find('{').expect(job)..]).unwrap();
        assert_eq!(amounts(&run_job(&place, &socket)), amounts(&theirs), "{job}");
        let mut client = Client::connect(socket.as_ref(), 1, SMALL).unwrap();
        client.read(0, 0, SMALL, 0);
        client.finish(1).unwrap();
        let file = std::fs::read(place.path("data")).unwrap();
        assert_eq!(written(client.memory(0, SMALL)), written(&file), "{job}");
        client.zero(0, SMALL as u64, 0);
        client.finish(1).unwrap();
    }
}

#[test]
fn jobs_have_the_depth_of_their_engine_and_wait_for_and_end_each_other() {
    let place = Place::new();
    let (_node, socket) = node(&place, &[]);
    let run = |job: &str| {
        std::fs::write(place.path("job.fio"), job.replace(' ', "\n")).unwrap();
        run_job(&place, &socket)["jobs"].take()
    };
    // The latencies of all requests add up to the time of the job, times the requests in flight.
    let in_flight = |engine: &str| {
        let reads = run(&format!("[a] rw=randread iodepth=32 size=8m {engine}"))[0]["read"].take();
        reads["iops"].as_f64().unwrap() * reads["lat_ns"]["mean"].as_f64().unwrap() / 1e9
    };
    let job = run("[a] rw=write size=16k verify=md5 time_based runtime=1 fsync=2 fdatasync=0")[0].take();
    assert!(job["read"]["total_ios"].as_u64() > Some(0) && job["sync"]["total_ios"].as_u64() > Some(0));
    assert!(in_flight("") <= 1.001 && in_flight("ioengine=libaio") > 1.001);
    let jobs = run(
        "[global] exitall exit_what=all [a] size=32m flow=8 [b] time_based runtime=1h flow=1 [c] stonewall rw=write",
    );
    let requests = |job: usize, side: &str| jobs[job][side]["total_ios"].as_u64().unwrap();
    assert_eq!([requests(0, "read"), requests(2, "write")], [8192, 0]);
    assert!(
        requests(1, "read").abs_diff(1024) <= 34,
        "{}",
        requests(1, "read")
    );

    let search = "[a] ioengine=libaio iodepth=6 time_based runtime=1h latency_target=1m latency_window=200ms";
    assert_eq!(run(search)[0]["latency_depth"], 6);

    let idle = bench(&socket, "--rate 0 --runtime 0.1 --ramp 0 --json");
    assert_eq!(
        serde_json::from_str::<Value>(&idle).unwrap()["jobs"][0]["read"]["total_ios"],
        0
    );
    std::fs::write(place.path("job.fio"), "[a]\nrw=write\n[b]\nstonewall\nsize=1t\n").unwrap();
    assert!(fails(&["bench", &socket, "--job", &place.str("job.fio")]).contains("nothing was run"));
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

#[test]
fn a_request_that_outlasts_the_runtime_is_counted_and_a_synchronous_write_is_flushed() {
    let place = Place::new();
    let (node, socket) = node(&place, &["--faults"]);
    let run = |options: &str| {
        std::fs::write(place.path("job.fio"), format!("[a]\nrw=write\n{options}\n")).unwrap();
        run_job(&place, &socket)["jobs"][0]["write"].take()
    };
    assert_eq!(run("size=40k\nsync=1")["total_ios"], 10);
    node.wait("each write is flushed", |status| {
        status["volumes"][0]["counters"]["flushes"] == 10
    });
    node.run(&["disk", "fault", "mem0", "delay=600"]);
    let stalled = run("time_based\nruntime=300ms");
    assert!(
        stalled["total_ios"] == 1
            && stalled["runtime"].as_u64() >= Some(600)
            && stalled["lat_ns"]["max"].as_u64() >= Some(600_000_000),
        "{stalled}"
    );
}

#[test]
fn on_a_disk_in_memory_the_reactor_is_named() {
    let place = Place::new();
    let node = serve(
        &place,
        &["mem:256M"],
        &["--volume", &place.volume("v", "size=64M,copies=1")],
    );
    node.run(&["bench", "v", "--fill", "--bs", "1M"]);
    // A turn takes fewer requests than that, so the others wait for it.
    let text = node.run(&[
        "bench",
        &place.str("v.sock"),
        "--runtime",
        "2",
        "--bs",
        "1M",
        "--iodepth",
        "128",
    ]);
    assert!(text.trim_end().ends_with("spent waiting for a reactor"), "{text}");
    assert!(
        !bench(&place.str("v.sock"), "--runtime 0.1").contains("wait"),
        "no node is named"
    );
    assert_eq!(node.terminate(), Some(0));
}
