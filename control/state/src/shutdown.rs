//! The orderly shutdown of a whole cluster. Since format 22.
//!
//! * No VM is started, placed or migrated, and no task begins. VMs keep their wish to run.
//! * From [`ShutdownPhase::Volumes`] on no volume gets an owner. So no write can miss a disk, in whichever order machines go and return.
//! * The phase only advances. A repeated order never lengthens the time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::Random;
use crate::{Applied, Disk, NodeId, Refused, State, check_range, hex_u128};

/// The times that a shutdown can be given.
pub const SHUTDOWN_SECONDS: RangeInclusive<u32> = 10..=86_400;
/// Guests are killed so long before the deadline, or with a quarter of the time left if that is less.
const RESERVE: Duration = Duration::from_secs(45);

/// The incarnation of a node's process. Its upper half tells a new boot of the machine from a restart of the process.
pub fn incarnation(boot: u64, random: u64) -> u128 {
    u128::from(boot) << 64 | u128::from(random)
}

/// How to shut a cluster down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShutdownOrder {
    /// The time until power may be cut.
    #[schema(minimum = 10, maximum = 86_400)]
    pub seconds: u32,
    /// The servers power off at the end.
    #[serde(default)]
    pub power_off: bool,
    /// The cluster does not resume when its servers have restarted.
    #[serde(default)]
    pub stay: bool,
}

/// How far a shutdown has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ShutdownPhase {
    /// The guests shut down.
    Guests,
    /// The volumes are flushed and detached.
    Volumes,
    /// Power may be cut.
    Off,
}

/// A shutdown that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shutdown {
    /// A random number. Each node measures the time from when it first sees it.
    #[serde(with = "hex_u128")]
    pub id: u128,
    /// What was asked for.
    pub order: ShutdownOrder,
    /// How far it has come.
    pub phase: ShutdownPhase,
    /// The servers that were down at the beginning, and so are not expected back. The first `Advance` sets it.
    pub absent: Option<BTreeSet<NodeId>>,
    /// All servers, each with its [`incarnation`] at the beginning.
    processes: BTreeMap<NodeId, Random>,
    /// The disks that are expected back, each with its boot at the beginning.
    boots: BTreeMap<Disk, Random>,
    /// Where the VMs ran.
    homes: BTreeMap<String, NodeId>,
}

