//! What keeps many guests from hurting their host.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};

use unibody_dataplane::reactor::pin::allowed_cores;
use unibody_harness::words;
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm, wait};

/// The names of the threads of a process.
fn threads(pid: u32) -> Vec<String> {
    let all = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    all.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
        .collect()
}

#[test]
fn idle_vms_cost_their_node_no_thread_no_core_and_no_question() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cores = allowed_cores();
    let cluster = Cluster::start_with(1, "1G", &["--cores", &cores[0].to_string()]);
    for name in ["a", "b", "c"] {
        cluster.run(1, &["volume", "create", name, "--size", "16M", "--copies", "1"]);
        cluster.run(
            1,
            &["vm", "define", &cluster.definition(name, "32M"), "--vmm", "qemu"],
        );
        cluster.start_vm(1, name).unwrap();
        assert_eq!(cluster.guest_says(name), "wrote");
    }
    let pid = rustix::process::Pid::from_raw(cluster.vmm(1, "a").unwrap().pid as i32);
    assert_eq!(
        rustix::thread::sched_getaffinity(pid).unwrap().is_set(cores[0]),
        cores.len() == 1
    );
    // A thread that is started for a VM has the name of the one that started the VM.
    wait("no VM has a thread", || {
        (!threads(cluster.process(1).pid()).contains(&"vm\n".into())).then_some(())
    });

    // A restart takes several listings. The first lets the node find that `a` is well.
    let restart = |name| {
        cluster.kill_vmm(1, name);
        assert_eq!(cluster.next_guest_says(name), "verified");
    };
    restart("b");
    let socket = cluster.runtime(1).path().join("a/api.sock");
    let mut monitor = BufReader::new(UnixStream::connect(&socket).unwrap());
    monitor.read_line(&mut String::new()).unwrap();
    fs::rename(&socket, socket.with_extension("real")).unwrap();
    let trap = UnixListener::bind(&socket).unwrap();
    restart("c");
    trap.set_nonblocking(true).unwrap();
    assert!(trap.accept().is_err(), "the node has asked an idle VMM");
    fs::rename(socket.with_extension("real"), &socket).unwrap();

    // It still notices what another program does to the guest.
    for command in ["qmp_capabilities", "stop"] {
        writeln!(monitor.get_mut(), r#"{{"execute": "{command}"}}"#).unwrap();
        monitor.read_line(&mut String::new()).unwrap();
    }
    drop(monitor);
    cluster.wait(1, "the VM is paused", |status| {
        vm(status, "a")["state"] == "paused"
    });

    cluster.run(1, &words("vm limit b --cpu 50%"));
    cluster.wait(1, "the status says that the limit needs systemd", |status| {
        let b = vm(status, "b");
        b["limit"]["cpu_percent"] == 50 && b["error"].as_str().is_some_and(|error| error.contains("systemd"))
    });
    cluster.run(1, &words("vm limit b --cpu 0"));
    cluster.wait(1, "that ends with the limit", |status| {
        vm(status, "b")["error"].is_null()
    });
}

#[test]
fn a_vm_with_a_limit_on_the_network_gets_no_tap_of_its_own() {
    let cluster = Cluster::start(1, "1G");
    cluster.run(1, &words("volume create a --size 16M --copies 1"));
    let file = cluster.definition("a", "32M");
    cluster.run(1, &["vm", "define", &file]);
    cluster.run(1, &words("vm limit a --traffic 10M"));
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text + "\n[[networks]]\ntap = 'own0'\n").unwrap();
    cluster.refuses(1, &["vm", "define", &file], "vm limit a --traffic 0");
    cluster.run(1, &words("vm limit a --traffic 0"));
    cluster.run(1, &["vm", "define", &file]);
}

#[test]
fn a_vm_needs_memory_that_is_really_there() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(1, "16T");
    cluster.run(1, &words("volume create big --size 16M --copies 1"));
    cluster.run(1, &["vm", "define", &cluster.definition("big", "15T")]);
    let error = cluster.start_vm(1, "big").unwrap_err();
    assert!(error.contains("would take 15 TiB of memory"), "{error}");
}
