//! Creates volumes and images, empty or from a disk image.

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use unibody_client::api::NewVolume;
use unibody_client::layout::{NewLayout, Scheme};
use unibody_client::status::VolumeStatus;
use unibody_client::{Serving, Target};

use crate::caller::Caller;
use crate::image::{Format, Import, Origin};
use crate::space::{self, Data, Space};

/// Creates a volume. One whose import fails is deleted.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct CreateVolume {
    /// Its name.
    pub name: String,
    /// Its size in bytes. Without it, that of the disk in the image.
    pub size: Option<u64>,
    /// The image: a file, a block device, a URL, or `-` for the standard input.
    pub from: Option<String>,
    /// The image's format. Without it, what its name says.
    pub format: Option<Format>,
    /// See [`NewVolume`].
    pub mirror: Option<u32>,
    /// See [`NewVolume`].
    pub layout: NewLayout,
    /// See [`NewVolume`].
    pub stripe_width: Option<u32>,
    /// See [`NewVolume`].
    pub stripe_unit: Option<u64>,
    /// Whether writes are refused.
    pub read_only: bool,
    /// For a node by itself.
    pub serving: Serving,
    /// In a cluster: the node that will use it.
    pub near: Option<String>,
}

/// A volume that was created.
#[derive(Debug, Serialize)]
pub struct CreatedVolume {
    volume: String,
    size: u64,
    mirror: u32,
}

impl CreateVolume {
    /// Runs the job.
    pub fn run(&self, target: &Target, caller: &Caller) -> Result<CreatedVolume> {
        self.run_from(self.from.as_deref().map(Origin::Named), target, caller)
    }

    /// Refuses what can be known before the image is there, whose download or upload may take long.
    pub fn check(&self, has_image: bool, target: &Target) -> Result<()> {
        let name = &self.name;
        if has_image && self.read_only {
            bail!(
                "an image can not be written to a volume that refuses writes: leave out --read-only here, and give it to `unibody vm add-volume` (on a standalone node: to `unibody volume attach`)"
            );
        }
        target.check_serving(&self.serving, has_image)?;
        ensure!(
            self.near.is_none() || !target.is_alone(),
            "--near names a node of a cluster, and this is a standalone node: leave it out"
        );
        ensure!(
            !has_image || target.volume(name)?.is_none(),
            "there is a volume {name} already"
        );
        Ok(())
    }

    /// Runs the job with this image in place of its own.
    pub(crate) fn run_from(
        &self,
        from: Option<Origin<'_>>,
        target: &Target,
        caller: &Caller,
    ) -> Result<CreatedVolume> {
        let name = &self.name;
        self.check(from.is_some(), target)?;
        let import = from
            .map(|from| Import::open(from, self.format, self.size, caller))
            .transpose()?;
        let size = import.as_ref().map(|import| import.size).or(self.size);
        let usual = NewVolume::new(name, size.context("--size is needed")?, 2);
        let new = NewVolume {
            stripe_unit: self.stripe_unit.unwrap_or(usual.stripe_unit),
            stripe_width: self.stripe_width,
            read_only: self.read_only,
            near: self.near.clone(),
            mirror: self.mirror,
            layout: self.layout.clone(),
            unfinished: import.is_some(),
            ..usual
        };
        let data = import.as_ref().map(|import| import as &dyn Data);
        let warning = Space::default().create(target, &new, &self.serving, data, caller)?;
        caller.warn_if(warning.or_else(|| target.space_warning()));
        let created = explain_layout(target, name, &self.layout, self.mirror, caller);
        if let Some(import) = import {
            fill(target, name, import, caller)?;
        }
        Ok(CreatedVolume {
            volume: new.name,
            size: new.size,
            mirror: created
                .map(|volume| volume.mirror)
                .or(self.mirror)
                .or(self.layout.scheme().map(|scheme| scheme.copies()))
                .unwrap_or_else(|| default_copies(target)),
        })
    }
}

/// The code of new volumes that ask for nothing.
pub(crate) fn default_code(target: &Target) -> Option<Scheme> {
    target.cluster().ok()?.default_code().ok()?.0
}

