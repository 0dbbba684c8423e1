//! The console of a VM under Cloud Hypervisor. This process plays the VMM: it has a pseudo-terminal, and an API that names it.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Stdio;

use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;
use unibody_harness::Owned;
use unibody_vmm_adapter::{RUNTIME_ENV, boot_id};

use crate::vms::common::wait;

/// Makes `dir` that of a running VM. Returns the guest's side of its serial port.
fn play_vmm(dir: &Path) -> File {
    let guest = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    unlockpt(&guest).unwrap();
    let mut mode = tcgetattr(&guest).unwrap();
    mode.make_raw();
    tcsetattr(&guest, OptionalActions::Now, &mode).unwrap();
    let path = ptsname(&guest, Vec::new()).unwrap().into_string().unwrap();
    let serial = json!({ "mode": "Pty", "file": path });
    let info = json!({ "config": { "payload": {}, "serial": serial }, "state": "Running" }).to_string();
    let header = json!({ "vmm": "cloud-hypervisor", "accel": "kvm", "boot": boot_id().unwrap() });
    let process = fs::read_to_string("/proc/self/stat").unwrap();
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("state"), format!("{header}\n{process}")).unwrap();
    let api = UnixListener::bind(dir.join("api.sock")).unwrap();
    std::thread::spawn(move || {
        for mut stream in api.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.find(String::is_empty);
            let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
            write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n{info}", info.len()).ok();
        }
    });
    guest.into()
}

#[test]
fn the_console_of_cloud_hypervisor_outlasts_a_client_that_is_killed() {
    let root = tempfile::tempdir().unwrap();
    let mut guest = play_vmm(&root.path().join("a"));
    let screen = root.path().join("screen");
    let console = || {
        let log = File::create(&screen).unwrap();
        let mut command = unibody_harness::program();
        command.args(["vm", "console", "a"]).current_dir(&root);
        command.env_clear().env(RUNTIME_ENV, root.path());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        (child.stdin.take().unwrap(), Owned::new(child))
    };
    let shows = |text: &str| {
        wait(text, || {
            fs::read_to_string(&screen).unwrap().contains(text).then_some(())
        });
    };

    let (_keys, mut first) = console();
    guest.write_all(b"one").unwrap();
    shows("one");
    let (_keys, _second) = console();
    shows("another program is connected");
    first.kill();

    guest.write_all(b"meanwhile").unwrap();
    let (mut keys, mut third) = console();
    shows("meanwhile");
    keys.write_all(b"last keys\x1d").unwrap();
    wait("the end by Ctrl-]", || (!third.is_alive()).then_some(()));
    let mut typed = [0; 9];
    guest.read_exact(&mut typed).unwrap();
    assert_eq!(&typed, b"last keys");

    let (_keys, mut fourth) = console();
    shows("unibody: connected");
    drop(guest);
    wait("the end with the VMM", || (!fourth.is_alive()).then_some(()));
}
