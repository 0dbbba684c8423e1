//! Carries the state of a base over to its clones. An owner reports only on the volume's own copies, but a clone also reads from its bases.

use std::collections::BTreeMap;

use unibody_client::status::VolumeStatus;
use unibody_state::State;

/// How badly a served volume lacks copies, from best to worst.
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

/// Gives each served clone the worst state among itself and its bases. `statuses` are those of all volumes.
pub(crate) fn inherit_states(state: &State, statuses: Vec<&mut VolumeStatus>) {
    let mut lacking = BTreeMap::new();
    for status in &statuses {
        if let Some(lack) = Lack::of(status) {
            let has_one_copy = status.chunks_with_one_copy.is_some();
            lacking.insert(status.name.clone(), (lack, has_one_copy));
        }
    }
    for status in statuses.into_iter().filter(|status| status.is_served()) {
        let bases = state.with_bases(&status.name).skip(1);
        for &(lack, has_one_copy) in Vec::from_iter(bases.filter_map(|(name, _)| lacking.get(name))) {
            if Some(lack) > Lack::of(status) {
                status.state = lack.state().into();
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

    /// The statuses of a base, its clone, and a clone of that, whose owners report these states.
    fn inherited(reported: [&str; 3]) -> [VolumeStatus; 3] {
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
        inherit_states(&fixture.state, statuses.iter_mut().collect());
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
            assert_eq!(inherited(reported).map(|status| status.state), expected);
        }
    }

    #[test]
    fn a_clone_survives_no_more_failures_than_its_bases() {
        let survives = |base| {
            inherited([base, "healthy", "healthy"])[2]
                .layout
                .as_ref()
                .unwrap()
                .survives
        };
        assert_eq!(["healthy", "healing", "degraded"].map(survives), [2, 1, 0]);
    }
}
