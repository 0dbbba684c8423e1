//! The main function of a worker: a child process of a node that reads and writes volumes for a VM.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use unibody_jobs::host::worker;

/// The task of a worker.
#[derive(Subcommand)]
pub(crate) enum Task {
    /// Serve a volume to the NBD client that is connected to the standard output.
    Cdrom { volume: PathBuf },
    /// Copy UEFI variables between a file and a volume.
    Variables { job: String },
    /// Print whether a volume can be booted only by a BIOS.
    NeedsBios { volume: PathBuf },
}

/// Runs until the task is done, or the node closes the standard input.
pub(crate) fn run(task: Task) -> Result<()> {
    std::thread::Builder::new().spawn(|| {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).ok();
        std::process::exit(1);
    })?;
    match task {
        Task::Cdrom { volume } => worker::run_cdrom(&volume),
        Task::NeedsBios { volume } => worker::run_needs_bios(&volume).map(|needs| println!("{needs}")),
        Task::Variables { job } => worker::run_variables(&job),
    }
}
