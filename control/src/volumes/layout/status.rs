//! What the status says about the code and the classes of a volume.

use unibody_client::layout::{Code, CodedStatus, LayoutStatus};
use unibody_client::status::VolumeStatus;
use unibody_client::text::size;
use unibody_dataplane::ids::EXTENT;
use unibody_dataplane::mirror::CodingStatus;
use unibody_state::planner::balance::FULL;
use unibody_state::planner::classes::domains;
use unibody_state::{Layout, State, Volume};

/// The figures of an owner, for a volume with so many copies.
pub(crate) fn coded_status(coding: &CodingStatus, copies: u32) -> CodedStatus {
    let [mirrors, striped, parity] = coding.records.map(|records| records * EXTENT as u64);
    let coded = striped.saturating_sub(coding.overwritten * EXTENT as u64 / u64::from(copies));
    CodedStatus {
        data: coded + mirrors / u64::from(copies),
        coded,
        on_disks: mirrors + striped + parity,
        saved: (coded * u64::from(copies)) as i64 - (striped + parity) as i64,
        regions_waiting: coding.regions_waiting,
        is_working: coding.is_working,
        is_surveyed: coding.is_surveyed,
        is_full: coding.is_full,
        lacks_room: coding.lacks_room,
        stripes_wrong: coding.stripes_wrong,
        columns_away: coding.away.into(),
        columns_unbuilt: coding.unbuilt.into(),
    }
}

/// Adds the layout of a volume to its status, unless it has none.
pub(crate) fn describe(state: &State, volume: &Volume, status: &mut VolumeStatus) {
    let (layout, locations) = (&*volume.layout, volume.columns.all_locations());
    if *layout == Layout::default() && volume.columns.is_empty() {
        return;
    }
    let is_outside = |class: Option<&str>, disk| class.is_some_and(|class| class != state.class_of(disk));
    let (mut columns_to_change, mut in_scheme) = (0, 0);
    let mut misplaced = volume.count_replicas(|slot| is_outside(layout.class.as_deref(), slot.disk));
    for (location, count) in locations.clone() {
        if Some(location.scheme) == layout.code {
            in_scheme += count;
            misplaced += u64::from(count) * u64::from(is_outside(layout.stripes_class(), location.disk));
        } else {
            columns_to_change += u64::from(count);
        }
    }
    let (coded, name, mut notes) = (
        status.coded.as_deref().copied().unwrap_or_default(),
        unibody_state::shell_word(&status.name),
        Vec::new(),
    );
    let most = locations
        .map(|(location, _)| location.scheme.parity())
        .fold(volume.mirror - 1, u32::min);
    let survives = match &*status.state {
        "healthy" | "moving" => most,
        "degraded" | "healing" => most.min(status.chunks_with_one_copy.is_none().into()),
        "unavailable" | "failed" => 0,
        _ => most * u32::from(volume.is_full()),
    };
    if let Some(scheme) = layout.code {
        let (found, width) = (domains(state, layout.stripes_class()) as u32, scheme.width());
        if found <= width {
            notes.push(format!("{scheme} needs {width} failure domains and has {found}, so a lost one is not rebuilt until it is replaced"));
        }
        if scheme.copies() != volume.mirror {
            notes.push(format!(
                "{scheme} needs {} copies: run `unibody volume set {name} --code {scheme}`",
                scheme.copies()
            ));
        }
        let lacks_columns = columns_to_change == 0
            && in_scheme < (volume.chunks.len() as u32).div_ceil(scheme.data()) * width;
        if coded.regions_waiting > 0 && (lacks_columns || coded.columns_away + status.stale > 0) {
            notes.push(
                "parts of it are not coded until they have all their copies and columns on disks in service"
                    .into(),
            );
        } else if coded.lacks_room && coded.regions_waiting > 0 {
            notes.push(
                "cold data is not coded, because disks for its stripes are full: add disks, or delete data"
                    .into(),
            );
        } else if coded.saved < 0 && !coded.is_working {
            notes.push(format!(
                "coded data was overwritten or trimmed, so the code costs {} more than copies. Trimmed data is freed once it is cold and no snapshot has it. If overwrites keep this up, run `unibody volume set {name} --code off`",
                size(coded.saved.unsigned_abs())
            ));
        }
    }
    if coded.stripes_wrong > 0 {
        notes.push(format!("the parity of stripes was found wrong {} times: check the data in the guest, then run `unibody volume set {name} --code off` and set the code again", coded.stripes_wrong));
    }
    if columns_to_change > 0 {
        let waits = format!(
            ". That waits, because a disk is more than {} % full: add disks, or set the old code again",
            FULL.0
        );
        notes.push(format!(
            "its code changes, and {columns_to_change} old columns are left{}",
            if coded.is_full { &waits } else { "" }
        ));
    }
    if misplaced > 0 {
        notes.push(format!("{misplaced} chunks and columns are in another class. They move while all disks are in service and their class has room"));
    }
    status.layout = Some(Box::new(LayoutStatus {
        code: Code(layout.code),
        class: layout.class.clone(),
        cold_class: layout.code.and(layout.stripes_class()).map(str::to_owned),
        survives,
        columns_to_change,
        misplaced,
        notes,
    }));
}
