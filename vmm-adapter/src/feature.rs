//! What a VMM can have, and what a VM asks for.
//!
//! A VM does not start under a VMM that lacks a feature which it *requires*. It starts without one that it only *prefers*, and the
//! user is told.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::spec::{Accelerator, NicModel};
use crate::{VmSpec, VmmError, VmmKind, VmmName};

/// Something that not every VMM has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "`Feature::text` describes each")]
pub enum Feature {
    Firmware,
    Bios,
    Emulation,
    CpuModel,
    Cdrom,
    Sata,
    OtherNic,
    SecureBoot,
    Tpm,
    BootOrder,
    Display,
    Agent,
    GenerationId,
    TimeZone,
    Variables,
    VhostNet,
    Balloon,
    Shutdown,
    Reconnect,
    HotPlug,
    Pause,
    Move,
}

impl Feature {
    /// All of them.
    pub const ALL: [Feature; 22] = [
        Feature::Firmware,
        Feature::Bios,
        Feature::Emulation,
        Feature::CpuModel,
        Feature::Cdrom,
        Feature::Sata,
        Feature::OtherNic,
        Feature::SecureBoot,
        Feature::Tpm,
        Feature::BootOrder,
        Feature::Display,
        Feature::Agent,
        Feature::GenerationId,
        Feature::TimeZone,
        Feature::Variables,
        Feature::VhostNet,
        Feature::Balloon,
        Feature::Shutdown,
        Feature::Reconnect,
        Feature::HotPlug,
        Feature::Pause,
        Feature::Move,
    ];

    /// What a VMM without it has not. This follows the word "no".
    pub fn text(self) -> &'static str {
        match self {
            Feature::Firmware => "firmware to boot a disk",
            Feature::Bios => "BIOS",
            Feature::Emulation => "emulation",
            Feature::CpuModel => "processor models",
            Feature::Cdrom => "CD-ROM drive",
            Feature::Sata => "SATA disks",
            Feature::OtherNic => "NICs other than virtio",
            Feature::SecureBoot => "Secure Boot",
            Feature::Tpm => "TPM",
            Feature::BootOrder => "boot order",
            Feature::Display => "display",
            Feature::Agent => "guest agent, so snapshots and backups do not freeze the guest's file systems",
            Feature::GenerationId => "VM generation ID",
            Feature::TimeZone => "clock in local time",
            Feature::Variables => "saved UEFI variables",
            Feature::VhostNet => "vhost-net",
            Feature::Balloon => "free page reporting",
            Feature::Shutdown => "power button, so only `vm kill` stops the VM",
            Feature::Reconnect => "reconnection to disks, so a restart of the node restarts the VM",
            Feature::HotPlug => "hot plug of disks",
            Feature::Pause => "pause",
            Feature::Move => "live migration",
        }
    }

    /// The error of a VMM without this feature. `key` asks for it in the VM's definition.
    pub fn missing_in(self, vmm: &VmmName, key: Option<&str>) -> VmmError {
        let (text, other) = (self.text(), VmmKind::with(self));
        let problem = match key {
            None => format!("it has no {text}; run this VM under {other}"),
            Some(key) if self == Feature::Firmware => {
                format!("it has no {text}; run this VM under {other}, or give it a `{key}`")
            }
            Some(key) => format!("it has no {text}; run this VM under {other}, or remove its `{key}`"),
        };
        VmmError::Unsupported {
            kind: vmm.clone(),
            problem,
        }
    }
}

