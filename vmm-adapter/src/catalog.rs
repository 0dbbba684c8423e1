//! Finds the adapter for a name, for a running VM, and for a VM that names no VMM.

use crate::cloud_hypervisor::CloudHypervisor;
use crate::command::Command;
use crate::qemu::Qemu;
use crate::{Feature, Profile, RuntimeRoot, VmSpec, Vmm, VmmError, VmmKind, VmmName, VolumeSpec};

/// The preferred features for which a VM that names no VMM gets another than the first.
const DECISIVE: [Feature; 4] = [
    Feature::Variables,
    Feature::Agent,
    Feature::GenerationId,
    Feature::TimeZone,
];

impl Profile {
    /// The adapter for this VMM. It manages the VMs under `root`.
    pub fn adapter(self, root: RuntimeRoot) -> Box<dyn Vmm> {
        match self.kind() {
            Some(VmmKind::CloudHypervisor) => Box::new(CloudHypervisor { root, profile: self }),
            Some(VmmKind::Qemu) => Box::new(Qemu { root, profile: self }),
            None => Box::new(Command { root, profile: self }),
        }
    }
}

impl VmmKind {
    /// The adapter for this VMM. It manages the VMs under `root`.
    pub fn adapter(self, root: RuntimeRoot) -> Box<dyn Vmm> {
        Profile::BuiltIn(self).adapter(root)
    }
}

impl RuntimeRoot {
    /// The adapter for the VMM of this name, as its file is now.
    ///
    /// # Errors
    /// There is no such VMM, or its file is wrong.
    pub fn vmm(&self, name: &VmmName) -> Result<Box<dyn Vmm>, VmmError> {
        Ok(Profile::load(self.vmm_dir(), name)?.adapter(self.clone()))
    }

    /// The same for all VMMs, with their names. The built-in ones come first.
    pub fn vmms(&self) -> impl Iterator<Item = (String, Result<Box<dyn Vmm>, VmmError>)> {
        let all = Profile::all(self.vmm_dir()).into_iter();
        all.map(|(name, found)| (name, found.map(|profile| profile.adapter(self.clone()))))
    }
}

/// The first built-in VMM that is installed and can run the VM, and a notice if an installed one was passed over. If none can, the
/// last that is installed: its start fails with the reason.
///
/// `needs_bios` tells whether a disk boots only by a BIOS. It is asked only if that decides.
pub fn choose(
    root: &RuntimeRoot,
    spec: &VmSpec,
    needs_bios: impl Fn(&VolumeSpec) -> bool,
) -> Option<(Box<dyn Vmm>, Option<String>)> {
    let boot = &spec.boot;
    let leaves_firmware_open = boot.kernel.is_none() && boot.firmware.is_none() && !boot.uefi;
    let mut kinds = VmmKind::ALL;
    kinds.sort_by_key(|kind| {
        spec.prefers()
            .any(|feature| DECISIVE.contains(&feature) && !kind.features().contains(&feature))
    });
    let adapters = kinds.into_iter().map(|kind| kind.adapter(root.clone()));
    let (mut last, mut reason) = (None, None);
    for vmm in adapters.filter(|vmm| vmm.probe().is_ok()) {
        let checked = vmm.check(spec).and_then(|()| match spec.volumes.first() {
            Some(disk) if !vmm.profile().has(Feature::Bios) && leaves_firmware_open && needs_bios(disk) => {
                let problem = format!("it has no BIOS, and volume {} has no EFI partition", disk.name);
                Err(vmm.profile().unsupported(problem))
            }
            _ => Ok(()),
        });
        match checked {
            Ok(()) => {
                let notice = reason.map(|reason| format!("{} is used, because {reason}", vmm.name()));
                return Some((vmm, notice));
            }
            Err(error) => (last, reason) = (Some((vmm, None)), Some(error)),
        }
    }
    last
}

/// The adapter of the VMM that runs the VM `name`, as it was defined at the VM's start. `None` if the VM does not run.
///
/// # Errors
/// The runtime directory is damaged.
pub fn find(root: &RuntimeRoot, name: &str) -> Result<Option<Box<dyn Vmm>>, VmmError> {
    Ok(root.running(name)?.map(|state| state.vmm.adapter(root.clone())))
}
