//! What an operator does to a disk of this node.

use std::path::Path;
use std::sync::mpsc;

use unibody_client::local_request::Fault;
use unibody_dataplane::disk::DiskKind;
use unibody_dataplane::plane::DiskIndex;

use super::Disks;
use crate::agent::context::Context;
use crate::disks::{NodeDisk, Phase, inject};
use crate::error::NodeError;

impl Disks {
    /// Finds a disk by its name or identity, and on a node by itself by any path that refers to it. A node of a cluster
    /// follows no path: one that hangs would cost it its lease.
    pub(crate) fn find(&self, name: &str) -> Result<DiskIndex, NodeError> {
        let has_name =
            |disk: &&NodeDisk| disk.name == name || disk.uuid.is_some_and(|uuid| uuid.to_string() == name);
        let is_at_path = |disk: &&NodeDisk| self.is_alone() && disk.has_path(Path::new(name));
        let found = self
            .iter()
            .find(has_name)
            .or_else(|| self.iter().find(is_at_path));
        found.map(|disk| disk.index).ok_or_else(|| {
            let names: Vec<_> = self.iter().map(|disk| disk.name.as_str()).collect();
            let (lacks, has) = self.words(("there is", "there are"), ("this node has", "it has"));
            NodeError::Wrong(format!("{lacks} no disk {name}; {has} {}", names.join(", ")))
        })
    }

    /// Finds a disk that is in service.
    pub(crate) fn find_online(&self, name: &str) -> Result<DiskIndex, NodeError> {
        let index = self.find(name)?;
        match self.get(index).phase {
            Phase::Online => Ok(index),
            _ => Err(NodeError::Wrong(format!("disk {name} is not in service"))),
        }
    }

    /// Takes a disk out of service. The receiver is disconnected when its last I/O has ended.
    pub(crate) fn fail(&mut self, context: &Context, name: &str) -> Result<mpsc::Receiver<()>, NodeError> {
        Ok(self.get_mut(self.find_online(name)?).take_out(&context.plane))
    }

    /// Finds a failed disk that can be opened again, and lets the node retry it from now on.
    pub(crate) fn allow_return(&mut self, name: &str) -> Result<DiskIndex, NodeError> {
        let disk = self.get(self.find(name)?);
        let why = match disk.phase {
            Phase::Failed(_) if disk.kind == DiskKind::Memory => format!(
                "disk {name} was in memory, and its contents are lost: {}",
                self.words("replace it with another", "add a new disk")
            ),
            Phase::Failed(_) if disk.distrust && !self.is_alone() => format!(
                "the cluster has not recorded yet that disk {name} failed: try again, and check with `unibody status` that there is a leader"
            ),
            Phase::Failed(_) => {
                let disk = self.get_mut(disk.index);
                disk.by_hand = false;
                return Ok(disk.index);
            }
            Phase::Leaving => format!(
                "the last I/O of disk {name} has not ended: try again{}",
                self.words(
                    &*format!(", or replace the disk with another (`disk replace {name} NEW`)"),
                    ""
                )
            ),
            Phase::Online | Phase::Opening => format!("disk {name} is in service"),
        };
        Err(NodeError::Wrong(why))
    }

    /// Removes a disk from this node's list, because it could not be used or now belongs to another node.
    ///
    /// # Errors
    /// If the disk is in service.
    pub(crate) fn forget(&mut self, name: &str) -> Result<(), NodeError> {
        let entry = self.entry(self.find(name)?);
        if !matches!(entry.disk.phase, Phase::Failed(_)) {
            return Err(NodeError::Wrong(format!(
                "disk {name} is in service: take it out with `unibody disk remove`"
            )));
        }
        entry.gone = true;
        Ok(())
    }

    /// Switches an injected fault of a disk on or off.
    pub(crate) fn fault(&self, name: &str, fault: &Fault) -> Result<(), NodeError> {
        let Some(handle) = &self.get(self.find(name)?).faults else {
            return Err(NodeError::Wrong(format!(
                "faults cannot be injected on this node: {}",
                self.words("start it with `serve --faults`", "create it with --faults")
            )));
        };
        inject(handle, fault);
        Ok(())
    }
}
