//! Measures what 1,000 idle devices in the same process as 8 busy devices cost: speed, memory and CPU time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use blkio::{Blkio, MemoryRegion};
use unibody_harness::figures::{cpu_seconds, resident};

use crate::process::Server;
use crate::{Args, Measure, load, median_and_range, servers};

const BUSY: usize = 8;
const IDLE: usize = 1000;
/// How often each server gets the load in a run.
const TURNS: u32 = 4;

/// An attached device without requests.
struct Idle {
    _blkio: Blkio,
    _queue: blkio::Blkioq,
    _memory: MemoryRegion,
}

fn attach(socket: &Path) -> Result<Idle> {
    let mut blkio = Blkio::new("virtio-blk-vhost-user")?;
    blkio.set_str("path", socket.to_str().context("a path in UTF-8")?)?;
    blkio.connect()?;
    blkio.set_i32("num-queues", 1)?;
    let mut started = blkio.start()?;
    let memory = blkio.alloc_mem_region(4096)?;
    blkio.map_mem_region(&memory)?;
    let queue = started.queues.pop().context("a queue")?;
    Ok(Idle {
        _blkio: blkio,
        _queue: queue,
        _memory: memory,
    })
}

fn start(args: &Args, name: &str, devices: usize) -> Result<(Server, Vec<PathBuf>)> {
    let dir = std::env::temp_dir().join(format!("unibody-bench-{name}-{}", std::process::id()));
    std::fs::create_dir_all(&dir)?;
    let sockets: Vec<PathBuf> = (0..devices).map(|n| dir.join(format!("{n}.sock"))).collect();
    let mut flags = vec!["--disk".to_owned(), "mem:24G".to_owned()];
    for (number, socket) in sockets.iter().enumerate() {
        flags.push("--volume".into());
        flags.push(format!(
            "d{number},size=16M,copies=1,width=1,socket={}",
            socket.display()
        ));
    }
    let server = servers::unibody(args, &flags, dir.join("none.sock"), vec![dir.clone()])?;
    Ok((server, sockets))
}

/// Runs a load on these devices. Returns its requests per second.
fn run_load(args: &Args, sockets: &[PathBuf]) -> Result<f64> {
    let seconds = (args.seconds / f64::from(TURNS)).to_string();
    let flags = [
        "--rw",
        "randread",
        "--bs",
        "4K",
        "--iodepth",
        "32",
        "--runtime",
        &seconds,
    ];
    Measure::Iops.read_from(&load(args, sockets, &flags)?, "randread")
}

/// Three servers run side by side: one with the idle devices, and two equal ones without. The load goes to them in turns. The
/// ratio of the equal ones shows how much of a difference is the machine's.
pub(crate) fn measure(args: &Args) -> Result<Vec<String>> {
    let (mut among, mut control, mut memory, mut idle_cpu) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..args.runs.max(1) {
        let (alone, twin) = (start(args, "alone", BUSY)?, start(args, "twin", BUSY)?);
        let (server, sockets) = start(args, "among", BUSY + IDLE)?;
        let idle = sockets[BUSY..]
            .iter()
            .map(|socket| attach(socket))
            .collect::<Result<Vec<_>>>()
            .context("attaching idle devices")?;
        // This includes the memory that a volume takes before a client attaches.
        let kib = |server: &Server| resident(server.pid()) as f64 / 1024.0;
        memory.push((kib(&server) - kib(&alone.0)) / IDLE as f64);
        std::thread::sleep(Duration::from_secs(1));
        let (seconds, start) = (args.seconds.max(2.0), cpu_seconds(server.pid()));
        std::thread::sleep(Duration::from_secs_f64(seconds));
        idle_cpu.push((cpu_seconds(server.pid()) - start) / seconds * 100.0);
        for busy in [&sockets[..BUSY], &alone.1, &twin.1] {
            load(args, busy, &["--fill", "--bs", "64K"])?;
        }
        for _ in 0..TURNS {
            let crowded = run_load(args, &sockets[..BUSY])?;
            let base = run_load(args, &alone.1)?;
            among.push(crowded / base * 100.0);
            control.push(run_load(args, &twin.1)? / base * 100.0);
        }
        drop(idle);
    }
    let [among, control, memory, idle_cpu] =
        [among, control, memory, idle_cpu].map(|mut runs| median_and_range(&mut runs).1);
    Ok(vec![
        format!(
            "| 8 busy at depth 32 among 1,000 devices, random read | % of the 8 alone | {among} | {control} (8 others alone) | |\n"
        ),
        format!("| resident memory of an idle volume with its device attached | KiB | {memory} | | |\n"),
        format!("| all 1,000 idle | % of a core | {idle_cpu} | | |\n"),
    ])
}
