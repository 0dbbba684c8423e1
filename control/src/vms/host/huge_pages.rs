//! Finds out why guests get no huge pages. Their memory is shared with the node, so the kernel's settings for shared memory apply.

use std::path::Path;

const SETTINGS: &str = "/sys/kernel/mm/transparent_hugepage";
/// The setting for all sizes, and that for pages of 2 MiB, which Linux has since 6.11.
const ALL_SIZES: &str = "shmem_enabled";
const OUR_SIZE: &str = "hugepages-2048kB/shmem_enabled";

/// Why guests get no huge pages on this machine, and what to do.
pub fn small_pages() -> Option<String> {
    let remedy = remedy(Path::new(SETTINGS));
    let of_kernel = remedy.map(|remedy| format!("guests get no huge pages, which slows them down: {remedy}"));
    let all = Vec::from_iter(
        of_kernel
            .into_iter()
            .chain(unibody_vmm_adapter::misaligned_memory()),
    );
    (!all.is_empty()).then(|| all.join("; "))
}

fn remedy(settings: &Path) -> Option<String> {
    let chosen = |name: &str| {
        let all = std::fs::read_to_string(settings.join(name)).ok()?;
        Some(all.split(['[', ']']).nth(1)?.to_owned())
    };
    let write = |name| format!("run `echo advise >{}`", settings.join(name).display());
    match (chosen(ALL_SIZES).as_deref(), chosen(OUR_SIZE).as_deref()) {
        (None, _) => Some("boot a kernel with CONFIG_TRANSPARENT_HUGEPAGE".into()),
        (Some("deny"), _) | (Some("never"), None | Some("inherit")) => {
            Some(write(ALL_SIZES) + ", as the package does at each boot")
        }
        (_, Some("never")) => Some(write(OUR_SIZE)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_that_turns_huge_pages_off_is_named() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            remedy(dir.path())
                .unwrap()
                .contains("CONFIG_TRANSPARENT_HUGEPAGE")
        );
        std::fs::create_dir(dir.path().join("hugepages-2048kB")).unwrap();
        for (name, value, wrong) in [
            (ALL_SIZES, "never", Some(ALL_SIZES)),
            (ALL_SIZES, "advise", None),
            (OUR_SIZE, "inherit", None),
            (OUR_SIZE, "never", Some(OUR_SIZE)),
            (OUR_SIZE, "advise", None),
            (ALL_SIZES, "never", None),
            (OUR_SIZE, "inherit", Some(ALL_SIZES)),
            (OUR_SIZE, "always", None),
            (ALL_SIZES, "deny", Some(ALL_SIZES)),
        ] {
            std::fs::write(dir.path().join(name), format!("within_size [{value}] force\n")).unwrap();
            let named = remedy(dir.path()).map(|text| text.split(['>', '`']).nth(2).unwrap().into());
            assert_eq!(named, wrong.map(|name| dir.path().join(name)), "{name} {value}");
        }
    }
}
