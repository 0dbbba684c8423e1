//! The processor that a guest of QEMU sees.
//!
//! Invariant: a guest keeps its flags for as long as it runs. They depend on the node and the release that started it, so a move
//! takes them from the source's command line.

use crate::spec::Machine;
use crate::{Accel, VmSpec};

/// The interfaces of Hyper-V that all releases give Windows. It needs fewer exits with them.
const HYPER_V: &str =
    "hv-relaxed,hv-vapic,hv-spinlocks=0x1fff,hv-vpindex,hv-runtime,hv-time,hv-synic,hv-stimer";
/// Further ones. With the first two, a processor does not wait for another that has no core at the moment.
const MORE_HYPER_V: [&str; 3] = ["hv-tlbflush", "hv-ipi", "hv-frequencies"];
/// KVM invents this register of Intel's on AMD's processors, and some builds of Windows crash when they find it there.
const NO_ARCH_CAPABILITIES: &str = "arch-capabilities=off";
/// Windows starts a hypervisor unasked where it can, which freezes it on some processors.
const NO_NESTING: [&str; 2] = ["vmx=off", "svm=off"];
/// A named model has neither by itself.
const VMX: &str = "vmx=on";
const SVM: &str = "svm=on";
/// Hyper-V in a guest needs the first, and is faster on Intel's processors with the second.
const DIRECT_TIMERS: &str = "hv-stimer-direct";
const ENLIGHTENED_VMCS: &str = "hv-evmcs";

/// Whose extensions for virtualisation a processor has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Maker {
    Intel,
    Amd,
}

impl Maker {
    pub(crate) fn here() -> Self {
        static MAKER: std::sync::OnceLock<Maker> = std::sync::OnceLock::new();
        *MAKER.get_or_init(|| Maker::of(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default()))
    }

    fn of(cpuinfo: &str) -> Self {
        let vendor = cpuinfo.lines().find(|line| line.starts_with("vendor_id"));
        match vendor.and_then(|line| line.split_whitespace().last()) {
            Some("AuthenticAMD" | "HygonGenuine") => Maker::Amd,
            _ => Maker::Intel,
        }
    }
}

/// The flags that a new guest gets beyond those of all releases.
pub(crate) fn new_flags(machine: &Machine, accel: Accel, maker: Maker) -> Vec<String> {
    let (windows, nested, is_amd) = (machine.windows, machine.nested == Some(true), maker == Maker::Amd);
    let rules: [(bool, &[&str]); 7] = [
        (windows, &MORE_HYPER_V),
        (windows && is_amd, &[NO_ARCH_CAPABILITIES]),
        (machine.nested == Some(false), &NO_NESTING),
        (nested && is_amd, &[SVM]),
        (nested && !is_amd, &[VMX]),
        (windows && nested, &[DIRECT_TIMERS]),
        (windows && nested && !is_amd, &[ENLIGHTENED_VMCS]),
    ];
    let apply = rules
        .into_iter()
        .filter(|(applies, _)| *applies && accel == Accel::Kvm);
    apply
        .flat_map(|(_, flags)| flags)
        .map(|flag| (*flag).to_owned())
        .collect()
}

/// Whether [`new_flags`] gives this to some guests.
pub(crate) fn is_known(flag: &str) -> bool {
    let single = [NO_ARCH_CAPABILITIES, VMX, SVM, DIRECT_TIMERS, ENLIGHTENED_VMCS];
    MORE_HYPER_V.contains(&flag) || NO_NESTING.contains(&flag) || single.contains(&flag)
}

/// The [`new_flags`] that a QEMU with this command line was started with.
pub(crate) fn flags_in(command_line: &[String]) -> Vec<String> {
    let value = command_line.iter().skip_while(|word| *word != "-cpu").nth(1);
    let flags = value.into_iter().flat_map(|value| value.split(','));
    flags.filter(|flag| is_known(flag)).map(str::to_owned).collect()
}

/// The value of `-cpu`.
pub(crate) fn option(spec: &VmSpec, accel: Accel, flags: &[String]) -> String {
    let mut parts = match (accel, spec.cpu_model()) {
        (Accel::Tcg, model) => vec![model.unwrap_or("max")],
        // Without `enforce`, QEMU leaves out the features of a model that this processor lacks.
        (Accel::Kvm, Some(model)) => vec![model, "enforce"],
        (Accel::Kvm, None) => vec!["host"],
    };
    parts.extend((accel == Accel::Kvm && spec.machine.windows).then_some(HYPER_V));
    parts.extend(flags.iter().map(String::as_str));
    parts.join(",")
}

/// Why KVM on this machine lets no guest run a hypervisor, and what to do.
pub(crate) fn nesting_obstacle() -> Option<String> {
    let module = match Maker::here() {
        Maker::Intel => "kvm_intel",
        Maker::Amd => "kvm_amd",
    };
    let setting = std::fs::read_to_string(format!("/sys/module/{module}/parameters/nested")).ok()?;
    ["N", "0"].contains(&setting.trim()).then(|| {
        format!(
            "KVM allows no nesting here: load the module {module} with nested=1, or remove machine.nested"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(windows: bool, nested: Option<bool>, accel: Accel, vendor: &str) -> Vec<String> {
        let machine = Machine {
            windows,
            nested,
            ..Machine::default()
        };
        let maker = Maker::of(&format!(
            "processor\t: 0\nvendor_id\t: {vendor}\ncpu family\t: 25\n"
        ));
        new_flags(&machine, accel, maker)
    }

    #[test]
    fn windows_gets_the_flags_for_its_processor_and_nests_as_it_is_told() {
        let more = "hv-tlbflush,hv-ipi,hv-frequencies";
        for (windows, nested, vendor, expected) in [
            (false, None, "AuthenticAMD", String::new()),
            (false, Some(true), "AuthenticAMD", "svm=on".into()),
            (false, Some(true), "GenuineIntel", "vmx=on".into()),
            (true, None, "GenuineIntel", more.into()),
            (
                true,
                Some(false),
                "GenuineIntel",
                format!("{more},vmx=off,svm=off"),
            ),
            (
                true,
                Some(false),
                "AuthenticAMD",
                format!("{more},arch-capabilities=off,vmx=off,svm=off"),
            ),
            (
                true,
                Some(true),
                "GenuineIntel",
                format!("{more},vmx=on,hv-stimer-direct,hv-evmcs"),
            ),
            (
                true,
                Some(true),
                "HygonGenuine",
                format!("{more},arch-capabilities=off,svm=on,hv-stimer-direct"),
            ),
        ] {
            let given = flags(windows, nested, Accel::Kvm, vendor);
            assert_eq!(given.join(","), expected);
            assert!(flags(windows, nested, Accel::Tcg, vendor).is_empty());

            let line = [
                "qemu",
                "-cpu",
                &format!("host,{HYPER_V},{expected}"),
                "-smp",
                "hv-ipi",
            ];
            assert_eq!(flags_in(&line.map(str::to_owned)), given);
        }
    }
}
