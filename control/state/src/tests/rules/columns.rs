//! Random commands of format 16, and the rules for changes of columns.

use unibody_dataplane::columns::LocationState;

use super::*;
use crate::fixtures::named;
use crate::{Layout, LayoutCommand, Scheme};

#[derive(Clone, Debug)]
pub(super) enum Step {
    Create(Option<Scheme>),
    Set(Option<Scheme>, bool),
    Default(Option<Scheme>),
    Class(u8, bool),
    Place(Vec<(u32, u8)>),
    /// Follows the planner, while a disk is lost.
    Plan(u8),
    Report(Vec<(u32, LocationState)>),
    Lifted(u32),
}

pub(super) fn step() -> impl Strategy<Value = super::Step> {
    use LocationState::*;
    let code = || prop_oneof![4 => Just(Some(Scheme::TwoOne)), 1 => prop::option::of(prop::sample::select(&Scheme::ALL[..]))];
    let state = prop::sample::select(&[New, Whole, Unbuilt, Refused][..]);
    let step = prop_oneof![
        1 => code().prop_map(Step::Create),
        1 => (code(), any::<bool>()).prop_map(|(code, is_cold)| Step::Set(code, is_cold)),
        1 => code().prop_map(Step::Default),
        1 => (0u8..8, any::<bool>()).prop_map(|(n, is_cold)| Step::Class(n, is_cold)),
        4 => prop::collection::vec((0u32..7, 0u8..8), 1..3).prop_map(Step::Place),
        6 => (0u8..8).prop_map(Step::Plan),
        3 => prop::collection::vec((0u32..7, state), 1..4).prop_map(Step::Report),
        4 => Just(Step::Report((0..12).map(|column| (column, Whole)).collect())),
        1 => (0u32..3).prop_map(Step::Lifted),
    ];
    (prop_oneof![3 => Just(0), 1 => 0u8..4], step).prop_map(|(v, step)| super::Step::Coding(v, step))
}

pub(super) fn command(state: &State, v: u8, step: &Step) -> Option<Command> {
    let name = format!("v{v}");
    let (volume, present) = (named(state, &name), state.volumes.get(&name));
    let layout = |code, is_cold: bool| Layout {
        code,
        cold_class: is_cold.then(|| "hdd".into()),
        ..Layout::default()
    };
    let propose = |change| {
        let proposal = Proposal {
            generation: Generation(present?.generation),
            config: present?.config,
            change,
        };
        Some(Command::Propose { name, proposal })
    };
    Some(Command::Layout(match step.clone() {
        Step::Create(code) => {
            return Some(layout(code, false).around(super::command(state, &super::Step::Create(v, 2))?));
        }
        Step::Set(code, is_cold) => LayoutCommand::Set {
            volume,
            layout: layout(code, is_cold),
        },
        Step::Default(code) => LayoutCommand::Default(code),
        Step::Class(n, is_cold) => LayoutCommand::DiskClass {
            disk: Disk(disk(n)),
            class: if is_cold { "hdd" } else { "ssd" }.into(),
        },
        Step::Place(homes) => LayoutCommand::Place {
            volume,
            scheme: present?.layout.code.unwrap_or(Scheme::TwoOne),
            homes: homes.into_iter().map(|(column, n)| (column, disk(n))).collect(),
        },
        Step::Plan(n) => {
            let (lost, online) = state.disks.keys().partition(|other| other.0 == disk(n));
            let observed = planner::ObservedState {
                online,
                lost,
                ..Default::default()
            };
            let plans = [planner::columns::plan, planner::columns::shifts].map(|plan| plan(state, &observed));
            // No plan is refused.
            plans
                .iter()
                .for_each(|plan| state.clone().apply_all(plan.clone()));
            return plans.into_iter().flatten().next();
        }
        Step::Report(states) => return propose(Change::Columns(states)),
        Step::Lifted(band) => return propose(Change::Lifted(vec![band])),
    }))
}

pub(super) fn check_change(old: &crate::Volume, new: &crate::Volume, command: &Command) {
    let change = match command {
        Command::Propose { proposal, .. } => Some(&proposal.change),
        _ => None,
    };
    for column in 0..old.columns.len().max(new.columns.len()) as u32 {
        let is_reported =
            |state| matches!(change, Some(Change::Columns(states)) if states.contains(&(column, state)));
        let (then, now) = (old.columns.whole(column), new.columns.whole(column));
        assert!(
            now.is_none() || now == then || is_reported(LocationState::Whole),
            "{command:?}: whole without being built"
        );
        for home in new
            .columns
            .locations(column)
            .iter()
            .filter(|home| !home.is_whole())
        {
            let mut unbuilt = old.columns.locations(column).iter().filter(|was| !was.is_whole());
            let goes_on = unbuilt.any(|was| (was.disk, was.incarnation) == (home.disk, home.incarnation));
            assert!(
                goes_on || home.incarnation > old.config,
                "{command:?}: an incarnation is used again"
            );
        }
        let Some((was, group)) = then.zip(old.columns.group_of_column(column)) else {
            continue;
        };
        let is_gone = match command {
            Command::DiskOut { disk, lost: true } | Command::DiskOlder(OlderDisk { disk, .. }) => {
                *disk == was.disk.0
            }
            Command::AcceptOlder { disks, .. } => disks.iter().any(|older| older.disk == was.disk.0),
            _ => is_reported(LocationState::Unbuilt),
        };
        let is_lifted = matches!(change, Some(Change::Lifted(bands)) if bands.contains(&(column / 6)));
        if !old.columns.is_new(group) {
            assert!(
                now.is_some() || is_gone || is_lifted,
                "{command:?}: a whole column is dropped"
            );
            assert!(
                !new.columns.is_new(group),
                "{command:?}: a group with stripes is new again"
            );
        }
    }
}
