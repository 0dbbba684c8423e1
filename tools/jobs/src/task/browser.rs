//! The process that reads the files of a guest for its node: see [`unibody_client::tasks::runner`].

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use anyhow::{Context, Result};
use unibody_client::guest_files::FileSource;
use unibody_client::tasks::runner::{Assignment, FRAME_DATA, FRAME_END};
use unibody_client::{Client, Target};

use crate::caller::Caller;
use crate::guest_files::{doubt, with_files};

fn frame(kind: u8, content: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(&[&[kind][..], &(content.len() as u32).to_be_bytes(), content].concat())?;
    out.flush()
}

fn end(outcome: Result<()>) -> Result<()> {
    Ok(frame(
        FRAME_END,
        outcome
            .err()
            .map(|error| format!("{error:#}"))
            .unwrap_or_default()
            .as_bytes(),
    )?)
}

struct Frames;

impl Write for Frames {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        frame(FRAME_DATA, bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// `unibody task browse`.
pub fn browse() -> Result<()> {
    let (cancel, (sender, lines)) = (Arc::<AtomicBool>::default(), mpsc::channel());
    let caller = Caller::new(Arc::clone(&cancel), drop);
    std::thread::spawn(move || {
        io::stdin()
            .lines()
            .map_while(Result::ok)
            .for_each(|line| _ = sender.send(line));
        cancel.store(true, Ordering::Relaxed);
    });
    let assignment: Assignment<FileSource> =
        serde_json::from_str(&lines.recv()?).context("only a node starts this command")?;
    rustix::process::nice(super::runner::NICENESS).ok();
    let (target, source) = (
        Target::Cluster(Client::new(&assignment.address, &assignment.token.0)),
        assignment.work,
    );
    let served = with_files(
        &source,
        &super::work::known(source.repository.clone()),
        &target,
        &caller,
        |files| {
            files.warning = doubt(&source, &target)?;
            for line in lines {
                match files.answer(&serde_json::from_str(&line)?, &mut Frames) {
                    Err(error) if files.is_broken() => return Err(error),
                    outcome => end(outcome)?,
                }
            }
            Ok(())
        },
    );
    if served.is_err() {
        // The node may have stopped listening.
        end(served).ok();
    }
    Ok(())
}
