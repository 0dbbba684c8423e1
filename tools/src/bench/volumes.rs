//! Finds the volumes of a benchmark by name or socket, and asks their node what the requests have waited for.

use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use unibody_client::Target;
use unibody_client::waits::{Explanation, Interval, Readings};
use unibody_state::{is_name, why_unfinished};
use unibody_vmm_adapter::RuntimeRoot;

use crate::flags::node::NodeArgs;

/// A node that takes longer to answer must not delay the result.
const PATIENCE: Duration = Duration::from_secs(8);

/// The volumes of a benchmark.
pub(super) struct Volumes {
    pub(super) sockets: Vec<PathBuf>,
    /// Their node and their names, if it serves all of them.
    known: Option<(Target, Vec<String>)>,
}

fn in_time<T: Send + 'static>(ask: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, answer) = mpsc::channel();
    std::thread::spawn(move || sender.send(ask()).ok());
    answer
        .recv_timeout(PATIENCE)
        .context("the node has not answered in time")?
}

/// The VM of this machine that uses a socket.
fn vm_at(socket: &PathBuf) -> Option<String> {
    let root = RuntimeRoot::from_env();
    let uses = |name: &String| {
        root.spec(name)
            .is_ok_and(|spec| spec.volumes.iter().any(|volume| volume.socket == *socket))
    };
    root.names().ok()?.into_iter().find(uses)
}

/// The socket of a volume. Refuses to overwrite that of a VM, and to take one away from its home.
fn socket_of(target: &Target, name: &str, writes: bool) -> Result<PathBuf> {
    let vm = match target {
        Target::Alone(_) => vm_at(&target.local_socket(name)?),
        Target::Cluster(client) => {
            let status = client.status()?;
            let volume = status
                .volumes
                .into_iter()
                .find(|volume| volume.volume.name == name);
            let (home, vm) = volume.map_or((None, None), |volume| (volume.home, volume.vm));
            if let Some(home) = home.filter(|home| home.node != status.node) {
                bail!(
                    "its home is node {0}: run this there, or give the socket that `unibody volume attach {name} --on {1}` prints",
                    home.node,
                    status.node
                );
            }
            vm
        }
    };
    if let Some(vm) = vm.filter(|_| writes) {
        bail!("it belongs to VM {vm}, and this load would overwrite it: use a scratch volume, or only read");
    }
    target.local_socket(name)
}

/// The names of the volumes at `sockets`, each with whether it is unfinished.
fn names_of(target: &Target, sockets: &[PathBuf]) -> Result<Vec<(String, bool)>> {
    let volumes = target.volumes()?;
    let name_of = |socket: &PathBuf| {
        let socket = socket.canonicalize().ok()?;
        let is_there = |path: &PathBuf| {
            path.file_name() == socket.file_name() && path.canonicalize().is_ok_and(|path| path == socket)
        };
        let volume = volumes
            .iter()
            .find(|volume| volume.socket.as_ref().is_some_and(is_there))?;
        Some((volume.name.clone(), volume.unfinished))
    };
    sockets
        .iter()
        .map(name_of)
        .collect::<Option<_>>()
        .context("another node serves them")
}

impl Volumes {
    /// An argument is the name of a volume if it can be one, and no socket has that path. A load that `writes` gets only
    /// volumes without other data, unless it has `force`.
    pub(super) fn find(arguments: &[PathBuf], node: &NodeArgs, writes: bool, force: bool) -> Result<Self> {
        let socket = |argument: &PathBuf| {
            let is_socket = argument
                .metadata()
                .is_ok_and(|file| std::os::unix::fs::FileTypeExt::is_socket(&file.file_type()));
            match argument.to_str().filter(|name| is_name(name) && !is_socket) {
                Some(name) => (node.target())
                    .and_then(|target| socket_of(&target, name, writes))
                    .with_context(|| format!("{name} is no socket, and can not be used as a volume")),
                None => Ok(argument.clone()),
            }
        };
        let sockets: Vec<_> = arguments.iter().map(socket).collect::<Result<_>>()?;
        if writes && !force {
            sockets
                .iter()
                .try_for_each(|socket| super::content::check_is_scratch(socket))?;
        }
        let (target, wanted) = (node.target(), sockets.clone());
        let known =
            in_time(move || target.and_then(|target| Ok((target.clone(), names_of(&target, &wanted)?))));
        let mut names = known.iter().flat_map(|(_, names)| names);
        if let Some((name, _)) = names.find(|(_, is_unfinished)| *is_unfinished) {
            bail!("volume {name} is {}", why_unfinished(name));
        }
        let known =
            (known.ok()).map(|(target, names)| (target, names.into_iter().map(|(name, _)| name).collect()));
        Ok(Volumes { sockets, known })
    }

    fn read(&self) -> Result<Readings> {
        let (target, names) = (self.known.clone())
            .context("name the node that serves the volumes with --node-dir or --control")?;
        in_time(move || target.waits(&names))
    }

    /// Runs a load. Also returns where its time went, or why that is not known.
    pub(super) fn explain<T>(
        &self,
        load: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Result<Explanation, String>)> {
        let before = self.read();
        let result = load()?;
        let names = self.known.as_ref().map(|(_, names)| &names[..]);
        let explanation =
            before.and_then(|before| Ok(Interval::between(&before, &self.read()?).explain(names)));
        Ok((
            result,
            explanation.map_err(|why| format!("what the requests waited for is not known: {why:#}")),
        ))
    }
}
