//! The check that a snapshot of the state must pass, both when it is read and before it replaces the log.
//!
//! Only a fault of the program makes a state that fails it. The log can make that state again at each start, so it is kept.

use std::fmt::Display;

use unibody_state::State;

use crate::envelope::Unreadable;

/// In tests, a state with this disk fails the check. No command is known that breaks a real invariant.
#[cfg(test)]
pub(crate) const SPOILER: u128 = 0xbad_d15c;

pub(crate) fn invariants(state: &State) -> Result<(), Unreadable> {
    #[cfg(test)]
    if state.disks.keys().any(|disk| disk.0.0 == SPOILER) {
        return Err(Unreadable::Damaged("it has the spoiler".into()));
    }
    state.check().map_err(Unreadable::Damaged)
}

/// Sets the notice for a state that has failed the check, and logs it if it is the first.
pub(crate) fn report(notice: &mut Option<String>, why: &dyn Display) {
    let text = format!(
        "the control state fails its check ({why}), so its log is kept and grows; everything else continues. This is a bug in Unibody: back up your volumes and report it"
    );
    if notice.is_none() {
        tracing::error!("{text}");
    }
    *notice = Some(text);
}
