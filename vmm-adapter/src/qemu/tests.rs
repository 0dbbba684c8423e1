//! The adapter against a stand-in for QMP.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};

use super::monitor::{ANSWER_BYTES_MAX, Answer};
use super::*;
use crate::process::spawn_detached;

/// Serves QMP as QEMU does, one connection after the other. `reply` returns the answer to a command.
fn serve(listener: &UnixListener, mut reply: impl FnMut(&str) -> serde_json::Value) {
    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        let version = json!({ "qemu": { "major": 7, "minor": 2, "micro": 0 }, "package": "" });
        let greeting = json!({ "QMP": { "version": version, "capabilities": [] } });
        writeln!(stream, "{greeting}").unwrap();
        for line in BufReader::new(stream.try_clone().unwrap()).lines() {
            let command: serde_json::Value = serde_json::from_str(&line.unwrap()).unwrap();
            let answer = reply(command["execute"].as_str().unwrap());
            writeln!(stream, "{}", json!({ "event": "RESUME" })).unwrap();
            writeln!(stream, "{}", json!({ "return": answer })).unwrap();
        }
    }
}

/// The VM `a`, with a process that only sleeps in the place of QEMU.
fn running(root: &RuntimeRoot) -> (VmDir, Process) {
    root.create("a").unwrap();
    let dir = root.vm("a");
    let state = dir
        .create_state(
            &Profile::BuiltIn(VmmKind::Qemu),
            crate::Accel::Tcg,
            Default::default(),
        )
        .unwrap();
    let process = spawn_detached(
        Command::new("sleep").arg("60"),
        &dir.open_log().unwrap(),
        state,
        None,
    );
    (dir, process.unwrap())
}

#[test]
fn a_silent_qemu_is_ended_only_if_its_guest_has_powered_off() {
    let root = tempfile::tempdir().unwrap();
    let root = RuntimeRoot::new(root.path());
    let (dir, process) = running(&root);
    let qemu = VmmKind::Qemu.adapter(root);
    assert!(qemu.status("a").is_err() && process.is_alive());
    writeln!(dir.open_log().unwrap(), "{EXIT_TRACE} reason=6").unwrap();
    assert_eq!(qemu.status("a").unwrap().phase, Phase::Stopped);
}

/// If a suspended guest counted as ended, it would be killed.
#[test]
fn only_a_guest_that_can_not_continue_has_ended() {
    let state = |text: &str| phase(text).unwrap();
    assert_eq!(phase("of-a-later-version"), None);
    assert_eq!(state("suspended"), Phase::Asleep);
    for can_continue in [
        "running",
        "paused",
        "save-vm",
        "restore-vm",
        "finish-migrate",
        "debug",
        "colo",
        "prelaunch",
    ] {
        assert!(!matches!(state(can_continue), Phase::Ended(_)), "{can_continue}");
    }
    for ended in ["shutdown", "guest-panicked"] {
        assert_eq!(state(ended), Phase::Ended(ended.into()));
    }
}

#[test]
fn a_suspended_guest_is_woken_before_it_is_stopped() {
    let root = tempfile::tempdir().unwrap();
    let (dir, process) = running(&RuntimeRoot::new(root.path()));
    let listener = UnixListener::bind(dir.api_socket()).unwrap();
    let (sender, asked) = std::sync::mpsc::channel();
    // The guest notices the third press of the power button.
    let mut presses = 0;
    let reply = move |command: &str| {
        sender.send(command.to_owned()).unwrap();
        presses += u32::from(command == "system_powerdown");
        if presses == 3 {
            process.kill().unwrap();
        }
        match command {
            "query-status" => json!({ "running": false, "status": "suspended" }),
            _ => json!({}),
        }
    };
    std::thread::spawn(move || serve(&listener, reply));
    let stopped = VmmKind::Qemu
        .adapter(RuntimeRoot::new(root.path()))
        .stop("a", Duration::from_secs(60).into());
    assert_eq!(stopped.unwrap(), Stopped::Graceful);
    let asked: Vec<_> = asked
        .try_iter()
        .filter(|asked| asked != "qmp_capabilities")
        .collect();
    assert_eq!(asked[..3], ["query-status", "system_wakeup", "system_powerdown"]);
}

#[test]
fn a_guest_keeps_the_only_volume_that_it_can_boot() {
    let root = tempfile::tempdir().unwrap();
    let root = RuntimeRoot::new(root.path());
    let (dir, process) = running(&root);
    let spec = VmSpec::parse("name='a'\nmemory='1G'\n[[volumes]]\nname='v'\nsocket='/s'").unwrap();
    dir.write_spec(&spec).unwrap();
    let refused = VmmKind::Qemu
        .adapter(root.clone())
        .remove_volume("a", "v", Duration::ZERO.into());
    assert!(matches!(refused, Err(VmmError::Spec(_))), "{refused:?}");
    assert_eq!(root.spec("a").unwrap(), spec);
    process.kill().unwrap();
}

