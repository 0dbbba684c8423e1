//! What cloud-init must do only once in the life of a machine, although it repeats its set-up for each new instance id.

use serde::{Deserialize, Serialize};

use super::CloudInit;

/// Whether a step of the set-up is on the seed disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SetupStep {
    /// The guest gets it at its next start.
    Due,
    /// It has got it under its present instance id, so cloud-init does not repeat it.
    #[default]
    Done,
    /// It has got it under an earlier one, so the seed disk leaves it out.
    Skipped,
    /// It is asked to get it once more, under a new instance id. A cluster records that as `due`.
    Again,
}

/// The steps that a guest gets only once. A cluster keeps this record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Once {
    /// Running `user_data`.
    pub user_data: SetupStep,
    /// Replacing the ssh host keys.
    pub host_keys: SetupStep,
}

impl Once {
    fn replace(&mut self, old: SetupStep, new: SetupStep) {
        for step in [&mut self.user_data, &mut self.host_keys] {
            if *step == old {
                *step = new;
            }
        }
    }
}

impl CloudInit {
    /// The record. A guest without one has got everything.
    pub fn once(&self) -> Once {
        self.once.unwrap_or_default()
    }

    fn record(&mut self, mut once: Once) {
        if self.user_data.is_none() {
            once.user_data = SetupStep::Done;
        }
        self.once = (once != Once::default()).then_some(once);
    }

    /// Completes the record of settings that replace `before`, or that are the first of their VM.
    pub fn follow(&mut self, before: Option<&CloudInit>) {
        let Some(before) = before else {
            let (user_data, host_keys) = (SetupStep::Due, SetupStep::Due);
            let mut once = self.once.unwrap_or(Once { user_data, host_keys });
            once.replace(SetupStep::Again, SetupStep::Due);
            return self.record(once);
        };
        self.revoke_after(before);
        let (has_new_data, has_new_id) = (
            self.user_data != before.user_data,
            self.seed_instance() != before.seed_instance(),
        );
        let (given, had) = (
            self.once.filter(|_| self.instance != before.instance),
            before.once(),
        );
        let step = |given, had| match given {
            Some(SetupStep::Again) => SetupStep::Due,
            // A file may still have the record from before a start.
            None | Some(SetupStep::Due) => had,
            Some(step) => step,
        };
        let mut once = Once {
            user_data: step(given.map(|once| once.user_data), had.user_data),
            host_keys: step(given.map(|once| once.host_keys), had.host_keys),
        };
        if has_new_data {
            once.user_data = SetupStep::Due;
        }
        if has_new_id {
            once.replace(SetupStep::Done, SetupStep::Skipped);
        }
        self.record(once);
    }

    /// Makes these the settings of a copy of the guest's disks, under a new instance id.
    pub fn become_copy(&mut self, instance: String, has_own_host_keys: bool) {
        let mut once = self.once();
        once.replace(SetupStep::Done, SetupStep::Skipped);
        if has_own_host_keys {
            once.host_keys = SetupStep::Due;
        }
        self.record(once);
        // Without a record, a cluster would take the copy for a guest that has never run.
        (self.instance, self.once) = (instance, Some(self.once()));
        self.revoked.instance = None;
    }

    /// Records that the guest is being started.
    pub fn start(&mut self) {
        let mut once = self.once();
        once.replace(SetupStep::Due, SetupStep::Done);
        self.record(once);
    }

    /// For a cluster whose older nodes cannot read the record: drops it, unless the user data would then run again.
    pub fn drop_record(&mut self) {
        self.once.take_if(|once| once.user_data != SetupStep::Skipped);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the seed disk makes cloud-init do under a new instance id: run the script, and replace the host keys.
    fn effects(settings: &CloudInit) -> (bool, bool) {
        let seed = settings.user_data_file(false);
        (seed.contains("mkfs"), !seed.contains("ssh_deletekeys"))
    }

    fn new() -> CloudInit {
        let mut settings = CloudInit {
            instance: "first".into(),
            user_data: Some("#!/bin/sh\nmkfs /dev/vdb".into()),
            ..CloudInit::default()
        };
        settings.follow(None);
        settings
    }

    fn started() -> CloudInit {
        let mut settings = new();
        settings.start();
        settings
    }

    fn with_new_id(before: &CloudInit, change: impl FnOnce(&mut CloudInit)) -> CloudInit {
        let mut after = before.clone();
        after.instance += "-next";
        change(&mut after);
        after.follow(Some(before));
        after
    }

    #[test]
    fn a_new_instance_id_repeats_only_what_the_guest_has_not_got() {
        assert_eq!(effects(&with_new_id(&new(), |_| {})), (true, true));
        assert_eq!(started().once, None, "as for a VM from before the record");
        assert_eq!(effects(&started()), (true, true), "the id is the same");
        let mut renamed = with_new_id(&started(), |_| {});
        assert_eq!(effects(&renamed), (false, false));
        renamed.start();
        let from_file = with_new_id(&renamed, |file| file.once = None);
        assert_eq!(effects(&from_file), (false, false));
        let from_early_file = with_new_id(&started(), |file| file.once = new().once);
        assert_eq!(effects(&from_early_file), (false, false));
    }

    #[test]
    fn user_data_that_is_new_or_asked_for_runs() {
        let other = with_new_id(&started(), |after| after.user_data = Some("mkfs /dev/vdc".into()));
        assert_eq!(effects(&other), (true, false));
        assert_eq!(effects(&with_new_id(&other, |_| {})), (true, false));
        let again = with_new_id(&started(), |after| {
            after.once.get_or_insert_default().user_data = SetupStep::Again
        });
        assert_eq!(effects(&again), (true, false));
        let skipping = with_new_id(&started(), |_| {});
        assert!(skipping.user_data_file(false).contains(r#""lock_passwd":false"#));
        let edited = with_new_id(&skipping, |after| after.user_data = Some("mkfs /dev/vdc".into()));
        assert_eq!(effects(&edited), (true, false));
    }

    #[test]
    fn only_a_clone_gets_new_host_keys() {
        for (mut copy, is_clone, expected) in [
            (started(), true, (false, true)),
            (started(), false, (false, false)),
            (new(), true, (true, true)),
        ] {
            copy.become_copy("copy".into(), is_clone);
            copy.follow(None);
            assert_eq!(effects(&with_new_id(&copy, |_| {})), expected);
        }
    }
}
