//! Carries out users' requests to the process of a VM.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use unibody_client::api::{Cause, Problem};
use unibody_client::definition::{Definition, queues};
use unibody_client::text::chain;
use unibody_client::vm_control::VmAct;
use unibody_vmm_adapter::{Phase, Timeout, VmmError, VolumeSpec};

use super::{Host, lacks_under};
use crate::vm_host::not_served;

impl Host {
    /// See [`VmHost::act`](crate::vm_host::VmHost::act).
    pub(super) fn carry_out(
        &self,
        name: &str,
        act: &VmAct,
        socket: Option<&Path>,
        off: &AtomicBool,
    ) -> Result<serde_json::Value, Problem> {
        let Some(vmm) = self.find(name)? else {
            return match act {
                VmAct::LastKilled => Ok(self.root.last_killed(name).into()),
                VmAct::Status
                | VmAct::CheckVmm { .. }
                | VmAct::Kill
                | VmAct::Stop { .. }
                | VmAct::ShutDown { .. }
                | VmAct::AddVolume(_)
                | VmAct::Insert { .. }
                | VmAct::RemoveVolume { .. } => Ok(serde_json::Value::Null),
                VmAct::Pause | VmAct::Resume => {
                    Err(format!("VM {name} does not run: see `unibody vm status {name}`").into())
                }
            };
        };
        let patience = Timeout::cancellable(act.guest_timeout(), off);
        if matches!(act, VmAct::Stop { .. } | VmAct::ShutDown { .. }) {
            self.will_restart(name, act.guest_timeout());
        }
        let done = match act {
            VmAct::Status => {
                return self.status_of(&*vmm, name);
            }
            VmAct::LastKilled => return Ok(self.root.last_killed(name).into()),
            VmAct::CheckVmm { vmm, definition } => {
                let spec = match definition {
                    Some(definition) => Definition::parse(definition)?.spec,
                    None => self.spec(name)?,
                };
                spec.check().map_err(|error| chain(&error))?;
                let checked = self.root.vmm(&vmm.parse()?).and_then(|to| to.rehearse(&spec));
                return Ok(checked.err().map(|error| chain(&error)).into());
            }
            VmAct::Kill => vmm.kill(name).map(drop),
            VmAct::Stop { .. } => self.shut_down(&*vmm, name, patience),
            VmAct::ShutDown { .. } => match self.shut_down(&*vmm, name, patience.sparing()) {
                Err(VmmError::StillRuns { .. }) => return Ok(true.into()),
                outcome => outcome,
            },
            VmAct::Pause => {
                self.services.check_disks(name).map_err(|error| chain(&*error))?;
                vmm.pause(name).map(|()| self.set_paused(name, true))
            }
            VmAct::Insert { volume } if self.spec(name)?.cdroms.contains(volume) => Ok(()),
            VmAct::Insert { volume } => {
                let socket = std::path::absolute(socket.ok_or_else(|| not_served(volume))?)
                    .map_err(|error| error.to_string())?;
                let index = self
                    .services
                    .insert(name, socket)
                    .map_err(|error| chain(&*error))?;
                let inserted = self.root.insert(name, volume, index);
                if !matches!(inserted, Ok(true)) {
                    self.services
                        .eject(name, volume)
                        .map_err(|error| chain(&*error))?;
                }
                inserted.map(drop)
            }
            VmAct::Resume => vmm.resume(name).map(|()| self.set_paused(name, false)),
            VmAct::AddVolume(volume) => {
                if self.root.leaving(name).contains(&volume.volume) {
                    let removed = vmm.remove_volume(name, &volume.volume, patience);
                    removed.map_err(|error| chain(&error))?;
                }
                let spec = self.spec(name)?;
                if spec.volumes.iter().any(|has| has.name == volume.volume) {
                    // The VM was started with this volume.
                    return Ok(serde_json::Value::Null);
                }
                let socket = socket.ok_or_else(|| not_served(&volume.volume))?;
                let volume = VolumeSpec {
                    socket: std::path::absolute(socket).map_err(|error| error.to_string())?,
                    queues: queues(volume.queues, &spec),
                    readonly: volume.readonly,
                    ..VolumeSpec::new(&volume.volume)
                };
                vmm.add_volume(name, &volume)
            }
            VmAct::RemoveVolume { volume, .. } => {
                // The VM may have been started without this volume.
                if self.spec(name)?.volume_names().any(|has| has == volume) {
                    let removed = vmm.remove_volume(name, volume, patience);
                    self.disturb(name);
                    match removed {
                        Err(late @ VmmError::NotReleased { .. }) => {
                            return Err(Cause::NotReleased.because(late.to_string()));
                        }
                        other => other.map_err(|error| chain(&error))?,
                    }
                }
                self.services
                    .eject(name, volume)
                    .map_err(|error| format!("{error:#}"))?;
                Ok(())
            }
        };
        self.disturb(name);
        done.map(|()| serde_json::Value::Null)
            .map_err(|error| chain(&error).into())
    }

    /// The answer to [`VmAct::Status`].
    fn status_of(
        &self,
        vmm: &dyn unibody_vmm_adapter::Vmm,
        name: &str,
    ) -> Result<serde_json::Value, Problem> {
        // Until the start has ended it may still fail, and the notices are those of the last one.
        let is_starting = self.services.is_starting(name);
        let mut process = self.process(vmm, name).map_err(|error| chain(&error))?;
        if is_starting {
            process["status"]["phase"] = serde_json::json!(Phase::Starting);
        }
        let leaving = self.root.leaving(name);
        let volumes = self.spec(name)?.volumes.into_iter().map(|volume| volume.name);
        process["volumes"] = volumes.filter(|volume| !leaving.contains(volume)).collect();
        if !leaving.is_empty() {
            process["leaving"] = leaving.into();
        }
        process["cdroms"] = self.spec(name)?.cdroms.into();
        let notices = std::fs::read_to_string(self.notices_file(name)).unwrap_or_default();
        let lacks = lacks_under(vmm, &self.spec(name)?);
        process["notices"] = notices.lines().chain(lacks.as_deref()).collect();
        Ok(process)
    }
}
