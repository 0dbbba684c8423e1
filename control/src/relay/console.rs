//! The console of a VM: its first serial port, shared by all viewers.
//!
//! The VM's node keeps the only connection that a VMM accepts, and the last [`HISTORY`] bytes, which every viewer gets first. The
//! guest never waits for a viewer: one that is slow misses output.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;
use tokio::sync::{broadcast, mpsc};

use super::Relay;
use crate::failure::{Failure, conflict};
use crate::vm_host::VmConsole;

/// Bytes of earlier output that a new viewer gets.
const HISTORY: usize = 64 << 10;
/// Size above which the node empties its own log of a console, bytes.
const LOG_MAX: u64 = 1 << 20;
/// Interval at which the sizes of logs are checked.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Pieces of output that a slow viewer may be behind.
const BEHIND_MAX: usize = 1024;
/// Interval at which missing consoles are opened.
const OPEN_INTERVAL: Duration = Duration::from_secs(1);
/// How long a viewer waits for the console of a VM that has just started.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The consoles of the VMs that run on this node.
#[derive(Default)]
pub(crate) struct Consoles {
    open: Mutex<BTreeMap<String, Arc<Console>>>,
}

struct Console {
    output: Mutex<Output>,
    input: mpsc::Sender<Vec<u8>>,
}

struct Output {
    history: VecDeque<u8>,
    /// Set to `None` when the VMM ends, which closes the viewers' streams.
    viewers: Option<broadcast::Sender<Arc<[u8]>>>,
}

impl Consoles {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Console>>> {
        // The map is complete after each statement, so a panic cannot have damaged it.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A stream for one more viewer of a console.
    pub(crate) async fn view(&self, name: &str) -> Result<DuplexStream, Failure> {
        let end = tokio::time::Instant::now() + OPEN_TIMEOUT;
        while tokio::time::Instant::now() < end {
            if let Some(console) = self.lock().get(name).cloned() {
                let (viewer, served) = tokio::io::duplex(HISTORY);
                // An error means that the viewer has disconnected.
                tokio::spawn(async move { console.serve(served).await.ok() });
                return Ok(viewer);
            }
            tokio::time::sleep(OPEN_INTERVAL / 10).await;
        }
        Err(conflict(format!(
            "VM {name} has no console: it is starting, was started by an older version, or its VMM writes the serial port only to a file"
        )))
    }

    /// Keeps a connection to a VM's serial port until the VMM ends.
    async fn open(self: &Arc<Self>, name: String, port: VmConsole, stream: UnixStream) {
        // What the guest has written before this connection is in the log only.
        let history = tokio::task::spawn_blocking(move || read_log(&port)).await;
        let (input, typed) = mpsc::channel(16);
        let console = Arc::new(Console {
            output: Mutex::new(Output {
                history: history.unwrap_or_default().into(),
                viewers: Some(broadcast::Sender::new(BEHIND_MAX)),
            }),
            input,
        });
        self.lock().insert(name.clone(), Arc::clone(&console));
        let consoles = Arc::clone(self);
        tokio::spawn(async move {
            let (from, to) = stream.into_split();
            // Output has to flow even while the guest reads no input.
            tokio::select! {
                () = console.keep_output(from) => {}
                () = pass_input(typed, to) => {}
            }
            consoles.lock().remove(&name);
            console.output().viewers = None;
        });
    }
}

/// Reads the end of a console's log. Empties a log above [`LOG_MAX`], unless it is the user's `serial_log`.
fn read_log(port: &VmConsole) -> Vec<u8> {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut log = File::options()
            .read(true)
            .write(port.is_log_ours)
            .open(&port.log)?;
        let len = log.metadata()?.len();
        log.seek(SeekFrom::Start(len.saturating_sub(HISTORY as u64)))?;
        let mut end = Vec::new();
        Read::by_ref(&mut log)
            .take(HISTORY as u64)
            .read_to_end(&mut end)?;
        if port.is_log_ours && len > LOG_MAX {
            log.set_len(0)?;
        }
        Ok(end)
    };
    // A VMM that keeps no log has no file.
    read().unwrap_or_default()
}

