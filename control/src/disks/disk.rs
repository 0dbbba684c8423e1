//! The state of each disk of a node: its path, whether it is in service, and when a failed one is retried.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use unibody_dataplane::disk::DiskKind;
use unibody_dataplane::disk::faulty::FaultHandle;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::{DiskIndex, DiskUp, Plane};
use unibody_dataplane::replica::ChunkRef;
use unibody_dataplane::store::Position;
use unibody_state::{Command, Disk, DiskRecord, LayoutCommand, OlderDisk, Refused, State};

use super::growth::Growth;
use super::write_cache::WriteCache;
use super::{DiskContents, OlderCopy};
use crate::health::Monitor;

/// Pause before the first retry of a disk that failed by itself. Each later pause is twice as long.
const RETRY_FIRST: Duration = Duration::from_secs(5);
/// Number of retries. After that the operator has to act.
const RETRIES_MAX: u32 = 6;
/// An older copy is opened again from time to time, in case the newer disk was put back. The pause is
/// `OLDER_PAUSE_FACTOR` times as long as the attempt took, within these limits, since an operator cannot accept the
/// copy during an attempt.
const OLDER_PAUSE_MIN: Duration = Duration::from_secs(60);
const OLDER_PAUSE_MAX: Duration = Duration::from_secs(3600);
const OLDER_PAUSE_FACTOR: u32 = 20;
/// If a disk has not failed for this long, its next failure starts the retries again.
const RETRY_RESET: Duration = Duration::from_secs(3600);
/// A disk that fails again within this time has not really returned.
const RETURN_MIN: Duration = Duration::from_secs(60);
/// How long the answer to an operator who takes a disk out of service is delayed by its last I/O.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a disk is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// In service.
    Online,
    /// Being taken out of service; its last I/O has not ended.
    Leaving,
    /// Out of service, for this reason.
    Failed(String),
    /// Being opened.
    Opening,
}

/// The name of a disk in messages and commands.
fn name(index: DiskIndex, spec: &DiskSpec) -> String {
    match &spec.backend {
        Backend::Path(path) => path.display().to_string(),
        Backend::Memory(_) => format!("mem{}", index.0),
        Backend::Null(_) => format!("null{}", index.0),
    }
}

/// A disk of this node.
pub(crate) struct NodeDisk {
    pub(crate) name: String,
    pub(crate) spec: DiskSpec,
    pub(crate) index: DiskIndex,
    pub(crate) phase: Phase,
    pub(crate) uuid: Option<DiskUuid>,
    pub(crate) kind: DiskKind,
    pub(crate) up: Option<DiskUp>,
    pub(crate) faults: Option<FaultHandle>,
    /// An operator took the disk out of service, so it is not retried.
    pub(crate) by_hand: bool,
    /// There was no disk at its path at the last attempt to open it ([`super::DiskError::is_absent`]). The node keeps
    /// searching for it.
    pub(crate) absent: bool,
    /// Dropped when the reactor has released the disk. The command that waits for this has the receiver.
    _in_use: Option<mpsc::Sender<()>>,
    /// The disk may have lost completed writes, and the control state does not have a record of that yet.
    pub(crate) distrust: bool,
    /// The position of its store when it was opened.
    pub(crate) position: Position,
    /// The entries of its chunk table when it was opened.
    pub(crate) replicas_max: u64,
    pub(crate) lacks_log: bool,
    pub(crate) is_encrypted: bool,
    /// Set while it gets no flushes because the kernel says that it has no volatile cache.
    pub(crate) write_cache: Option<WriteCache>,
    /// Set if it is a file or block device.
    pub(crate) growth: Option<Growth>,
    /// Its class, once it was opened.
    pub(crate) class: Option<String>,
    /// Set if an older copy of the disk is in its place.
    pub(crate) older: Option<OlderCopy>,
    /// When to check again whether everything on the older copy has newer replicas in service.
    pub(crate) older_at: Option<Instant>,
    /// The replicas that were on the disk when it was opened. Cleared once the node knows which of them the control
    /// state still places there.
    pub(crate) found: Vec<ChunkRef>,
    /// What the disk had recorded when it was opened. Cleared once the control state has adopted that.
    pub(crate) contents: DiskContents,
    /// Its ledger when it was opened.
    pub(crate) ledger: crate::ledger::Summary,
    /// How often the disk has failed or was taken out of service.
    pub(crate) failures: u64,
    pub(crate) monitor: Monitor,
    /// Since when it has been out of service, apart from short returns, and when it last came into service.
    out_since: Instant,
    in_since: Option<Instant>,
    failed_at: Option<Instant>,
    retries: u32,
    retry_at: Option<Instant>,
}

