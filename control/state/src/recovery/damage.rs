//! What keeps a volume from being whole, beside lost disks. Since format 24.
//!
//! * An owner reports the places in which it has found a block without a valid copy. They stay recorded until an operator
//!   acknowledges them, or a backup is written over the volume.
//! * A clone has the damage of its bases too, until it is mended or acknowledged itself.
//! * The command that creates a volume for an import or a restore marks it as *unfinished*, and the job removes the mark. So a job that
//!   is killed leaves no volume that looks whole.

use std::sync::Arc;

use unibody_dataplane::mirror::Damage;

use crate::{
    Applied, BACKUP_PREFIX, Command, DefinitionDigest, FORMAT_WITH_DAMAGE, FORMAT_WITH_SAFE_DEFAULTS, Keep,
    Named, Refused, Retained, SalvageCommand, State, Volume,
};

/// Most places that are recorded for one volume.
pub const DAMAGED_MAX: usize = 64;

impl Command {
    /// Wraps the creation of a volume in [`Command::Unfinished`].
    pub fn unfinished_if(self, is_unfinished: bool) -> Self {
        match is_unfinished {
            true => Command::Unfinished(Box::new(self)),
            false => self,
        }
    }
}

impl Volume {
    /// Whether it has lost data, and nobody has acknowledged that.
    pub fn is_damaged(&self) -> bool {
        !self.salvage.lost.is_empty() || !self.salvage.damaged.is_empty()
    }

    pub(crate) fn forget_damage(&mut self) {
        let salvage = Arc::make_mut(&mut self.salvage);
        salvage.lost.clear();
        salvage.damaged.clear();
    }
}

impl State {
    /// A volume and its bases, nearest first, as far as their damage counts for the volume.
    pub fn with_unmended_bases<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Volume)> {
        let mended_over = self
            .volumes
            .get(name)
            .and_then(|volume| volume.salvage.mended_over);
        let is_mended = mended_over.is_some() && mended_over == self.damage_of_bases(name);
        self.with_bases(name).take(if is_mended { 1 } else { usize::MAX })
    }

    /// A digest of what the bases of a volume have lost, if they have.
    fn damage_of_bases(&self, name: &str) -> Option<DefinitionDigest> {
        let damaged = self
            .with_bases(name)
            .skip(1)
            .filter(|(_, base)| base.is_damaged());
        let all =
            Vec::from_iter(damaged.map(|(_, base)| (base.id, &base.salvage.lost, &base.salvage.damaged)));
        (!all.is_empty()).then(|| DefinitionDigest::of(&serde_json::json!(all).to_string()))
    }

    pub(crate) fn acknowledge_damage(&mut self, name: &str) -> Result<(), Refused> {
        let of_bases = (self.damage_of_bases(name)).filter(|_| self.format >= FORMAT_WITH_SAFE_DEFAULTS);
        let volume = self.volume_mut(name)?;
        volume.forget_damage();
        Arc::make_mut(&mut volume.salvage).mended_over = of_bases;
        Ok(())
    }

    /// The command that records what the owner of a volume has found, unless that is known or does not matter.
    pub fn record_of_damage(&self, name: &str, Damage { offset, snapshots }: Damage) -> Option<Command> {
        // A temporary clone stands for the snapshot that it reads, and is deleted soon.
        let past = &self.volumes.get(name)?.past;
        let read = past.until.and(past.base.as_ref()).map(|base| base.version);
        let (name, volume) = (self.with_bases(name)).find(|(_, volume)| volume.past.until.is_none())?;
        let (chunk, _) = volume.geometry().locate(offset);
        let is_known = |(_, volume): (_, &Volume)| {
            let salvage = &volume.salvage;
            salvage.withheld.contains_key(&chunk)
                || salvage.buried.contains(&chunk)
                || salvage.lost.contains(&chunk)
        };
        // After a restore has mended a volume, the snapshots that expire still have the damage. A standby only needs its recovery point.
        let point = self.recovery_snapshot(name);
        let is_lasting = |one: &Retained| {
            one.keep == Keep::Forever && point.is_none_or(|point| one.name.as_ref() == Some(point))
        };
        let is_backup = |one: &Retained| {
            one.name
                .as_ref()
                .is_some_and(|name| name.starts_with(BACKUP_PREFIX))
        };
        let mut retained = volume.past.retained.iter();
        let matters = match (read, snapshots) {
            (Some(read), _) => retained.any(|one| one.version == read && (is_lasting(one) || is_backup(one))),
            (None, Some((oldest, newest))) => retained.any(|one| {
                (oldest..=newest).contains(&one.version.version()) && (is_lasting(one) || one.clones > 0)
            }),
            (None, None) => true,
        };
        let damaged = &volume.salvage.damaged;
        let is_new =
            damaged.len() < DAMAGED_MAX && !damaged.contains(&offset) && !self.with_bases(name).any(is_known);
        let named = Named {
            name: name.into(),
            id: volume.id,
        };
        (self.format >= FORMAT_WITH_DAMAGE && matters && is_new)
            .then_some(Command::Salvage(named, SalvageCommand::Damaged(offset)))
    }

    pub(crate) fn record_damage(&mut self, name: &str, offset: u64) -> Result<(), Refused> {
        let damaged = &mut Arc::make_mut(&mut self.volume_mut(name)?.salvage).damaged;
        if damaged.len() < DAMAGED_MAX {
            damaged.insert(offset);
        }
        Ok(())
    }

    pub(crate) fn create_unfinished(&mut self, create: &Command) -> Result<Applied, Refused> {
        let Command::CreateVolume { name, .. } = create.unbound() else {
            return Err(Refused::Invalid("the command creates no volume".into()));
        };
        let applied = self.apply_uncounted(create)?;
        Arc::make_mut(&mut self.volume_mut(name)?.salvage).unfinished = true;
        Ok(applied)
    }

    /// Refuses a volume that an import or a restore has not finished.
    pub fn check_filled(&self, name: &str) -> Result<(), Refused> {
        match self
            .volumes
            .get(name)
            .is_some_and(|volume| volume.salvage.unfinished)
        {
            true => Err(Refused::Conflict(format!(
                "volume {name} is {}",
                why_unfinished(name)
            ))),
            false => Ok(()),
        }
    }
}

/// What to say of an unfinished volume.
pub fn why_unfinished(name: &str) -> String {
    format!(
        "unfinished: its import or restore is still running, or was killed. In that case run `unibody volume delete {name}`, and start again. If it had finished, and the control state was restored since, run `unibody volume salvage {name} --acknowledge`"
    )
}