async fn pass_input(mut typed: mpsc::Receiver<Vec<u8>>, mut to: impl AsyncWrite + Unpin) {
    while let Some(bytes) = typed.recv().await {
        if to.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

impl Console {
    fn output(&self) -> MutexGuard<'_, Output> {
        self.output.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn keep_output(&self, mut from: impl AsyncRead + Unpin) {
        let mut bytes = [0; 4096];
        while let Ok(got @ 1..) = from.read(&mut bytes).await {
            let mut output = self.output();
            output.history.extend(&bytes[..got]);
            let excess = output.history.len().saturating_sub(HISTORY);
            output.history.drain(..excess);
            if let Some(viewers) = &output.viewers {
                // This fails if there are no viewers.
                viewers.send(bytes[..got].into()).ok();
            }
        }
    }

    /// Shows a viewer what the guest writes, and gives the guest what the viewer types, until one of them has gone.
    async fn serve(&self, viewer: impl AsyncRead + AsyncWrite) -> std::io::Result<()> {
        let (mut keys, mut screen) = tokio::io::split(viewer);
        let (history, output) = {
            let output = self.output();
            let history: Vec<u8> = output.history.iter().copied().collect();
            (history, output.viewers.as_ref().map(broadcast::Sender::subscribe))
        };
        let Some(mut output) = output else {
            return Ok(());
        };
        let show = async {
            screen.write_all(&history).await?;
            loop {
                match output.recv().await {
                    Ok(bytes) => screen.write_all(&bytes).await?,
                    Err(broadcast::error::RecvError::Lagged(_)) => {}
                    Err(broadcast::error::RecvError::Closed) => return Ok(()),
                }
            }
        };
        let hear = async {
            let mut bytes = [0; 4096];
            loop {
                let got = keys.read(&mut bytes).await?;
                if got == 0 || self.input.send(bytes[..got].to_vec()).await.is_err() {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            shown = show => shown,
            heard = hear => heard,
        }
    }
}

async fn connect(relay: &Relay, name: String) -> Option<UnixStream> {
    let host = Arc::clone(&relay.host);
    let connected = tokio::task::spawn_blocking(move || host.connect_console(&name));
    let stream = connected.await.ok()??;
    stream.set_nonblocking(true).ok()?;
    UnixStream::from_std(stream).ok()
}

/// Opens the consoles of VMs that run here, for as long as the node runs, so that output is kept without a viewer.
pub(crate) async fn keep(relay: Arc<Relay>) {
    let mut due = tokio::time::interval(OPEN_INTERVAL);
    due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut logs_seen = tokio::time::Instant::now();
    loop {
        due.tick().await;
        let logs_due = logs_seen.elapsed() >= LOG_INTERVAL;
        if logs_due {
            logs_seen = tokio::time::Instant::now();
        }
        // The list comes from the state, because asking a VMM that hangs would delay all other consoles.
        let placed = {
            let state = relay.state();
            let counts = state.vms.counts();
            counts.nodes.get(&relay.me).map(|placed| placed.vms.clone())
        };
        for name in placed.into_iter().flatten() {
            let is_open = relay.consoles.lock().contains_key(&name);
            if is_open && !logs_due {
                continue;
            }
            let (host, vm) = (Arc::clone(&relay.host), name.clone());
            let port = tokio::task::spawn_blocking(move || host.console(&vm)).await;
            match port {
                Ok(Some(port)) if is_open => {
                    // This empties a log that is too long.
                    tokio::task::spawn_blocking(move || read_log(&port)).await.ok();
                }
                Ok(Some(port)) => {
                    // A VM that is starting has no port yet.
                    if let Some(stream) = connect(&relay, name.clone()).await {
                        relay.consoles.open(name, port, stream).await;
                    }
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_viewer_sees_what_was_written_before_and_all_may_type() {
        let dir = tempfile::tempdir().unwrap();
        let (stream, mut guest) = UnixStream::pair().unwrap();
        let consoles = Arc::new(Consoles::default());
        let port = VmConsole {
            log: dir.path().join("log"),
            is_log_ours: true,
        };
        std::fs::write(&port.log, vec![b'x'; LOG_MAX as usize + 1]).unwrap();
        consoles.open("web1".into(), port.clone(), stream).await;
        assert_eq!(port.log.metadata().unwrap().len(), 0, "a long log is emptied");
        guest.write_all(b"login: ").await.unwrap();
        let console = Arc::clone(&consoles.lock()["web1"]);
        let has_prompt = || console.output().history.make_contiguous().ends_with(b"login: ");
        while !has_prompt() {
            tokio::task::yield_now().await;
        }
        let view = || {
            let (viewer, served) = tokio::io::duplex(1 << 20);
            let console = Arc::clone(&console);
            tokio::spawn(async move { console.serve(served).await });
            viewer
        };
        let mut viewers = [view(), view()];
        for viewer in &mut viewers {
            let mut before = vec![0; HISTORY];
            viewer.read_exact(&mut before).await.unwrap();
            assert!(before.ends_with(b"xlogin: "));
            viewer.write_all(b"a").await.unwrap();
        }
        let mut typed = [0; 2];
        guest.read_exact(&mut typed).await.unwrap();
        assert_eq!(&typed, b"aa");
        guest.write_all(b"!").await.unwrap();
        for viewer in &mut viewers {
            assert_eq!(viewer.read_u8().await.unwrap(), b'!');
        }
        drop((guest, console));
        while consoles.lock().contains_key("web1") {
            tokio::task::yield_now().await;
        }
        // The stream ends with the guest.
        assert_eq!(viewers[0].read(&mut typed).await.unwrap(), 0);
    }
}
