//! `unibody backup schedule`: sets, ends and lists schedules.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use clap::{ArgGroup, Args};
use serde_json::json;
use unibody_client::Target;
use unibody_client::backups::BackupSettings;
use unibody_client::calendar::{Calendar, Period, local_zone};
use unibody_jobs::backup::is_vm;
use unibody_jobs::local_time;
use unibody_state::{BackupJob, BackupRule, BackupSchedule, Retention, Timing};

use super::BackupArgs;
use crate::flags::time::parse_seconds;
use crate::output::{self, Out};

/// How many of the newest backups a schedule keeps when it gets an interval. It is never the only count, because
/// the repository may have years of backups that nobody has asked to forget.
const LAST_DEFAULT: u16 = 12;

#[derive(Args)]
#[command(
    group(ArgGroup::new("subject").args(["name", "all"])),
    after_help = "Settings that you leave out keep their values."
)]
pub(super) struct ScheduleArgs {
    /// The VM or volume.
    name: Option<String>,
    /// All VMs, including those created later. A VM's own schedule overrides this one.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    changes: Changes,
    /// End the schedule. Its backups stay, unless --all then covers the VM again. Without its own schedule, a VM leaves --all.
    #[arg(long, requires = "subject", conflicts_with = "changes")]
    off: bool,
}

#[derive(Args, Default, PartialEq)]
#[group(id = "changes", multiple = true, requires = "subject")]
struct Changes {
    /// Run daily at this time, such as 02:00, or `off`.
    #[arg(long, value_name = "HH:MM")]
    at: Option<String>,
    /// Run at this interval, such as 5m or 6h, or `off`.
    #[arg(long, value_name = "TIME")]
    every: Option<String>,
    /// The time zone, such as Europe/Berlin [default: with --at, this machine's; otherwise UTC].
    #[arg(long)]
    zone: Option<String>,
    /// How many of the newest backups to keep [default: with --every, 12].
    #[arg(long, value_name = "N")]
    last: Option<u16>,
    /// How many hourly backups to keep.
    #[arg(long, value_name = "N")]
    hourly: Option<u16>,
    /// How many daily backups to keep.
    #[arg(long, value_name = "N")]
    daily: Option<u16>,
    /// How many weekly backups to keep.
    #[arg(long, value_name = "N")]
    weekly: Option<u16>,
    /// How many monthly backups to keep.
    #[arg(long, value_name = "N")]
    monthly: Option<u16>,
    /// With --all: the VMs to leave out, separated by commas. It replaces the list, and '' empties it.
    #[arg(long, value_name = "VMS", conflicts_with = "name")]
    except: Option<Vec<String>>,
}

impl Changes {
    /// The schedule after these changes.
    fn apply(&self, old: Retention, mut when: Timing) -> Result<(Retention, Timing)> {
        let [at, every] =
            [&self.at, &self.every].map(|flag| flag.as_deref().map(str::trim).filter(|text| *text != "off"));
        let every = every
            .map(parse_seconds)
            .transpose()
            .map_err(anyhow::Error::msg)
            .context("--every")?;
        let mut keep = Retention {
            last: self.last.unwrap_or(old.last),
            hourly: self.hourly.unwrap_or(old.hourly),
            daily: self.daily.unwrap_or(old.daily),
            weekly: self.weekly.unwrap_or(old.weekly),
            monthly: self.monthly.unwrap_or(old.monthly),
        };
        if every.is_some() && when.every.is_none() && self.last.is_none() && keep.last == 0 {
            keep.last = LAST_DEFAULT;
        } else if keep.is_empty() {
            when = Timing::default();
        }
        // A time replaces an interval, and the other way round.
        if self.at.is_some() || every.is_some() {
            when.at = at.map(String::from);
        }
        if self.every.is_some() || at.is_some() {
            when.every = every;
        }
        when.zone = self.zone.clone().or(when.zone);
        if at.is_some() && when.zone.is_none() {
            when.zone = Some(local_zone().context("add --zone with a name such as Europe/Berlin")?);
        }
        when.check(keep)?;
        if self.zone.is_some() {
            Calendar::new(&when)?;
        }
        Ok((keep, when))
    }

    fn exceptions(&self) -> Option<BTreeSet<String>> {
        let names = self
            .except
            .as_ref()?
            .iter()
            .flat_map(|list| list.split([',', ' ']));
        Some(names.filter(|name| !name.is_empty()).map(String::from).collect())
    }
}

