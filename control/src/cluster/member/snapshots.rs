//! The requests of other nodes about snapshots. They wait for disks, so each runs on a thread of its own.

use std::sync::{Arc, mpsc};

use serde_json::{Value, json};
use tokio::sync::oneshot::Sender;
use unibody_client::local_request::LocalAnswer;
use unibody_client::snapshots::Survey;
use unibody_state::{Named, Purpose};

use super::Member;
use crate::spawn::spawn;
use crate::volumes::snapshots::{Cutting, Surveyed, changing_owner};

/// Runs `work` on a new thread, and sends its answer. Without a thread the asking node sees a node that is shutting down.
fn answer_later(reply: Sender<LocalAnswer>, work: impl FnOnce() -> LocalAnswer + Send + 'static) {
    spawn("snapshot", move || drop(reply.send(work()))).ok();
}

impl Member {
    pub(super) fn cut(
        &mut self,
        volumes: Vec<Named>,
        purpose: Purpose,
        time: Option<u64>,
        reply: Sender<LocalAnswer>,
    ) {
        let is_restore = matches!(purpose, Purpose::Restore { .. });
        let state = &self.agent.view.state;
        let vm = volumes.iter().find(|volume| {
            !state
                .volumes
                .get(&volume.name)
                .is_none_or(|volume| volume.read_only)
        });
        let vm = vm.and_then(|volume| state.vms.get_key_value(state.vm_using(&volume.name)?));
        let vm = vm
            .filter(|(_, vm)| vm.node == Some(self.context.me))
            .map(|(name, vm)| (name.clone(), Arc::clone(vm)));
        let (host, context) = (Arc::clone(&self.vms.host), self.context.clone());
        let owned = |named: Named| {
            let (index, generation) = self.agent.volumes.owned(&named).ok_or_else(changing_owner)?;
            match is_restore && self.agent.volumes.is_connected(&named.name) {
                true => Err(format!(
                    "volume {} is in use: stop the VM or program that uses it first",
                    named.name
                )
                .into()),
                false => Ok((named, index, generation)),
            }
        };
        let cutting = match volumes.into_iter().map(owned).collect() {
            Ok(owned) => Cutting::new(&self.agent.context.plane, owned, purpose).not_before(time),
            Err(why) => return drop(reply.send(Err(why))),
        };
        let (store, inputs) = (Arc::clone(&self.context.store), self.context.inputs.clone());
        answer_later(reply, move || {
            let quiesce = || {
                let quiesced = vm
                    .as_ref()
                    .and_then(|(name, vm)| host.quiesce(name, &vm.spec.definition));
                context.fault_point("cut");
                quiesced
            };
            cutting.run_with(quiesce, |command| {
                let (sender, outcome) = mpsc::channel();
                store.propose(
                    command,
                    Box::new(move |outcome| drop(sender.send(outcome.map(drop)))),
                );
                outcome.recv().map_err(|_| "the node is shutting down".into())
            })?;
            // The agent has to follow a restore before it answers the next request about the volume.
            inputs.wake();
            Ok(Value::Null)
        });
    }

    pub(super) fn survey(&self, survey: Survey, reply: Sender<LocalAnswer>) {
        let disks = self
            .agent
            .context
            .plane
            .inspector(self.agent.disks.in_service().iter().map(|up| up.index));
        let view = self.context.cluster.view();
        answer_later(reply, move || {
            Ok(json!(Surveyed::of(&survey, &view.state, &disks)))
        });
    }
}
