//! SPDK as a peer: its vhost-user-blk target on bdevs in memory. `SPDK_TARGET` is the path of its `spdk_tgt` or `vhost`.

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::process::{NO_SETPRIV, Server, ending_with_us};

/// What SPDK serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bdev {
    Null,
    Memory,
    /// Two in memory, as RAID 1.
    Mirror,
}

pub(crate) fn program() -> Option<OsString> {
    std::env::var_os("SPDK_TARGET")
}

fn call(method: &str, params: Value) -> Value {
    json!({ "method": method, "params": params })
}

/// Starts the target on core 0. Its memory is in huge pages if there are enough.
pub(crate) fn start(bdev: Bdev, dir: &Path) -> Result<Server> {
    std::fs::create_dir_all(dir)?;
    let create = |kind: &str, name: &str| {
        let params = json!({ "name": name, "block_size": 4096, "num_blocks": (528 << 20) / 4096 });
        call(&format!("bdev_{kind}_create"), params)
    };
    let bdevs = match bdev {
        Bdev::Null => vec![create("null", "b")],
        Bdev::Memory => vec![create("malloc", "b")],
        Bdev::Mirror => {
            let raid = json!({ "name": "b", "raid_level": "raid1", "base_bdevs": ["l", "r"] });
            vec![
                create("malloc", "l"),
                create("malloc", "r"),
                call("bdev_raid_create", raid),
            ]
        }
    };
    let vhost = [call(
        "vhost_create_blk_controller",
        json!({ "ctrlr": "socket", "dev_name": "b" }),
    )];
    let subsystems = json!([
        { "subsystem": "bdev", "config": bdevs },
        { "subsystem": "vhost_blk", "config": vhost },
    ]);
    let config = json!({ "subsystems": subsystems });
    std::fs::write(dir.join("config.json"), config.to_string())?;
    let mut command = ending_with_us(program().context("SPDK_TARGET is not set")?);
    command.args([
        "-m",
        "1",
        "-s",
        "2560",
        "--no-pci",
        "--disable-cpumask-locks",
        "-c",
        "config.json",
    ]);
    command.args(if crate::driver::huge_pages() >= 1280 {
        ["--huge-unlink"]
    } else {
        eprintln!("SPDK runs on small pages: fewer than 1,280 huge pages are free");
        ["--no-huge"]
    });
    command
        .arg("-S")
        .arg(dir)
        .arg("-r")
        .arg(dir.join("rpc"))
        .current_dir(dir);
    let child = command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context(NO_SETPRIV)?;
    Server::at(child, dir.join("socket"), vec![dir.into()])
}
