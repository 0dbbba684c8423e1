//! The run of a schedule as a child process, `unibody backup scheduled`, where the control state has no tasks for it.
//!
//! The process reads its schedule as one line from its standard input, and stops when the input ends.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::{ChildStdin, Output, Stdio};
use std::thread::JoinHandle;

use serde_json::json;
use unibody_client::child;
use unibody_state::BackupSchedule;

use super::Outcome;
use crate::program::PROGRAM;

pub(super) struct Process {
    /// Closing it stops the process.
    pub(super) input: Option<ChildStdin>,
    output: Option<JoinHandle<io::Result<Output>>>,
}

impl Process {
    /// `environment` tells the process how to reach the node.
    pub(super) fn start(
        schedule: &BackupSchedule,
        only_prunes: bool,
        environment: &[(&str, OsString)],
    ) -> io::Result<Self> {
        if environment.is_empty() {
            return Err(io::Error::other("start the node with --control"));
        }
        let mut command = child::command(PROGRAM.get().ok_or(io::ErrorKind::NotFound)?);
        command
            .args(["backup", "scheduled"])
            .args(only_prunes.then_some("--prune"));
        let mut child = command
            .envs(environment.to_vec())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut input = child.stdin.take().expect("the input is piped");
        // If the process has ended already, its output says why.
        writeln!(input, "{}", json!(schedule)).ok();
        let thread = std::thread::Builder::new().name("backup".into());
        Ok(Process {
            input: Some(input),
            output: Some(thread.spawn(move || child.wait_with_output())?),
        })
    }

    /// Returns the outcome once, after the process has ended.
    pub(super) fn take_outcome(&mut self) -> Option<Outcome> {
        let Ok(Ok(output)) = self.output.take_if(|output| output.is_finished())?.join() else {
            return Some(Err("its process was lost".into()));
        };
        // A prune prints nothing.
        let tended = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Some(child::error_of(&output).map_or(Ok(tended), Err))
    }
}
