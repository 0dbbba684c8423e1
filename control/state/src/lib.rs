//! The control state: the nodes, disks, volumes and VMs, the placement of every chunk, and the rules for changing them.
//!
//! [`State::apply`] is the only way to change it. It is pure and deterministic: equal commands on equal states give
//! equal states and answers. So the state can be driven by Raft's log in a cluster, or by the file of a node without a
//! cluster. A refused command changes nothing.
//!
//! * `command` has the commands, `refused` the reasons for refusing them, `ids` the JSON form of identities.
//! * Each rule is listed in the module that enforces it. Most are in `storage`, `vms`, `recovery` and `access`; the others in `nodes`,
//!   `tasks`, `alerts`, `events`, `drill` and `shutdown`.
//! * `planner` chooses the disks of new replicas and the nodes of VMs, and plans how both move.
//! * `rows` and `shared` implement the tables, `counts` the sums over their rows, `changed` the lists of changed rows.
//!
//! Not used here: clocks, randomness, hash maps, I/O. The planner chooses disks, and the leader decides which nodes are
//! dead; both arrive as commands.

mod access;
mod alerts;
mod changed;
mod command;
mod counts;
mod drill;
mod events;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod formats;
mod ids;
mod nodes;
pub mod planner;
mod recovery;
mod refused;
mod rows;
mod shared;
mod shutdown;
mod storage;
mod tasks;
#[cfg(test)]
mod tests;
mod vms;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

