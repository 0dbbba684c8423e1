//! The leader's view of the cluster: which nodes answer, and what they report about their disks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use unibody_client::status::NodeStatus;
use unibody_dataplane::store::Position;
use unibody_state::planner::balance::{self, DiskUsage};
use unibody_state::{Disk, Drill, NodeId, OlderDisk, State};

use super::fit::{Question, Survey};
use super::slow::Speeds;

/// Greatest age at which a report is still used.
const REPORT_AGE_MAX: Duration = Duration::from_secs(20);
/// How long a node counts as down after the last round that found it down.
const DOWN_AGE_MAX: Duration = Duration::from_secs(3);

/// The nodes' reports about their disks, combined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskReport {
    /// Disks in service.
    pub(crate) online: BTreeSet<Disk>,
    /// Disks that are out of service according to their own node.
    pub(crate) missing: BTreeSet<Disk>,
    /// Those of `missing` that their node is not just opening, each with the reason.
    pub(crate) failed: BTreeMap<Disk, String>,
    /// For how long those have been out of service according to their nodes. A new leader need not begin the wait anew.
    pub(crate) out_for: BTreeMap<Disk, Duration>,
    /// How full the disks are.
    pub(crate) usage: DiskUsage,
    /// The disks to empty: they report that they are failing, or have been slow for a long time. See [`Speeds::update`].
    pub(crate) slow: Vec<Disk>,
    /// Older copies of disks that are not in service: see [`older_copies`].
    pub(crate) older: Vec<OlderDisk>,
    /// The volumes whose data should follow their owners.
    pub(crate) followers: BTreeSet<String>,
    /// The drill that ran when the nodes were asked.
    pub(crate) drill: Option<Drill>,
}

impl DiskReport {
    /// Replaces the report by new ones, from all nodes that answer.
    pub(crate) fn update(&mut self, state: &State, reported: &BTreeMap<NodeId, NodeStatus>) {
        self.drill = state.running_drill().cloned();
        self.online.clear();
        self.missing.clear();
        self.failed.clear();
        self.out_for.clear();
        for (&disk, record) in &state.disks {
            let Some(node) = reported.get(&record.node) else {
                continue;
            };
            let uuid = disk.to_string();
            let mut online = node.disks.iter().filter(|found| found.state == "online");
            if let Some(found) = online.find(|found| found.uuid == uuid) {
                self.online.insert(disk);
                if let Some(free) = found.free {
                    self.usage.update(disk, found.capacity, free);
                }
            } else {
                self.missing.insert(disk);
                self.failed.extend(failure(node, &uuid).map(|why| (disk, why)));
                self.out_for.extend(out_for(node, &uuid).map(|time| (disk, time)));
            }
        }
        self.usage.complete = balance::complete(state);
        self.older = older_copies(state, reported);
        self.older
            .retain(|older| !self.online.contains(&Disk(older.disk)));
        let known = |disk: &Disk| state.disks.contains_key(disk);
        self.usage.full.retain(known);
        self.usage.crowded.retain(known);
        self.usage.used.retain(|disk, _| known(disk));
    }
}

/// The disks in service that report that they are failing, and still have data.
fn failing(state: &State, reported: &BTreeMap<NodeId, NodeStatus>) -> Vec<Disk> {
    let all = reported.values().flat_map(|node| &node.disks);
    all.filter(|found| found.state == "online" && found.is_failing())
        .filter_map(|found| {
            let mut kept = state.disks.iter().filter(|(_, record)| !record.out);
            Some(*kept.find(|(disk, _)| disk.to_string() == found.uuid)?.0)
        })
        .collect()
}

/// The older copies of disks that the nodes report, in the form that commands use.
pub(crate) fn older_copies(state: &State, reported: &BTreeMap<NodeId, NodeStatus>) -> Vec<OlderDisk> {
    let position = |(checkpoint, journal)| Position { checkpoint, journal };
    let disks = reported.values().flat_map(|node| &node.disks);
    let older = disks.filter_map(|disk| {
        let copy = disk.older.filter(|_| disk.state == "older")?;
        let (uuid, record) = state
            .disks
            .iter()
            .find(|(uuid, _)| uuid.to_string() == disk.uuid)?;
        Some(OlderDisk {
            disk: uuid.0,
            boot: record.boot,
            found: position(copy.found),
            recorded: position(copy.recorded),
        })
    });
    older.collect()
}

