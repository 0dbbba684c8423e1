//! Starts a node in a session of its own, as a service manager does.
//!
//! With autogroups Linux shares the CPU between sessions, and each VMM has its own. Nodes in the session of the test runner
//! would together get no more than one spinning guest.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::{LazyLock, mpsc};

use rustix::process::{Signal, set_parent_process_death_signal, setsid};
use rustix::thread::move_into_link_name_space;

/// A command, the network namespace of the thread that asks, and the way back.
type Request = (Command, File, mpsc::Sender<(Command, io::Result<Child>)>);

/// The signal for a parent's death comes when the spawning thread ends. This one lasts as long as the test.
static PARENT: LazyLock<mpsc::Sender<Request>> = LazyLock::new(|| {
    let (sender, requests) = mpsc::channel::<Request>();
    std::thread::spawn(move || {
        for (mut command, network, answer) in requests {
            // This fails without root, and then all threads have the same.
            move_into_link_name_space(network.as_fd(), None).ok();
            let child = command.spawn();
            answer.send((command, child)).ok();
        }
    });
    sender
});

/// The child is killed when this process ends. Benchmarks keep one session, since they share cores by priority.
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    if std::env::var_os("NEXTEST").is_none() {
        return command.spawn();
    }
    let detach =
        || Ok(set_parent_process_death_signal(Some(Signal::KILL)).and_then(|()| setsid().map(drop))?);
    // SAFETY: between fork and exec the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(detach) };
    let network = File::open("/proc/thread-self/ns/net")?;
    let (answer, answered) = mpsc::channel();
    PARENT
        .send((std::mem::replace(command, Command::new("")), network, answer))
        .unwrap();
    let (same, child) = answered.recv().unwrap();
    *command = same;
    child
}
