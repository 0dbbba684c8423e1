//! Chooses how this machine executes guest instructions, without starting a VM.
//!
//! `/dev/kvm` alone proves nothing. Inside a VM it may exist without hardware virtualisation, and then be so slow that a stock
//! kernel never comes up. So the processor's flags must show `vmx` or `svm`, too.

use std::fs::File;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::spec::Accelerator;

/// A way to execute guest instructions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Accel {
    /// By the processor, with KVM.
    Kvm,
    /// Emulated by QEMU.
    Tcg,
}

/// The signs that this machine can run KVM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KvmSigns {
    /// Whether `/dev/kvm` opens for reading and writing, or the reason why it does not.
    pub(crate) device: Result<(), String>,
    /// Whether the processor's flags show hardware virtualisation.
    pub(crate) processor: bool,
}

impl KvmSigns {
    /// Reads the signs of this machine.
    pub(crate) fn read() -> Self {
        let cpuinfo = std::fs::read_to_string(Path::new("/proc/cpuinfo")).unwrap_or_default();
        KvmSigns {
            device: open_kvm(),
            processor: has_virtualisation(&cpuinfo),
        }
    }

    /// What the accelerator `auto` means, and why.
    pub(crate) fn auto(&self) -> (Accel, String) {
        match (&self.device, self.processor) {
            (Ok(()), true) => (Accel::Kvm, "/dev/kvm opens and the processor has virtualisation".to_owned()),
            (Ok(()), false) => (
                Accel::Tcg,
                "/dev/kvm opens, but the processor's flags show neither vmx nor svm, so it may only emulate; \
                 set accelerator = \"kvm\" to use it anyway"
                    .to_owned(),
            ),
            (Err(error), _) => (Accel::Tcg, format!("/dev/kvm does not open ({error})")),
        }
    }

    /// The same as [`KvmSigns::choose`], for a VMM without emulation.
    pub(crate) fn only_kvm(&self) -> Result<(Accel, Option<String>), String> {
        self.device.as_ref().map_err(|error| no_kvm(error))?;
        let slow = "the guest runs with KVM; but the processor's flags show neither vmx nor svm, so this KVM may be very slow";
        Ok((Accel::Kvm, (!self.processor).then(|| slow.to_owned())))
    }

    /// Chooses the accelerator for a specification. Returns a notice for the user, too, if the guest will be slow. An error says
    /// why the requested accelerator cannot be used.
    pub(crate) fn choose(&self, requested: Accelerator) -> Result<(Accel, Option<String>), String> {
        match (requested, &self.device) {
            (Accelerator::Tcg, _) => Ok((Accel::Tcg, None)),
            (Accelerator::Kvm, Ok(())) => Ok((Accel::Kvm, None)),
            (Accelerator::Kvm, Err(error)) => Err(format!(
                "/dev/kvm does not open ({error}); load the kvm module, or give this user access, or set accelerator = \"tcg\""
            )),
            (Accelerator::Auto, _) => match self.auto() {
                (Accel::Kvm, _) => Ok((Accel::Kvm, None)),
                (Accel::Tcg, why) => Ok((
                    Accel::Tcg,
                    Some(format!(
                        "the guest is emulated (TCG), many times slower than with KVM: {why}"
                    )),
                )),
            },
        }
    }
}

/// What the accelerator `auto` means on this machine, and why.
pub fn auto_accelerator() -> (Accel, String) {
    KvmSigns::read().auto()
}

/// Whether `/dev/kvm` opens for reading and writing, or the reason why it does not.
pub(crate) fn open_kvm() -> Result<(), String> {
    let device = File::options().read(true).write(true).open("/dev/kvm");
    device.map(drop).map_err(|error| error.to_string())
}

/// Why a VMM without emulation cannot run, if `/dev/kvm` has failed with this error.
pub(crate) fn no_kvm(error: &str) -> String {
    format!(
        "it needs KVM, and /dev/kvm does not open ({error}); load the kvm module or give this user access"
    )
}

fn has_virtualisation(cpuinfo: &str) -> bool {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags"));
    flags.is_some_and(|line| {
        line.split_ascii_whitespace()
            .any(|flag| flag == "vmx" || flag == "svm")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signs(device: bool, processor: bool) -> KvmSigns {
        KvmSigns {
            device: if device { Ok(()) } else { Err("no".to_owned()) },
            processor,
        }
    }

    #[test]
    fn auto_uses_kvm_only_with_both_signs() {
        assert_eq!(
            signs(true, true).choose(Accelerator::Auto),
            Ok((Accel::Kvm, None))
        );
        for (device, processor) in [(true, false), (false, true), (false, false)] {
            let (accel, notice) = signs(device, processor).choose(Accelerator::Auto).unwrap();
            assert_eq!(accel, Accel::Tcg);
            assert!(
                notice.unwrap().contains("/dev/kvm"),
                "the user must be told about emulation"
            );
        }
        assert_eq!(
            signs(true, false).choose(Accelerator::Kvm),
            Ok((Accel::Kvm, None))
        );
        assert!(
            signs(false, true)
                .choose(Accelerator::Kvm)
                .unwrap_err()
                .contains("does not open")
        );
        assert_eq!(signs(true, true).choose(Accelerator::Tcg), Ok((Accel::Tcg, None)));
    }

    #[test]
    fn processor_flags_are_matched_as_whole_words() {
        assert!(has_virtualisation("x: y\nflags\t\t: fpu vmx sse\n"));
        assert!(has_virtualisation("flags : svm"));
        assert!(!has_virtualisation("flags : fpu svm_lock avmx\nvmx flags : vnmi"));
        assert!(!has_virtualisation(""));
    }
}
