//! Chooses the code and the classes of volumes, for a node by itself and for a cluster. `status` reports them.

mod status;

pub(crate) use status::{coded_status, describe};
use unibody_client::layout::{Code, NewLayout};

use unibody_state::planner::classes::{classes, domains, of_mirrors};
use unibody_state::{
    ANY_CLASS, Command, DiskRecord, FORMAT_WITH_SAFE_DEFAULTS, Layout, LayoutCommand, MIRROR_MAX, Refused,
    Scheme, State, StorageSettings, Volume,
};

/// The fewest copies of a volume that asks for nothing.
const COPIES_DEFAULT: u32 = 2;
/// From so many disks on, a second failure during a rebuild is likely to hit a volume with two copies.
pub(crate) const MANY_DISKS: usize = 12;
/// With so many failure domains, one can be emptied although volumes have three copies.
const DOMAINS_FOR_THREE: usize = 4;

/// The fastest class with so many failure domains, if there are several classes.
fn fastest(state: &State, needed: u32) -> Option<String> {
    let all = classes(state);
    all.iter()
        .find(|(_, domains)| all.len() > 1 && *domains >= needed as usize)
        .map(|(class, _)| (*class).to_owned())
}

/// The copies of a new volume that asks for none. Without a class it gets the one that two copies would get.
pub(crate) fn default_copies(state: &State, class: Option<&str>) -> u32 {
    let class = class
        .map(str::to_owned)
        .or_else(|| fastest(state, COPIES_DEFAULT));
    let class = class.as_deref().filter(|class| *class != ANY_CLASS);
    let is_of_class = |disk: &&DiskRecord| !disk.out && class.is_none_or(|class| disk.class() == class);
    let is_large = state.format >= FORMAT_WITH_SAFE_DEFAULTS
        && !state.nodes.is_empty()
        && state.disks.values().filter(is_of_class).count() >= MANY_DISKS
        && domains(state, class) >= DOMAINS_FOR_THREE;
    state
        .storage
        .copies
        .unwrap_or(COPIES_DEFAULT + u32::from(is_large))
}

/// Refuses a class, or all disks, with fewer failure domains than `needed`.
fn check_domains(
    state: &State,
    class: Option<&str>,
    (what, needed): (&str, u32),
    instead: impl Fn(usize) -> Option<String>,
) -> Result<(), Refused> {
    let found = domains(state, class);
    Err(Refused::Conflict(match class {
        _ if found >= needed as usize => return Ok(()),
        Some(class) if found == 0 => {
            let known: Vec<_> = classes(state)
                .into_iter()
                .map(|(class, _)| class)
                .chain([ANY_CLASS])
                .collect();
            format!("no disk has the class {class:?}: use {}", known.join(" or "))
        }
        _ => format!(
            "{what} disks{} in {needed} failure domains, but there are only {found}: {}add disks in another domain",
            class
                .map(|class| format!(" of class {class}"))
                .unwrap_or_default(),
            instead(found)
                .map(|other| format!("use {other}, or "))
                .unwrap_or_default()
        ),
    }))
}

fn check_scheme(state: &State, scheme: Scheme, class: Option<&str>) -> Result<(), Refused> {
    let narrower = |found| {
        Scheme::ALL
            .into_iter()
            .rfind(|other| other.width() as usize <= found)
            .map(|other| other.to_string())
    };
    check_domains(
        state,
        class,
        (&format!("{scheme} needs"), scheme.width()),
        narrower,
    )
}

/// The layout and the copies that a request makes of those of a volume. Without one, a class is chosen too.
pub(crate) fn resolve(
    state: &State,
    old: Option<&Volume>,
    new: &NewLayout,
    mirror: Option<u32>,
) -> Result<(Layout, u32), Refused> {
    let mut layout = old.map(|old| Layout::clone(&old.layout)).unwrap_or_default();
    layout.code = new.code.map_or(layout.code, |code| code.0);
    layout.cold_after = new.cold_after.or(layout.cold_after);
    layout.cold_class = new.cold_class.clone().or(layout.cold_class);
    let copies = mirror
        .or(layout.code.map(Scheme::copies))
        .or(old.map(|old| old.mirror))
        .unwrap_or_else(|| default_copies(state, new.class.as_deref()));
    if !(1..=MIRROR_MAX).contains(&copies) {
        return Err(Refused::Mirror(copies));
    }
    match &new.class {
        Some(class) if class == ANY_CLASS => layout.class = None,
        Some(class) => {
            check_domains(
                state,
                Some(class),
                (&format!("{copies} copies need"), copies),
                |_| None,
            )?;
            layout.class = Some(class.clone());
        }
        None if old.is_none() => layout.class = fastest(state, copies),
        None => {}
    }
    let Some(scheme) = layout.code else {
        if new.cold_class.is_some() || new.cold_after.is_some() {
            return Err(Refused::Invalid(
                "--cold-class and --cold-after are for a coded volume: add --code".into(),
            ));
        }
        return Ok((
            Layout {
                class: layout.class,
                ..Layout::default()
            },
            copies,
        ));
    };
    if copies != scheme.copies() {
        return Err(Refused::Invalid(format!(
            "with {scheme}, recent data has {} copies: leave out --copies, or use --code off",
            scheme.copies()
        )));
    }
    if new.code.is_some()
        && new.class.is_none()
        && layout.cold_class.is_none()
        && domains(state, layout.class.as_deref()) < scheme.width() as usize
    {
        layout.cold_class = Some(fastest(state, scheme.width()).unwrap_or(ANY_CLASS.into()));
    }
    if new.code.is_some() || old.is_none_or(|old| old.layout.stripes_class() != layout.stripes_class()) {
        check_scheme(state, scheme, layout.stripes_class())?;
    }
    Ok((layout, copies))
}