/// A step of a shutdown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum ShutdownCommand {
    /// Begins one with this id, or tightens the present one.
    Begin(#[serde(with = "hex_u128")] u128, ShutdownOrder),
    /// Begins a later phase.
    Advance {
        /// See [`Shutdown::id`].
        #[serde(with = "hex_u128")]
        id: u128,
        /// The phase.
        phase: ShutdownPhase,
        /// Nodes that are down.
        down: BTreeSet<NodeId>,
        /// The same for disks of other nodes.
        failed: BTreeSet<Disk>,
    },
    /// Resumes. VMs that ran on one of these nodes return there.
    End(#[serde(with = "hex_u128")] u128, BTreeSet<NodeId>),
}

impl ShutdownOrder {
    fn before_deadline(&self, thirds: u32) -> Duration {
        let all = Duration::from_secs(self.seconds.into());
        all - RESERVE.min(all / 4) * thirds / 3
    }

    /// After this time guests are killed.
    pub fn for_guests(&self) -> Duration {
        self.before_deadline(3)
    }

    /// After this time a phase ends, even if it is not finished.
    pub fn end_of(&self, phase: ShutdownPhase) -> Duration {
        self.before_deadline(2 - phase as u32)
    }
}

impl Shutdown {
    /// Whether a process is on a server that has not booted since the beginning.
    pub fn includes(&self, node: NodeId, process: u128) -> bool {
        self.processes
            .get(&node)
            .is_some_and(|old| old.0 >> 64 == process >> 64)
    }

    /// The servers that are expected back, and whether each has restarted.
    pub fn servers(&self, state: &State) -> BTreeMap<NodeId, bool> {
        let known = self
            .processes
            .keys()
            .filter(|node| !self.absent.iter().any(|absent| absent.contains(node)));
        known
            .filter_map(|node| Some((*node, !self.includes(*node, state.nodes.get(node)?.incarnation))))
            .collect()
    }

    /// The disks that are expected back, and whether each was opened again.
    pub fn disks(&self, state: &State) -> BTreeMap<Disk, bool> {
        let known = self.boots.iter();
        known
            .filter_map(|(disk, old)| Some((*disk, state.disks.get(disk)?.boot != old.0)))
            .collect()
    }

    /// Whether any server has restarted since the beginning.
    pub fn is_returning(&self, state: &State) -> bool {
        self.servers(state).into_values().any(|is_back| is_back)
    }
}

impl State {
    /// Refuses new work during a shutdown.
    pub fn check_not_shut_down(&self) -> Result<(), Refused> {
        match self.shutdown {
            None => Ok(()),
            Some(_) => Err(Refused::Conflict(
                "the cluster is shut down: run `unibody cluster resume` first".into(),
            )),
        }
    }

    /// Whether volumes may have owners.
    pub fn serves_volumes(&self) -> bool {
        self.shutdown
            .as_ref()
            .is_none_or(|shutdown| shutdown.phase == ShutdownPhase::Guests)
    }

    /// Refuses if they may not.
    pub fn check_serves_volumes(&self) -> Result<(), Refused> {
        if self.serves_volumes() {
            Ok(())
        } else {
            self.check_not_shut_down()
        }
    }

    fn shutdown_with(&self, id: u128) -> Result<Shutdown, Refused> {
        let present = self.shutdown.as_deref().filter(|shutdown| shutdown.id == id);
        present.cloned().ok_or_else(|| Refused::overtaken("the shutdown"))
    }

    pub(super) fn apply_shutdown(&mut self, command: &ShutdownCommand) -> Result<Applied, Refused> {
        match command {
            ShutdownCommand::Begin(id, order) => self.begin_shutdown(*id, *order)?,
            ShutdownCommand::Advance {
                id,
                phase,
                down,
                failed,
            } => {
                let mut shutdown = self.shutdown_with(*id)?;
                shutdown.phase = shutdown.phase.max(*phase);
                // After a power cut in an earlier phase, absent machines may just be slow to boot.
                if shutdown.absent.is_none() && !shutdown.is_returning(self) {
                    let is_up = |disk: &Disk| {
                        self.disks
                            .get(disk)
                            .is_some_and(|record| !down.contains(&record.node))
                    };
                    shutdown.absent = Some(down.clone());
                    shutdown
                        .boots
                        .retain(|disk, _| is_up(disk) && !failed.contains(disk));
                }
                shutdown.absent.get_or_insert_default();
                self.shutdown = Some(shutdown.into());
            }
            ShutdownCommand::End(id, up) => {
                let homes = self.shutdown_with(*id)?.homes;
                self.shutdown = None;
                for (name, node) in homes.into_iter().filter(|(_, node)| up.contains(node)) {
                    if let Some(vm) = self.vms.get(&name).filter(|vm| vm.spec.run && vm.node.is_none()) {
                        // If the VM no longer fits on its former node, the leader finds another node.
                        self.place_vm(&name, Some(node), vm.epoch).ok();
                        self.vms.update_counts();
                    }
                }
            }
        }
        Ok(Applied::Done)
    }

    fn begin_shutdown(&mut self, id: u128, order: ShutdownOrder) -> Result<(), Refused> {
        check_range(
            "the time for a shutdown in seconds",
            order.seconds,
            SHUTDOWN_SECONDS,
        )?;
        let old = self.shutdown.as_deref().cloned();
        let new = match old {
            Some(old) if !old.is_returning(self) => Shutdown {
                order: ShutdownOrder {
                    seconds: order.seconds.min(old.order.seconds),
                    power_off: order.power_off || old.order.power_off,
                    stay: order.stay || old.order.stay,
                },
                ..old
            },
            _ => {
                let placed = self
                    .vms
                    .iter()
                    .filter_map(|(name, vm)| Some((name.clone(), vm.node?)));
                Shutdown {
                    id,
                    order: ShutdownOrder {
                        stay: order.stay || old.as_ref().is_some_and(|old| old.order.stay),
                        ..order
                    },
                    phase: old.as_ref().map_or(ShutdownPhase::Guests, |old| old.phase),
                    absent: None,
                    processes: self
                        .servers()
                        .map(|(id, node)| (*id, Random(node.incarnation)))
                        .collect(),
                    boots: self
                        .disks
                        .iter()
                        .map(|(disk, record)| (*disk, Random(record.boot)))
                        .collect(),
                    homes: old.into_iter().flat_map(|old| old.homes).chain(placed).collect(),
                }
            }
        };
        self.shutdown = Some(new.into());
        self.vms.change_each(
            |vm| vm.moving().is_some(),
            |vm| Arc::make_mut(vm).keep("the cluster is shutting down"),
        );
        self.interrupt_tasks();
        Ok(())
    }

    /// Records a finished shutdown, which ends when these servers and disks are in service.
    pub(super) fn await_only(&mut self, id: u128, nodes: BTreeSet<NodeId>, disks: BTreeSet<Disk>) {
        let placed = self
            .vms
            .iter()
            .filter_map(|(name, vm)| Some((name.clone(), vm.node?)));
        self.shutdown = Some(Arc::new(Shutdown {
            id,
            order: ShutdownOrder {
                seconds: *SHUTDOWN_SECONDS.start(),
                power_off: false,
                stay: false,
            },
            phase: ShutdownPhase::Off,
            absent: Some(BTreeSet::new()),
            processes: nodes
                .into_iter()
                .map(|node| (node, Random(self.nodes[&node].incarnation)))
                .collect(),
            boots: disks
                .into_iter()
                .map(|disk| (disk, Random(self.disks[&disk].boot)))
                .collect(),
            homes: self
                .shutdown
                .iter()
                .flat_map(|old| old.homes.clone())
                .chain(placed)
                .collect(),
        }));
    }
}
