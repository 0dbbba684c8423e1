//! What the drill means for a real failure of its victim, with the data that it really holds.

use serde::Serialize;
use unibody_client::drills::DrillForecast;
use unibody_client::text::{rough_time, size};
use unibody_state::planner::forecast::Part;

use super::bound::{COPYING_MIN, Rates, Rebuild};
use super::plan::Plan;

/// A rebuild that has stayed below this part of its bound and of its owner's link was limited by its owner, or by its guests.
const LIMITED: f64 = 0.8;
/// No guest holds a rebuild up for longer.
const DEADLINE_S: f64 = 12.0 * 3600.0;

#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Forecast {
    /// What the victim holds, without the drill's volume, and how much of that would have no room or no source.
    bytes: u64,
    stranded: u64,
    /// Until the rebuild begins, and the same if the victim's node is down.
    wait_s: u64,
    out_after_s: u64,
    /// From then on, and what limits it.
    seconds: Option<f64>,
    by: Option<String>,
    /// It assumes guests that are as busy as the drill's load.
    is_beside_load: bool,
}

impl Forecast {
    pub(super) fn new(real: &DrillForecast, plan: &Plan, measured: &Rebuild, rates: &Rates) -> Self {
        let rate = measured.bytes as f64 / measured.copied_s;
        let was_limited = measured.copied_s >= COPYING_MIN
            && plan.back.is_none()
            && (measured.bound.as_ref()).is_none_or(|bound| bound.seconds < LIMITED * measured.copied_s)
            && (rates.parts.link.get(&plan.here)).is_none_or(|link| rate < LIMITED * link);
        let mut parts = rates.parts.clone();
        parts.level(&rates.class_of);
        let hardware = real.traffic.forecast(&parts).map_or(0.0, |(seconds, _)| seconds);
        parts.owner = Some(rate).filter(|&rate| was_limited && rate > 0.0);
        let is_beside_load = parts.owner.is_some() && !plan.is_idle;
        let found = real.traffic.forecast(&parts).map(|(seconds, part)| match part {
            Part::Owner(_) if is_beside_load => (
                seconds.min(hardware.max(DEADLINE_S)),
                "the latency of guests".into(),
            ),
            _ => (seconds, rates.name(part)),
        });
        let (seconds, by) = found.unzip();
        Forecast {
            bytes: real.traffic.bytes() + real.traffic.stranded,
            stranded: real.traffic.stranded + real.traffic.without_room,
            wait_s: real.wait_seconds,
            out_after_s: real.out_after_seconds,
            seconds,
            by,
            is_beside_load,
        }
    }

    pub(super) fn text(&self, victim: &str) -> String {
        let (wait, out_after) = (rough_time(self.wait_s), rough_time(self.out_after_s));
        let wait = match self.wait_s < self.out_after_s {
            true => format!("{wait} ({out_after} if its node is down)"),
            false => format!("{wait} (--out-after)"),
        };
        let guests = if self.is_beside_load {
            "beside this load"
        } else {
            "without busy guests"
        };
        let end = match (self.seconds, &self.by) {
            (Some(seconds), Some(by)) => {
                format!(
                    "it is rebuilt in about {} {guests}, limited by {by}",
                    rough_time(seconds.ceil() as u64)
                )
            }
            _ => "its rebuild begins".into(),
        };
        let stranded = match self.stranded {
            0 => String::new(),
            bytes => format!(
                "; {} of it has no other copy or no room elsewhere, and would not be rebuilt",
                size(bytes)
            ),
        };
        format!(
            "{victim} holds {}; after a wait of {wait} {end}{stranded}",
            size(self.bytes)
        )
    }
}