impl NodeDisk {
    /// The command that records its class, unless the state has it.
    pub(crate) fn class_to_record(&self, state: &State) -> Option<Command> {
        let (disk, class) = (Disk(self.uuid?), self.class.as_ref()?);
        let is_set = state.disks.get(&disk).is_some_and(|record| record.class_is_set);
        (!is_set && state.class_of(disk) != class).then(|| {
            Command::Layout(LayoutCommand::DiskClass {
                disk,
                class: class.clone(),
            })
        })
    }

    pub(crate) fn new(index: DiskIndex, spec: DiskSpec) -> Self {
        NodeDisk {
            name: name(index, &spec),
            spec,
            index,
            phase: Phase::Opening,
            uuid: None,
            kind: DiskKind::File,
            up: None,
            faults: None,
            by_hand: false,
            absent: false,
            _in_use: None,
            distrust: false,
            position: Position::default(),
            replicas_max: 0,
            lacks_log: false,
            is_encrypted: false,
            write_cache: None,
            growth: None,
            class: None,
            older: None,
            older_at: None,
            found: Vec::new(),
            contents: DiskContents::default(),
            ledger: Default::default(),
            failures: 0,
            monitor: Monitor::default(),
            out_since: Instant::now(),
            in_since: None,
            failed_at: None,
            retries: 0,
            retry_at: None,
        }
    }

    /// Changes the path at which the disk is opened.
    pub(crate) fn set_path(&mut self, path: PathBuf) {
        self.spec.backend = Backend::Path(path);
        self.name = name(self.index, &self.spec);
    }

    /// Whether a path refers to this disk's file or device.
    pub(crate) fn has_path(&self, path: &Path) -> bool {
        file_path(&self.spec).is_some_and(|own| same_path(own, path))
    }

    /// Whether the node searches for this disk on other devices.
    pub(crate) fn is_sought(&self) -> bool {
        self.absent && !self.by_hand && !matches!(self.phase, Phase::Online | Phase::Leaving)
    }

    /// Whether the disk keeps its data when the process ends.
    pub(crate) fn keeps_data(&self) -> bool {
        matches!(self.kind, DiskKind::File | DiskKind::BlockDevice | DiskKind::Spdk)
    }

    /// The failure domain from the disk's specification. `known` is the disk's record, if it has one. If another
    /// replica of a chunk is in the specified domain, the disk keeps its recorded one, and the refusal is returned too:
    /// the kernel may have given this device the name of another one, for which the domain was meant.
    pub(crate) fn domain(
        &self,
        state: &State,
        disk: DiskUuid,
        known: Option<&DiskRecord>,
    ) -> (Option<String>, Option<Refused>) {
        let specified = self.spec.domain.clone();
        if let (Some(specified), Some(known)) = (&specified, known)
            && let Err(refused) = state.check_disk_domain(disk, specified)
        {
            return (Some(known.domain.clone()), Some(refused));
        }
        (specified, None)
    }

    /// Records that the disk is in service.
    pub(crate) fn enter_service(&mut self, now: Instant) {
        // The first opening ends no failure.
        let since = if self.failures == 0 {
            now.checked_sub(RETURN_MIN)
        } else {
            None
        };
        (self.phase, self.in_since) = (Phase::Online, Some(since.unwrap_or(now)));
    }

