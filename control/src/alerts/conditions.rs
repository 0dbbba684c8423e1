//! What is wrong in a cluster, as a pure function. The web console and the alerts share it.

use std::collections::BTreeSet;

use unibody_client::alerts::Condition;
use unibody_client::alerts::Severity::{self, Critical, Notice, Warning};
use unibody_client::api::{ClusterStatus, DiskSummary, VolumeSummary};
use unibody_client::backlog::BacklogStatus;
use unibody_client::status::{DiskHealth, VolumeStatus};
use unibody_client::text::size;
use unibody_state::{BackupSchedule, FULL_PERCENT, State, why_unfinished};

use super::precautions;
use crate::access::certificates;
use crate::unprotected::some_of;
use crate::volumes::backups::{copies, is_overdue};

/// The kinds that alerts treat differently from others.
pub(crate) const MAINTENANCE: &str = "node-maintenance";
pub(crate) const UNAVAILABLE: &str = "data-unavailable";
const SHUTDOWN: &str = "shutdown";
/// Most names in one text, and most VMs that have a condition each.
const NAMES_MAX: usize = 5;

fn condition(
    kind: &str,
    severity: Severity,
    subject: &str,
    title: String,
    text: impl Into<String>,
) -> Condition {
    let key = format!("{kind}/{subject}").trim_end_matches('/').into();
    Condition {
        key,
        kind: kind.into(),
        severity,
        subject: subject.into(),
        title,
        text: text.into(),
        parent: None,
        acknowledged: false,
    }
}

/// All conditions, the worst first. `advice` is what the status warns of beyond them.
pub(crate) fn all(status: &ClusterStatus, state: &State, advice: Vec<String>, now: u64) -> Vec<Condition> {
    let mut all = Vec::from_iter(of_shutdown(status));
    all.extend((!status.confirmed).then(|| no_majority(&status.node)));
    for node in status.nodes.iter().filter(|node| !node.alive) {
        let (name, kind) = (
            &node.name,
            if node.maintenance {
                MAINTENANCE
            } else {
                "node-lost"
            },
        );
        let text = format!(
            "Check its power and network. If it is gone for good, `unibody node drain {name}` copies its data to the others now"
        );
        all.push(condition(
            kind,
            Warning,
            name,
            format!("Node {name} does not answer"),
            text,
        ));
    }
    let caused_by = |cause: Option<&Condition>| {
        let parent = cause.map(|cause| cause.key.clone());
        move |effect| Condition {
            parent: parent.clone(),
            ..effect
        }
    };
    let (by_node, first_disk) = (caused_by(all.first()), all.len());
    all.extend(
        status
            .disks
            .iter()
            .filter(|disk| disk.disk.state != "unreachable")
            .flat_map(of_disk),
    );
    let by_failure = caused_by(
        all[..first_disk]
            .first()
            .or(all.iter().find(|one| one.kind == "disk-failed")),
    );
    let (unavailable, degraded) = of_volumes(status);
    all.extend(
        unavailable
            .into_iter()
            .chain(degraded.into_iter().chain(headroom(status)).map(by_failure)),
    );
    all.extend(of_nodes(status).into_iter().map(by_node));
    all.extend(of_losses(status).into_iter().chain(of_unfinished(status, state)));
    all.extend(of_waiting(status, state));
    all.extend(of_vms(status));
    all.extend(of_standbys(status));
    all.extend(of_backlogs(status.volumes.iter().map(|one| &one.volume)));
    all.extend(of_backups(state, now).into_iter().chain(of_settings(state, now)));
    all.extend((!advice.is_empty()).then(|| {
        condition(
            "advice",
            Notice,
            "",
            "The cluster could be safer".into(),
            advice.join(". Also, "),
        )
    }));
    let missing = precautions::missing(state).into_iter();
    all.extend(missing.map(|(subject, title, text)| condition("precaution", Notice, subject, title, text)));
    if status.shutdown.is_some() {
        // A shutdown causes these conditions.
        let expected = ["no-majority", "node-lost", UNAVAILABLE];
        for one in all.iter_mut().filter(|one| expected.contains(&&*one.kind)) {
            one.parent = Some(SHUTDOWN.into());
        }
    }
    for one in &mut all {
        one.acknowledged = state.alerts.acknowledged.contains(&one.key);
    }
    all.sort_by_key(|one| (one.severity, one.parent.is_some()));
    all
}

pub(crate) fn no_majority(node: &str) -> Condition {
    let text = "Nothing can be changed or fail over. Start the nodes that are off, or repair the network between them";
    condition(
        "no-majority",
        Critical,
        "",
        format!("Node {node} reaches no majority of the cluster"),
        text,
    )
}

