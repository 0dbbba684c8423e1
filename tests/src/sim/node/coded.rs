//! Coded volumes on one node: an operator who changes codes, the placement of columns, and the checks at the end.

use unibody_dataplane::code::is_column;
use unibody_dataplane::ids::Version;
use unibody_dataplane::mirror::OpKind;
use unibody_dataplane::replica::{Cover, Request};
use unibody_state::planner::{ObservedState, columns};
use unibody_state::{Command, Disk};

use super::{Profile, World, snapshots};
use crate::sim::common::coded;
use crate::sim::common::events::Timeline;
use crate::sim::common::profile::Damage;
use crate::sim::common::run::{Checked, note};

/// The profile of a seed, with a code. Every other one also has snapshots and clones.
pub(super) fn profile(seed: u64) -> Profile {
    let drawn = if seed / 16 % 2 == 1 && seed % 16 != 13 {
        snapshots::profile(seed)
    } else {
        Profile::draw(seed)
    };
    let (profile, scheme) = coded::profile(drawn);
    // A run lasts about ten seconds, and has time to code between its faults.
    let ops = profile.ops.min(160);
    Profile {
        disks: u64::from(scheme.width()) + seed / 32 % 2,
        ops,
        think: 20_000_000 * u64::from(profile.depth) / ops,
        pause: 0,
        snapshots: profile.snapshots * 8,
        kill: profile.kill * 3,
        power: profile.power * 3,
        disk_loss: profile.disk_loss * 4,
        disconnect: profile.disconnect * 2,
        ..profile
    }
}

/// One of the profiles with snapshots, and with many discards.
pub(super) fn profile_of_clone(seed: u64) -> Profile {
    let drawn = profile(seed / 16 * 32 + 16 + seed % 16);
    Profile {
        mix: (30, 10, 30),
        snapshots: drawn.snapshots.min(240),
        ..drawn
    }
}

impl World {
    /// Applies a command for a volume's code or columns. Its owner learns of it at one of the next ticks.
    pub(super) fn change_code(&mut self, command: &Command) -> Checked {
        note!(self, "{command:?}");
        self.control
            .apply(command)
            .map_err(|error| format!("{command:?}: {error}"))?;
        self.control.check()
    }

    /// Gives a new volume of the guest its code.
    pub(super) fn code_new_volume(&mut self) -> Checked {
        match coded::first(&self.profile, &mut self.random) {
            None => Ok(()),
            code => self.change_code(&coded::set(&self.control, &self.name, code)),
        }
    }

    /// Does what the operator and the planner do at a tick.
    pub(super) fn keep_columns(&mut self) -> Checked {
        if self.profile.code.is_none() {
            return Ok(());
        }
        let names: Vec<_> = self.control.volumes.keys().cloned().collect();
        let name = &names[self.random.below(names.len() as u64) as usize];
        if self.faulty && self.random.one_in(self.profile.recode / 75) {
            self.count("code changed");
            let code = coded::next(&self.profile, &mut self.random);
            self.change_code(&coded::set(&self.control, name, code))?;
        }
        let online = self
            .nodes
            .iter()
            .filter(|node| node.store.is_some())
            .map(|node| Disk(node.uuid));
        let mut observed = ObservedState {
            online: online.collect(),
            ..ObservedState::default()
        };
        if self.faulty && self.profile.ops > 0 && self.random.one_in(40) {
            // Its columns move to a spare disk, if there is one.
            observed.lost.insert(Disk(
                self.nodes[self.random.below(self.nodes.len() as u64) as usize].uuid,
            ));
        }
        for command in columns::plan(&self.control, &observed) {
            self.count("columns placed");
            self.change_code(&command)?;
        }
        if self.random.one_in(2) {
            self.for_owners(Self::reconfigure)
        } else {
            Ok(())
        }
    }

    /// Once in so many calls, has faults follow within the time of a few I/Os.
    pub(super) fn aim_fault(&mut self, one_in: u64) {
        if self.faulty && self.profile.ops > 0 && self.random.one_in(one_in) {
            let delay = self
                .random
                .below(3 * (self.profile.latency.0 + self.profile.latency.1 + self.profile.message.1));
            self.after(delay, super::event::Event::AimedFault);
        }
    }

    /// Counts the requests by which a clone frees its stripes.
    fn count_trim(&mut self, request: &Request) {
        let is_clone = self.mirror.iter().any(|mirror| mirror.config().history.has_base);
        match request {
            _ if !is_clone => {}
            Request::Zero {
                cover: Cover::Base, ..
            } if !self.is_zeroing() => self.count("discard hides a clone's stripe"),
            Request::Install { chunk, image, .. }
                if is_column(chunk.key.layer) && image.version == Version::ZERO =>
            {
                self.count("part of a clone's stripe removed")
            }
            _ => {}
        }
    }

    fn is_zeroing(&self) -> bool {
        (self.guest.ops.values()).any(|op| matches!(op.kind, OpKind::Zero { .. }))
    }

