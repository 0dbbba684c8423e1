//! Finds UEFI firmware for QEMU. Distributions describe what they have installed (QEMU's `docs/interop/firmware.json`).

mod keys;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::KIND;
use crate::lifecycle::write_private;
use crate::{VmSpec, VmmError};

/// Where descriptions are. One of the first directory replaces another of the same name.
const DIRS: [&str; 2] = ["/etc/qemu/firmware", "/usr/share/qemu/firmware"];
/// The features that a firmware has for Secure Boot, and lacks otherwise: enrolled keys refuse unsigned systems.
const SECURE: [&str; 2] = ["requires-smm", "enrolled-keys"];

/// A firmware in two parts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Flash {
    /// Its code, which is the same for all VMs.
    pub(crate) code: PathBuf,
    /// What a VM's own variables begin as.
    pub(crate) variables: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Description {
    interface_types: Vec<String>,
    mapping: Mapping,
    targets: Vec<Target>,
    features: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Mapping {
    device: String,
    executable: Option<Image>,
    nvram_template: Option<Image>,
}

#[derive(Deserialize)]
struct Image {
    filename: PathBuf,
    format: String,
}

#[derive(Deserialize)]
struct Target {
    architecture: String,
    machines: Vec<String>,
}

/// The one to use on this machine.
pub(crate) fn find(is_secure: bool) -> Result<Flash, VmmError> {
    let purpose = if is_secure {
        "with the keys for Secure Boot"
    } else {
        "for it"
    };
    find_in(&DIRS.map(Path::new), is_secure).ok_or_else(|| VmmError::Unsupported {
        kind: KIND,
        problem: format!("there is no UEFI firmware {purpose}; on Debian, `apt install ovmf`"),
    })
}

/// That of a VM, if it boots by UEFI.
pub(crate) fn of(spec: &VmSpec) -> Result<Option<Flash>, VmmError> {
    spec.boot.uefi.then(|| find(spec.boot.secure)).transpose()
}

/// Creates the file with the UEFI variables of a VM, unless it has one that fits the firmware.
pub(super) fn provide_variables(flash: &Flash, spec: &VmSpec, variables: &Path) -> Result<(), VmmError> {
    let copy = || {
        let mut new = std::fs::read(&flash.variables)?;
        // A firmware cannot use the UEFI variables of an earlier firmware of another size.
        let fit = std::fs::metadata(variables).is_ok_and(|old| old.len() == new.len() as u64);
        if fit {
            Ok(())
        } else if spec.boot.variables.is_some() && variables.exists() {
            Err(std::io::Error::other(
                "the VM has those of a firmware of another size; install the same ovmf on all nodes",
            ))
        } else {
            keys::enrol(&mut new);
            write_private(variables, &new)
        }
    };
    copy().map_err(VmmError::io("creating the UEFI variables", variables))
}

/// A checksum of the firmware for Secure Boot. A TPM measures the firmware, so a guest can notice a difference between nodes.
pub fn secure_firmware() -> Option<u32> {
    Some(unibody_dataplane::checksum::crc32c(
        &std::fs::read(find(true).ok()?.code).ok()?,
    ))
}

/// A notice if the variables of a VM, which are in this file, lack Microsoft's present keys.
pub(super) fn outdated_keys(vm: &str, variables: &Path) -> Option<String> {
    keys::outdated(vm, &std::fs::read(variables).ok()?)
}

fn find_in(dirs: &[&Path], is_secure: bool) -> Option<Flash> {
    let mut described = BTreeMap::new();
    for dir in dirs {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            described.entry(entry.file_name()).or_insert(entry.path());
        }
    }
    let mut texts = described.values().filter_map(|path| std::fs::read(path).ok());
    texts.find_map(|text| flash(serde_json::from_slice(&text).ok()?, is_secure))
}

fn flash(described: Description, is_secure: bool) -> Option<Flash> {
    let has = |name: &str| described.features.iter().any(|feature| feature == name);
    let is_ours = |target: &Target| {
        let mut machines = target.machines.iter();
        target.architecture == "x86_64" && machines.any(|machine| machine.starts_with("pc-q35"))
    };
    let raw = |image: Option<Image>| Some(image.filter(|image| image.format == "raw")?.filename);
    let fits = described.interface_types.iter().any(|kind| kind == "uefi")
        && described.mapping.device == "flash"
        && described.targets.iter().any(is_ours)
        && SECURE.iter().all(|name| has(name) == is_secure)
        && !has("intel-tdx");
    let found = Flash {
        code: raw(described.mapping.executable)?,
        variables: raw(described.mapping.nvram_template)?,
    };
    (fits && found.code.exists() && found.variables.exists()).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_description_that_fits_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let (own, all) = (dir.path().join("own"), dir.path().join("all"));
        let describe = |dir: &Path, name: &str, image: &str, feature: &str| {
            std::fs::create_dir_all(dir).unwrap();
            let image = dir.join(image);
            std::fs::write(&image, "").unwrap();
            let image = serde_json::json!({ "filename": image, "format": "raw" });
            let text = serde_json::json!({
                "interface-types": ["uefi"],
                "mapping": { "device": "flash", "executable": image, "nvram-template": image },
                "targets": [{ "architecture": "x86_64", "machines": ["pc-i440fx-*", "pc-q35-*"] }],
                "features": [feature],
            });
            std::fs::write(dir.join(name), text.to_string()).unwrap();
        };
        describe(&all, "40-secure.json", "secure", "requires-smm");
        // This feature says what the firmware supports, not what it needs.
        describe(&all, "60-plain.json", "plain", "amd-sev-es");
        std::fs::write(all.join("50-broken.json"), "{").unwrap();
        let found = || find_in(&[&own, &all], false).unwrap().code;
        assert_eq!(
            find_in(&[&all], true),
            None,
            "without keys it would enforce nothing"
        );
        assert_eq!(found(), all.join("plain"));
        describe(&own, "60-plain.json", "mine", "acpi-s3");
        assert_eq!(found(), own.join("mine"));
    }
}