pub use access::keys::{KeyCommand, Keys, NodeKey, SECRETS_KEPT};
pub use access::users::{
    Access, AccessCommand, Certified, NamedToken, OperatorRights, Proof, Role, Secret, User, UserChange,
    WebCertificates, token_user,
};
pub use alerts::{
    ALERT_DELAYS, AlertCommand, Alerts, Channel, Mail, MailTls, Receiver, Told, Webhook, WebhookFormat,
};
pub use changed::Changed;
pub use command::{BATCH_MAX, COMMAND_MAX, Command};
pub use counts::{Load, Placed, VmCounts, VolumeCounts};
pub use drill::{DRILL_VOLUMES_MAX, Drill, DrillCommand, DrillStep, Isolation};
pub use events::{EVENT_BYTES_MAX, EVENTS_KEPT, Event, EventKind};
pub use formats::*;
pub use ids::{DefinitionDigest, Disk, NodeId, hex_u128};
pub use nodes::{ADDRESSES_MAX, NODES_MAX, Node, check_domain};
pub use recovery::backups::{
    ANCESTRY_ID_DIGITS, Ancestry, BACKUP_ERROR_BYTES_MAX, BACKUP_PREFIX, BRANCHES_MAX, BackupCommand,
    BackupJob, BackupRepository, BackupRule, BackupRun, BackupSchedule, Backups, Findings, Place, Retention,
    Timing, Track, Tracking, is_of_backup,
};
pub use recovery::damage::{DAMAGED_MAX, why_unfinished};
pub use recovery::delta::Delta;
pub use recovery::older::{AbsentDisk, OlderDisk};
pub use recovery::rescue::{FoundDisk, Rescue, RescuedVolume, VolumeCondition};
pub use recovery::restored::{DiskContents, Found, Held, Mismatch, Report, RestoredCommand, standing};
pub use recovery::revisions::{Kinship, Recovery, RecoveryCommand, Revision};
pub use recovery::salvage::{Age, Salvage, SalvageCommand};
pub use recovery::standby::{
    RecoveryPoint, STANDBY_PREFIX, STANDBY_ROUND, STANDBY_TASK, Standby, StandbyCommand, StandbySettings,
};
pub use refused::{Applied, Refused};
#[cfg(any(test, feature = "fixtures"))]
pub use rows::ROWS_VISITED;
pub use rows::{Row, Rows};
use serde::{Deserialize, Serialize};
pub use shutdown::{SHUTDOWN_SECONDS, Shutdown, ShutdownCommand, ShutdownOrder, ShutdownPhase, incarnation};
pub use storage::disks::{CRITICAL_PERCENT, DISKS_MAX, DiskRecord, FULL_PERCENT, parts};
pub use storage::layout::{ANY_CLASS, COLD_AFTER, DEFAULT_CLASS, Layout, LayoutCommand};
pub use storage::old_copies::OldCopy;
pub use storage::past::{Keep, Origin, Past, Period, Point, Retained, Schedule};
pub use storage::placement::Chunks;
pub use storage::rename::RenameVolume;
pub use storage::settings::StorageSettings;
pub use storage::snapshots::{
    BASES_MAX, BEFORE_RESTORE, IMAGE_SNAPSHOT, Named, Part, Purpose, SCHEDULED_MAX, SNAPSHOTS_MAX,
    SnapshotCommand,
};
pub use storage::verification::{Finding, Verification, VerifyCommand};
pub use storage::volume::{Replica, ReplicaState, Volume};
pub use storage::volumes::{BANDWIDTH_MIN, IOPS_MIN, MIRROR_MAX, VOLUME_BYTES_MAX, VOLUMES_MAX, shell_word};
pub use tasks::{
    Attempt, RESULT_BYTES_MAX, SCHEDULED_BACKUP, Task, TaskCommand, TaskOrder, TaskOutcome, TaskState,
    TaskStep, Tasks, scratch_volume,
};
pub use unibody_dataplane::code::Scheme;
pub use unibody_dataplane::gate::Limit;
use unibody_dataplane::ids::VolumeId;
use unibody_dataplane::stamp::Stamp;
pub use vms::addresses::{Mac, Subnet};
pub use vms::filter::{Allow, FILTER_ADDRESSES_MAX, FILTER_RULES_MAX, Filter, Prefix, Service};
pub use vms::ha::{Fence, HA_NODES_MIN, VM_TIMEOUT, VM_TIMEOUTS};
pub use vms::identity::{VmCommand, VmLabels};
pub use vms::limit::{CPU_PERCENT, NETWORK_RATES, VmLimit};
pub use vms::migration::{
    BANDWIDTHS, Balancing, MigrationCommand, MoveCause, MoveOrder, MoveOutcome, NO_RETURN_S, Obstacle,
    PAUSE_LIMITS_MS, PAUSE_MAX_MS, Verdict, VmMove,
};
pub use vms::networks::{
    DEFAULT_NETWORK, MTUS, NAT_MTU, NETWORKS_MAX, Network, NetworkKind, NetworkRights, TUNNEL_PORT, VLANS,
};
pub use vms::nics::{Link, NICS_MAX, Nic, NicSpec, PUBLISH_MAX, Publish, VmOptions, legacy_nics};
pub use vms::rules::VmRules;
pub use vms::spec::{DefineVm, Replaces, VmSpec};
pub use vms::static_ips::Former;
pub use vms::vm::{DEFINITION_MAX, VM_VOLUMES_MAX, VMS_MAX, Vm};

