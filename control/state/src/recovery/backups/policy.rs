//! When a schedule runs, and which backups it keeps.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Refused, check_range, is_default};

/// The range of [`Timing::every`].
const INTERVALS: RangeInclusive<u32> = 60..=7 * 24 * 3600;
const ZONE_BYTES_MAX: usize = 64;

/// Which backups a schedule keeps. For a period, that is the last backup in each of the newest periods that have one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Retention {
    /// The number of the newest backups, whatever their times.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(maximum = 65535)]
    pub last: u16,
    /// The number of hours.
    #[serde(default)]
    #[schema(maximum = 65535)]
    pub hourly: u16,
    /// The number of days.
    #[serde(default)]
    #[schema(maximum = 65535)]
    pub daily: u16,
    /// The number of weeks.
    #[serde(default)]
    #[schema(maximum = 65535)]
    pub weekly: u16,
    /// The number of months.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(maximum = 65535)]
    pub monthly: u16,
}

/// When a schedule runs. Without `every` and `at`, once in the shortest period of which it keeps backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Timing {
    /// At this interval: 60 to 604800 seconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub every: Option<u32>,
    /// Daily at this time, such as `02:00`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub at: Option<String>,
    /// The time zone of `at` and of days, weeks and months, such as `Europe/Berlin`. Without it, UTC.
    #[serde(default, skip_serializing_if = "is_default")]
    pub zone: Option<String>,
}

impl Retention {
    /// Whether it keeps nothing, which ends a schedule.
    pub fn is_empty(self) -> bool {
        is_default(&self)
    }

    /// About how old its oldest backup gets, in seconds.
    pub(super) fn reach(self, when: &Timing) -> u64 {
        const HOUR: u64 = 3600;
        let periods = [
            (self.last, when.every.map_or(0, u64::from)),
            (self.hourly, HOUR),
            (self.daily, 24 * HOUR),
            (self.weekly, 7 * 24 * HOUR),
            (self.monthly, 30 * 24 * HOUR),
        ];
        let ages = periods.map(|(count, period)| u64::from(count) * period);
        ages.into_iter().max().unwrap_or(0)
    }
}

impl Timing {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// The hour and minute of `at`, if that is valid.
    pub fn time_of_day(&self) -> Option<(i8, i8)> {
        let (hour, minute) = self.at.as_ref()?.split_once(':')?;
        let below = |end: i8, text: &str| {
            let is_digits = text.len() <= 2 && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse().ok().filter(|&number| is_digits && number < end)
        };
        below(24, hour).zip(below(60, minute).filter(|_| minute.len() == 2))
    }

    /// Checks a schedule that keeps these backups. The state does not know which time zones exist.
    ///
    /// # Errors
    /// If a value is out of range, or the values do not fit together.
    pub fn check(&self, keep: Retention) -> Result<(), Refused> {
        if let Some(zone) = &self.zone {
            check_range("the length of a time zone's name", zone.len(), 1..=ZONE_BYTES_MAX)?;
        }
        let why = match (self.every, &self.at) {
            (Some(every), _) if !INTERVALS.contains(&every) => {
                "the interval of backups must be between one minute and seven days"
            }
            (_, Some(_)) if self.time_of_day().is_none() => "write the time of day as 00:00 to 23:59",
            (Some(_), Some(_)) => "a schedule runs either at an interval or at a time of day: set only one",
            (_, Some(_)) if keep.hourly > 0 => {
                "a schedule with a time of day runs once a day: set its hourly backups to 0, or turn the time off"
            }
            _ if keep.is_empty() && !self.is_empty() => {
                "say how many backups to keep, for example 7 daily ones"
            }
            (None, None) if keep.last > 0 && (Retention { last: 0, ..keep }).is_empty() => {
                "say when the schedule runs: at an interval, or at a time of day"
            }
            _ => return Ok(()),
        };
        Err(Refused::Invalid(why.into()))
    }
}
