//! A load that can be judged after a disaster. Its writes are numbered, and go round the blocks of two volumes one at a time. So the
//! volumes show how many writes they have, and whether these are all from before one instant.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use unibody_jobs::load::stamp::{self, BLOCK};
use unibody_jobs::volume_io::Client;

/// The size of each volume.
pub(super) const BYTES: u64 = 16 << 20;
/// The blocks of both volumes that are written.
const PLACES: u64 = 512;
/// Writes between two flushes.
const BATCH: u64 = 24;

/// The volume and the offset of a write.
fn place(number: u64) -> (usize, u64) {
    (number as usize % 2, number % PLACES / 2 * (2 * BYTES / PLACES))
}

fn connect(sockets: &[PathBuf]) -> Result<Vec<Client>> {
    sockets
        .iter()
        .map(|socket| Client::connect(socket, 1, BLOCK))
        .collect()
}

/// What the volumes have.
pub(super) struct Found {
    /// All writes below this number.
    pub(super) writes: u64,
    /// And no others.
    pub(super) is_one_instant: bool,
}

/// Reads all blocks. Fails if one has bytes that were never written to it.
pub(super) fn read(sockets: &[PathBuf]) -> Result<Found> {
    let (mut volumes, mut numbers) = (connect(sockets)?, Vec::new());
    for (volume, at) in (0..PLACES).map(place) {
        volumes[volume].read(at, 0, BLOCK, 0);
        volumes[volume].finish(1)?;
        let number = stamp::check(volumes[volume].memory(0, BLOCK), at, volume as u64);
        numbers.push(
            number.with_context(|| format!("{} has wrong data at byte {at}", sockets[volume].display()))?,
        );
    }
    let writes = numbers.iter().min().map_or(0, |oldest| oldest + PLACES);
    Ok(Found {
        writes,
        is_one_instant: numbers.iter().all(|number| *number < writes),
    })
}

/// A running load.
#[derive(Default)]
pub(super) struct Load {
    flushed: AtomicU64,
    /// It ends after its next flush.
    ends: AtomicBool,
    /// It ends at once, because its node is gone.
    pub(super) is_abandoned: AtomicBool,
}

impl Load {
    /// The number of writes that were flushed.
    pub(super) fn flushed(&self) -> u64 {
        self.flushed.load(Ordering::SeqCst)
    }

    fn complete(&self, volume: &mut Client) -> Result<()> {
        let (mut outcome, end) = (None, std::time::Instant::now() + super::TIMEOUT);
        while outcome.is_none() && !self.is_abandoned.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_micros(100));
            volume.poll(|_, result| outcome = Some(result))?;
            volume.in_time(end)?;
        }
        ensure!(outcome >= Some(0), "a request of the load has failed");
        Ok(())
    }

    fn write(&self, sockets: &[PathBuf]) -> Result<()> {
        let mut volumes = connect(sockets)?;
        while !self.ends.load(Ordering::SeqCst) {
            for number in self.flushed()..self.flushed() + BATCH {
                let (volume, at) = place(number);
                stamp::fill(volumes[volume].memory(0, BLOCK), at, number, volume as u64);
                volumes[volume].write(at, 0, BLOCK, 0);
                self.complete(&mut volumes[volume])?;
            }
            for volume in &mut volumes {
                volume.flush(0);
                self.complete(volume)?;
            }
            self.flushed.fetch_add(BATCH, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Writes on from `first`, and runs `work` once every block was written. Returns its result, and the flushed writes.
    pub(super) fn during<T>(
        sockets: &[PathBuf],
        first: u64,
        work: impl FnOnce(&Load) -> Result<T>,
    ) -> Result<(T, u64)> {
        let load = Load {
            flushed: first.into(),
            ..Load::default()
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| load.write(sockets));
            while load.flushed() < first + PLACES && !writer.is_finished() {
                std::thread::sleep(super::PAUSE);
            }
            let result = (!writer.is_finished()).then(|| work(&load));
            load.ends.store(true, Ordering::SeqCst);
            let written = writer.join().ok().context("the load has panicked")?;
            if !load.is_abandoned.load(Ordering::SeqCst) {
                written?;
            }
            Ok((result.context("the load has ended early")??, load.flushed()))
        })
    }
}