impl ScheduleArgs {
    /// Whether it sets a schedule, which opens the repository.
    pub(super) fn sets(&self) -> bool {
        self.changes != Changes::default()
    }

    /// `connect` opens or creates the repository, and has the node keep its secrets.
    pub(super) fn run(
        &self,
        target: &Target,
        args: &BackupArgs,
        out: Out,
        connect: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        ensure!(
            !(self.all && (args.volume || target.is_alone())),
            "--all is for the VMs of a cluster: schedule volumes by name"
        );
        let given = args.repository.place().given()?;
        let is_meant = |location: &String| given.as_ref().is_none_or(|given| given == location);
        let settings = || {
            let mut settings = target.backup_settings()?;
            settings.schedules.retain(|BackupSchedule { job, .. }| {
                self.name.as_ref().is_none_or(|name| *name == job.name)
                    && is_meant(&job.location)
                    && !(args.volume && job.vm)
            });
            settings
                .rules
                .retain(|rule| self.name.is_none() && !args.volume && is_meant(&rule.location));
            anyhow::Ok(settings)
        };
        let old = settings()?;
        if self.off {
            self.end(target, old)?;
        } else if self.sets() {
            self.set(target, args, connect)?;
        } else {
            let is_missing =
                self.name.is_some() && old.schedules.is_empty() || self.all && old.rules.is_empty();
            ensure!(
                !is_missing || given.is_none() || out.json,
                "there is no such schedule. To make one, say how many backups to keep, for example --daily 7"
            );
        }
        let settings = settings()?;
        out.done(&text(&settings), &json!(settings))
    }

    /// Invalid flags are refused before a repository is created.
    fn set(&self, target: &Target, args: &BackupArgs, connect: impl FnOnce() -> Result<()>) -> Result<()> {
        let old = target.backup_settings()?;
        let location = args.repository.place().location(&old)?;
        let rule = old.rules.into_iter().find(|rule| rule.location == location);
        let Some(name) = self.name.clone() else {
            let old = rule.unwrap_or_default();
            let (keep, when) = self.changes.apply(old.keep, old.when)?;
            ensure!(
                !(keep.is_empty() && old.keep.is_empty()),
                "say how many backups to keep, for example --daily 7"
            );
            let except = self.changes.exceptions().unwrap_or(old.except);
            connect()?;
            return target.set_backup_rule(BackupRule {
                location,
                keep,
                when,
                except,
            });
        };
        let vm = is_vm(target, &name, args.volume)?;
        let job = BackupJob { name, vm, location };
        let old = old.schedules.into_iter().find(|old| old.job == job);
        let for_all = rule.filter(|_| vm).map(|rule| (rule.keep, rule.when));
        let (keep, when) = old
            .map(|old| (old.keep, old.when))
            .or(for_all)
            .unwrap_or_default();
        let (keep, when) = self.changes.apply(keep, when)?;
        connect()?;
        target.schedule_backups(job, keep, when)
    }

    fn end(&self, target: &Target, old: BackupSettings) -> Result<()> {
        let Some(name) = &self.name else {
            ensure!(
                !old.rules.is_empty(),
                "there is no schedule for all VMs: see `unibody backup schedule`"
            );
            return old.rules.into_iter().try_for_each(|BackupRule { location, .. }| {
                target.set_backup_rule(BackupRule {
                    location,
                    ..BackupRule::default()
                })
            });
        };
        ensure!(
            !old.schedules.is_empty(),
            "{name} has no such schedule: see `unibody backup schedule`"
        );
        // The VM or volume may be gone.
        let vm = old.schedules.iter().any(|old| old.job.vm);
        // While it has a schedule of its own, those that it inherits for other repositories stay.
        let has_own = old.schedules.iter().any(|old| old.job.vm == vm && !old.inherited);
        let mut ended = old
            .schedules
            .into_iter()
            .filter(|old| old.job.vm == vm && old.inherited != has_own);
        ended.try_for_each(|old| target.schedule_backups(old.job, Retention::default(), Timing::default()))
    }
}

