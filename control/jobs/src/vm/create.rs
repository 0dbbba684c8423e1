//! Makes the volumes and the definition of a VM, from a disk image or for an installer.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use unibody_client::api::{ClusterStatus, NewVolume};
use unibody_client::layout::{Code, LayoutChange, NewLayout};
use unibody_client::status::VolumeStatus;
use unibody_client::text::size;
use unibody_client::{Serving, Target};
use unibody_state::{DEFINITION_MAX, FORMAT_WITH_NETWORKS};
use unibody_vmm_adapter::spec::{Publish, SpecError, VmSpec};

use crate::caller::Caller;
use crate::host::{self, VARIABLES_BYTES};
use crate::image::{Format, Import, Origin};
use crate::space::{Data, Space};
use crate::volumes::{explain_layout, fill};

/// Room in a definition for the UUID that the cluster adds, bytes.
const MACHINE_BYTES: usize = 64;

/// Makes a VM of a cluster with its volumes, or nothing. The VM is not started.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct CreateVm {
    /// The VM. Its one disk has the VM's name.
    pub spec: VmSpec,
    /// The image of its disk: one of the cluster, which is cloned, or a file, a URL, or `-` for the standard input.
    pub image: Option<String>,
    /// The image's format. Without it, what its name says.
    pub format: Option<Format>,
    /// The image of each of its CD-ROMs, in the same forms.
    pub isos: Vec<String>,
    /// The size of its disk in bytes. Without it, that of the image.
    pub disk: Option<u64>,
    /// The number of copies of its volumes.
    pub mirror: Option<u32>,
    /// The code and the classes of its disk.
    pub layout: NewLayout,
}

impl CreateVm {
    /// Runs the job.
    pub fn run(&self, target: &Target, caller: &Caller) -> Result<()> {
        let isos: Vec<_> = self.isos.iter().map(|iso| Origin::Named(iso)).collect();
        self.run_from(self.image.as_deref().map(Origin::Named), &isos, target, caller)
    }

    /// Refuses what can be known before the images are there. Returns the definition.
    pub fn check(&self, status: &ClusterStatus) -> Result<String> {
        check_format(status)?;
        let definition = self.spec.to_toml()?;
        check(&definition)?;
        check_cluster(status, &self.spec).map(|()| definition)
    }

