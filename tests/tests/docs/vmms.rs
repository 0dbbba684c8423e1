//! The code of the product asks for the features of a VMM. Only an adapter knows its name.

use super::{files, read};

/// What names a VMM in code.
const NAMES: [&str; 7] = [
    "VmmKind::Qemu",
    "VmmKind::CloudHypervisor",
    "\"qemu\"",
    "'qemu'",
    "\"cloud-hypervisor\"",
    "'cloud-hypervisor'",
    "firecracker",
];

/// The files and directories that may do so.
const ALLOWED: [&str; 8] = [
    "vmm-adapter/src/qemu/",
    "vmm-adapter/src/cloud_hypervisor/",
    // The list of kinds, and their adapters.
    "vmm-adapter/src/kind.rs",
    "vmm-adapter/src/catalog.rs",
    "tools/web/src/api/vmms.ts",
    // An imported VM has always run under QEMU, and an image may name it as its creator.
    "tools/jobs/src/vm/import/",
    "tools/jobs/src/image/",
    // It builds the package, and runs the tests.
    "tools/xtask/",
];

/// The numbers of the lines that name a VMM, without comments and tests.
fn naming(text: &str) -> Vec<usize> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let names =
        |line: &str| !line.trim_start().starts_with("//") && NAMES.iter().any(|name| line.contains(name));
    let lines = code.lines().zip(1..);
    lines
        .filter_map(|(line, number)| names(line).then_some(number))
        .collect()
}

#[test]
fn only_adapters_name_vmms() {
    let is_product = |path: &String| {
        let is_code = [".rs", ".ts", ".tsx"].iter().any(|end| path.ends_with(end));
        is_code && path.contains("/src/") && !path.contains("tests") && !path.starts_with("benches/")
    };
    let sources = Vec::from_iter(files().into_iter().filter(is_product));
    assert!(sources.len() > 400, "found only {} files", sources.len());
    let others = sources
        .iter()
        .filter(|path| !ALLOWED.iter().any(|own| path.starts_with(own)));
    let found = others.flat_map(|path| {
        naming(&read(path))
            .into_iter()
            .map(move |line| format!("{path}:{line}"))
    });
    assert_eq!(Vec::from_iter(found), [""; 0]);
    assert_eq!(
        naming("// VmmKind::Qemu\nif vmm == \"qemu\" {}\n#[cfg(test)]\nmod tests {\n'qemu'"),
        [2]
    );
}
