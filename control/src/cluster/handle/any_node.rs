//! A cluster as the place of snapshots and clones.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use unibody_client::local_request::LocalRequest;
use unibody_client::snapshots::Survey;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::{Command, Disk, EventKind, Named, NodeId, Purpose, RenameVolume, SnapshotCommand, State};

use super::ask::Reported;
use super::volumes::{attach, check_unused};
use super::{ClusterHandle, room};
use crate::clock::Time;
use crate::failure::{EFFECTS, Effects, Failure, conflict, explain, name_of, unavailable};
use crate::volumes::snapshots::{self, Surveyed};
use crate::volumes::{AnyNode, Failed};

/// How long one request goes by the same reports of disks.
const REPORTS_KEPT: Duration = Duration::from_secs(30);

/// The handle of a cluster, for a thread that may block.
pub(crate) struct ClusterNode {
    handle: ClusterHandle,
    runtime: Handle,
    /// What the nodes last said about their disks, and when. A silent node delays each question.
    reported: RefCell<Option<(Instant, Arc<Reported>)>>,
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Self {
        Failed::Other(failure.1)
    }
}

impl ClusterNode {
    /// To be called on the runtime.
    pub(crate) fn new(handle: ClusterHandle) -> Self {
        let runtime = Handle::current();
        ClusterNode {
            handle,
            runtime,
            reported: RefCell::default(),
        }
    }

    fn reported(&self, state: &Arc<State>) -> Arc<Reported> {
        let mut known = self.reported.borrow_mut();
        known.take_if(|(time, _)| time.elapsed() > REPORTS_KEPT);
        let ask = || {
            let reported = self.runtime.block_on(self.handle.disk_reports(state));
            (Instant::now(), Arc::new(reported))
        };
        Arc::clone(&known.get_or_insert_with(ask).1)
    }
}

impl AnyNode for ClusterNode {
    fn state(&self) -> Result<Arc<State>, Failed> {
        let (view, _) = self.runtime.block_on(self.handle.view());
        Ok(Arc::clone(&view.state))
    }

    fn commit(&self, command: Command) -> Result<(), Failed> {
        // A new configuration number would hide that the state was restored from a backup.
        self.runtime
            .block_on(self.handle.cluster.caught_up())
            .map_err(|why| Failed::Other(why.into()))?;
        if let Command::Snapshots(
            SnapshotCommand::MakeImage(volume) | SnapshotCommand::DeleteVolume(volume),
        )
        | Command::RenameVolume(RenameVolume { volume, .. }) = &command
        {
            self.runtime
                .block_on(check_unused(&self.handle, &*self.state()?, &volume.name))?;
        }
        self.runtime.block_on(self.handle.propose_raw(command))??;
        Ok(())
    }

    fn cut(&self, volumes: &[Named], purpose: &Purpose) -> Result<(), Failed> {
        let state = self.state()?;
        state.check_purpose(purpose, volumes)?;
        let owner = |volume: &Named| state.volumes[&volume.name].owner;
        let first = volumes
            .first()
            .ok_or_else(|| Failed::Other("no volume was named".into()))?;
        let node = state
            .node_using(&first.name)
            .or(owner(first))
            .unwrap_or(self.handle.me);
        // The volumes of a VM that is stopped may be on several nodes.
        for volume in volumes.iter().filter(|volume| owner(volume) != Some(node)) {
            let node = name_of(&state, node);
            self.runtime
                .block_on(attach(&self.handle, &volume.name, Some(&node)))?;
        }
        let request = LocalRequest::Cut {
            volumes: volumes.to_vec(),
            purpose: purpose.clone(),
            time: (state.format >= unibody_state::FORMAT_WITH_SAFE_DEFAULTS)
                .then(|| self.time(&state).latest),
        };
        let answer = self.runtime.block_on(self.handle.ask(&state, node, request));
        answer.map(drop).map_err(Failed::Other)
    }

    fn delete_volume(&self, volume: &Named) -> Result<(), Failed> {
        self.commit(Command::Snapshots(SnapshotCommand::DeleteVolume(volume.clone())))
    }

    fn plan(
        &self,
        state: &Arc<State>,
        count: u32,
        copies: u32,
        class: Option<&str>,
        near: Option<NodeId>,
    ) -> Result<Vec<Vec<DiskUuid>>, Failed> {
        let reported = self.reported(state);
        Ok(room::plan_with(&reported, state, count, copies, class, near)?)
    }

    fn fills(&self, state: &Arc<State>) -> Vec<(Disk, u64)> {
        snapshots::fills(self.reported(state).values().flat_map(|node| &node.disks))
    }

    fn time(&self, state: &Arc<State>) -> Time {
        let reported = self.reported(state);
        let others = state.nodes.keys().filter(|node| **node != self.handle.me);
        // The reports have aged by less than clocks may differ.
        let times = others.map(|node| (*node, reported.get(node).and_then(|status| status.time)));
        Time::among(&Vec::from_iter(times))
    }

    fn survey(&self, state: &Arc<State>, survey: &Survey) -> Vec<Option<Surveyed>> {
        let volume = &state.volumes[&survey.volume.name];
        let nodes = state
            .nodes
            .keys()
            .filter(|&&node| volume.is_on(|disk| state.disks[&disk].node == node));
        let ask = |&node| {
            let survey = survey.clone();
            let answer = self.handle.ask(state, node, LocalRequest::Survey { survey });
            serde_json::from_value(self.runtime.block_on(answer).ok()?).ok()
        };
        nodes.map(ask).collect()
    }

    fn report(&self, subject: &str, text: String) {
        self.report_as(EventKind::Snapshot, subject, text);
    }

    fn report_as(&self, kind: EventKind, subject: &str, text: String) {
        self.handle.cluster.record(kind, subject, text);
    }
}

/// Runs a request that blocks, and explains its failure.
pub(crate) async fn blocking<T: Send + 'static>(
    handle: &ClusterHandle,
    request: impl FnOnce(&dyn AnyNode) -> Result<T, Failed> + Send + 'static,
) -> Result<T, Failure> {
    let any_node = ClusterNode::new(handle.clone());
    let effects = Effects::current();
    match tokio::task::spawn_blocking(move || EFFECTS.sync_scope(effects, || request(&any_node))).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(Failed::Refused(refused))) => Err(explain(&handle.cluster.view().state, refused)),
        Ok(Err(Failed::Other(why))) => Err(conflict(why)),
        Err(error) => Err(unavailable(error.to_string())),
    }
}
