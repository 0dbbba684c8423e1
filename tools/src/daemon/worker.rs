//! The main function of a worker: a child process of a node that reads and writes volumes for a VM.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use unibody_jobs::worker;

/// The task of a worker.
#[derive(Subcommand)]
pub(crate) enum Task {
    /// Serve a volume to the NBD client that is connected to the standard output.
    Cdrom { volume: PathBuf },
    /// The same, writable.
    Disk { volume: PathBuf },
    /// The same for a file of UEFI variables.
    Flash { file: PathBuf },
    /// Copy UEFI variables or the state of a TPM between a file and a volume.
    Variables { job: String },
    /// Print whether a volume can be booted only by a BIOS.
    NeedsBios { volume: PathBuf },
}

fn end_with_input() -> Result<()> {
    std::thread::Builder::new().spawn(|| {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).ok();
        std::process::exit(1);
    })?;
    Ok(())
}

/// Runs until the task is done, or the node closes the standard input.
pub(crate) fn run(task: Task) -> Result<()> {
    let answer = match task {
        Task::Cdrom { volume } => return worker::run_drive(&volume, false, end_with_input),
        Task::Disk { volume } => return worker::run_drive(&volume, true, end_with_input),
        Task::Flash { file } => return worker::run_flash(&file),
        Task::NeedsBios { volume } => end_with_input().and_then(|()| worker::needs_bios(&volume)),
        Task::Variables { job } => end_with_input().and_then(|()| worker::run_variables(&job)),
    };
    answer.map(|answer| println!("{answer}"))
}
