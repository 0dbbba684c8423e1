//! Whether a guest that has seen one machine's processor can go on with another's.

use serde::{Deserialize, Serialize};

/// The flags that stand for instructions or registers which a guest can use. Microcode, firmware settings and kernel options can take
/// these from a processor of the same model. The other flags concern only the host, and each kernel adds and drops some of its own.
const GUEST_FLAGS: &str = "abm adx aes arch_capabilities cldemote clflushopt clwb clzero cx16 f16c flush_l1d fsgsbase gfni \
    hle ibpb ibrs ibt invpcid la57 lam md_clear misalignsse movbe movdir64b movdiri mpx nx pcid pclmulqdq pdpe1gb pks pku pni popcnt \
    rdpid rdrand rdseed rdtscp rtm serialize smap smep ssbd ssse3 stibp svm tsxldtrk umip vaes vmx vpclmulqdq waitpkg \
    wbnoinvd xgetbv1 xop";
/// The beginnings of further ones.
const GUEST_FAMILIES: [&str; 7] = ["amx", "avx", "bmi", "fma", "sha", "sse", "xsave"];

fn guests_use(flag: &str) -> bool {
    GUEST_FLAGS.split_whitespace().any(|known| known == flag)
        || GUEST_FAMILIES.iter().any(|family| flag.starts_with(family))
}

/// What `/proc/cpuinfo` says.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Processor {
    model: String,
    flags: Vec<String>,
}

impl Processor {
    pub(crate) fn here() -> Self {
        Processor::parse(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
    }

    fn parse(text: &str) -> Self {
        let value = |wanted| {
            let mut pairs = text.lines().filter_map(|line| line.split_once(':'));
            pairs
                .find(|(key, _)| key.trim() == wanted)
                .map_or("", |(_, value)| value.trim())
        };
        let flags = value("flags").split_whitespace();
        Processor {
            model: format!(
                "{} family {} model {}",
                value("vendor_id"),
                value("cpu family"),
                value("model")
            ),
            flags: flags.filter(|flag| guests_use(flag)).map(str::to_owned).collect(),
        }
    }

    /// Why a guest that has seen this processor cannot go on with another.
    pub(crate) fn misfit(&self, other: &Processor) -> Option<String> {
        // Earlier releases send all flags.
        let mut used = self.flags.iter().filter(|flag| guests_use(flag));
        let why = match used.find(|flag| !other.flags.contains(flag)) {
            _ if self.model != other.model => format!(
                "the processor is {}, and the guest's is {}",
                other.model, self.model
            ),
            Some(flag) => format!("the processor lacks the feature {flag}"),
            None => return None,
        };
        Some(format!(
            "{why}; set `cpu` to a model that both nodes have, and start the VM again under QEMU"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_moves_only_to_its_model_of_processor_with_all_its_features() {
        let processor = |model, flags| {
            Processor::parse(&format!(
                "vendor_id\t: AuthenticAMD\ncpu family\t: 25\nmodel name\t: EPYC\nmodel\t\t: {model}\nflags\t\t: {flags}\n"
            ))
        };
        let seen = processor(1, "fpu avx2");
        assert_eq!(seen.misfit(&processor(1, "fpu sse avx2")), None);
        let mut of_other_kernel = processor(1, "avx2");
        let own = ["invpcid_single", "ibpb_exit_to_user"].map(str::to_owned);
        of_other_kernel.flags.extend(own);
        assert_eq!(of_other_kernel.misfit(&seen), None);
        assert!(processor(1, "avx2 rtm").misfit(&seen).unwrap().contains("rtm"));
        assert!(
            seen.misfit(&processor(1, "fpu"))
                .unwrap()
                .contains("lacks the feature avx2")
        );
        assert!(
            seen.misfit(&processor(17, "fpu avx2"))
                .unwrap()
                .contains("family 25 model 17")
        );
    }
}