    fn leave_service(&mut self, phase: Phase, now: Instant) {
        if self
            .in_since
            .take()
            .is_some_and(|since| now.duration_since(since) >= RETURN_MIN)
        {
            self.out_since = now;
        }
        self.phase = phase;
    }

    /// For how long the disk has been out of service, if it is.
    pub(crate) fn out_for(&self, now: Instant) -> Option<Duration> {
        (self.phase != Phase::Online).then(|| now.duration_since(self.out_since))
    }

    /// Takes the disk out of service for an operator. The receiver is disconnected when the reactor has released the
    /// disk.
    pub(crate) fn take_out(&mut self, plane: &Plane) -> mpsc::Receiver<()> {
        let (sender, released) = mpsc::channel();
        (self.by_hand, self._in_use) = (true, Some(sender));
        self.leave_service(Phase::Leaving, Instant::now());
        plane.fail_disk(self.index);
        released
    }

    /// Handles the report of the disk's reactor that the disk has failed.
    pub(crate) fn device_failed(&mut self, plane: &Plane, reason: String) {
        tracing::error!(disk = self.name, "disk {} is out of service: {reason}", self.name);
        self.failed(reason, Instant::now());
        plane.disk_down(self.index);
    }

    /// Handles the report of the disk's reactor that the device has not answered for too long.
    pub(crate) fn device_hangs(&mut self, plane: &Plane) {
        if self.phase == Phase::Online {
            self.leave_service(Phase::Leaving, Instant::now());
            tracing::error!(
                disk = self.name,
                "disk {} does not answer and is taken out of service",
                self.name
            );
            plane.fail_disk(self.index);
        }
    }

    /// Records that the disk is out of service or could not be opened. It is retried unless it has failed too often.
    pub(crate) fn failed(&mut self, reason: String, now: Instant) {
        self.leave_service(Phase::Failed(reason), now);
        (self.up, self._in_use, self.older) = (None, None, None);
        self.failures += 1;
        let last = self.failed_at.replace(now);
        if last.is_some_and(|last| now.duration_since(last) > RETRY_RESET) {
            self.retries = 0;
        }
        let again = self.keeps_data() && self.retries < RETRIES_MAX && !self.absent;
        self.retry_at = again.then(|| now + RETRY_FIRST * (1 << self.retries));
        self.retries += 1;
    }

    /// Records that an older copy of the disk is in its place. Returns whether this copy was not known yet.
    pub(crate) fn mark_older(&mut self, uuid: DiskUuid, copy: OlderCopy, now: Instant) -> bool {
        let is_new = self.older != Some(copy);
        self.phase = Phase::Failed(OlderCopy::REASON.into());
        (self.up, self._in_use) = (None, None);
        // The attempt that has just ended began when the retry was due.
        let began = self.retry_at.filter(|_| self.older.is_some()).unwrap_or(now);
        let pause = now.saturating_duration_since(began) * OLDER_PAUSE_FACTOR;
        self.retry_at = Some(now + pause.clamp(OLDER_PAUSE_MIN, OLDER_PAUSE_MAX));
        (self.uuid, self.older, self.older_at) = (Some(uuid), Some(copy), Some(now));
        is_new
    }

    /// The older copy that is in the disk's place, as commands describe it.
    pub(crate) fn as_older(&self, state: &State) -> Option<OlderDisk> {
        let (uuid, copy) = (self.uuid?, self.older?);
        Some(OlderDisk {
            disk: uuid,
            boot: state.disks.get(&Disk(uuid))?.boot,
            found: copy.found,
            recorded: copy.recorded,
        })
    }

    /// Whether the disk is an older copy, and the next check for newer replicas in service is due.
    pub(crate) fn older_due(&self, now: Instant) -> bool {
        let is_waiting = !self.by_hand && self.older.is_some() && matches!(self.phase, Phase::Failed(_));
        is_waiting && self.older_at.is_none_or(|at| now >= at)
    }

