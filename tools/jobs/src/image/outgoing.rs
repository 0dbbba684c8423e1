//! An image on this machine that a task is to get.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;

use anyhow::{Context, Result, ensure};

use super::bytes::Bytes;
use super::content;
use super::current;
use super::encryption;
use super::format::Format;
use super::input::{self, SEVERAL_FILES};
use super::reading::Reading;
use crate::caller::Caller;

/// Opens a file, a device or a pipe. Returns it with the name and the size of its upload. What the task would refuse at
/// first sight is refused here, since an upload may take hours.
pub(crate) fn open_outgoing(
    from: &str,
    asked: Option<Format>,
    caller: &Caller,
) -> Result<(File, String, u64)> {
    let (path, choice) = input::split_named(from, asked);
    let mut name = path.rsplit('/').next().unwrap_or(path).to_owned();
    let mut file = File::from(input::open_named(path)?);
    if input::is_pipe(path) {
        // A task must know the size beforehand.
        let no_room = "a pipe is copied to a temporary file before its upload: set TMPDIR to a directory with enough space";
        let mut copy = tempfile::tempfile().context(no_room)?;
        io::copy(&mut file, &mut copy).context(no_room)?;
        file = copy;
    }
    if input::check_kind(&file, path)?.is_block_device() && Format::of_input(&name).is_none() {
        name += ".raw";
    }
    let size = file.size()?;
    ensure!(size > 0, "{path} is empty");
    let plain = input::plain_name(path, false).0;
    encryption::check_beside(&plain)?;
    current::check(path, &plain, caller)?;
    if let (plain, None) = input::plain_name(&name, false) {
        let head = input::head_of(&file, 0)?;
        // The task gives the warnings.
        let format = content::choose(
            Reading::with(asked),
            Format::of_input(&plain),
            path,
            &head,
            &Caller::default(),
        )?;
        ensure!(
            format != Format::Vmdk || !content::is_descriptor(&head),
            "{path} {SEVERAL_FILES}"
        );
    }
    name.extend(choice.map(|choice| format!("#{choice}")));
    Ok((file, name, size))
}
