//! Measures a SATA disk beside a virtio disk in the same guest, in turns. It needs root. `benches/README.md` has the method.

use anyhow::Result;
use unibody_harness::figures::paired_row;
use unibody_harness::guest::debian::{Debian, Kind};
use unibody_harness::{Plan, words};

const RUNS: usize = 5;
const WORK: [(&str, f64, &str); 5] = [
    ("write, 1 MiB", 128.0, "if=/tmp/data of=DISK bs=1M oflag=direct"),
    ("read, 1 MiB", 128.0, "if=DISK of=/dev/null bs=1M iflag=direct"),
    ("write, 4 KiB", 2000.0, "if=/tmp/data of=DISK bs=4K oflag=direct"),
    (
        "write and flush, 4 KiB",
        1000.0,
        "if=/tmp/data of=DISK bs=4K oflag=direct,dsync",
    ),
    ("read, 4 KiB", 2000.0, "if=DISK of=/dev/null bs=4K iflag=direct"),
];

fn main() -> Result<()> {
    Debian::check_machine()?;
    let image = Debian::get(env!("CARGO_TARGET_TMPDIR").as_ref(), Kind::Foreign)?.image();
    let cluster = Plan {
        disk: "3G",
        ..Plan::with(&["--memory=1G"])
    }
    .start(1, 1);
    cluster.shell("truncate -s 128M b c; printf 'name: a\nsata0: a.qcow2\nsata1: b\nvirtio0: c' >a.conf");
    cluster.run(
        1,
        &[
            "vm",
            "import",
            &cluster.str("a.conf"),
            "--mirror=1",
            &format!("--disk=sata0={}", image.display()),
        ],
    );
    cluster.run(1, &words("vm start a"));
    cluster.wait_for_boot(1, "a");
    cluster.in_guest("a", "load_virtio blk; head -c 128M /dev/urandom >/tmp/data; sync");
    println!("| requests a second | SATA | virtio | ratio |\n| --- | --- | --- | --- |");
    for (name, count, flags) in WORK {
        let rate = |disk| {
            let said = cluster.in_guest("a", &format!("dd {} count={count}", flags.replace("DISK", disk)));
            count
                / said
                    .split("copied, ")
                    .nth(1)
                    .and_then(|rest| rest.split(' ').next()?.parse::<f64>().ok())
                    .expect("dd should print its time")
        };
        let figures = (0..RUNS).map(|_| (rate("$second"), rate("/dev/vda")));
        println!("{}", paired_row(name, figures, 0));
    }
    Ok(())
}
