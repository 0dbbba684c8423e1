//! `unibody backup files` and `unibody snapshot files`: list the files of a guest, and get one.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::json;
use unibody_client::guest_files::{FileListing, FileRequest, FileSource, GuestFile};
use unibody_client::text::size;
use unibody_client::{Client, Target};
use unibody_jobs::backup::Access;
use unibody_jobs::guest_files::{doubt, with_files};
use unibody_jobs::local_time;

use crate::output::{self, Out};

#[derive(Args)]
pub(super) struct FilesArgs {
    /// A directory or a file of the guest.
    #[arg(default_value = "/")]
    path: String,
    /// Copy it to this new file, or with - to the standard output. A directory becomes a tar archive.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Look at this file system, such as /dev/sdb1 [default: the root of the operating system].
    #[arg(long, value_name = "DEVICE")]
    file_system: Option<String>,
}

fn text(listing: &FileListing) -> String {
    // The guest chooses the names in a listing, and a terminal would obey control characters in them.
    let plain = |text: &str| text.replace(char::is_control, "?");
    let row = |file: &GuestFile| match &*file.kind {
        "file" => vec![size(file.size), local_time(file.time), plain(&file.name)],
        kind => vec![kind.to_owned(), local_time(file.time), plain(&file.name)],
    };
    let mut text = output::list(
        &["SIZE", "CHANGED", "NAME"],
        listing.files.iter().map(row),
        "no files",
    );
    if listing.more > 0 {
        text += &format!("\nand {} more, which --output includes", listing.more);
    }
    if listing.file_systems.len() > 1 {
        let all = Vec::from_iter(
            listing
                .file_systems
                .iter()
                .map(|one| format!("{} ({})", one.device, one.kind)),
        );
        text += &format!(
            "\n\nThis is {}. --file-system chooses among {}",
            plain(&listing.file_system),
            plain(&all.join(", "))
        );
    }
    text
}

impl FilesArgs {
    /// Reads the files on this machine.
    pub(super) fn here(&self, source: &FileSource, access: &Access, target: &Target, out: Out) -> Result<()> {
        self.run(out, |request, to| {
            with_files(source, access, target, &out.caller(), |files| {
                files.answer(request, to)
            })
        })
    }

    /// Has a node read them.
    pub(super) fn through(&self, client: &Client, source: &FileSource, out: Out) -> Result<()> {
        // A listing brings this warning with it.
        if self.output.is_some() {
            output::warn(doubt(source, &client.into())?.as_slice());
        }
        self.run(out, |request, to| {
            std::io::copy(&mut client.guest_file(source, request)?, to)
                .map(drop)
                .context("the transfer is incomplete")
        })
    }

    fn run(&self, out: Out, ask: impl FnOnce(&FileRequest, &mut dyn Write) -> Result<()>) -> Result<()> {
        let request = FileRequest {
            file_system: self.file_system.clone(),
            path: self.path.clone(),
            wants_content: self.output.is_some(),
        };
        if std::io::stderr().is_terminal() {
            eprintln!("unibody: opening the disks");
        }
        let Some(path) = &self.output else {
            let mut answer = Vec::new();
            ask(&request, &mut answer)?;
            let listing: FileListing = serde_json::from_slice(&answer)?;
            output::warn(&listing.warnings);
            return out.done(&text(&listing), &json!(listing));
        };
        if path == Path::new("-") {
            return ask(&request, &mut std::io::stdout()).and_then(|()| Ok(std::io::stdout().flush()?));
        }
        let unwritable = || format!("{} can not be written", path.display());
        ensure!(
            path.symlink_metadata().is_err(),
            "{} exists, and is not overwritten: name a new file",
            path.display()
        );
        let mut file = tempfile::NamedTempFile::new_in(std::path::absolute(path)?.with_file_name(""))
            .with_context(unwritable)?;
        ask(&request, &mut file)?;
        file.as_file().sync_all().with_context(unwritable)?;
        let bytes = file
            .persist_noclobber(path)
            .with_context(unwritable)?
            .metadata()?
            .len();
        out.done(
            &format!("{}: {}", path.display(), size(bytes)),
            &json!({ "file": path.to_string_lossy(), "bytes": bytes }),
        )
    }
}
