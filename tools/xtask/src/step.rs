//! Runs commands in steps, and measures the steps.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

thread_local! {
    /// The CPU seconds of the commands that this thread has run.
    static CPU: Cell<f64> = const { Cell::new(0.0) };
}
/// A line for each step that has ended.
static TIMES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The root of the source tree.
pub(crate) fn source() -> &'static Path {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    root.expect("this crate should be in tools/xtask")
}

/// Cargo's target directory.
pub(crate) fn target() -> PathBuf {
    source().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

/// Runs one step, and notes how long it took.
pub(crate) fn step<T>(name: &str, body: impl FnOnce() -> Result<T>) -> Result<T> {
    println!("==> {name}");
    let (start, cpu) = (Instant::now(), CPU.get());
    let outcome = body().with_context(|| format!("step `{name}` failed"));
    let (wall, cpu) = (start.elapsed().as_secs_f64(), CPU.get() - cpu);
    TIMES
        .lock()
        .unwrap()
        .push(format!("{wall:7.0} {cpu:7.0}  {name}"));
    outcome
}

/// Prints the times of all steps.
pub(crate) fn print_times() {
    let times = TIMES.lock().unwrap();
    if !times.is_empty() {
        println!("\n wall s   CPU s  step\n{}", times.join("\n"));
    }
}

/// The same program, arguments and variables, at the lowest CPU priority.
///
/// Linux shares the CPU between sessions first, so the command gets a session of low weight. Ctrl-C does not reach that
/// session: the command ends with its parent instead.
pub(crate) fn when_idle(command: &Command) -> Command {
    let script = r#"[ -w /proc/self/autogroup ] && echo 19 > /proc/self/autogroup; exec chrt --idle 0 "$@""#;
    let mut idle = Command::new("setpriv");
    idle.args(["--pdeathsig", "TERM", "setsid", "sh", "-c", script, "sh"]);
    idle.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => idle.env(name, value),
            None => idle.env_remove(name),
        };
    }
    idle.stdin(Stdio::null());
    idle
}

/// Runs a command that has to succeed.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let mut child = command
        .spawn()
        .with_context(|| format!("{command:?} cannot be started"))?;
    // Until it is reaped, a process that has ended shows its CPU time and that of its children, in ticks of 10 ms.
    waitid(
        WaitId::Pid(Pid::from_child(&child)),
        WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
    )?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
    let ticks = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .skip(11)
        .take(4);
    CPU.set(CPU.get() + ticks.flat_map(str::parse::<f64>).sum::<f64>() / 100.0);
    let status = child.wait()?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}

/// The output of a command that has to succeed.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("{command:?} cannot be started"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// A command of cargo, with arguments that are separated by spaces.
pub(crate) fn cargo(arguments: &str) -> Command {
    cargo_tool("cargo".into(), arguments)
}

/// The same for a program that runs cargo.
pub(crate) fn cargo_tool(program: PathBuf, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).env("UNIBODY_NEEDS_PAGE", "1");
    // `cargo run` has set these for xtask. The build script of ring watches them, so all would be built again after a plain cargo.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}