    /// Runs the job with these images in place of its own.
    pub(crate) fn run_from(
        &self,
        image: Option<Origin<'_>>,
        isos: &[Origin<'_>],
        target: &Target,
        caller: &Caller,
    ) -> Result<()> {
        let (client, name) = (target.cluster()?, &self.spec.name);
        ensure!(
            self.spec.volumes.iter().map(|volume| &volume.name).eq([name])
                && self.spec.cdroms.len() == isos.len(),
            "a new VM has one disk, with its own name, and an image for each CD-ROM"
        );
        let status = client.status()?;
        let definition = self.check(&status)?;
        let base = image
            .map(|image| find_image(&status, image))
            .transpose()?
            .flatten();
        base.iter().try_for_each(|base| check_base(base, self))?;
        let (mut cloned, mut imported) = (Vec::new(), Vec::new());
        for (cdrom, &iso) in self.spec.cdroms.iter().zip(isos) {
            match find_image(&status, iso)? {
                Some(base) => cloned.push((cdrom, base)),
                None => imported.push((cdrom, iso)),
            }
        }
        let code = self
            .layout
            .code
            .or_else(|| client.default_code().ok())
            .unwrap_or_default();
        let copies = self.mirror.or(code.0.map(|scheme| scheme.copies())).unwrap_or(2);
        let volumes = open_volumes(self, image, &imported, copies, base.is_some(), caller)?;
        caller.needs_cleanup();
        let mut created = Vec::new();
        let make = || {
            if let Some(base) = base {
                target.clone_volume(&base.name, vec![name.clone()], None, None)?;
                created.push(name.clone());
                let overrides_default =
                    self.mirror.is_some() && client.default_code().is_ok_and(|code| code.0.is_some());
                let layout = NewLayout {
                    code: self.layout.code.or(overrides_default.then_some(Code(None))),
                    ..self.layout.clone()
                };
                if !layout.is_empty() {
                    target.set_layout(
                        name,
                        LayoutChange {
                            layout,
                            mirror: self.mirror,
                            vm: false,
                        },
                    )?;
                }
                if let Some(size) = self.disk.filter(|&size| size > base.size) {
                    target.resize_volume(name, size)?;
                }
            }
            for (cdrom, base) in cloned {
                target.clone_volume(&base.name, vec![cdrom.clone()], None, None)?;
                created.push(cdrom.clone());
            }
            for (mut new, import) in volumes {
                // The disk has fewer copies than the default code while that is impossible.
                if new.name != *name
                    && copies > 2
                    && let Some(disk) = target.volume(name)?
                {
                    new.mirror = Some(disk.mirror.max(2));
                }
                let refused = || {
                    format!(
                        "volume {} can not be created with --mirror {}",
                        new.name,
                        new.mirror.unwrap_or(copies)
                    )
                };
                let data = import.as_ref().map(|import| import as &dyn Data);
                Space::default()
                    .create(target, &new, &Serving::default(), data, caller)
                    .with_context(refused)?;
                if let Some(import) = import {
                    fill(target, &new.name, import, caller)?;
                }
                created.push(new.name);
            }
            caller.check()?;
            client.define_new_vm(name, definition)
        };
        if let Err(error) = make() {
            for name in created {
                if let Err(why) = target.delete_when_unused(&name, false) {
                    caller.warn(format!("volume {name} is left over: {why:#}"));
                }
            }
            return Err(error);
        }
        caller.warn_if(client.space_warning());
        // A clone has the copies of its image, and no code that needs others.
        let mirror = self
            .mirror
            .or(base.map(|base| base.mirror).filter(|&mirror| mirror != copies));
        explain_layout(target, name, &self.layout, mirror, caller);
        caller
            .is_clean()
            .with_context(|| format!("VM {name} was created, but not started"))
    }
}

/// Whether a value of `--image` or `--iso` names an image of the cluster.
pub fn names_image(status: &ClusterStatus, name: &str) -> bool {
    matches!(find_image(status, Origin::Named(name)), Ok(Some(_)))
}

/// The image of the cluster that is meant, if any is. On the command line a file comes first.
fn find_image<'a>(status: &'a ClusterStatus, from: Origin<'_>) -> Result<Option<&'a VolumeStatus>> {
    let volumes = || status.volumes.iter().map(|volume| &volume.volume);
    let find = |name| volumes().find(|volume| volume.name == name && volume.is_image());
    match from {
        Origin::Named(name) if !Path::new(name).is_file() => Ok(find(name)),
        Origin::Image(name) => find(name)
            .map(Some)
            .with_context(|| format!("there is no image {name}: see `unibody image list`")),
        _ => Ok(None),
    }
}

/// Refuses what a clone of this image cannot be.
fn check_base(image: &VolumeStatus, args: &CreateVm) -> Result<()> {
    if args.disk.is_some_and(|size| size < image.size) {
        bail!(
            "the image {} has {}: give --disk at least that",
            image.name,
            size(image.size)
        );
    }
    if args.mirror.is_some_and(|mirror| mirror != image.mirror) {
        bail!(
            "a clone has as many copies as its image: use --mirror {}",
            image.mirror
        );
    }
    Ok(())
}

/// The volumes to create, each with its opened image if it has one. With `is_clone` the disk is not among them.
fn open_volumes(
    args: &CreateVm,
    image: Option<Origin<'_>>,
    isos: &[(&String, Origin<'_>)],
    copies: u32,
    is_clone: bool,
    caller: &Caller,
) -> Result<Vec<(NewVolume, Option<Import>)>> {
    let spec = &args.spec;
    let new = |name: &String, size| match NewVolume::new(name, size, copies) {
        disk if *name == spec.name => NewVolume {
            mirror: args.mirror,
            layout: args.layout.clone(),
            ..disk
        },
        other => other,
    };
    let filled = |name, image, format, size| {
        let import = Import::open(image, format, size, caller)?;
        anyhow::Ok((new(name, import.size), Some(import)))
    };
    let mut volumes = match image {
        Some(_) if is_clone => Vec::new(),
        Some(image) => vec![filled(&spec.name, image, args.format, args.disk)?],
        None => vec![(new(&spec.name, args.disk.context("--disk is needed")?), None)],
    };
    for &(name, image) in isos {
        volumes.push(filled(name, image, Some(Format::Raw), None)?);
    }
    if let Some(name) = &spec.boot.variables {
        let mut variables = new(name, VARIABLES_BYTES as u64);
        variables.stripe_width = Some(1);
        volumes.push((variables, None));
    }
    Ok(volumes)
}

/// Refuses a cluster with nodes that could not read the VM's definition.
pub fn check_format(status: &ClusterStatus) -> Result<()> {
    unibody_state::require_format(status.format, FORMAT_WITH_NETWORKS).map_err(anyhow::Error::msg)
}

/// Refuses a VM that conflicts with what the cluster has.
fn check_cluster(status: &ClusterStatus, spec: &VmSpec) -> Result<()> {
    if status.vms.iter().any(|vm| vm.name == spec.name) {
        bail!("there is a VM {} already", spec.name);
    }
    let exists = |name: &&String| status.volumes.iter().any(|known| known.volume.name == **name);
    if let Some(name) = spec.volume_names().find(exists) {
        bail!(
            "there is a volume {name} already: choose another name for the VM, or `unibody volume delete {name}`"
        );
    }
    for name in spec.networks.iter().filter_map(|nic| nic.network.as_ref()) {
        if !status.networks.iter().any(|network| network.name == *name) {
            bail!("there is no network {name}: see `unibody network list`");
        }
    }
    for Publish { node: port, .. } in &spec.publish {
        let prefix = format!("{port}:");
        let mut vms = status.vms.iter();
        if let Some(vm) = vms.find(|vm| vm.publish.iter().any(|ports| ports.starts_with(&prefix))) {
            bail!(
                "port {port} is published for VM {} already: choose another",
                vm.name
            );
        }
    }
    Ok(())
}

/// Refuses what the cluster would refuse: it sees the definition only after the import, which may take hours.
pub fn check(definition: &str) -> Result<()> {
    if let Err(SpecError::Invalid { field, problem, .. }) = VmSpec::parse_unplaced(definition) {
        // The user has given flags, and has never seen the definition with its keys and lines.
        let flag = match &*field {
            "cloud_init.ssh_keys" => "--ssh-key",
            "networks.tap" | "networks" => "--tap",
            "networks.network" => "--network",
            "publish" => "--publish",
            other => other,
        };
        bail!("{flag}: {problem}");
    }
    let (_, kept) = host::check(definition).map_err(anyhow::Error::msg)?;
    if kept.len() + MACHINE_BYTES > DEFINITION_MAX {
        bail!(
            "the keys and the user data are too long: a VM's definition has {} KiB at most",
            DEFINITION_MAX >> 10
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_have_to_be_upgraded() {
        let status = |format| ClusterStatus {
            format,
            ..ClusterStatus::default()
        };
        assert!(check_format(&status(6)).is_err());
        check_format(&status(FORMAT_WITH_NETWORKS)).unwrap();
    }
}
