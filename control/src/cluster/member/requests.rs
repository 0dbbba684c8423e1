//! Answers [`LocalRequest`]s, and puts together the status of the node.

use serde_json::Value;
use tokio::sync::oneshot::Sender;
use unibody_client::drills::Stored;
use unibody_client::local_request::{LocalAnswer, LocalRequest};
use unibody_client::status::NodeStatus;
use unibody_client::text::chain;
use unibody_client::vm_control::VmAct;
use unibody_dataplane::code::is_column;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::ids::EXTENT;

use super::{Member, restart};
use crate::agent::{Agent, Cause};
use crate::disks::wait_until_released;
use crate::error::NodeError;
use crate::spawn::spawn_or_abort;
use crate::vms::{Check, UserRequest};

fn value(answer: impl serde::Serialize) -> Result<Value, NodeError> {
    serde_json::to_value(answer).map_err(|error| NodeError::Wrong(error.to_string()))
}

impl Member {
    /// Answers a request, or starts the work that answers it.
    pub(super) fn request(&mut self, request: LocalRequest, reply: Sender<LocalAnswer>) {
        let null = |()| Value::Null;
        let Agent {
            context,
            disks,
            volumes,
            view,
            ..
        } = &mut self.agent;
        let answer = match request {
            LocalRequest::Status => value(self.status()),
            LocalRequest::Disks => value(self.complete(self.agent.status_of_disks())),
            LocalRequest::Volume { volume } => {
                value(volumes.status_of(&view.state, &context.plane.status(), &volume))
            }
            LocalRequest::Quiet => value(context.plane.pressure().neighbours.quiet_here()),
            LocalRequest::Pressure => value(context.plane.pressure().report()),
            LocalRequest::Stored { disk } => disks.find_online(&disk).and_then(|index| {
                let mut stored = Stored {
                    out_after_seconds: self.config.out_after_s,
                    ..Stored::default()
                };
                for (chunk, extents) in context.plane.extents(index) {
                    let sums = stored.volumes.entry(chunk.key.volume.0).or_default();
                    let (bytes, count) = &mut sums[usize::from(is_column(chunk.key.layer))];
                    (*bytes, *count) = (*bytes + u64::from(extents) * EXTENT as u64, *count + 1);
                }
                value(stored)
            }),
            LocalRequest::DiskAdd { spec } => self.add_disk(&spec).map(null),
            LocalRequest::DiskReturn { disk } => disks
                .allow_return(&disk)
                .map(|index| disks.open(context, index))
                .map(null),
            LocalRequest::DiskForget { disk } => disks.forget(&disk).map(null),
            LocalRequest::DiskFault { disk, fault } => disks.fault(&disk, &fault).map(null),
            LocalRequest::Detach { volume, to } => volumes.detach(context, &volume, to).map(Value::from),
            LocalRequest::DiskFail { disk, .. } => {
                let leaving = disks.fail(context, &disk).map_err(|error| chain(&error).into());
                return spawn_or_abort("leaving", move || {
                    drop(reply.send(leaving.map(wait_until_released)))
                });
            }
            LocalRequest::Vm { name, act } => {
                if matches!(act, VmAct::AddVolume(_)) {
                    // The request may arrive before the notice that the definition makes the volume read-only.
                    self.reconcile(Cause::Volumes);
                }
                return self.vms.act(
                    &self.context,
                    &self.agent.volumes,
                    &name,
                    UserRequest { act, reply },
                );
            }
            LocalRequest::Cut {
                volumes,
                purpose,
                time,
            } => return self.cut(volumes, purpose, time, reply),
            LocalRequest::Survey { survey } => return self.survey(survey, reply),
            LocalRequest::AwaitLedger { count } => {
                let ledgers = self.agent.ledgers.clone();
                // Without a thread the reply is dropped, and the caller goes on.
                return drop(crate::spawn::spawn("ledger", move || {
                    drop(reply.send(Ok(ledgers.wait(count).into())))
                }));
            }
            LocalRequest::EraseWhenRemoved { confirm } => {
                self.prepare_erasure(confirm);
                Ok(Value::Null)
            }
            LocalRequest::Restart => self.prepare_restart().map(null).map_err(NodeError::Wrong),
            LocalRequest::RestartStatus => value(&self.restart.status),
            LocalRequest::Programs => {
                let (program, format) = (self.restart.program.clone(), view.state.format);
                return spawn_or_abort("programs", move || {
                    drop(
                        reply.send(
                            restart::programs(&program, format)
                                .map(|programs| serde_json::json!(programs))
                                .map_err(Into::into),
                        ),
                    )
                });
            }
            LocalRequest::Vmms => return self.vms.vmms(&self.context, reply),
            LocalRequest::Lacks { vms } => {
                let vms = vms
                    .iter()
                    .map(|name| (name.clone(), self.vms.repeated_failure(name)));
                return self.checker.check(Check::Vms(vms.collect(), reply));
            }
            LocalRequest::CheckInterface { interface, vlan } => {
                return self.checker.check(Check::Interface(interface, vlan, reply));
            }
        };
        // The user may have disconnected.
        reply.send(answer.map_err(|error| chain(&error).into())).ok();
    }

    /// Adds a disk and begins to open it.
    fn add_disk(&mut self, text: &str) -> Result<(), NodeError> {
        if self.config.witness {
            return Err(NodeError::Wrong(
                "this node is a witness, which has no disks: add the disk to a server".into(),
            ));
        }
        let spec: DiskSpec = text.parse()?;
        if let Backend::Path(path) = &spec.backend
            && !path.is_absolute()
            && unibody_dataplane::disk::driver::device_name(path).is_none()
        {
            return Err(NodeError::Wrong(format!(
                "{} is a relative path, and the node's working directory may differ from yours: give the absolute path",
                path.display()
            )));
        }
        let index = self.agent.disks.add(spec)?;
        if self.agent.is_current {
            self.agent.disks.open(&self.agent.context, index);
        }
        Ok(())
    }

    pub(super) fn status(&self) -> NodeStatus {
        self.checker.check(Check::Networks);
        self.complete(self.agent.status())
    }

    /// Adds what the agent does not know.
    fn complete(&self, mut status: NodeStatus) -> NodeStatus {
        (status.vms, status.paused, status.vm_errors) =
            (self.vms.running(), self.vms.paused(), self.vms.errors());
        status.notices.extend(self.context.cluster.notices());
        status.notices.extend(self.vms.notices());
        status.departures = self.vms.departures();
        status.unconfined_vms = self.vms.unconfined();
        let report = |name: &String| {
            Some((
                name.clone(),
                self.vms
                    .host
                    .report(name, &self.agent.view.state.vms.get(name)?.spec.definition),
            ))
        };
        status.guests = status
            .vms
            .iter()
            .filter_map(report)
            .filter(|(_, report)| *report != Default::default())
            .collect();
        status.firmware = self.vms.host.firmware();
        status.gone = self.reports.nodes_down();
        self.context.networks.report(&mut status);
        status
    }
}
