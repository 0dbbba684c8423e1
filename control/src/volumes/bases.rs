//! Carries the state of a base over to its clones. An owner reports only on the volume's own copies, but a clone also reads from its bases.

use std::collections::BTreeMap;

use unibody_client::status::VolumeStatus;
use unibody_state::State;

use super::salvage::Outage;

/// How badly a volume lacks copies, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lack {
    Healing,
    Degraded,
}

impl Lack {
    fn of(status: &VolumeStatus) -> Option<Self> {
        match &*status.state {
            "healing" => Some(Lack::Healing),
            "degraded" => Some(Lack::Degraded),
            _ => None,
        }
    }

    fn state(self) -> &'static str {
        match self {
            Lack::Healing => "healing",
            Lack::Degraded => "degraded",
        }
    }
}

/// What a volume lacks, and whether some of its data may have only one copy. If no owner serves it, the control state tells.
fn lack_of_base(state: &State, outage: &Outage, status: &VolumeStatus) -> Option<(Lack, bool)> {
    if status.is_served() {
        return Some((Lack::of(status)?, status.chunks_with_one_copy.is_some()));
    }
    let volume = state.volumes.get(&status.name)?;
    let is_unreachable = |disk| outage.away.contains_key(&disk) || outage.uncertain.contains_key(&disk);
    let lacks_copy = !volume.is_full() || volume.is_on(is_unreachable);
    lacks_copy.then_some((Lack::Degraded, true))
}

/// Gives each served clone the worst state among itself and its bases. `statuses` are those of all volumes.
pub(crate) fn inherit_states(state: &State, outage: &Outage, statuses: Vec<&mut VolumeStatus>) {
    let lacking: BTreeMap<_, _> = statuses
        .iter()
        .filter_map(|status| Some((status.name.clone(), lack_of_base(state, outage, status)?)))
        .collect();
    if lacking.is_empty() {
        return;
    }
    for status in statuses.into_iter().filter(|status| status.is_served()) {
        let name = status.name.clone();
        for (base, _) in state.with_bases(&name).skip(1) {
            let Some(&(lack, has_one_copy)) = lacking.get(base) else {
                continue;
            };
            if Some(lack) > Lack::of(status) {
                status.state = lack.state().into();
                status.degraded_base = Some(base.into());
            }
            if let Some(layout) = &mut status.layout {
                layout.survives = layout.survives.min(u32::from(!has_one_copy));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_client::layout::LayoutStatus;
    use unibody_state::fixtures::Fixture;

    use super::*;

    /// How one disk of the base is.
    #[derive(Clone, Copy)]
    enum Reach {
        Online,
        Uncertain,
        Away,
    }

    /// The statuses of a base, its clone, and a clone of that, whose owners report these states.
    fn inherited(reported: [&str; 3], reach: Reach) -> [VolumeStatus; 3] {
        let mut fixture = Fixture::new();
        for (base, clone) in [("v", "clone"), ("clone", "nested")] {
            fixture.take(base, "a").unwrap();
            fixture.clone_of(base, "a", clone).unwrap();
        }
        let mut statuses = std::array::from_fn(|at| VolumeStatus {
            name: ["v", "clone", "nested"][at].into(),
            state: reported[at].into(),
            chunks_with_one_copy: (reported[at] == "degraded").then_some(1),
            layout: Some(Box::new(LayoutStatus {
                survives: 2,
                ..LayoutStatus::default()
            })),
            ..VolumeStatus::default()
        });
        let mut outage = Outage::default();
        let mut disks = fixture.state.disks.keys().copied();
        let disk = disks.find(|&disk| fixture.state.volumes["v"].is_on(|other| other == disk));
        match reach {
            Reach::Online => {}
            Reach::Uncertain => {
                outage
                    .uncertain
                    .insert(disk.unwrap(), "its node is silent".into());
            }
            Reach::Away => {
                outage.away.insert(disk.unwrap(), String::new());
            }
        }
        inherit_states(&fixture.state, &outage, statuses.iter_mut().collect());
        statuses
    }

    #[test]
    fn a_clone_is_no_healthier_than_its_bases() {
        for (reported, expected) in [
            (["moving", "healthy", "healthy"], ["moving", "healthy", "healthy"]),
            (["degraded", "healthy", "healing"], ["degraded"; 3]),
            (
                ["healing", "degraded", "moving"],
                ["healing", "degraded", "degraded"],
            ),
            (
                ["healthy", "healing", "healthy"],
                ["healthy", "healing", "healing"],
            ),
            (
                ["degraded", "offline", "unavailable"],
                ["degraded", "offline", "unavailable"],
            ),
        ] {
            assert_eq!(
                inherited(reported, Reach::Online).map(|status| status.state),
                expected
            );
        }
        let causes =
            inherited(["healing", "degraded", "healthy"], Reach::Online).map(|status| status.degraded_base);
        assert_eq!(causes, [None, None, Some("clone".into())]);
    }

    #[test]
    fn a_base_without_an_owner_is_judged_by_its_disks() {
        for base in ["offline", "attaching", "unavailable"] {
            let clone = |reach| inherited([base, "healthy", "healthy"], reach)[1].state.clone();
            let states = [Reach::Online, Reach::Uncertain, Reach::Away].map(clone);
            assert_eq!(states, ["healthy", "degraded", "degraded"], "{base}");
        }
    }

    #[test]
    fn a_clone_survives_no_more_failures_than_its_bases() {
        let survives = |base| {
            let [.., nested] = inherited([base, "healthy", "healthy"], Reach::Online);
            nested.layout.unwrap().survives
        };
        assert_eq!(["healthy", "healing", "degraded"].map(survives), [2, 1, 0]);
    }
}