    /// Aims faults at changes of stripes. Checks that no stripe is written while a column of its group is being built: the comparison
    /// after the build would repair that column so soon that hardly any read notices.
    pub(super) fn watch_coding(&mut self, request: &Request) -> Checked {
        self.count_trim(request);
        match request {
            Request::Merge { .. } => {
                self.count("merge in place");
                self.aim_fault(100);
            }
            Request::Guard { .. } => self.aim_fault(20),
            Request::Install { chunk, image, .. } if self.profile.code.is_some() => {
                self.aim_fault(150);
                let newest = self.newest_stripes.entry(chunk.key.volume).or_default();
                if is_column(chunk.key.layer) && image.version > *newest {
                    *newest = image.version;
                    let columns = &self
                        .mirror
                        .as_ref()
                        .ok_or("a request has no owner")?
                        .config()
                        .code
                        .columns;
                    if columns
                        .group_of_column(chunk.key.chunk)
                        .is_none_or(|group| !columns.is_settled(group))
                    {
                        return Err(format!("{chunk:?} gets a new stripe while its group changes"));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether every group would keep k columns on other disks than this one.
    pub(super) fn has_enough_columns(&self, disk: Disk, can_be_read: impl Fn(Disk) -> bool) -> bool {
        (self.control.volumes.values()).all(|volume| {
            // A new group may be in use before the planner has replaced its columns. Without further faults it can lack one.
            let is_short = |group| {
                volume.columns.is_new(group)
                    && volume
                        .columns
                        .of_group(group)
                        .any(|(_, home)| !can_be_read(home.disk) && (self.faulty || home.disk != disk))
            };
            !volume.columns.groups().any(is_short)
                && volume
                    .groups_at_risk(|other| other == disk, &can_be_read, 0)
                    .next()
                    .is_none()
        })
    }

    /// Waits until all is coded, and checks the stripes. Then reads everything without m disks.
    pub(super) fn check_code(&mut self) -> Checked {
        let config = self.config();
        let Some(scheme) = config
            .code
            .scheme
            .filter(|_| self.profile.damage == Damage::None && !self.may_be_full())
        else {
            return Ok(());
        };
        self.check_stripes(self.profile.scrub_ms > 0)?;
        let volumes = self
            .control
            .volumes
            .values()
            .filter_map(|volume| volume.layout.code);
        for _ in 0..volumes
            .map(|other| other.parity())
            .min()
            .unwrap_or(scheme.parity())
        {
            let node = self.random.below(self.nodes.len() as u64) as usize;
            self.drop_store(node, false)?;
        }
        self.read_everything()?;
        self.count("read without m disks");
        (0..self.nodes.len()).try_for_each(|node| self.open_disk(node))?;
        self.await_rest()
    }

    /// Checks the stripes at rest. A late scrub may lift one while it is read. If that has left it in the mirror, the check is
    /// repeated once.
    fn check_stripes(&mut self, may_repeat: bool) -> Checked {
        self.await_rest()?;
        let before = self.coding_work();
        let checked = coded::check_stripes(&self.config(), &self.checker.touched(), |disk, request| {
            self.ask_disk(disk, request)
        });
        match checked {
            Err(why) if may_repeat && why.contains(coded::LEFT) && self.coding_work() != before => {
                self.check_stripes(false)
            }
            checked => checked,
        }
    }

    /// Compares the replicas on full disks. Coding may resume there at any time, and change an extent between the reads of two
    /// replicas, or use up the owner's generation. A comparison that fails for either reason is repeated once.
    pub(super) fn compare_while_full(&mut self, may_repeat: bool) -> Checked {
        self.await_rest()?;
        let progress = |world: &World| (world.coding_work(), world.config().generation);
        let before = progress(self);
        let may_be_race = |why: &str| why.contains(" differ") || why.contains("StaleGeneration");
        match self.compare() {
            Err(why) if may_repeat && may_be_race(&why) && progress(self) != before => {
                self.compare_while_full(false)
            }
            checked => checked,
        }
    }

    /// The counters of all owners.
    fn coding_work(&self) -> Vec<(&'static str, u64)> {
        let owners = self.mirror.iter().chain(self.snapshots.owners());
        owners
            .flat_map(|mirror| coded::counters(&mirror.status().coding))
            .collect()
    }

    /// Waits until the node has healed, and no owner has had anything to code for a second, or through a scrub.
    pub(super) fn await_rest(&mut self) -> Checked {
        let (until, mut since, mut last) = (self.now + 120_000_000, self.now, None);
        loop {
            self.pass(100_000)?;
            let owners = || self.mirror.iter().chain(self.snapshots.owners());
            let work = Some(self.coding_work());
            if std::mem::replace(&mut last, work) != last || !self.healed() {
                since = self.now;
            }
            if self.now - since > 1_000 * (1_000 + self.profile.scrub_ms)
                && (self.profile.scrub_ms > 0 || self.may_be_full() || owners().all(coded::is_at_rest))
            {
                return Ok(());
            }
            if self.now > until {
                return Err(format!("the coding does not end: {}", self.unhealed()));
            }
        }
    }
}
