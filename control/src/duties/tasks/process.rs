//! Starts the processes that work for tasks (`unibody_client::tasks::runner`). The node itself parses no image, and opens no
//! repository.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde::Serialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use unibody_client::child;
use unibody_client::tasks::runner::{Assignment, Report};

use crate::program::PROGRAM;

/// How long a runner may take to clean up when it is stopped.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest line of a runner, bytes.
const LINE_MAX: u64 = 64 << 20;

pub(super) fn start(arguments: &[&str], errors: Stdio) -> Result<Child, String> {
    let program = PROGRAM.get().ok_or("this process runs no tasks")?;
    Command::from(child::command(program))
        .arg("task")
        .args(arguments)
        .process_group(0)
        .kill_on_drop(true)
        .stdout(Stdio::piped())
        .stderr(errors)
        .spawn()
        .map_err(|error| format!("its process can not be started: {error}"))
}

/// A runner. It is killed with its children when this is dropped.
pub(super) struct Group(pub(super) Child);

impl Drop for Group {
    fn drop(&mut self) {
        // A child that still has an id was not reaped, so its PID cannot have been reused.
        if let Some(leader) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            kill_process_group(leader, Signal::KILL).ok();
        }
    }
}

/// Runs `unibody task VERB` to its end, and passes its other reports to `hear`. It is stopped when `stop` is ready.
pub(crate) async fn run(
    verb: &str,
    assignment: &Assignment<impl Serialize>,
    stop: impl Future,
    mut hear: impl FnMut(Report),
) -> Result<Value, String> {
    let mut group = Group(start(&[verb], Stdio::inherit())?);
    let (mut input, output) = group
        .0
        .stdin
        .take()
        .zip(group.0.stdout.take())
        .ok_or("its process has no pipes")?;
    let line = format!("{}\n", serde_json::json!(assignment));
    let tell = async {
        // If the process has ended already, its output shows that.
        input.write_all(line.as_bytes()).await.ok();
        stop.await;
        drop(input);
        tokio::time::sleep(STOP_TIMEOUT).await;
    };
    let listen = async {
        let (mut output, mut line) = (BufReader::new(output), Vec::new());
        while let Ok(1..) = (&mut output).take(LINE_MAX).read_until(b'\n', &mut line).await {
            match serde_json::from_slice(&std::mem::take(&mut line)) {
                Ok(Report::End(outcome)) => return outcome,
                other => other.into_iter().for_each(&mut hear),
            }
        }
        Err("its process exited without a result: see the log of its node".into())
    };
    tokio::select! {
        outcome = listen => outcome,
        () = tell => Err("it did not stop in time, and was killed".into()),
    }
}

/// Has `length` bytes of a volume read, or written from `input`.
pub(crate) async fn transfer(
    verb: &str,
    socket: &Path,
    offset: u64,
    length: usize,
    input: &[u8],
) -> Result<Vec<u8>, String> {
    let mut child = start(
        &[
            verb,
            &socket.to_string_lossy(),
            &offset.to_string(),
            &length.to_string(),
        ],
        Stdio::piped(),
    )?;
    let mut pipe = child.stdin.take().ok_or("its process has no pipes")?;
    // A process that does not read its input has failed, which its status shows.
    let (_, output) = tokio::join!(pipe.write_all(input), child.wait_with_output());
    let output = output.map_err(|error| error.to_string())?;
    child::error_of(&output).map_or(Ok(output.stdout), Err)
}