    /// Whether the disk failed by itself and a retry is due.
    pub(crate) fn due(&self, now: Instant) -> bool {
        let is_waiting = !self.by_hand && matches!(self.phase, Phase::Failed(_));
        is_waiting && self.retry_at.is_some_and(|at| now >= at)
    }
}

/// Delays the answer to an operator who takes a disk out of service until the reactor has released the disk: then it can
/// be returned or replaced at once. A disk that hangs is out of service anyway, so the wait is limited.
pub(crate) fn wait_until_released(released: mpsc::Receiver<()>) -> serde_json::Value {
    released.recv_timeout(RELEASE_TIMEOUT).ok();
    serde_json::Value::Null
}

/// The path of a disk, if it is a file or device.
pub(crate) fn file_path(spec: &DiskSpec) -> Option<&PathBuf> {
    match &spec.backend {
        Backend::Path(path) => Some(path),
        _ => None,
    }
}

/// The form of a disk's path that is right for a node in any directory.
///
/// # Errors
/// If the working directory is not known.
pub(crate) fn absolute_path(path: &Path) -> std::io::Result<PathBuf> {
    match unibody_dataplane::disk::driver::device_name(path) {
        Some(_) => Ok(path.to_path_buf()),
        None => std::path::absolute(path),
    }
}

/// Whether two paths refer to the same file.
pub fn same_path(a: &Path, b: &Path) -> bool {
    let real = |path: &Path| std::fs::canonicalize(path).or_else(|_| std::path::absolute(path));
    a == b || matches!((real(a), real(b)), (Ok(a), Ok(b)) if a == b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_fails_too_often_is_not_retried() {
        let spec = "d.img".parse().unwrap();
        let (mut disk, mut now) = (NodeDisk::new(DiskIndex(0), spec), Instant::now());
        let mut fails = |after: Duration| {
            now += after;
            disk.failed("it was pulled".into(), now);
            let soon = disk.due(now + RETRY_FIRST);
            disk.by_hand = true;
            assert!(!disk.due(now + RETRY_RESET), "taken out by hand, or replaced");
            disk.by_hand = false;
            (soon, disk.due(now + RETRY_RESET))
        };
        let seldom = 2 * RETRY_RESET;
        for _ in 0..2 * RETRIES_MAX {
            assert_eq!(fails(seldom), (true, true));
        }
        for _ in 1..RETRIES_MAX {
            assert_eq!(fails(RETRY_FIRST), (false, true));
        }
        assert_eq!(fails(RETRY_FIRST), (false, false));
        assert_eq!(fails(seldom), (true, true));
    }

    #[test]
    fn a_short_return_does_not_end_the_time_out_of_service() {
        let (mut disk, start) = (
            NodeDisk::new(DiskIndex(0), "d.img".parse().unwrap()),
            Instant::now(),
        );
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut serves = |from, to| {
            disk.enter_service(at(from));
            assert_eq!(disk.out_for(at(to)), None);
            disk.failed("errors".into(), at(to));
            disk.out_for(at(to + 1)).unwrap().as_secs()
        };
        assert_eq!([serves(100, 110), serves(115, 120), serves(130, 190)], [1, 11, 1]);
    }

    #[test]
    fn an_older_copy_is_retried_rarely_if_opening_takes_long() {
        let (mut disk, mut now) = (
            NodeDisk::new(DiskIndex(0), "d.img".parse().unwrap()),
            Instant::now(),
        );
        let copy = OlderCopy {
            found: Position::default(),
            recorded: Position::default(),
        };
        for (minutes, pause) in [(9, 1), (0, 1), (1, 20), (9, 60)] {
            now += Duration::from_secs(60 * minutes);
            disk.mark_older(DiskUuid(7), copy, now);
            let next = now + Duration::from_secs(60 * pause);
            assert!(
                disk.due(next) && !disk.due(next - Duration::from_secs(1)),
                "{minutes}"
            );
            now = next;
        }
    }
}