/// Why a disk that is not in service has failed. `None` if its node may be opening it.
fn failure(node: &NodeStatus, uuid: &str) -> Option<String> {
    match node.disks.iter().find(|found| found.uuid == uuid) {
        Some(found) if found.state == "opening" => None,
        Some(found) => Some(format!(
            "{}: {}",
            found.name,
            found.reason.as_ref().unwrap_or(&found.state)
        )),
        None if node.disks.iter().any(|found| found.state == "opening") => None,
        None => Some("its node has not found it".into()),
    }
}

/// For how long a disk has been out of service. A node that has never opened it knows only the paths at which it has found nothing.
pub(crate) fn out_for(node: &NodeStatus, uuid: &str) -> Option<Duration> {
    let listed = |uuid: &str| {
        node.disks
            .iter()
            .filter(|found| found.uuid == uuid)
            .map(|found| found.out_seconds)
            .min()
    };
    listed(uuid).or_else(|| listed(""))?.map(Duration::from_secs)
}

/// The last report, the speeds of the disks, and the nodes that are down. Shared by the API, which collects the
/// reports, and the leader.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// The time of the last report, the report, and the speeds.
    last: Mutex<(Option<Instant>, DiskReport, Speeds)>,
    /// The nodes that are down, and when that was found.
    down: Mutex<Option<(Instant, Vec<NodeId>)>>,
    /// Whether the control state has everything that the disks of this node know.
    pub(in crate::cluster) caught_up: AtomicBool,
    /// The VMs for which the leader needs a node.
    pub(crate) question: watch::Sender<Question>,
    /// The nodes' latest answers.
    pub(crate) survey: watch::Sender<Arc<Survey>>,
}

impl Reports {
    /// Records new reports of the nodes.
    pub(crate) fn record(&self, state: &State, reported: &BTreeMap<NodeId, NodeStatus>) {
        let now = Instant::now();
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, report, speeds) = &mut *last;
        report.update(state, reported);
        report.slow = failing(state, reported);
        report.slow.extend(speeds.update(now, state, reported));
        *at = Some(now);
    }

    /// Sets the volumes whose data should follow their owners.
    pub(crate) fn set_followers(&self, volumes: BTreeSet<String>) {
        self.last
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .1
            .followers = volumes;
    }

    /// Has the API ask the nodes about these VMs, until the question changes.
    pub(super) fn ask(&self, question: Question) {
        self.question
            .send_if_modified(|known| std::mem::replace(known, question) != *known);
    }

    /// Whether the nodes have yet to answer the present question about VMs.
    pub(super) fn is_asking(&self) -> bool {
        let survey = Arc::clone(&self.survey.borrow());
        survey.question.vms != self.question.borrow().vms
    }

    /// The last report, if it is recent.
    pub(crate) fn last(&self) -> Option<DiskReport> {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, report, _) = &*last;
        at.filter(|at| at.elapsed() < REPORT_AGE_MAX)
            .map(|_| report.clone())
    }

    /// Records the nodes that are down. If there are any, a majority has just confirmed that this node leads.
    pub(super) fn set_nodes_down(&self, down: Vec<NodeId>) {
        *self.down.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), down));
    }

    /// The nodes that are down, if this node leads; otherwise none.
    pub(in crate::cluster) fn nodes_down(&self) -> Vec<NodeId> {
        let down = self.down.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = down.as_ref().filter(|(at, _)| at.elapsed() < DOWN_AGE_MAX);
        recent.map(|(_, nodes)| nodes.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use unibody_client::status::{DiskHealth, DiskStatus};
    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::Command;
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn a_disk_that_reports_its_failure_is_emptied_like_a_slow_one() {
        let (mut state, reports) = (state_with([1, 2, 3].map(DiskUuid)), Reports::default());
        let disk = |number, passed| DiskStatus {
            uuid: Disk(DiskUuid(number)).to_string(),
            state: "online".into(),
            health: Some(DiskHealth {
                passed,
                ..DiskHealth::default()
            }),
            ..DiskStatus::default()
        };
        let node = NodeStatus {
            disks: vec![disk(1, true), disk(2, false), disk(3, false)],
            ..NodeStatus::default()
        };
        let reported = [(NodeId::LOCAL, node)].into();
        let failing = [2, 3].map(|number| Disk(DiskUuid(number)));
        for (done, next) in failing.iter().enumerate() {
            reports.record(&state, &reported);
            assert_eq!(reports.last().unwrap().slow, failing[done..]);
            state.apply_all([Command::DiskSlow { disk: next.0 }]);
        }
        reports.record(&state, &reported);
        assert_eq!(reports.last().unwrap().slow, []);
    }
}