/// The copies of new volumes that have no code, and ask for nothing. A standalone node has no setting for that.
pub(crate) fn default_copies(target: &Target) -> u32 {
    let storage = target.cluster().and_then(|client| client.storage());
    storage.map_or(2, |storage| storage.new_copies)
}

/// Tells the operator what was chosen for a new volume beyond the request, and what to know about it. Returns its status.
pub(crate) fn explain_layout(
    target: &Target,
    name: &str,
    asked: &NewLayout,
    mirror: Option<u32>,
    caller: &Caller,
) -> Option<VolumeStatus> {
    let volume = target.volume(name).ok()??;
    let is_coded = volume
        .layout
        .as_ref()
        .is_some_and(|layout| layout.code.0.is_some());
    if !is_coded
        && asked.code.is_none()
        && mirror.is_none()
        && let Some(scheme) = default_code(target)
    {
        caller.warn(format!("volume {name} has {} copies, because the default code {scheme} lacks failure domains: `unibody volume set {name} --code {scheme}` codes it once there are {}", volume.mirror, scheme.width()));
    }
    if let Some(layout) = &volume.layout {
        let class = layout.class.as_ref().filter(|_| asked.class.is_none());
        caller.warn_if(
            class.map(|class| format!("volume {name} is on disks of class {class}: --class chooses another")),
        );
        if layout.code.0.is_some() && layout.cold_class != layout.class && asked.cold_class.is_none() {
            let class = layout.cold_class.as_deref().unwrap_or("any");
            caller.warn(format!(
                "the stripes of volume {name} are on disks of class {class}: --cold-class chooses another"
            ));
        }
        layout
            .notes
            .iter()
            .for_each(|note| caller.warn(format!("volume {name}: {note}")));
    }
    Some(volume)
}

/// Writes an image onto an unfinished volume, and finishes that. If that fails, the volume is deleted.
pub(crate) fn fill(target: &Target, name: &str, import: Import, caller: &Caller) -> Result<()> {
    let written = target
        .socket_to_fill(name)
        .and_then(|socket| import.write(&socket, caller))
        .and_then(|()| target.finish_volume(name))
        .map_err(|error| space::explain(target, name, error));
    written.map_err(|error| match target.delete_when_unused(name, false) {
        Ok(()) => error,
        Err(stays) => error.context(format!(
            "{name} is incomplete, and could not be deleted: {stays:#}"
        )),
    })
}

/// Imports a disk image as an image, from which VMs and volumes are cloned.
#[derive(Clone, Debug, PartialEq)]
pub struct CreateImage {
    /// Its name.
    pub name: String,
    /// As in [`CreateVolume`].
    pub from: String,
    /// As in [`CreateVolume`].
    pub format: Option<Format>,
    /// The number of copies of the image and of its clones, in place of the default.
    pub mirror: Option<u32>,
}

/// An image that was created.
#[derive(Debug, Serialize)]
pub struct CreatedImage {
    image: String,
    size: u64,
}

impl CreateImage {
    /// Runs the job.
    pub fn run(&self, target: &Target, caller: &Caller) -> Result<CreatedImage> {
        self.run_from(Origin::Named(&self.from), target, caller)
    }

    /// Runs the job with this image in place of its own.
    pub(crate) fn run_from(
        &self,
        from: Origin<'_>,
        target: &Target,
        caller: &Caller,
    ) -> Result<CreatedImage> {
        // A node by itself serves the volume during the import.
        let dir = target
            .is_alone()
            .then(|| tempfile::Builder::new().prefix("unibody-").tempdir())
            .transpose()?;
        let volume = CreateVolume {
            name: self.name.clone(),
            format: self.format,
            mirror: self.mirror.or_else(|| Some(default_copies(target))),
            serving: Serving::at(dir.as_ref().map(|dir| dir.path().join("volume.sock"))),
            ..CreateVolume::default()
        };
        let CreatedVolume {
            volume: name, size, ..
        } = volume.run_from(Some(from), target, caller)?;
        if let Err(error) = target.make_image(&name) {
            bail!(
                "{name} is imported as a volume, and did not become an image: {error:#}. Delete it with `unibody volume delete {name} --snapshots`"
            );
        }
        Ok(CreatedImage { image: name, size })
    }
}