/// The whole control state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The format whose rules and JSON keys the state follows, from [`FORMAT_OLDEST`] to [`FORMAT`].
    pub format: u32,
    next_volume: u32,
    next_layer: u32,
    /// The ranges of numbers below `next_volume` that only a later version of this state has assigned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    skipped: Vec<(u32, u32)>,
    /// The last volumes that were deleted because their task had not finished them, by number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    discarded: BTreeMap<u32, Stamp>,
    /// The nodes of the cluster. Empty for a node by itself.
    pub nodes: Rows<Node>,
    /// Disks by identity.
    pub disks: Rows<DiskRecord>,
    /// Volumes by name. Copies of the state share the volumes that are unchanged.
    pub volumes: Rows<Arc<Volume>>,
    /// VMs by name.
    pub vms: Rows<Arc<Vm>>,
    /// Networks by name.
    #[serde(default, skip_serializing_if = "Rows::is_empty")]
    pub networks: Rows<Network>,
    /// The latest events by number.
    #[serde(default, skip_serializing_if = "Rows::is_empty")]
    pub events: Rows<Event>,
    /// The last drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,
    /// The repositories and schedules of backups. It has secrets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backups: Arc<Backups>,
    /// The VM timeout in seconds, if an operator has set one.
    #[serde(default, skip_serializing_if = "is_default")]
    vm_timeout: Option<u32>,
    /// Grows whenever [`State::tap_timeout`] changes for any VM.
    #[serde(default, skip_serializing_if = "is_default")]
    timeouts_version: u64,
    /// What the balancer does about load.
    #[serde(default, skip_serializing_if = "is_default")]
    pub balancing: Balancing,
    /// The scheme of new volumes that ask for no other.
    #[serde(default, skip_serializing_if = "is_default")]
    pub default_code: Option<Scheme>,
    /// The settings for volumes and snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage: StorageSettings,
    /// Users, named tokens and certificates. It has secrets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: Arc<Access>,
    /// The receivers of alerts. It has secrets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub alerts: Arc<Alerts>,
    /// The open tasks, and the latest that have ended.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tasks: Arc<Tasks>,
    /// The keys of nodes and disks. It has secrets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keys: Arc<Keys>,
    /// The shutdown of the whole cluster, until it resumes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shutdown: Option<Arc<Shutdown>>,
    /// The key of the ledgers, and this state's place in its history.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recovery: Recovery,
    /// The VMs of other sites whose backups this cluster follows.
    #[serde(default, skip_serializing_if = "is_default")]
    pub standbys: Arc<BTreeMap<String, Arc<Standby>>>,
}

impl Default for State {
    fn default() -> Self {
        State {
            format: FORMAT_OLDEST,
            next_volume: 1,
            next_layer: 1,
            skipped: Vec::new(),
            discarded: BTreeMap::new(),
            nodes: Rows::default(),
            disks: Rows::default(),
            volumes: Rows::default(),
            vms: Rows::default(),
            networks: Rows::default(),
            events: Rows::default(),
            drill: None,
            backups: Arc::default(),
            vm_timeout: None,
            timeouts_version: 0,
            balancing: Balancing::default(),
            default_code: None,
            storage: StorageSettings::default(),
            access: Arc::default(),
            alerts: Arc::default(),
            tasks: Arc::default(),
            keys: Arc::default(),
            shutdown: None,
            recovery: Recovery::default(),
            standbys: Arc::default(),
        }
    }
}

/// Longest name of a volume, node or VM, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Whether this is a valid name for a volume, node or VM.
pub fn is_name(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    name.len() <= NAME_BYTES_MAX
        && name.chars().all(fits)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
}

/// Refuses to add another item if there are `max` already. `what` names the items in the message.
fn check_limit(count: usize, max: usize, what: &'static str) -> Result<(), Refused> {
    let refused = || Refused::TooMany {
        what: Cow::Borrowed(what),
        max: max as u64,
    };
    (count < max).then_some(()).ok_or_else(refused)
}

/// Refuses a number outside of a range. `what` names it in the message.
fn check_range<T: PartialOrd + std::fmt::Display>(
    what: &str,
    value: T,
    range: std::ops::RangeInclusive<T>,
) -> Result<(), Refused> {
    let (least, most) = (range.start(), range.end());
    let refused = || Refused::Invalid(format!("{what} cannot be {value}: use {least} to {most}"));
    range.contains(&value).then_some(()).ok_or_else(refused)
}

