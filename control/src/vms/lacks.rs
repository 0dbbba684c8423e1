//! Finds out what this node lacks for VMs and networks. The checks look at files and run programs, so they run on one
//! thread of their own, and only on request.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::oneshot::Sender;
use unibody_client::local_request::LocalAnswer;
use unibody_client::status::Lacks;
use unibody_state::{Nic, State, Vm};

use crate::network::Networks;
use crate::raft::Cluster;
use crate::spawn::spawn;
use crate::vm_host::VmHost;

/// Most checks that wait.
const WAITING_MAX: usize = 64;
/// A request for the status checks the networks again if the last check is older.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(10);

/// A check.
pub(crate) enum Check {
    /// What the node lacks for these VMs. Each comes with the error of its failed starts.
    Vms(Vec<(String, Option<String>)>, Sender<LocalAnswer>),
    /// Whether a bridged network can use this interface and VLAN.
    Interface(String, Option<u16>, Sender<LocalAnswer>),
    /// Updates what the status says about networks, if they have changed or the last check is old.
    Networks,
}

/// The handle of the thread.
pub(crate) struct Checker(mpsc::SyncSender<Check>);

impl Checker {
    pub(crate) fn start(
        cluster: &Cluster,
        host: Arc<dyn VmHost>,
        networks: Networks,
    ) -> std::io::Result<Self> {
        let ((sender, checks), views) = (mpsc::sync_channel(WAITING_MAX), cluster.views());
        let me = cluster.identity().node;
        spawn("lacks", move || {
            let mut surveyed = (Instant::now(), State::default().networks);
            for check in checks {
                let state = Arc::clone(&views.borrow().state);
                match check {
                    // A witness needs no networks, and is refused VMs for another reason.
                    Check::Networks if state.is_witness(me) => {}
                    Check::Interface(.., reply) if state.is_witness(me) => drop(reply.send(Ok(().into()))),
                    Check::Vms(vms, reply) if state.is_witness(me) => {
                        let all =
                            BTreeMap::from_iter(vms.into_iter().map(|(name, _)| (name, Lacks::default())));
                        reply.send(Ok(serde_json::json!(all))).ok();
                    }
                    Check::Vms(vms, reply) => drop(reply.send(of_vms(&*host, &networks, &state, vms))),
                    Check::Interface(name, vlan, reply) => {
                        reply
                            .send(
                                networks
                                    .check_interface(&name, vlan)
                                    .map(Into::into)
                                    .map_err(Into::into),
                            )
                            .ok();
                    }
                    Check::Networks
                        if surveyed.0.elapsed() < SURVEY_AGE_MAX && surveyed.1 == state.networks => {}
                    Check::Networks => {
                        networks.survey(&state);
                        surveyed = (Instant::now(), state.networks.clone());
                    }
                }
            }
        })?;
        Ok(Checker(sender))
    }

    /// Starts a check. Does not block.
    pub(crate) fn check(&self, check: Check) {
        if let Err(mpsc::TrySendError::Full(Check::Vms(.., reply) | Check::Interface(.., reply))) =
            self.0.try_send(check)
        {
            reply
                .send(Err(
                    "too many checks are waiting on the node: try again later".into()
                ))
                .ok();
        }
    }
}

/// Those of a survey's `lacks` that concern a VM.
pub(crate) fn of_networks(vm: &Vm, lacks: &BTreeMap<String, String>) -> Vec<String> {
    let used = lacks
        .iter()
        .filter(|(name, _)| vm.nics.iter().any(|nic| nic.network() == Some(name)));
    used.map(|(name, why)| format!("network {name}: {why}")).collect()
}

/// Whether a VM is to be connected to a network of the cluster.
pub(crate) fn has_networks(vm: &Vm) -> bool {
    vm.nics.iter().filter_map(Nic::network).next().is_some()
}

fn of_vms(
    host: &dyn VmHost,
    networks: &Networks,
    state: &State,
    vms: Vec<(String, Option<String>)>,
) -> LocalAnswer {
    let (mut all, mut survey) = (BTreeMap::new(), None);
    for (name, failed) in vms {
        let Some(vm) = state.vms.get(&name) else { continue };
        let mut missing = host.lacks(&vm.spec.definition);
        if has_networks(vm) {
            missing.extend(of_networks(
                vm,
                survey.get_or_insert_with(|| networks.survey(state)),
            ));
        }
        all.insert(name, Lacks { missing, failed });
    }
    serde_json::to_value(all).map_err(|error| error.to_string().into())
}
