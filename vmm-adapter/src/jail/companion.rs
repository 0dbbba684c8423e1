//! Confines the other processes that parse what a guest has written: its TPM, the servers of its SATA drives, and the reader of
//! its file systems. None has a network. Under root each has a user of its own.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::lchown;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use super::files::Rules;
use super::filter::Filter;
use super::user::{self, Identity};
use super::{Entrance, file_limit, share};
use crate::process::BeforeExec;
use crate::runtime::VmDir;

/// The largest file of a tool: the root file system of an appliance, which is sparse.
const TOOL_FILE_BYTES: u64 = 16 << 30;

fn new_user() -> io::Result<Option<u32>> {
    user::lacks_right().is_none().then(user::unused).transpose()
}

/// `homes` are the only directories that the process can write. They are new, and private so far.
fn entrance(command: &mut Command, homes: &[&Path], is_tool: bool) -> io::Result<Entrance> {
    let id = new_user()?;
    for (home, id) in homes.iter().filter_map(|home| Some((home, id?))) {
        for file in fs::read_dir(home)? {
            lchown(file?.path(), Some(id), Some(id))?;
        }
        share(home, id, 0o770).map_err(io::Error::other)?;
    }
    command
        .env_clear()
        .env(
            "PATH",
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        )
        .current_dir(homes[0]);
    Ok(Entrance {
        output: None,
        passed: Vec::new(),
        cores: None,
        limit: file_limit(if is_tool { TOOL_FILE_BYTES } else { 0 }),
        identity: Identity::new(id),
        rules: Rules::of_companion(command.get_program().as_ref(), homes, is_tool)
            .map_err(io::Error::other)?,
        filter: Some(Filter::with_children(is_tool)?),
    })
}

/// Confines a process of a VM that has one socket and one directory.
pub(crate) fn of_vm(command: &mut Command, dir: &VmDir, home: &Path, socket: File) -> io::Result<Entrance> {
    Ok(Entrance {
        passed: vec![socket],
        cores: dir.cores,
        ..entrance(command, &[home], false)?
    })
}

/// Confines a program that may start others, use KVM, read what is installed, and write in `homes`. This clears its environment.
///
/// # Errors
/// The confinement cannot be prepared.
pub fn confine_tool(command: &mut Command, homes: &[&Path]) -> io::Result<()> {
    let entrance = entrance(command, homes, true)?;
    // SAFETY: the closure runs between fork and exec. `close_range` only sets flags, and `BeforeExec` promises that `pass`
    // neither allocates nor locks.
    unsafe {
        command.pre_exec(move || {
            libc::syscall(
                libc::SYS_close_range,
                3,
                libc::c_uint::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            );
            entrance.pass()
        })
    };
    Ok(())
}

/// Leaves this process, which must have one thread, little more than the descriptors that it has.
///
/// # Errors
/// The kernel has refused a step.
pub fn confine_self() -> io::Result<()> {
    let rules = Rules::of_companion("/usr".as_ref(), &[], false).map_err(io::Error::other)?;
    Identity::new(new_user()?).assume()?;
    rules.iter().try_for_each(Rules::enforce)?;
    Filter::new()?.enforce()
}
