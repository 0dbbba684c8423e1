//! Asks the nodes what the leader needs to know, and adjusts the networks to their answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use unibody_state::{AccessCommand, Command, FORMAT_WITH_SAFE_DEFAULTS, NetworkKind, State};

use crate::cluster::Reports;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::handle::ask::Reported;
use crate::cluster::handle::networks::reduced_mtu;
use crate::cluster::handle::placement::SURVEY_INTERVAL;

/// How often the leader asks the nodes about their disks.
const DISK_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// While this node leads, asks all nodes about their disks at regular intervals. The leader uses these reports to
/// decide which replicas move.
pub(crate) async fn collect_disk_reports(handle: ClusterHandle, reports: Arc<Reports>) {
    let mut interval = tokio::time::interval(DISK_REPORT_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        if handle.cluster.is_leader() {
            let view = handle.cluster.view();
            let reported = handle.disk_reports(&view.state).await;
            reports.record(&view.state, &reported);
            let edits = mtu_corrections(&view.state, &reported);
            let notes = encrypted_disks(&view.state, &reported);
            for edit in edits
                .into_iter()
                .chain(encryption(&view.state, &reported))
                .chain(notes)
            {
                // If this fails, the next round tries again.
                handle.propose(edit).await.ok();
            }
        }
    }
}

/// Answers the questions of the leader on this node. The leader's thread does not wait for other nodes itself, because
/// that would delay the failover of volumes.
pub(crate) async fn survey_for_leader(handle: ClusterHandle, reports: Arc<Reports>) {
    let mut questions = reports.question.subscribe();
    loop {
        let question = questions.borrow_and_update().clone();
        let is_idle = question.vms.is_empty();
        let survey = handle.survey(&handle.cluster.view().state, question).await;
        reports.survey.send_replace(Arc::new(survey));
        tokio::select! {
            // This cannot fail, since `reports` has the sender.
            _ = questions.changed() => {}
            () = tokio::time::sleep(SURVEY_INTERVAL), if !is_idle => {}
        }
    }
}

/// The command that encrypts the tunnels, once all servers can.
fn encryption(state: &State, reported: &Reported) -> Option<Command> {
    let can = |node| {
        state.keys.nodes.contains_key(node) && reported.get(node).is_some_and(|status| status.has_wireguard)
    };
    (!state.keys.encrypts_tunnels && state.servers().all(|(node, _)| can(node)))
        .then_some(Command::Keys(unibody_state::KeyCommand::EncryptTunnels))
}

/// The commands that record the encrypted disks that nodes have opened before the format could say so.
fn encrypted_disks(state: &State, reported: &Reported) -> Vec<Command> {
    let all = reported.values().flat_map(|status| &status.disks);
    let encrypted = BTreeSet::from_iter(all.filter(|disk| disk.encrypted).map(|disk| &disk.uuid));
    let unnoted = (state.disks.keys())
        .filter(|disk| state.format >= FORMAT_WITH_SAFE_DEFAULTS && !state.keys.encrypted.contains(disk));
    let due = unnoted.filter(|disk| encrypted.contains(&disk.to_string()));
    due.map(|disk| Command::Access(AccessCommand::Encrypted(*disk)))
        .collect()
}

/// The commands that lower the MTU of NAT networks to what all nodes can carry, as far as the state allows that now.
pub(crate) fn mtu_corrections(state: &State, reported: &Reported) -> Vec<Command> {
    let Some(least) = reduced_mtu(reported) else {
        return Vec::new();
    };
    let networks = state.networks.iter();
    networks
        .filter(|(_, network)| matches!(network.kind, NetworkKind::Nat { mtu, .. } if mtu > least))
        .map(|(name, _)| Command::EditNetwork {
            name: name.clone(),
            subnet: None,
            mtu: Some(least),
        })
        .filter(|edit| state.clone().apply(edit).is_ok())
        .collect()
}