fn runs_text(keep: Retention, when: &Timing) -> String {
    match (Period::of_runs(keep, when), when.time_of_day()) {
        (_, Some((hour, minute))) => format!(
            "at {hour:02}:{minute:02} {}",
            when.zone.as_deref().unwrap_or("UTC")
        ),
        (Period::Seconds(seconds), _) => {
            let mut units = [(24 * 3600, 'd'), (3600, 'h'), (60, 'm')].into_iter();
            let (length, unit) = units
                .find(|&(length, _)| seconds.is_multiple_of(length))
                .unwrap_or((1, 's'));
            format!("every {}{unit}", seconds / length)
        }
        (Period::Day, _) => "daily".into(),
        (Period::Week, _) => "weekly".into(),
        (Period::Month, _) => "monthly".into(),
    }
}

fn keeps_text(keep: Retention) -> String {
    let counts = [
        (keep.last, "newest"),
        (keep.hourly, "hourly"),
        (keep.daily, "daily"),
        (keep.weekly, "weekly"),
        (keep.monthly, "monthly"),
    ];
    let kept = counts.iter().filter(|(count, _)| *count > 0);
    Vec::from_iter(kept.map(|(count, kind)| format!("{count} {kind}"))).join(", ")
}

fn text(settings: &BackupSettings) -> String {
    let row = |one: &BackupSchedule| {
        let last = one.last.as_ref().map_or(
            if one.paused {
                "paused: it is a standby"
            } else {
                "not yet"
            }
            .into(),
            |last| match &last.error {
                Some(error) => format!("{} FAILED: {error}", local_time(last.time)),
                None => local_time(last.time),
            },
        );
        let of = match (one.inherited, one.job.vm) {
            (true, _) => "VM (--all)",
            (_, true) => "VM",
            _ => "volume",
        };
        let (name, location) = (one.job.name.clone(), one.job.location.clone());
        vec![
            name,
            of.into(),
            location,
            runs_text(one.keep, &one.when),
            keeps_text(one.keep),
            last,
        ]
    };
    let headings = ["NAME", "OF", "REPOSITORY", "RUNS", "KEEPS", "LAST RUN"];
    let none = if settings.rules.is_empty() {
        "no schedules"
    } else {
        "no VMs to back up yet"
    };
    let mut text = output::list(&headings, settings.schedules.iter().map(row), none)
        .trim_end()
        .to_owned();
    for BackupRule {
        location,
        keep,
        when,
        except,
    } in &settings.rules
    {
        let (runs, keeps) = (runs_text(*keep, when), keeps_text(*keep));
        text += &format!("\nall VMs: to {location} {runs}, keeping {keeps}");
        if !except.is_empty() {
            text += &format!("; except {}", Vec::from_iter(except.iter().cloned()).join(", "));
        }
    }
    if !settings.repositories.is_empty() {
        text += &format!("\nknown repositories: {}", settings.repositories.join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn parse(line: &str) -> Result<ScheduleArgs, clap::Error> {
        let command = ScheduleArgs::augment_args(Command::new("schedule").no_binary_name(true));
        ScheduleArgs::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)
    }

    #[test]
    fn flags_change_only_what_they_name() {
        let (mut keep, mut when) = Default::default();
        for (line, expected) in [
            ("v --monthly 12", "monthly: 12 monthly"),
            ("v --at 2:00 --zone UTC", "at 02:00 UTC: 12 monthly"),
            ("v --daily 7 --every off", "at 02:00 UTC: 7 daily, 12 monthly"),
            ("v --every 5m --monthly 0", "every 5m: 12 newest, 7 daily"),
            ("v --last 0 --at off", "every 5m: 7 daily"),
            ("v --every 6h", "every 6h: 7 daily"),
            ("v --at 23:59", "at 23:59 UTC: 7 daily"),
            ("v --at off", "daily: 7 daily"),
        ] {
            (keep, when) = parse(line).unwrap().changes.apply(keep, when).unwrap();
            assert_eq!(
                format!("{}: {}", runs_text(keep, &when), keeps_text(keep)),
                expected
            );
        }
        let ended = parse("v --daily 0").unwrap().changes.apply(keep, when);
        assert_eq!(ended.unwrap(), Default::default());
        let new = |line| (parse(line).unwrap().changes).apply(Retention::default(), Timing::default());
        assert_eq!(new("v --every 5m").unwrap().0.last, LAST_DEFAULT);
        new("v --every 5m --last 0").unwrap_err();
        for wrong in [
            "--daily 7",
            "--off",
            "v --all",
            "v --except a",
            "--all --off --at 2:00",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
