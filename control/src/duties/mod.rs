//! The background loops of a cluster's node. [`Duties::start`] lists them, and says where each runs.

pub(crate) mod alerts;
mod backups;
pub(crate) mod balancer;
pub(crate) mod certificates;
pub(crate) mod history;
mod logins;
mod pressure;
pub(crate) mod reports;
mod standbys;
pub(crate) mod tasks;
mod volumes;

use std::sync::{Arc, Mutex};

use tokio::sync::watch;

use crate::cluster::Member;
use crate::cluster::handle::ClusterHandle;
use crate::load_history::{Loads, Recorder};
use crate::relay::{Relay, console, publish};

/// What the loops share with the API.
#[derive(Default)]
pub(crate) struct Duties {
    pub(crate) minutes: balancer::Minutes,
    pub(crate) history: Mutex<Recorder>,
    /// The last loads of this node and its VMs.
    pub(crate) loads: watch::Sender<Loads>,
    pub(crate) running: watch::Sender<tasks::Running>,
    pub(crate) failed_logins: logins::Failures,
}

impl Duties {
    /// Starts all loops. They end with the node. Those of the leader idle while another node leads.
    pub(crate) fn start(self: &Arc<Self>, member: &Member, handle: &ClusterHandle, relay: &Arc<Relay>) {
        let (runtime, handle) = (member.runtime(), || handle.clone());
        *history::lock(&self.history) = Recorder::new(member.dir().join("history"));

        // Every node. Alerts come from the leader, and from a node without a majority.
        runtime.spawn(logins::report_failures(handle(), self.failed_logins.clone()));
        runtime.spawn(alerts::run(handle()));

        // The leader, even if it is a witness.
        runtime.spawn(reports::collect_disk_reports(handle(), member.reports()));
        runtime.spawn(reports::survey_for_leader(handle(), member.reports()));
        runtime.spawn(certificates::keep(handle()));
        if member.config().witness {
            return;
        }

        // Every server.
        runtime.spawn(pressure::run(handle(), member.pressure()));
        runtime.spawn(pressure::find_quiet_guests(handle(), member.pressure()));
        runtime.spawn(tasks::supervisor::run(handle(), self.running.clone()));
        runtime.spawn(history::record(handle(), Arc::clone(self)));
        runtime.spawn(volumes::verify_replicas(handle(), member.keeper()));
        runtime.spawn(console::keep(Arc::clone(relay)));
        runtime.spawn(publish::run(
            Arc::clone(relay),
            publish::address(&member.config().listen),
        ));

        // The leader, if it is a server. A witness leads only for as long as a failover takes.
        runtime.spawn(balancer::run(handle(), self.minutes.clone(), member.reports()));
        runtime.spawn(volumes::do_chores(handle()));
        runtime.spawn(standbys::run(handle()));
        runtime.spawn(backups::run(handle()));
    }
}
