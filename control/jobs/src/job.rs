//! All jobs as one type, for a caller that gets its requests as JSON.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Value, to_value};
use unibody_client::Target;
use unibody_state::BackupJob;

use crate::backup::{self, Access, ForgetBackup, ListBackups, MakeBackup, RestoreBackup, VerifyBackups};
use crate::caller::Caller;
use crate::clones::Clones;
use crate::drill::Drill;
use crate::image::{ExportVolume, ServeNbd};
use crate::upgrade::Upgrade;
use crate::vm::create::CreateVm;
use crate::vm::delete::DeleteVm;
use crate::vm::moves::MoveVm;
use crate::volumes::{CreateImage, CreateVolume};

/// A job. In JSON it is an object with one key, as in `{"create-volume": {"name": "v", "size": 4096, "mirror": 2}}`. Those of
/// backups and of new VMs may have secrets. Paths, and `-` for the standard streams, are those of the process that runs it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Job {
    /// `unibody volume create`.
    CreateVolume(CreateVolume),
    /// `unibody volume clone`.
    CloneVolume(Clones),
    /// `unibody volume export`.
    ExportVolume(ExportVolume),
    /// `unibody volume export --nbd`.
    ServeNbd(ServeNbd),
    /// `unibody image create`.
    CreateImage(CreateImage),
    /// `unibody vm create --no-start`.
    CreateVm(Box<CreateVm>),
    /// `unibody vm clone`.
    CloneVm(Clones),
    /// `unibody vm delete`.
    DeleteVm(DeleteVm),
    /// `unibody vm move`.
    MoveVm(MoveVm),
    /// `unibody cluster upgrade` and `unibody node upgrade`.
    Upgrade(Upgrade),
    /// `unibody backup run`.
    MakeBackup(MakeBackup),
    /// `unibody backup scheduled`.
    ScheduledBackup(BackupJob),
    /// `unibody backup list`.
    ListBackups(ListBackups),
    /// `unibody backup verify`.
    VerifyBackups(VerifyBackups),
    /// `unibody backup restore`.
    RestoreBackup(RestoreBackup),
    /// `unibody backup forget`.
    ForgetBackup(ForgetBackup),
    /// `unibody backup prune`.
    PruneBackups(Access),
    /// `unibody drill`.
    Drill(Drill),
}

impl Job {
    /// Runs the job on this thread, and returns its result.
    pub fn run(&self, target: &Target, caller: &Caller) -> Result<Value> {
        Ok(match self {
            Job::CreateVolume(job) => to_value(job.run(target, caller)?),
            Job::CloneVolume(job) => to_value(job.of_volume(target, caller)?),
            Job::ExportVolume(job) => to_value(job.run(target, caller)?),
            Job::ServeNbd(job) => to_value(job.run(target, caller)?),
            Job::CreateImage(job) => to_value(job.run(target, caller)?),
            Job::CreateVm(job) => to_value(job.run(target, caller)?),
            Job::CloneVm(job) => to_value(job.of_vm(target, caller)?),
            Job::DeleteVm(job) => to_value(job.run(target)?),
            Job::MoveVm(job) => to_value(job.run(target.cluster()?, caller)?),
            Job::Upgrade(job) => to_value(job.run(target.cluster()?, caller)?),
            Job::MakeBackup(job) => to_value(job.run(target, caller)?),
            Job::ScheduledBackup(job) => to_value(backup::run_scheduled(job, target, caller)?),
            Job::ListBackups(job) => to_value(job.run(target, caller)?),
            Job::VerifyBackups(job) => to_value(job.run(target, caller)?),
            Job::RestoreBackup(job) => to_value(job.run(target, caller)?),
            Job::ForgetBackup(job) => to_value(job.run(target, caller)?),
            Job::PruneBackups(job) => to_value(backup::prune(job, target, caller)?),
            Job::Drill(job) => to_value(job.run(target.cluster()?, None, caller)?),
        }?)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_survives_json() {
        let text = "name = 'a'\nmemory = '1G'\ncdroms = ['a.iso1']\n[machine]\nwindows = true\n[[volumes]]\nname = 'a'\n";
        let spec = unibody_vmm_adapter::VmSpec::parse_unplaced(text).unwrap();
        let repository = json!({ "location": "/nas", "password": "secret" });
        for request in [
            json!({ "create-volume": { "name": "v", "from": "a.vhd", "format": "vhd-fixed", "mirror": 2 } }),
            json!({ "export-volume": { "name": "v", "to": "v.raw", "force": true } }),
            json!({ "clone-vm": { "name": "a", "clones": ["w{1..3}"] } }),
            json!({ "create-vm": { "spec": spec, "isos": ["a.iso"], "disk": 4096, "mirror": 2 } }),
            json!({ "restore-backup": { "repository": repository, "backup": "v@latest" } }),
            json!({ "drill": { "kind": "disk", "mirror": 2, "via": "qemu", "work": { "depth": 4 } } }),
        ] {
            let job: Job = serde_json::from_value(request.clone()).unwrap();
            assert_eq!(serde_json::from_str::<Job>(&json!(job).to_string()).unwrap(), job);
            assert!(!format!("{job:?}").contains("secret"));
            if let Job::CreateVm(job) = job {
                assert_eq!(job.spec, spec);
            }
            let mut misspelt = request;
            misspelt
                .as_object_mut()
                .unwrap()
                .values_mut()
                .for_each(|fields| fields["mirorr"] = 3.into());
            assert!(serde_json::from_value::<Job>(misspelt).is_err());
        }
    }
}
