//! Answers the questions of the VMs' host about the volumes of this node.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::watch::Receiver;
use unibody_state::NodeId;

use super::context::{Context, Input};
use crate::agent::Mailbox;
use crate::state_store::View;
use crate::vm_host::NodeVolumes;

/// How long a listing waits for the agent to name the silent volumes.
const SILENT_WAIT: Duration = Duration::from_secs(2);

pub(super) struct HostVolumes {
    me: NodeId,
    views: Receiver<Arc<View>>,
    inputs: Mailbox<Input>,
}

impl HostVolumes {
    pub(super) fn new(context: &Context) -> Box<Self> {
        Box::new(HostVolumes {
            me: context.me,
            views: context.cluster.views(),
            inputs: context.inputs.clone(),
        })
    }
}

impl NodeVolumes for HostVolumes {
    fn instance(&self, volume: &str) -> Option<u128> {
        let ((reply, answer), volume) = (mpsc::channel(), volume.to_owned());
        self.inputs.send(Input::Volumes(Box::new(move |volumes| {
            _ = reply.send(volumes.instance(&volume))
        })));
        answer.recv().ok()?
    }

    fn unconnected(&self) -> BTreeSet<String> {
        let (reply, answer) = mpsc::channel();
        self.inputs.send(Input::Volumes(Box::new(move |volumes| {
            _ = reply.send(volumes.unconnected())
        })));
        answer.recv().unwrap_or_default()
    }

    fn silent(&self) -> BTreeSet<String> {
        let (reply, answer) = mpsc::channel();
        self.inputs.send(Input::Volumes(Box::new(move |volumes| {
            _ = reply.send(volumes.silent())
        })));
        // The agent itself lists the VMs when it stops them all, and cannot answer meanwhile.
        answer.recv_timeout(SILENT_WAIT).unwrap_or_default()
    }

    fn lineage(&self, vm: &str, volume: &str) -> Option<u64> {
        let state = Arc::clone(&self.views.borrow().state);
        let vm = state.vms.get(vm)?;
        state
            .lineage(volume)
            .filter(|_| vm.node == Some(self.me) && !vm.stranded)
    }
}
