//! Answers [`LocalRequest`]s, and puts together the status of the node.

use unibody_client::local_request::{LocalAnswer, LocalRequest};
use unibody_client::status::{NodeStatus, VolumeStatus};
use unibody_client::text::chain;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::plane::ShardStatus;

use super::Agent;
use super::lacks::Check;
use crate::error::NodeError;
use crate::status;

impl Agent {
    /// Answers a request that can be answered at once.
    pub(super) fn request(&mut self, request: LocalRequest) -> LocalAnswer {
        let null = |()| serde_json::Value::Null;
        let message = |error: NodeError| chain(&error);
        match request {
            LocalRequest::Status => serde_json::to_value(self.status()).map_err(|error| error.to_string()),
            LocalRequest::Disks => serde_json::to_value(
                self.status_with(Vec::new(), &self.context.plane.status_without_volumes()),
            )
            .map_err(|error| error.to_string()),
            LocalRequest::Volume { volume } => {
                let shards = self.context.plane.status();
                let status =
                    self.volumes
                        .status_of(&self.context.state_dir, &self.view.state, &shards, &volume);
                serde_json::to_value(status).map_err(|error| error.to_string())
            }
            LocalRequest::Pressure => serde_json::to_value(self.context.plane.pressure().report())
                .map_err(|error| error.to_string()),
            LocalRequest::DiskAdd { spec } => self.add_disk(&spec).map(null).map_err(message),
            LocalRequest::DiskReturn { disk } => self
                .disks
                .put_back(&self.context, &disk)
                .map(null)
                .map_err(message),
            LocalRequest::DiskForget { disk } => self.disks.forget(&disk).map(null).map_err(message),
            LocalRequest::DiskFault { disk, fault } => {
                self.disks.fault(&disk, &fault).map(null).map_err(message)
            }
            LocalRequest::Detach { volume, to } => self
                .volumes
                .detach(&self.context, &volume, to)
                .map(serde_json::Value::from)
                .map_err(message),
            LocalRequest::Vm { .. }
            | LocalRequest::Vmms
            | LocalRequest::Cut { .. }
            | LocalRequest::Survey { .. }
            | LocalRequest::DiskFail { .. }
            | LocalRequest::Lacks { .. }
            | LocalRequest::CheckInterface { .. } => {
                unreachable!("the caller starts these, because they take long")
            }
        }
    }

    /// Adds a disk and begins to open it.
    fn add_disk(&mut self, text: &str) -> Result<(), NodeError> {
        let spec: DiskSpec = text.parse()?;
        if let Backend::Path(path) = &spec.backend
            && !path.is_absolute()
            && unibody_dataplane::disk::driver::device_name(path).is_none()
        {
            return Err(NodeError::Wrong(format!(
                "{} is a relative path, and the node's working directory may differ from yours: give the whole path",
                path.display()
            )));
        }
        let index = self.disks.add(spec)?;
        if self.is_current {
            self.disks.open(&self.context, index);
        }
        Ok(())
    }

    pub(super) fn status(&self) -> NodeStatus {
        self.checker.check(Check::Networks);
        let shards = self.context.plane.status();
        let mut volumes = self
            .volumes
            .status(&self.context.state_dir, &self.view.state, &shards);
        self.heal_eta.set_estimates(&mut volumes);
        self.status_with(volumes, &shards)
    }

    fn status_with(&self, volumes: Vec<VolumeStatus>, shards: &[ShardStatus]) -> NodeStatus {
        let mut status = NodeStatus {
            disks: self.disks.status(&self.view.state, shards),
            volumes,
            reactors: shards.iter().map(status::reactor_status).collect(),
            vms: self.vms.running(),
            paused: self.vms.paused(),
            vm_errors: self.vms.errors(),
            notices: self
                .notices
                .list()
                .into_iter()
                .chain(self.context.cluster.notices())
                .chain(crate::verify::notices(&self.view.state, self.context.me))
                .collect(),
            gone: self.reports.nodes_down(),
            ..NodeStatus::default()
        };
        self.context.networks.report(&mut status);
        status
    }
}
