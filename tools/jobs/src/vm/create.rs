//! Makes the volumes and the definition of a VM, from a disk image or for an installer.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use unibody_client::api::{ClusterStatus, NewVolume};
use unibody_client::layout::{Code, LayoutChange, NewLayout};
use unibody_client::status::VolumeStatus;
use unibody_client::text::size;
use unibody_client::{Serving, Target};
use unibody_state::DEFINITION_MAX;
use unibody_vmm_adapter::spec::{NAME_BYTES_MAX, Publish, SpecError, VmSpec};

use super::homes::Homes;
use crate::caller::Caller;
use crate::image::{Format, Import, Origin};
use crate::space::{Data, Space};
use crate::volumes::{default_code, default_copies, explain_layout, fill};
use crate::worker::VARIABLES_BYTES;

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
        check_cluster(status, &self.spec)?;
        Ok(self.spec.to_toml()?)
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
        self.check(&status)?;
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
        let opened = image
            .filter(|_| base.is_none())
            .map(|image| Import::open(image, self.format, self.disk, caller))
            .transpose()?;
        ensure!(image.is_some() || self.disk.is_some(), "--disk-size is needed");
        let imported = imported
            .into_iter()
            .map(|(cdrom, iso)| Ok((cdrom, Import::open_iso(iso, caller)?)));
        let imported: Vec<_> = imported.collect::<Result<_>>()?;
        NewVm::new(&self.spec, self.mirror, &self.layout, &status, target, caller).make(|new| {
            if let Some(base) = base {
                new.clone_image(name, base)?;
                // A clone has as many copies as its image, and no erasure code that needs a different number.
                new.mirror = self
                    .mirror
                    .or(Some(base.mirror).filter(|&mirror| mirror != new.copies));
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
            } else {
                new.create(name, self.disk.unwrap_or_default(), opened)?;
            }
            cloned
                .into_iter()
                .try_for_each(|(cdrom, base)| new.clone_image(cdrom, base))?;
            imported
                .into_iter()
                .try_for_each(|(cdrom, import)| new.create(cdrom, 0, Some(import)))
        })
    }
}

/// A VM whose volumes are being made.
pub(super) struct NewVm<'a> {
    spec: &'a VmSpec,
    /// The copies and the layout of its disks.
    mirror: Option<u32>,
    layout: &'a NewLayout,
    /// The copies of its other volumes.
    copies: u32,
    home: Option<String>,
    created: Vec<String>,
    target: &'a Target,
    caller: &'a Caller,
}

impl<'a> NewVm<'a> {
    pub(super) fn new(
        spec: &'a VmSpec,
        mirror: Option<u32>,
        layout: &'a NewLayout,
        status: &ClusterStatus,
        target: &'a Target,
        caller: &'a Caller,
    ) -> Self {
        let code = layout.code.map_or_else(|| default_code(target), |code| code.0);
        let copies = mirror
            .or(code.map(|scheme| scheme.copies()))
            .unwrap_or_else(|| default_copies(target));
        NewVm {
            spec,
            mirror,
            layout,
            copies,
            home: Homes::of(status).choose(spec),
            created: Vec::new(),
            target,
            caller,
        }
    }

    fn clone_image(&mut self, name: &str, image: &VolumeStatus) -> Result<()> {
        let name = name.to_owned();
        self.target
            .clone_to_homes(&image.name, &[(&name, self.home.as_ref())], None)?;
        self.created.push(name);
        Ok(())
    }

    /// Creates a volume with an image, or else an empty one of this size.
    pub(super) fn create(&mut self, name: &str, size: u64, import: Option<Import>) -> Result<()> {
        let (target, caller) = (self.target, self.caller);
        let mut new = NewVolume::new(
            name,
            import.as_ref().map_or(size, |import| import.size),
            self.copies,
        );
        (new.unfinished, new.near) = (import.is_some(), self.home.clone());
        if self.spec.volumes.iter().any(|disk| disk.name == name) {
            (new.mirror, new.layout) = (self.mirror, self.layout.clone());
        } else {
            new.stripe_width = import.is_none().then_some(1);
            // The disk has fewer copies than the default code while that is impossible.
            if self.copies > 2
                && let Some(disk) = target.volume(&self.spec.name)?
            {
                new.mirror = Some(disk.mirror.max(2));
            }
        }
        let refused = || {
            format!(
                "volume {name} can not be created with --copies {}",
                new.mirror.unwrap_or(self.copies)
            )
        };
        let data = import.as_ref().map(|import| import as &dyn Data);
        Space::default()
            .create(target, &new, &Serving::default(), data, caller)
            .with_context(refused)?;
        import.map_or(Ok(()), |import| fill(target, name, import, caller))?;
        self.created.push(new.name);
        Ok(())
    }