/// Keys with default values are not written, so that a state of an older format has no newer keys.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl State {
    /// Applies a command.
    ///
    /// # Errors
    /// If a rule forbids it. Then the state has not changed.
    pub fn apply(&mut self, command: &Command) -> Result<Applied, Refused> {
        let timeout = self.ha_timeout();
        let tasks = Arc::clone(&self.tasks);
        let mut applied = self.apply_uncounted(command);
        if let Ok(applied) = &mut applied
            && self.format >= FORMAT_WITH_STAMPS
            && !matches!(command, Command::Batch(_))
        {
            self.renew_stamps(&tasks);
            if self.judge_held() {
                self.renew_stamps(&Arc::clone(&self.tasks));
            }
            self.stamp_answer(command.volume().unwrap_or_default(), applied);
        }
        // The commands of a batch have each done this already.
        if self.ha_timeout() != timeout && !matches!(command, Command::Batch(_)) {
            self.timeout_changed();
        }
        // A standalone node does not log `UseFormat`, and its log must replay to the same count.
        if applied.is_ok()
            && !matches!(
                command,
                Command::Batch(_) | Command::Of { .. } | Command::UseFormat { .. }
            )
        {
            self.recovery.count_change();
        }
        self.update_counts();
        applied
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    fn apply_uncounted(&mut self, command: &Command) -> Result<Applied, Refused> {
        let planned_for = |name, generation, config| storage::replica_moves::PlannedFor {
            name,
            generation,
            config,
        };
        if command.format() > self.format && !matches!(command, Command::UseFormat { .. }) {
            return Err(Refused::too_new());
        }
        self.check_tables(command)?;
        match command {
            Command::UseFormat { format } => self.use_format(*format),
            Command::AddNode { .. } => self.add_node(command),
            Command::NodeUp {
                node,
                addresses,
                memory,
                incarnation,
            } => self.node_up(*node, addresses, *memory, *incarnation),
            Command::SetWebAddresses(node, web) => self.set_web_addresses(*node, web),
            Command::DescribeNode { node, name, domain } => self.describe_node(*node, name, domain),
            Command::RemoveNode { node } => self.remove_node(*node),
            Command::Drain { node, on } => self.drain(*node, *on),
            Command::AddDisk {
                disk,
                node,
                domain,
                bytes,
            } => self.add_disk(*disk, *node, domain, *bytes),
            Command::DiskUp { disk, boot, position } => self.disk_up(*disk, *boot, *position),
            Command::DiskTable { disk, replicas_max } => {
                self.disk_mut(*disk)?.table = Some(*replicas_max);
                Ok(Applied::Done)
            }
            Command::DiskOlder(older) => self.disk_older(older),
            Command::AcceptOlder { disks, absent, salt } => self.accept_older(disks, absent, *salt),
            Command::DiskOut { disk, lost } => {
                self.start_removal(*disk, false)?;
                self.mark_disk_stale(Disk(*disk), *lost);
                Ok(Applied::Done)
            }
            Command::DiskLeave { disk } => self.start_removal(*disk, false),
            Command::DiskStay { disk } => self.cancel_removal(*disk),
            Command::DrainDisk { disk } => self.drain_disk(*disk),
            Command::DiskSlow { disk } => self.start_removal(*disk, true),
            Command::NewPowerCycle { disk, salt } => {
                self.disk_mut(*disk)?.distrust = *salt;
                Ok(Applied::Done)
            }
            Command::ForgetDisk { disk } => self.forget_disk(*disk),
            Command::CreateVolume { .. } => self.create_volume(command),
            Command::Unfinished(create) => self.create_unfinished(create),
            Command::ResizeVolume { name, size, chunks } => self.resize_volume(name, *size, chunks),
            Command::DeleteVolume { name } => self.delete_volume(name, false),
            Command::RenameVolume(rename) => self.rename_volume(rename),
            Command::Renew { name, instance } => {
                self.volume_mut(name)?.instance = *instance;
                Ok(Applied::Done)
            }
            Command::Attach {
                name,
                node,
                generation,
            } => self.attach(name, *node, *generation),
            Command::Raise {
                name,
                generation,
                found,
            } => self.raise(name, *generation, found),
            Command::Restored(command) => self.apply_restored(command),
            Command::SkipVolumes { next } => self.skip_volumes(*next),
            Command::Release {
                name,
                node,
                generation,
            } => self.detach(name, Some(*node), *generation),
            Command::Revoke { name, generation } => self.detach(name, None, *generation),
            Command::Handover { name, generation, to } => self.hand_over(name, *generation, *to),
            Command::Propose { name, proposal } => self.propose(name, proposal).map(Applied::Outcome),
            Command::Move {
                name,
                generation,
                config,
                from,
                to,
            } => self.move_replicas(planned_for(name, *generation, *config), *from, to),
            Command::AddReplicas {
                name,
                generation,
                config,
                from,
                to,
            } => self.add_replicas(planned_for(name, *generation, *config), *from, to),
            Command::RemoveReplicas {
                name,
                generation,
                config,
                disk,
                chunks,
            } => self.remove_replicas(planned_for(name, *generation, *config), *disk, chunks),
            Command::MarkReplicasStale {
                name,
                generation,
                config,
                disk,
                chunks,
            } => self.mark_stale(planned_for(name, *generation, *config), *disk, chunks),
            Command::Of { volume, command } => {
                let name = command.volume().unwrap_or_default();
                match self.volume(name)?.id == *volume {
                    true => self.apply(command),
                    false => Err(Refused::overtaken(name)),
                }
            }
            Command::CreateVm { name, vm, epoch } => self.create_vm(name, vm, *epoch),
            Command::UpdateVm { name, vm } => self.update_vm(name, vm),
            Command::DescribeVm {
                name,
                of,
                definition,
                memory,
                volumes,
            } => self.describe_vm(name, *of, definition, *memory, volumes),
            Command::RunVm { name, run, seconds } => self.run_vm(name, *run, *seconds),
            Command::DeleteVm { name } => self.delete_vm(name),
            Command::PlaceVm { name, node, epoch } => self.place_vm(name, *node, *epoch),
            Command::LeaveVm { name, epoch } => self.leave_vm(name, *epoch),
            Command::DefineVm(define) => self.define_vm(define),
            Command::TakeVm {
                name,
                epoch,
                waited,
                to,
            } => self.take_vm(name, *epoch, *waited, *to),
            Command::AbandonVm { name, epoch } => self.abandon_vm(name, *epoch),
            Command::StrandVm { name, epoch } => self.strand_vm(name, *epoch),
            Command::ConfirmTimeouts { node, version } => self.lower_fences(*node, *version),
            Command::SetVmTimeout { seconds } => self.set_vm_timeout(*seconds),
            Command::SetStorage(settings) => self.set_storage(*settings),
            Command::SetMemory { node, memory } => self.set_memory(*node, *memory),
            Command::Maintenance { node, on } => self.set_maintenance(*node, *on),
            Command::CreateNetwork { name, kind, random } => self.create_network(name, kind, *random),
            Command::EditNetwork { name, subnet, mtu } => self.edit_network(name, *subnet, *mtu),
            Command::SetInterfaces { name, interfaces } => self.set_interfaces(name, interfaces),
            Command::DeleteNetwork { name } => {
                self.delete_network(name).inspect(|_| self.close_network(name))
            }
            Command::RecordEvents(events) => self.record_events(events),
            Command::Drill(command) => self.apply_drill(command),
            Command::Snapshots(command) => self.apply_snapshots(command),
            Command::Backups(command) => self.apply_backups(command),
            Command::Verify(volume, command) => self.apply_verify(volume, command),
            Command::Salvage(volume, command) => self.apply_salvage(volume, command),
            Command::SetMirror { name, mirror, chunks } => self.set_mirror(name, *mirror, chunks),
            Command::Migration(command) => self.apply_migration(command),
            Command::Layout(command) => self.apply_layout(command),
            Command::Access(command) => self.apply_access(command),
            Command::Alerts(command) => self.apply_alerts(command),
            Command::Task(command) => self.apply_task(command),
            Command::Keys(command) => self.apply_keys(command),
            Command::SetLimit { name, limit } => self.set_limit(name, *limit),
            Command::SetStrict { name, on } => self.set_strict(name, *on),
            Command::Vm(name, command) => self.apply_vm(name, command),
            Command::LimitVm { name, limit } => self.limit_vm(name, *limit),
            Command::Shutdown(command) => self.apply_shutdown(command),
            Command::Recovery(command) => self.apply_recovery(command),
            Command::Standby(name, command) => self.apply_standby(name, command),
            Command::Batch(commands) => self.batch(commands),
        }
    }

    /// Switches to the rules of a newer format. Keys that the older format lacks have their default values.
    fn use_format(&mut self, format: u32) -> Result<Applied, Refused> {
        if format > FORMAT {
            return Err(Refused::too_new());
        }
        // A command that arrives late must not lower the format.
        if format > self.format {
            let before = std::mem::replace(&mut self.format, format);
            if before < FORMAT_WITH_NETWORKS && format >= FORMAT_WITH_NETWORKS {
                self.create_default_network();
                self.record_legacy_nics();
            }
            if before < FORMAT_WITH_VERIFICATION && format >= FORMAT_WITH_VERIFICATION {
                self.verify_all();
            }
            if before < FORMAT_WITH_GUESTS && format >= FORMAT_WITH_GUESTS {
                self.keep_lineages();
            }

            // A cluster that was just founded balances by itself. An upgraded one waits to be told.
            let is_new = before == FORMAT_OLDEST
                && self.nodes.len() == 1
                && self.volumes.is_empty()
                && self.vms.is_empty();
            if before < FORMAT_WITH_KEYS && format >= FORMAT_WITH_KEYS && !is_new && !self.nodes.is_empty() {
                Arc::make_mut(&mut self.keys).was_plain = true;
            }
            // An upgraded cluster was sized for two copies.
            if before < FORMAT_WITH_SAFE_DEFAULTS
                && format >= FORMAT_WITH_SAFE_DEFAULTS
                && !is_new
                && !self.nodes.is_empty()
            {
                self.storage.copies = Some(2);
            }
            if is_new && format >= FORMAT_WITH_MIGRATION {
                self.balancing = Balancing::On;
            }
            // Touching a volume gives it its first stamp.
            let is_other =
                |volume: &Arc<Volume>| !volume.chunks.matches_format(format) || format >= FORMAT_WITH_STAMPS;
            self.volumes.change_each(is_other, |volume| {
                Arc::make_mut(volume).chunks.use_format(format);
            });
        }
        Ok(Applied::Done)
    }

    /// Binds a command to the volume that has the command's volume name in this state, so that it is refused if another
    /// volume gets that name. See [`Command::Of`].
    pub fn bind(&self, command: Command) -> Command {
        if let Command::Batch(commands) = command {
            return Command::Batch(commands.into_iter().map(|command| self.bind(command)).collect());
        }
        match command.volume().and_then(|name| self.volumes.get(name)) {
            Some(volume) => command.of(VolumeId(volume.id)),
            None => command,
        }
    }

    fn batch(&mut self, commands: &[Command]) -> Result<Applied, Refused> {
        let nested = |command: &Command| matches!(command, Command::Batch(_));
        if commands.len() > BATCH_MAX || commands.iter().any(nested) {
            return Err(Refused::TooMany {
                what: Cow::Borrowed("commands in a batch, and no batch in a batch"),
                max: BATCH_MAX as u64,
            });
        }
        let answers = commands.iter().map(|command| self.apply(command)).collect();
        Ok(Applied::Batch(answers))
    }

    /// Checks the invariants of every state.
    ///
    /// # Errors
    /// If [`State::apply`] could not have made this state, as with a damaged file. The message names the first
    /// invariant that is broken.
    pub fn check(&self) -> Result<(), String> {
        if !(FORMAT_OLDEST..=FORMAT).contains(&self.format) {
            return Err(format!(
                "format {} is not {FORMAT_OLDEST} to {FORMAT}",
                self.format
            ));
        }
        self.check_nodes()?;
        self.check_volumes()?;
        self.check_pasts()?;
        self.check_backups()?;
        self.check_vms()?;
        self.check_migrations()?;
        self.check_networks()?;
        self.check_nics()?;
        self.check_fences()
    }
}
