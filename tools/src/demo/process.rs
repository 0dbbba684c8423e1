//! The processes and files of the demo. They are removed at its end, also after an error, Ctrl-C or a panic. Only
//! SIGKILL leaves them behind.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use unibody_vmm_adapter::{RuntimeRoot, find};

/// What has to be ended and removed.
#[derive(Default)]
struct Things {
    children: BTreeMap<u32, Child>,
    /// Runtime directories of VMs. Their processes are not children of this one.
    vms: Vec<PathBuf>,
    dir: Option<PathBuf>,
}

static THINGS: Mutex<Things> = Mutex::new(Things {
    children: BTreeMap::new(),
    vms: Vec::new(),
    dir: None,
});

fn things() -> MutexGuard<'static, Things> {
    THINGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Ends and removes everything when dropped.
pub(crate) struct Tidy;

impl Drop for Tidy {
    fn drop(&mut self) {
        tidy(&mut things());
    }
}

/// Makes sure that everything is removed at the end, with the directory `dir` if there is one. A signal ends this process with
/// the status `interrupted`.
pub(super) fn begin(dir: Option<&Path>, interrupted: i32) -> Result<Tidy> {
    things().dir = dir.map(Path::to_path_buf);
    let stop = unibody_control::stop_on_signals().context("signals can not be caught")?;
    std::thread::spawn(move || {
        if stop.recv().is_ok() {
            tidy(&mut things());
            eprintln!("unibody: interrupted; all processes of the demo were ended");
            std::process::exit(interrupted);
        }
    });
    let say = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        say(panic);
        // The lock is taken only if this module itself has panicked.
        if let Ok(mut things) = THINGS.try_lock() {
            tidy(&mut things);
        }
    }));
    Ok(Tidy)
}

fn tidy(things: &mut Things) {
    for child in things.children.values_mut() {
        // It may have ended already.
        child.kill().ok();
        child.wait().ok();
    }
    things.children.clear();
    for root in std::mem::take(&mut things.vms) {
        kill_vms(&RuntimeRoot::new(root));
    }
    if let Some(dir) = things.dir.take() {
        std::fs::remove_dir_all(dir).ok();
    }
}

fn kill_vms(root: &RuntimeRoot) {
    for name in root.names().unwrap_or_default() {
        if let Ok(Some(vmm)) = find(root, &name) {
            vmm.kill(&name).ok();
        }
    }
}

/// Ends the VMs of this runtime directory with the demo.
pub(super) fn own_vms(root: &Path) {
    things().vms.push(root.to_path_buf());
}

/// The process of a node. It runs this program with other arguments.
pub(super) struct Process {
    pid: u32,
    output: Option<BufReader<ChildStdout>>,
    log: PathBuf,
}

impl Process {
    /// Starts a node. Its messages are appended to `log`.
    pub(super) fn start<'a>(arguments: impl IntoIterator<Item = &'a str>, log: &Path) -> Result<Self> {
        let program = std::env::current_exe().context("the path of this program can not be found")?;
        let errors = File::options().create(true).append(true).open(log)?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(errors);
        let mut child = command.spawn().context("the node can not be started")?;
        let output = child.stdout.take().map(BufReader::new);
        let pid = child.id();
        things().children.insert(pid, child);
        Ok(Process {
            pid,
            output,
            log: log.to_path_buf(),
        })
    }

    /// Waits until the node is ready.
    pub(super) fn ready(&mut self) -> Result<()> {
        let lines = self
            .output
            .take()
            .context("the node was waited for already")?
            .lines();
        let ready = lines.map_while(Result::ok).any(|line| line == "ready");
        let said = || std::fs::read_to_string(&self.log).unwrap_or_default();
        ensure!(ready, "the node did not start: {}", said().trim_end());
        Ok(())
    }

    pub(super) fn pid(&self) -> u32 {
        self.pid
    }

    fn child(&self) -> Result<Child> {
        things().children.remove(&self.pid).context("the node is gone")
    }

    /// Kills the process.
    pub(super) fn kill(self) -> Result<()> {
        let mut child = self.child()?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    pub(super) fn freeze(&self, is_frozen: bool) -> Result<()> {
        self.signal(if is_frozen { Signal::STOP } else { Signal::CONT })
    }

    /// Asks the process to end.
    pub(super) fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(self.pid as i32).context("the process id is not valid")?;
        kill_process(pid, signal).context("the node is gone")
    }

    /// Waits until the process has ended after [`Process::terminate`]. Fails if it does not end cleanly.
    pub(super) fn ended(self) -> Result<()> {
        // The process stays in the list until it has ended, since Ctrl-C may interrupt this.
        loop {
            let ended = things()
                .children
                .get_mut(&self.pid)
                .context("the node is gone")?
                .try_wait()?;
            if let Some(status) = ended {
                things().children.remove(&self.pid);
                ensure!(status.success(), "the node did not end cleanly: {status}");
                return Ok(());
            }
            std::thread::sleep(super::PAUSE);
        }
    }
}