pub(crate) fn of_shutdown(status: &ClusterStatus) -> Option<Condition> {
    let text = &status.shutdown.as_ref()?.text;
    Some(condition(
        SHUTDOWN,
        Warning,
        "",
        "The cluster is in a shutdown".into(),
        text,
    ))
}

pub(crate) fn of_standbys(status: &ClusterStatus) -> Option<Condition> {
    let troubled = status
        .standbys
        .iter()
        .filter_map(|one| Some((&one.name, one.problem.as_ref()?)));
    let (names, problems): (Vec<_>, Vec<_>) = troubled.unzip();
    let title = format!("Standbys are behind: {}", some_of(&names)?);
    Some(condition(
        "standby",
        Warning,
        "",
        title,
        format!("{}: {}", names[0], problems[0]),
    ))
}

fn of_disk(summary: &DiskSummary) -> Vec<Condition> {
    let (disk, mut all) = (&summary.disk, Vec::new());
    let name = if disk.name.is_empty() {
        "A disk".into()
    } else {
        format!("Disk {}", disk.name)
    };
    // A disk that could never be opened has no identity.
    let subject = if disk.uuid.is_empty() {
        format!("{}:{}", summary.node, disk.name)
    } else {
        disk.uuid.clone()
    };
    let mut add = |kind, what: &str, text: String| {
        all.push(condition(
            kind,
            Warning,
            &subject,
            format!("{name} of node {} {what}", summary.node),
            text,
        ))
    };
    if !matches!(&*disk.state, "online" | "opening") {
        add(
            "disk-failed",
            "is out of service",
            format!(
                "{}. Replace it, or put it back if it works",
                disk.reason.as_deref().unwrap_or("It was not found")
            ),
        );
    }
    let fill = disk.free.map_or(0, |free| {
        disk.capacity.saturating_sub(free) / disk.capacity.div_ceil(100).max(1)
    });
    let slow = summary
        .warning
        .clone()
        .filter(|_| summary.leaving && fill < FULL_PERCENT);
    if let Some(why) = disk.health.as_ref().and_then(DiskHealth::warning).or(slow) {
        add("disk-health", "needs a look", why);
    }
    if fill >= FULL_PERCENT {
        add(
            "disk-full",
            &format!("is {fill} % full"),
            "Add disks, or delete data or snapshots".into(),
        );
    }
    if summary.stuck {
        add(
            "disk-stuck",
            "cannot be emptied",
            "No other disk can take its data: add one".into(),
        );
    }
    all
}

/// The conditions of the volumes that cannot be read, and of those that lack copies.
fn of_volumes(status: &ClusterStatus) -> (Option<Condition>, Option<Condition>) {
    let named = |is: &dyn Fn(&VolumeSummary) -> bool| {
        Vec::from_iter(
            status
                .volumes
                .iter()
                .filter(|one| is(one))
                .map(|one| one.volume.name.as_str()),
        )
    };
    let is_silent = |owner: &String| status.nodes.iter().any(|node| node.name == *owner && !node.alive);
    let lost = named(&|one| {
        one.volume.unreadable.is_some() || matches!(&*one.volume.state, "unavailable" | "failed")
    });
    // The alert names the base, and not its many clones. A base without an owner has no such state itself.
    let causes_of = |state: &str| -> BTreeSet<&str> {
        let volumes = status.volumes.iter().map(|one| &one.volume);
        volumes
            .filter(|volume| volume.state == state)
            .map(|volume| volume.degraded_base.as_deref().unwrap_or(&volume.name))
            .collect()
    };
    let (degraded, healing) = (causes_of("degraded"), causes_of("healing"));
    let waiting = named(&|one| {
        degraded.contains(&*one.volume.name)
            || one.volume.reason.is_some()
            || one.owner.as_ref().is_some_and(is_silent)
    });
    let healing = Vec::from_iter(healing);
    let why = status.volumes.iter().find_map(|one| {
        Some(format!(
            "Volume {}: {}",
            one.volume.name,
            one.volume.unreadable.as_ref()?
        ))
    });
    let unavailable = (!lost.is_empty()).then(|| {
        condition(
            UNAVAILABLE,
            Critical,
            "",
            "Some data cannot be read".into(),
            format!(
                "{}. Volumes: {}",
                why.as_deref()
                    .unwrap_or("Bring back the disks and nodes that are missing"),
                some_of(&lost).unwrap_or_default()
            ),
        )
    });
    let degraded = match (&waiting[..], &healing[..]) {
        ([], []) => None,
        ([], names) => Some(condition(
            "data-degraded",
            Notice,
            "",
            "Missing copies are being rebuilt".into(),
            format!("Volumes: {}", some_of(names).unwrap_or_default()),
        )),
        (names, _) => Some(condition(
            "data-degraded",
            Warning,
            "",
            "Some data lacks a copy".into(),
            format!(
                "It heals when its disk returns, or when another one can take it. Volumes: {}",
                some_of(names).unwrap_or_default()
            ),
        )),
    };
    (unavailable, degraded)
}

