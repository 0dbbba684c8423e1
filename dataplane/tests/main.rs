//! Tests of the data plane from outside: disks, reactors, the frontend, links, and whole planes.

mod cluster;
mod counting;
mod device_work;
mod disk_faults;
mod disk_io;
mod frontend_e2e;
mod joining;
mod link_world;
mod many_exports;
mod plane_model;
mod plane_steady;
mod plane_world;
mod reactor;
mod steady_state;
mod support;
mod wake_flag_loom;
mod wire_link;
mod wire_plane;
mod wire_replay;
mod wire_steady;

/// Whether the calling test has the process to itself. If not, this runs the test in a process of its own, and the caller
/// must return. It is for tests that fork, or that look at all threads.
fn is_alone() -> bool {
    let thread = std::thread::current();
    let name = thread.name().expect("a test's thread should have its name");
    let arguments = ["--exact", name, "--nocapture"];
    let given: Vec<String> = std::env::args().skip(1).collect();
    if given == arguments {
        return true;
    }
    let program = std::env::current_exe().unwrap();
    let ended = std::process::Command::new(program).args(arguments).status();
    assert!(ended.unwrap().success(), "{name} has failed");
    false
}
