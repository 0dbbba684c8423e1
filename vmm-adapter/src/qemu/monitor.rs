//! A connection to QEMU's machine protocol, QMP. Each message is one line of JSON.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::KIND;
use crate::runtime::VmDir;
use crate::{VmmError, backend};

/// Time for QEMU to answer one command.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Most bytes of one answer, with the events before it.
pub(super) const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// What QEMU may still send, and until when. The timeout of a socket begins anew with each byte.
pub(crate) struct Answer(pub(super) io::Take<UnixStream>, pub(super) Instant);

impl Read for Answer {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if Instant::now() >= self.1 {
            return Err(ErrorKind::TimedOut.into());
        }
        self.0.read(to)
    }
}

/// A character device, as `query-chardev` lists it.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Chardev {
    pub(super) label: String,
    pub(super) filename: String,
    pub(super) frontend_open: bool,
}

/// One connection to a running QEMU.
pub(crate) struct Monitor<'a> {
    pub(super) dir: &'a VmDir,
    pub(crate) reader: BufReader<Answer>,
    pub(crate) version: (i64, i64),
}

impl<'a> Monitor<'a> {
    pub(crate) fn connect(dir: &'a VmDir) -> Result<Self, VmmError> {
        let mut monitor = Monitor::greeted(dir)?;
        monitor.execute("qmp_capabilities", json!({}))?;
        Ok(monitor)
    }

    /// Connects to a QEMU that has just started with `--preconfig`. Up to version 10.2, two of its threads may then both try to accept
    /// the connection. The one that loses blocks until there is another, and no command is answered meanwhile.
    pub(super) fn connect_early(dir: &'a VmDir) -> Result<Self, VmmError> {
        let mut monitor = Monitor::greeted(dir)?;
        backend::connect(&dir.api_socket(), ANSWER_TIMEOUT)
            .map_err(|error| failure(dir, "the connection", error))?;
        monitor.execute("qmp_capabilities", json!({}))?;
        Ok(monitor)
    }

    fn greeted(dir: &'a VmDir) -> Result<Self, VmmError> {
        let stream = backend::connect(&dir.api_socket(), ANSWER_TIMEOUT)
            .map_err(|error| failure(dir, "the connection", error))?;
        let mut monitor = Monitor {
            dir,
            reader: BufReader::new(Answer(
                stream.take(ANSWER_BYTES_MAX),
                Instant::now() + ANSWER_TIMEOUT,
            )),
            version: (0, 0),
        };
        monitor.version = monitor
            .read_greeting()
            .map_err(|error| failure(dir, "the handshake", error))?;
        Ok(monitor)
    }

    /// Returns the version of QEMU.
    fn read_greeting(&mut self) -> io::Result<(i64, i64)> {
        self.socket().set_read_timeout(Some(ANSWER_TIMEOUT))?;
        self.socket().set_write_timeout(Some(ANSWER_TIMEOUT))?;
        loop {
            // An event for the previous connection can precede the greeting.
            if let Some(version) = self.read_message()?.pointer("/QMP/version/qemu") {
                return Ok((
                    i64::deserialize(&version["major"])?,
                    i64::deserialize(&version["minor"])?,
                ));
            }
        }
    }

    pub(crate) fn socket(&self) -> &UnixStream {
        self.reader.get_ref().0.get_ref()
    }

    fn read_message(&mut self) -> io::Result<Value> {
        let mut line = Vec::new();
        match self.reader.read_until(b'\n', &mut line)? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            _ => Ok(serde_json::from_slice(&line)?),
        }
    }

    /// Sends a command, and lets QEMU send one more answer.
    pub(crate) fn send(&mut self, command: &str, arguments: &Value, within: Duration) -> io::Result<()> {
        let answer = self.reader.get_mut();
        answer.0.set_limit(ANSWER_BYTES_MAX);
        answer.1 = Instant::now() + within;
        let line = format!("{}\n", json!({ "execute": command, "arguments": arguments }));
        self.socket().write_all(line.as_bytes())
    }

    /// Sends a command, and skips the events before its answer. The inner error is QEMU's refusal.
    pub(crate) fn call(
        &mut self,
        request: &'static str,
        arguments: &Value,
        within: Duration,
    ) -> io::Result<Result<Value, VmmError>> {
        self.send(request, arguments, within)?;
        loop {
            let mut message = self.read_message()?;
            if let Some(answer) = message["error"]["desc"].as_str().map(str::to_owned) {
                return Ok(Err(VmmError::Refused {
                    kind: KIND,
                    request,
                    answer,
                }));
            }
            if let Some(answer) = message.get_mut("return") {
                return Ok(Ok(answer.take()));
            }
        }
    }

    /// Runs a command, and decodes its answer.
    pub(super) fn query<T: DeserializeOwned>(
        &mut self,
        request: &'static str,
        arguments: Value,
    ) -> Result<T, VmmError> {
        let answer = self.call(request, &arguments, ANSWER_TIMEOUT);
        let failed = |error| failure(self.dir, request, error);
        serde_json::from_value(answer.map_err(failed)??).map_err(|error| failed(error.into()))
    }

    /// Runs a command whose answer is not needed.
    pub(super) fn execute(&mut self, request: &'static str, arguments: Value) -> Result<(), VmmError> {
        self.query::<Value>(request, arguments).map(drop)
    }

    pub(super) fn chardevs(&mut self) -> Result<Vec<Chardev>, VmmError> {
        self.query("query-chardev", json!({}))
    }
}

fn failure(dir: &VmDir, request: &'static str, error: io::Error) -> VmmError {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => VmmError::NoAnswer {
            kind: KIND,
            request,
            socket: dir.api_socket(),
            seconds: ANSWER_TIMEOUT.as_secs(),
        },
        _ => VmmError::io("talking to QMP", dir.api_socket())(error),
    }
}
