//! A node that systemd runs.

use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use std::time::Duration;

use super::common::{Place, program, runs};

#[test]
fn a_node_that_was_only_set_up_is_run_by_systemd_which_hears_when_it_is_ready() {
    let place = Place::new();
    let (dir, disk) = (place.str("node"), place.disk("a.img", "256M"));
    let listen = unibody_harness::free_address();
    let init = [
        "node",
        "init",
        "--setup-only",
        "--dir",
        &dir,
        "--listen",
        &listen,
        "--disk",
        &disk,
    ];
    assert!(runs(&init).ends_with("ready\n"));

    let systemd = UnixDatagram::bind(place.path("notify")).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut command = program();
    command.args(["node", "run", "--dir", &dir]).stdout(Stdio::null());
    let mut node = command
        .env("NOTIFY_SOCKET", place.path("notify"))
        .spawn()
        .unwrap();
    let mut said = [0; 64];
    let got = systemd.recv(&mut said);
    let pid = rustix::process::Pid::from_child(&node);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert!(node.wait().unwrap().success());
    assert_eq!(&said[..got.unwrap()], b"READY=1");
}