/// The word for it in files and in JSON.
impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl VmSpec {
    /// The features without which the VM cannot run, each with the key that asks for it.
    pub fn requires(&self) -> impl Iterator<Item = (Feature, &'static str)> + use<> {
        let is_emulated = |nic: &crate::spec::NetworkSpec| nic.model != NicModel::Virtio;
        let all = [
            (
                Feature::Emulation,
                "accelerator",
                self.accelerator == Accelerator::Tcg,
            ),
            (Feature::CpuModel, "cpu", self.cpu_model().is_some()),
            (Feature::Cdrom, "cdroms", !self.cdroms.is_empty()),
            (Feature::Sata, "volumes.bus", self.sata_disks().next().is_some()),
            (
                Feature::OtherNic,
                "networks.model",
                self.networks.iter().any(is_emulated),
            ),
            (Feature::SecureBoot, "boot.secure", self.boot.secure),
            (Feature::Tpm, "boot.tpm", self.boot.tpm.is_some()),
            (Feature::BootOrder, "boot.order", !self.boot.order.is_empty()),
            (Feature::Firmware, "boot.kernel", self.boot.kernel.is_none()),
        ];
        all.into_iter()
            .filter_map(|(feature, key, is_used)| is_used.then_some((feature, key)))
    }

    /// The features that the VM uses if its VMM has them.
    pub fn prefers(&self) -> impl Iterator<Item = Feature> + use<> {
        let all = [
            (Feature::Agent, self.agent),
            (Feature::Display, self.display),
            (Feature::GenerationId, self.generation_id),
            (Feature::TimeZone, self.machine.time_zone.is_some()),
            (Feature::Variables, self.boot.variables.is_some()),
            (Feature::Cdrom, self.cdrom_drive),
            (Feature::VhostNet, self.networks.iter().any(|nic| nic.vhost)),
            (Feature::Balloon, self.free_page_reporting),
            (Feature::Shutdown, true),
            (Feature::Reconnect, true),
            (Feature::HotPlug, true),
            (Feature::Pause, true),
            (Feature::Move, true),
        ];
        all.into_iter()
            .filter_map(|(feature, is_used)| is_used.then_some(feature))
    }

    /// Refuses a VMM with these features if it lacks one that the VM requires.
    ///
    /// # Errors
    /// Names the first such feature, and its key.
    pub fn check_features(&self, vmm: &VmmName, has: &[Feature]) -> Result<(), VmmError> {
        match self.requires().find(|(feature, _)| !has.contains(feature)) {
            Some((feature, key)) => Err(feature.missing_in(vmm, Some(key))),
            None => Ok(()),
        }
    }

    /// A notice of what the VM does without under a VMM with these features.
    pub fn lacks_under(&self, vmm: &VmmName, has: &[Feature]) -> Option<String> {
        let missing = self.prefers().filter(|feature| !has.contains(feature));
        let texts = Vec::from_iter(missing.map(Feature::text));
        (!texts.is_empty()).then(|| format!("under {vmm} the VM has no {}", texts.join("; no ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(keys: &str) -> VmSpec {
        VmSpec::parse_unplaced(&format!("name='v'\nmemory='1G'\n{keys}")).unwrap()
    }

    #[test]
    fn a_required_feature_refuses_the_vmm_and_names_its_key() {
        let (kind, disk) = (VmmKind::CloudHypervisor, "\nvolumes=[{name='a'}]");
        let check = |keys: &str| spec(keys).check_features(&kind.name(), kind.features());
        check(disk).unwrap();
        for (key, line) in [
            ("accelerator", format!("accelerator='tcg'{disk}")),
            ("cpu", format!("cpu='EPYC'{disk}")),
            ("cdroms", "cdroms=['c']".into()),
            ("volumes.bus", "volumes=[{name='a',bus='sata'}]".into()),
            (
                "networks.model",
                format!("networks=[{{tap='t',model='e1000e'}}]{disk}"),
            ),
            (
                "boot.secure",
                format!("boot={{uefi=true,variables='u',secure=true}}{disk}"),
            ),
            ("boot.tpm", format!("boot.tpm='t'{disk}")),
            ("boot.order", format!("boot.order=['disk']{disk}")),
        ] {
            let error = check(&line).unwrap_err().to_string();
            assert!(
                error.ends_with(&format!("under qemu, or remove its `{key}`")),
                "{error}"
            );
            assert!(spec(&line).check_features(&kind.name(), &Feature::ALL).is_ok());
        }
        let error = spec(disk).check_features(&kind.name(), &[]).unwrap_err();
        assert!(error.to_string().ends_with("give it a `boot.kernel`"), "{error}");
    }

    #[test]
    fn a_preferred_feature_becomes_a_notice() {
        let under = |keys: &str, kind: VmmKind| {
            spec(&format!("{keys}\nboot.kernel='/k'")).lacks_under(&kind.name(), kind.features())
        };
        let keys = "agent=true\ndisplay=true\nfree_page_reporting=true";
        assert_eq!(
            under(keys, VmmKind::CloudHypervisor).unwrap(),
            "under cloud-hypervisor the VM has no guest agent, so snapshots and backups do not freeze the guest's file \
             systems; no display"
        );
        assert_eq!(under(keys, VmmKind::Qemu), None);
        assert_eq!(under("", VmmKind::CloudHypervisor), None);
    }
}