    /// Makes the disks and CD-ROMs by `drives`, then the other volumes and the VM. After an error it deletes them all.
    pub(super) fn make(mut self, drives: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let NewVm {
            spec, target, caller, ..
        } = self;
        let (client, name) = (target.cluster()?, &spec.name);
        caller.needs_cleanup();
        let made = drives(&mut self).and_then(|()| {
            for volume in spec.boot.variables.iter().chain(&spec.boot.tpm) {
                self.create(volume, VARIABLES_BYTES as u64, None)?;
            }
            caller.check()?;
            let mut spec = spec.clone();
            // Windows may start a hypervisor unasked, which freezes on some processors.
            if spec.machine.windows {
                spec.machine.nested.get_or_insert(false);
            }
            client.define_new_vm(name, spec.to_toml()?)
        });
        for name in self.created.iter().filter(|_| made.is_err()) {
            if let Err(why) = target.delete_when_unused(name, false) {
                caller.warn(format!("volume {name} is left over: {why:#}"));
            }
        }
        made?;
        caller.warn_if(client.space_warning());
        explain_layout(target, name, self.layout, self.mirror, caller);
        caller
            .is_clean()
            .with_context(|| format!("VM {name} was created, but not started"))
    }
}

/// The name of another volume of a VM. A long name of a VM is shortened to make room for the ending.
pub fn volume_name(vm: &str, ending: &str) -> String {
    vm.chars().take(NAME_BYTES_MAX - ending.len()).collect::<String>() + ending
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
            "the image {} has {}: give --disk-size at least that",
            image.name,
            size(image.size)
        );
    }
    if args.mirror.is_some_and(|mirror| mirror != image.mirror) {
        bail!(
            "a clone has as many copies as its image: use --copies {}",
            image.mirror
        );
    }
    Ok(())
}

/// Refuses a VM that is not valid, or conflicts with what the cluster has.
pub(crate) fn check_cluster(status: &ClusterStatus, spec: &VmSpec) -> Result<()> {
    unibody_state::require_format(status.format, check(&spec.to_toml()?)?).map_err(anyhow::Error::msg)?;
    if status.vms.iter().any(|vm| vm.name == spec.name) {
        bail!("there is a VM {} already: choose another name", spec.name);
    }
    let exists = |name: &&String| status.volumes.iter().any(|known| known.volume.name == **name);
    if let Some(name) = spec.volume_names().find(exists) {
        bail!(
            "there is a volume {name} already: choose another name for the VM, or run `unibody volume rename {name} OTHER`"
        );
    }
    for name in spec.networks.iter().filter_map(|nic| nic.network.as_ref()) {
        if !status.networks.iter().any(|network| network.name == *name) {
            bail!("there is no network {name}: see `unibody network list`");
        }
    }
    super::addresses::check(status, spec).context("--ip can not be used")?;
    for mac in spec.networks.iter().filter_map(|nic| nic.mac.as_ref()) {
        if let Some(vm) = status
            .vms
            .iter()
            .find(|vm| vm.nics.iter().any(|nic| nic.mac.as_ref() == Some(mac)))
        {
            bail!(
                "VM {} has the MAC {mac} already: import a second copy with --new-macs",
                vm.name
            );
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
/// Returns the control format that it needs.
pub fn check(definition: &str) -> Result<u32> {
    if let Err(SpecError::Invalid { field, problem, .. }) = VmSpec::parse_unplaced(definition) {
        // The user has given flags, and has never seen the definition with its keys and lines.
        let flag = match &*field {
            "cloud_init.ssh_keys" => "--ssh-key",
            "networks.tap" | "networks" => "--tap",
            "networks.network" => "--network",
            "networks.ip" => "--ip",
            "networks.gateway" => "--gateway",
            "networks.dns" => "--dns",
            "publish" => "--publish",
            other => other,
        };
        bail!("{flag}: {problem}");
    }
    let (needs, kept) = unibody_client::definition::check(definition).map_err(anyhow::Error::msg)?;
    if kept.len() + MACHINE_BYTES > DEFINITION_MAX {
        bail!(
            "the keys and the user data are too long: a VM's definition has {} KiB at most",
            DEFINITION_MAX >> 10
        );
    }
    Ok(needs.format)
}