pub(crate) fn of_waiting(status: &ClusterStatus, state: &State) -> Option<Condition> {
    let volumes = status.volumes.iter().map(|one| &one.volume);
    let disks = status.disks.iter().map(|one| &one.disk);
    let (title, text) = crate::volumes::waiting::describe(state, volumes, disks)?;
    Some(condition("guests-wait", Critical, "", title, text))
}

fn of_losses(status: &ClusterStatus) -> Option<Condition> {
    let damaged = status
        .volumes
        .iter()
        .filter_map(|one| Some((&*one.volume.name, one.volume.damage.as_ref()?)));
    let (names, reasons): (Vec<_>, Vec<_>) = damaged.unzip();
    let text = format!(
        "Volume {}: {}. Volumes: {}",
        names.first()?,
        reasons[0],
        some_of(&names).unwrap_or_default()
    );
    Some(condition(
        "data-lost",
        Critical,
        "",
        "Some data is lost".into(),
        text,
    ))
}

/// A task deletes its own unfinished volumes.
fn of_unfinished(status: &ClusterStatus, state: &State) -> Option<Condition> {
    let volumes = status.volumes.iter().map(|one| &one.volume);
    let left = volumes.filter(|one| one.unfinished && state.task_making(&one.name).is_none());
    let names = Vec::from_iter(left.map(|one| &*one.name));
    Some(condition(
        "data-unfinished",
        Notice,
        "",
        format!("Some volumes are unfinished: {}", some_of(&names)?),
        format!("Volume {} is {}", names[0], why_unfinished(names[0])),
    ))
}

fn headroom(status: &ClusterStatus) -> Option<Condition> {
    let mut reasons: Vec<_> = status
        .risks
        .iter()
        .flatten()
        .map(|(domain, why)| format!("If {domain} fails, {}", why.join(", and ")))
        .collect();
    let taken: u64 = status
        .disks
        .iter()
        .filter_map(|one| Some(one.disk.capacity.saturating_sub(one.disk.free?)))
        .sum();
    if status.space.spare == Some(true) && taken / 2 > status.space.usable {
        reasons
            .push("The other disks have too little room to copy a lost node's data again: add disks".into());
    }
    // The advice for two nodes says what to do, and is no news.
    let severity = if status.nodes.len() > 2 { Warning } else { Notice };
    (!reasons.is_empty()).then(|| {
        condition(
            "headroom",
            severity,
            "",
            "Not every node may fail".into(),
            reasons.join(". "),
        )
    })
}

fn of_nodes(status: &ClusterStatus) -> Vec<Condition> {
    let mut all = Vec::new();
    for node in status.nodes.iter().filter(|node| node.alive) {
        let name = &node.name;
        all.extend((!node.notices.is_empty()).then(|| {
            condition(
                "node-notice",
                Warning,
                name,
                format!("Node {name} reports a problem"),
                node.notices.join(". "),
            )
        }));
        all.extend(node.maintenance.then(|| {
            condition(
                MAINTENANCE,
                Notice,
                name,
                format!("Node {name} is in maintenance"),
                format!("It takes no VMs until `unibody node maintenance {name} --off`"),
            )
        }));
    }
    for network in status
        .networks
        .iter()
        .filter(|network| !network.lacks.is_empty() && !network.vms.is_empty())
    {
        let reasons: Vec<_> = network
            .lacks
            .iter()
            .map(|(node, why)| format!("Node {node}: {why}"))
            .collect();
        all.push(condition(
            "network",
            Warning,
            &network.name,
            format!("Some nodes lack the network {}", network.name),
            reasons.join(". "),
        ));
    }
    all
}

/// A VM that stays down is news beside its lost node, so it has no parent. Both begin together, and share a message.
fn of_vms(status: &ClusterStatus) -> Vec<Condition> {
    let troubled = status.vms.iter().filter_map(|vm| {
        let (severity, what) = match &*vm.state {
            "running" | "paused" | "stopping" => (Warning, "has a problem"),
            "unknown" => (Critical, "is on a node that does not answer"),
            _ => (Critical, "cannot start"),
        };
        Some(condition(
            "vm",
            severity,
            &vm.name,
            format!("VM {} {what}", vm.name),
            vm.error.as_ref().or(vm.cut_off.as_ref())?,
        ))
    });
    let mut all: Vec<_> = troubled.collect();
    all.sort_by_key(|one| one.severity);
    if all.len() <= NAMES_MAX {
        return all;
    }
    let (names, first) = (
        Vec::from_iter(all.iter().map(|one| one.subject.as_str())),
        &all[0],
    );
    vec![condition(
        "vm",
        first.severity,
        "",
        format!("{} VMs have problems", names.len()),
        format!(
            "{}. {}: {}",
            some_of(&names).unwrap_or_default(),
            first.title,
            first.text
        ),
    )]
}