/// The layout and the copies of a new volume. While the default code is impossible, it gets mirrors.
pub(crate) fn of_new(state: &State, new: &NewLayout, mirror: Option<u32>) -> Result<(Layout, u32), Refused> {
    let Some(scheme) = state
        .default_code
        .filter(|_| mirror.is_none() && new.code.is_none())
    else {
        return resolve(state, None, new, mirror);
    };
    let class = new.class.as_deref().filter(|class| *class != ANY_CLASS);
    let of_stripes = new
        .cold_class
        .as_deref()
        .or(class)
        .filter(|class| *class != ANY_CLASS);
    // A class without any disk is mistyped.
    let of_stripes = of_stripes.filter(|class| domains(state, Some(class)) > 0);
    if domains(state, of_stripes) < scheme.width() as usize {
        let mirrors = NewLayout {
            class: new.class.clone(),
            ..NewLayout::default()
        };
        let copies = (domains(state, class) as u32).clamp(COPIES_DEFAULT, scheme.copies());
        return resolve(state, None, &mirrors, Some(copies));
    }
    resolve(
        state,
        None,
        &NewLayout {
            code: Some(Code(Some(scheme))),
            ..new.clone()
        },
        None,
    )
    .map_err(|why| {
        Refused::Conflict(format!(
            "{why}. The cluster's default code is {scheme}, and --copies or --code overrides it"
        ))
    })
}

/// The layout of a clone: that of its base, or else the default code if that has as many copies.
pub(crate) fn of_clone(state: &State, base: &Volume) -> Layout {
    let default = state
        .default_code
        .filter(|scheme| base.layout.code.is_none() && scheme.copies() == base.mirror);
    let new = NewLayout {
        code: default.map(|scheme| Code(Some(scheme))),
        class: fastest(state, base.mirror).filter(|_| of_mirrors(state, base, base.mirror).is_none()),
        ..NewLayout::default()
    };
    resolve(state, Some(base), &new, None).map_or_else(|_| Layout::clone(&base.layout), |(layout, _)| layout)
}

/// A warning while the default code is impossible.
pub(crate) fn default_warning(state: &State) -> Option<String> {
    let why = check_scheme(state, state.default_code?, None).err()?;
    Some(format!(
        "new volumes get copies, because the default code is impossible: {why}"
    ))
}

/// The command that sets the code of new volumes.
pub(crate) fn set_default(state: &State, Code(scheme): Code) -> Result<Command, Refused> {
    scheme
        .into_iter()
        .try_for_each(|scheme| check_scheme(state, scheme, None))?;
    Ok(Command::Layout(LayoutCommand::Default(scheme)))
}

/// The command that replaces the settings for volumes and snapshots.
pub(crate) fn set_storage(state: &State, settings: StorageSettings) -> Result<Command, Refused> {
    unibody_state::require_format(state.format, FORMAT_WITH_SAFE_DEFAULTS)
        .map_err(|why| Refused::Conflict(why.into()))?;
    let changed = settings
        .copies
        .filter(|_| settings.copies != state.storage.copies);
    if let Some(copies) = changed.filter(|copies| *copies <= MIRROR_MAX) {
        check_domains(state, None, (&format!("{copies} copies need"), copies), |_| None)?;
    }
    Ok(Command::SetStorage(settings))
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::fixtures::{add_disk, numbered_node};
    use unibody_state::{Disk, FORMAT, NodeId};

    use super::*;

    /// A cluster that was founded in a format, with so many disks of each class in each node.
    fn cluster(founded_in: u32, nodes: &[&[(&str, u128)]]) -> State {
        let (mut state, mut numbers) = (State::default(), (1..).map(DiskUuid));
        for (node, classes) in (1..).zip(nodes) {
            state.apply_all([numbered_node(node, 0), Command::UseFormat { format: founded_in }]);
            for &(class, count) in *classes {
                for disk in numbers.by_ref().take(count as usize) {
                    let (class, add) = (class.into(), add_disk(disk, NodeId(node), ""));
                    state.apply_all([
                        add,
                        Command::Layout(LayoutCommand::DiskClass {
                            disk: Disk(disk),
                            class,
                        }),
                    ]);
                }
            }
        }
        state.apply_all([Command::UseFormat { format: FORMAT }]);
        state
    }

    #[test]
    fn new_volumes_get_three_copies_where_their_class_is_large_enough() {
        let chosen = |state: &State| {
            let (layout, copies) = of_new(state, &NewLayout::default(), None).unwrap();
            (layout.class, copies)
        };
        let (three, four): (&[_], &[_]) = (&[("ssd", 3)], &[("ssd", 4)]);
        assert_eq!(chosen(&cluster(FORMAT, &[three; 4])), (None, 3));
        assert_eq!(
            chosen(&cluster(FORMAT, &[four; 3])),
            (None, 2),
            "no node could be drained"
        );
        assert_eq!(
            chosen(&cluster(FORMAT, &[three, three, three, &[("ssd", 2)]])),
            (None, 2)
        );
        let (mixed, slow): (&[_], &[_]) = (&[("ssd", 1), ("hdd", 4)], &[("hdd", 4)]);
        assert_eq!(
            chosen(&cluster(FORMAT, &[mixed, mixed, slow, slow])),
            (Some("ssd".into()), 2)
        );

        let mut upgraded = cluster(FORMAT_WITH_SAFE_DEFAULTS - 1, &[three; 4]);
        assert_eq!(chosen(&upgraded), (None, 2));
        upgraded.apply_all([set_storage(&upgraded, StorageSettings::default()).unwrap()]);
        assert_eq!(chosen(&upgraded), (None, 3));
    }
}