#[test]
fn other_commands_are_answered_while_a_removal_waits_for_the_guest() {
    let root = tempfile::tempdir().unwrap();
    let dir = RuntimeRoot::new(root.path()).vm("a");
    dir.create().unwrap();
    let listener = UnixListener::bind(dir.api_socket()).unwrap();
    // The guest releases the volume after another command has asked for the status.
    let mut held = false;
    let reply = move |command: &str| match command {
        "query-status" => {
            held = false;
            json!({ "running": true, "status": "running" })
        }
        "qom-list" if held => json!([{ "name": "vol-v", "type": "child<device>" }]),
        "qom-list" | "query-chardev" => json!([]),
        other => {
            held |= other == "device_del";
            json!({})
        }
    };
    std::thread::spawn(move || serve(&listener, reply));
    let vm = dir.clone();
    let hour = Duration::from_secs(3600);
    let removing = std::thread::spawn(move || remove_volume(&vm, "v", hour.into()));
    while !removing.is_finished() {
        let phase = Monitor::connect(&dir).unwrap().phase();
        assert_eq!(phase.unwrap(), Phase::Running);
    }
    removing.join().unwrap().unwrap();
}

/// The guest needs its volumes to write its last data before it powers off.
#[test]
fn a_stop_resumes_a_paused_guest_only_when_its_volumes_are_connected() {
    let root = tempfile::tempdir().unwrap();
    let root = RuntimeRoot::new(root.path());
    let (dir, _) = running(&root);
    let listener = UnixListener::bind(dir.api_socket()).unwrap();
    let (sender, asked) = std::sync::mpsc::channel();
    let mut prefixes = ["disconnected:", "disconnected:", ""].into_iter();
    let reply = move |command: &str| {
        sender.send(command.to_owned()).unwrap();
        match command {
            "query-status" => json!({ "running": false, "status": "paused" }),
            "query-chardev" => {
                let filename = format!("{}unix:/v.sock", prefixes.next().unwrap());
                json!([{ "label": chardev_id("v"), "filename": filename, "frontend-open": true }])
            }
            _ => json!({}),
        }
    };
    std::thread::spawn(move || serve(&listener, reply));
    let stopped = VmmKind::Qemu.adapter(root).stop("a", Duration::ZERO.into());
    assert_eq!(stopped.unwrap(), Stopped::Killed, "the timeout is zero");
    let asked: Vec<_> = asked
        .try_iter()
        .skip_while(|asked| asked != "query-chardev")
        .collect();
    let queries = ["query-chardev"; 3];
    assert_eq!(asked, [&queries[..], &["cont", "system_powerdown"]].concat());
}

#[test]
fn an_answer_that_is_too_long_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let dir = RuntimeRoot::new(root.path()).vm("a");
    dir.create().unwrap();
    let listener = UnixListener::bind(dir.api_socket()).unwrap();
    let mut lengths = [0, ANSWER_BYTES_MAX / 2, ANSWER_BYTES_MAX / 2, ANSWER_BYTES_MAX].into_iter();
    let reply = move |_: &str| json!({ "more": "x".repeat(lengths.next().unwrap() as usize) });
    std::thread::spawn(move || serve(&listener, reply));
    let mut monitor = Monitor::connect(&dir).unwrap();
    assert_eq!([(); 3].map(|()| monitor.press().is_ok()), [true, true, false]);
}

#[test]
fn bytes_after_the_deadline_do_not_prolong_an_answer() {
    let (ours, mut qemu) = UnixStream::pair().unwrap();
    qemu.write_all(b" ").unwrap();
    assert!(Answer(ours.take(10), Instant::now()).read(&mut [0]).is_err());
}

#[test]
fn a_qemu_that_hangs_in_a_second_accept_gets_another_connection() {
    let root = tempfile::tempdir().unwrap();
    let dir = RuntimeRoot::new(root.path()).vm("a");
    dir.create().unwrap();
    let listener = UnixListener::bind(dir.api_socket()).unwrap();
    // The thread is not joined, since it would wait forever for a client that connects only once.
    std::thread::spawn(move || {
        serve(&listener, |_| {
            listener.accept().unwrap();
            json!({})
        })
    });
    Monitor::connect_early(&dir).unwrap();
}