/// One condition for each kind of background work that has missed its deadline. That is news even beside a failure.
fn of_backlogs<'a>(volumes: impl Iterator<Item = &'a VolumeStatus>) -> Vec<Condition> {
    let behind = volumes
        .flat_map(VolumeStatus::backlogs)
        .filter(|(_, one)| one.behind);
    let of_work = |(sum, names): (BacklogStatus, Vec<&str>)| {
        condition(
            "backlog",
            Warning,
            &sum.work,
            format!("The {} is behind by {}", sum.work, size(sum.bytes)),
            format!(
                "{}. Volumes: {}",
                sum.advice(),
                some_of(names).unwrap_or_default()
            ),
        )
    };
    BacklogStatus::sums(behind).into_iter().map(of_work).collect()
}

/// The conditions about backlogs, as warnings for a status.
pub(crate) fn backlog_warnings<'a>(volumes: impl Iterator<Item = &'a VolumeStatus>) -> Vec<String> {
    of_backlogs(volumes)
        .iter()
        .map(|one| format!("{}. {}", one.title, one.text))
        .collect()
}

fn of_backups(state: &State, now: u64) -> Option<Condition> {
    let is_behind = |schedule: &&BackupSchedule| schedule.has_failed() || is_overdue(schedule, now);
    let behind: Vec<_> = state.backups.schedules.iter().filter(is_behind).collect();
    let names: Vec<_> = behind.iter().map(|schedule| schedule.job.name.as_str()).collect();
    let why = behind
        .first()?
        .last
        .as_ref()?
        .error
        .as_deref()
        .unwrap_or("it is overdue");
    Some(condition(
        "backup",
        Warning,
        "",
        format!(
            "Scheduled backups are behind: {}",
            some_of(&names).unwrap_or_default()
        ),
        format!("{}: {why}", names[0]),
    ))
}

/// The conditions of certificates, of ledgers, of second copies and of alerts themselves. The status has them among its warnings.
pub(crate) fn of_settings(state: &State, now: u64) -> Vec<Condition> {
    let (mut all, outside) = (Vec::new(), certificates::outside(state));
    let concerns = copies::concerns(state).into_iter();
    all.extend(concerns.map(|one| condition(one.kind, one.severity, "", one.title, one.text)));
    if state.recovery.is_outdated {
        all.push(condition(
            "ledgers",
            Critical,
            "",
            "The control state is outdated".into(),
            unibody_state::Recovery::OUTDATED,
        ));
    }
    if !outside.is_empty() {
        all.push(condition(
            "certificate",
            Notice,
            "authority",
            format!(
                "The web authority may not certify {}",
                some_of(&outside).unwrap_or_default()
            ),
            "`unibody certificate renew` creates a new one, which browsers have to trust again",
        ));
    }
    if let Some(own) = state
        .access
        .own
        .as_ref()
        .filter(|own| own.until < now + certificates::NOTICE_SECONDS)
    {
        let when = own.until.checked_sub(now).map_or("has expired".into(), |left| {
            format!("expires in {} days", left / 86_400)
        });
        all.push(condition(
            "certificate",
            Warning,
            "own",
            format!("The installed certificate {when}"),
            "`unibody certificate set` replaces it",
        ));
    }
    for (name, receiver) in &state.alerts.receivers {
        all.extend(receiver.told.failure.iter().map(|why| {
            condition(
                "alerts",
                Warning,
                name,
                format!("Alerts do not reach {name}"),
                why,
            )
        }));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The text of the alert about a base in this state, and two clones that have taken `inherited` from it.
    fn alert(base: &str, inherited: &str) -> String {
        let volume = |name: &str, state: &str| VolumeSummary {
            volume: VolumeStatus {
                name: name.into(),
                state: state.into(),
                degraded_base: (name != "base").then(|| "base".into()),
                ..VolumeStatus::default()
            },
            ..VolumeSummary::default()
        };
        let status = ClusterStatus {
            volumes: vec![
                volume("base", base),
                volume("c1", inherited),
                volume("c2", inherited),
            ],
            ..ClusterStatus::default()
        };
        let (_, degraded) = of_volumes(&status);
        degraded.expect("there should be an alert").text
    }

    #[test]
    fn the_alert_names_the_base_and_not_its_clones_also_if_no_owner_serves_it() {
        assert_eq!(alert("healing", "healing"), "Volumes: base");
        for base in ["degraded", "offline", "attaching"] {
            let text = alert(base, "degraded");
            assert!(text.ends_with("can take it. Volumes: base"), "{base}: {text}");
        }
    }
}
