//! The stream between the source and the target of a move, for threads that block.
//!
//! The source sends frames, each with its length in 4 bytes: its note, the offer, the guest in parts, and an empty one. The
//! target answers with single bytes. Reasons for a failure travel in the control state.

use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;
use unibody_client::connection::{Credentials, Security, describe};

use crate::stream::{self, Duplex};

/// Longest frame, bytes.
pub(super) const FRAME_MAX: usize = 16 << 20;
/// Pause between two checks of whether to go on waiting.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Time for the target to open the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

/// What the target says.
#[derive(Clone, Copy)]
pub(super) enum Word {
    /// Its VMM waits for the guest.
    Ready = 1,
    /// Its VMM has all of the guest.
    Loaded = 2,
    /// The guest runs there.
    Runs = 3,
}

/// Gets the time for which a step has waited, and fails if it is to wait no longer.
pub(super) type Check<'a> = &'a dyn Fn(Duration) -> Result<(), String>;

/// One end. It is of no more use after an error.
pub(super) struct Link {
    stream: Box<dyn Duplex>,
    /// With it the encryption runs on the thread of the move.
    runtime: Runtime,
}

fn runtime() -> Result<Runtime, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| error.to_string())
}

fn wait<T>(
    runtime: &Runtime,
    check: Check<'_>,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, String> {
    let (began, mut step) = (Instant::now(), pin!(step));
    loop {
        check(began.elapsed())?;
        if let Ok(outcome) = runtime.block_on(async { tokio::time::timeout(CHECK_INTERVAL, &mut step).await })
        {
            return outcome.map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => "the other node has closed the connection".into(),
                _ => format!(
                    "the connection to the other node has failed: {}",
                    describe(&error)
                ),
            });
        }
    }
}

impl Link {
    /// The target's end.
    pub(super) fn new(stream: Box<dyn Duplex>) -> Result<Self, String> {
        Ok(Link {
            stream,
            runtime: runtime()?,
        })
    }

    /// Opens the source's end, at the first of the target's addresses that answers.
    pub(super) fn open(
        credentials: &Credentials,
        addresses: &[String],
        path: &str,
        check: Check<'_>,
    ) -> Result<Self, String> {
        let (runtime, mut why) = (runtime()?, String::new());
        for address in addresses {
            let opening = stream::open(credentials, address, Security::Tls, path, Some("1"));
            match wait(&runtime, check, async {
                tokio::time::timeout(OPEN_TIMEOUT, opening).await?
            }) {
                Ok(Ok(stream)) => return Ok(Link { stream, runtime }),
                Ok(Err(refusal)) => why = refusal.1.error,
                Err(error) => why = error,
            }
        }
        Err(why)
    }

    pub(super) fn send(&mut self, frame: &[u8], check: Check<'_>) -> Result<(), String> {
        wait(&self.runtime, check, async {
            self.stream.write_u32_le(frame.len() as u32).await?;
            self.stream.write_all(frame).await?;
            self.stream.flush().await
        })
    }

    /// Reads the length of the next frame.
    pub(super) fn next(&mut self, check: Check<'_>) -> Result<usize, String> {
        let len = wait(&self.runtime, check, self.stream.read_u32_le())? as usize;
        (len <= FRAME_MAX)
            .then_some(len)
            .ok_or_else(|| "the other node has sent too long a frame".into())
    }

    /// Reads a part of a frame.
    pub(super) fn fill(&mut self, part: &mut [u8], check: Check<'_>) -> Result<(), String> {
        wait(&self.runtime, check, self.stream.read_exact(part)).map(drop)
    }

    /// Reads a whole frame.
    pub(super) fn receive(&mut self, check: Check<'_>) -> Result<Vec<u8>, String> {
        let mut frame = vec![0; self.next(check)?];
        self.fill(&mut frame, check).map(|()| frame)
    }

    pub(super) fn say(&mut self, word: Word, check: Check<'_>) -> Result<(), String> {
        wait(&self.runtime, check, async {
            self.stream.write_u8(word as u8).await?;
            self.stream.flush().await
        })
    }

    pub(super) fn hear(&mut self, word: Word, check: Check<'_>) -> Result<(), String> {
        let heard = wait(&self.runtime, check, self.stream.read_u8())?;
        (heard == word as u8)
            .then_some(())
            .ok_or_else(|| "the other node has answered out of turn".into())
    }
}

/// Fails once the other node has taken longer than `limit`.
pub(super) fn within(waited: Duration, limit: Duration) -> Result<(), String> {
    match waited <= limit {
        true => Ok(()),
        false => Err(format!(
            "the other node has not reacted for {} ms",
            limit.as_millis()
        )),
    }
}
