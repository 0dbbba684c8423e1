//! Finds space for the data of an import or a restore before it is copied, and names its lack afterwards.
//!
//! Nothing is reserved. A job is refused only if its data cannot fit, whatever the placement.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use unibody_client::api::NewVolume;
use unibody_client::room::Room;
use unibody_client::status::VolumeStatus;
use unibody_client::text::size;
use unibody_client::{Serving, Target};
use unibody_state::{ANY_CLASS, FULL_PERCENT};

use crate::caller::Caller;

pub(crate) const REMEDY: &str = "add disks, or delete volumes or snapshots";
/// The space of deleted volumes returns gradually. It has all returned if none does in this time.
const FREEING: Duration = Duration::from_secs(2);

/// The bounds of the bytes that are not zeros.
#[derive(Clone, Copy, Default)]
pub(crate) struct Amount {
    pub(crate) least: u64,
    pub(crate) most: u64,
}

/// What is to be copied.
pub(crate) trait Data {
    /// An upper bound that costs nothing. Zero if nothing is known.
    fn most(&self) -> u64;

    /// Closer bounds, for which it may read everything.
    fn measure(&self, caller: &Caller) -> Result<Amount>;
}

impl Data for Amount {
    fn most(&self) -> u64 {
        self.most
    }

    fn measure(&self, _: &Caller) -> Result<Amount> {
        Ok(*self)
    }
}

fn look(target: &Target) -> Result<Room> {
    Ok(match target {
        Target::Cluster(client) => Room::of_cluster(client.status()?.disks),
        Target::Alone(_) => Room::new(target.disks_and_volumes()?.0),
    })
}

/// The room on the disks, as soon as it `is_enough` or has stopped growing.
pub(crate) fn settled_room(
    target: &Target,
    caller: &Caller,
    is_enough: impl Fn(&Room) -> bool,
) -> Result<Room> {
    let mut before = None;
    loop {
        let room = look(target)?;
        let free = room.bytes(ANY_CLASS, 1, 100);
        if is_enough(&room) || before.replace(free) >= Some(free) {
            return Ok(room);
        }
        std::thread::sleep(FREEING);
        caller.check()?;
    }
}

/// Creates volumes for data. It counts the data of those that it has created, so none may be filled before the last is created.
#[derive(Default)]
pub(crate) struct Space {
    /// The bytes of all copies, by class.
    promised: BTreeMap<String, Amount>,
}

impl Space {
    /// Like [`Target::create_volume`]. The volume gets another class than the default if that lacks room.
    pub(crate) fn create(
        &mut self,
        target: &Target,
        new: &NewVolume,
        serving: &Serving,
        data: Option<&dyn Data>,
        caller: &Caller,
    ) -> Result<Option<String>> {
        // Only the node knows which code, class and copies a volume gets.
        let warning = target.create_volume(new, serving)?;
        let Some(class) = data.and_then(|data| self.other_class(target, new, data, caller).transpose())
        else {
            return Ok(warning);
        };
        let (deleted, mut new) = (target.delete_when_unused(&new.name, false), new.clone());
        caller.warn_if(
            deleted
                .err()
                .map(|why| format!("volume {} is left over: {why:#}", new.name)),
        );
        new.layout.class = Some(class?);
        target.create_volume(&new, serving)
    }

    /// The class to which a new volume has to change. Fails if its data fits nowhere.
    fn other_class(
        &mut self,
        target: &Target,
        new: &NewVolume,
        data: &dyn Data,
        caller: &Caller,
    ) -> Result<Option<String>> {
        let name = &new.name;
        let Some(VolumeStatus { mirror, layout, .. }) = target.volume(name)? else {
            bail!("volume {name} was deleted meanwhile");
        };
        let (mut room, layout) = (look(target)?, layout.unwrap_or_default());
        let is_in_one =
            layout.misplaced == 0 && (layout.code.0.is_none() || layout.cold_class == layout.class);
        let own = layout.class.as_deref().filter(|_| is_in_one).unwrap_or(ANY_CLASS);
        // Of `width` parts in different failure domains, `of_data` hold data. An unavailable disk gets its part later.
        let (width, of_data) = layout
            .code
            .0
            .map_or((mirror, 1), |scheme| (scheme.width(), scheme.data()));
        let parts = |room: &Room, class: &str| width.min(room.domains(class)).max(1);
        if room.domains(own) == 0 {
            return Ok(None);
        }
        let left = |room: &Room, class: &str, percent, bound: fn(&Amount) -> u64| {
            let parts = parts(room, class);
            let promised = self
                .promised
                .iter()
                .filter(|(other, _)| class == ANY_CLASS || *other == class);
            let taken = promised.map(|(_, amount)| bound(amount)).sum::<u64>() / u64::from(parts);
            room.bytes(class, parts, percent)
                .saturating_sub(taken)
                .saturating_mul(of_data.into())
        };
        let surely = |room: &Room, class: &str, percent| left(room, class, percent, |amount| amount.most);
        let has_choice = new.layout.class.is_none() && own != ANY_CLASS;
        let percent = if has_choice { FULL_PERCENT } else { 100 };
        let mut amount = Amount {
            least: 0,
            most: data.most(),
        };
        if amount.most > surely(&room, own, percent) {
            amount = data.measure(caller)?;
            room = settled_room(target, caller, |room| amount.most <= surely(room, own, percent))?;
        }
        let mut classes = vec![own];
        classes.extend(
            room.classes()
                .into_iter()
                .filter(|class| room.domains(class) >= width)
                .chain([ANY_CLASS])
                .filter(|_| has_choice),
        );
        let fitting = |percent| {
            classes
                .iter()
                .copied()
                .find(|class| amount.most <= surely(&room, class, percent))
        };
        let found = fitting(FULL_PERCENT).or_else(|| fitting(100));
        let class = found.unwrap_or(classes[classes.len() - 1]);
        if found.is_none() {
            let free = left(&room, class, 100, |amount| amount.least);
            let lack = match class {
                ANY_CLASS => format!("the disks have room for {} of it", size(free)),
                _ => format!("the disks of class {class} have room for {} of it", size(free)),
            };
            if amount.least > free {
                bail!(
                    "there is not enough space: volume {name} gets at least {} of data, and {lack}: {REMEDY}",
                    size(amount.least)
                );
            }
            caller.warn(format!(
                "space may run out: volume {name} gets up to {} of data, and {lack}",
                size(amount.most)
            ));
        }
        let raw = |bytes: u64| bytes.saturating_mul(parts(&room, class).into()) / u64::from(of_data);
        let promised = self.promised.entry(class.into()).or_default();
        promised.least += raw(amount.least);
        promised.most += raw(amount.most);
        Ok((class != own).then(|| {
            caller.warn(format!(
                "the disks of class {own} have too little room for volume {name}, so it gets class {class}"
            ));
            class.into()
        }))
    }
}

/// Adds the cause to the error of a copy, if that was a lack of space. A client of a volume sees only an I/O error.
pub(crate) fn explain(target: &Target, name: &str, error: anyhow::Error) -> anyhow::Error {
    let volume = target.volume(name).ok().flatten().unwrap_or_default();
    match volume.counters.get("errors_no_space") {
        Some(1..) => error.context(format!("there is not enough space: a disk of volume {name}, or the file system beneath it, became full ({REMEDY})")),
        _ => error,
    }
}
