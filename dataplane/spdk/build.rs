//! Finds SPDK with pkg-config, compiles the shim against its headers, and links it. Without SPDK the crate has only its test
//! double. `UNIBODY_SPDK=required` makes that an error, and `UNIBODY_SPDK=double` asks for it.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

const PACKAGES: [&str; 4] = ["spdk_nvme", "spdk_event_bdev", "spdk_init", "spdk_env_dpdk"];

fn pkg_config(options: &[&str], packages: &[&str]) -> Option<Vec<String>> {
    let output = Command::new("pkg-config")
        .args(options)
        .args(packages)
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output
        .status
        .success()
        .then(|| text.split_whitespace().map(str::to_owned).collect())
}

fn main() {
    println!("cargo::rustc-check-cfg=cfg(spdk)");
    println!("cargo::rerun-if-changed=shim.c");
    println!("cargo::rerun-if-env-changed=UNIBODY_SPDK");
    println!("cargo::rerun-if-env-changed=PKG_CONFIG_PATH");
    let wanted = std::env::var("UNIBODY_SPDK").unwrap_or_default();
    let libraries = match wanted.as_str() {
        "double" => return,
        "" | "required" => pkg_config(&["--libs"], &PACKAGES),
        other => return println!("cargo::error=UNIBODY_SPDK is `{other}`: use `required` or `double`"),
    };
    let Some(libraries) = libraries else {
        let level = if wanted.is_empty() { "warning" } else { "error" };
        return println!(
            "cargo::{level}=SPDK was not found, so only a test double can be built: set PKG_CONFIG_PATH to the \
             lib/pkgconfig of a static build of SPDK"
        );
    };
    let mut shim = cc::Build::new();
    for flag in pkg_config(&["--cflags"], &PACKAGES).unwrap_or_default() {
        shim.flag(flag);
    }
    shim.file("shim.c")
        .flag("-Wno-unused-parameter")
        .compile("unibody_spdk_shim");
    let system = pkg_config(&["--libs", "--static"], &["spdk_syslibs"]).unwrap_or_default();
    let mut seen = BTreeSet::new();
    // Transports, modules and the PCI bus register themselves in constructors, so their archives are linked whole.
    for (words, kind) in [(&libraries, "static:+whole-archive,-bundle"), (&system, "dylib")] {
        for word in words.iter().filter(|word| seen.insert(*word)) {
            let path = Path::new(word);
            if let Some(dir) = word.strip_prefix("-L") {
                println!("cargo::rustc-link-search=native={dir}");
            } else if let Some(name) = word.strip_prefix("-l") {
                println!("cargo::rustc-link-lib={kind}={name}");
            } else if let (true, Some(dir), Some(file)) =
                (word.ends_with(".a"), path.parent(), path.file_name())
            {
                println!("cargo::rustc-link-search=native={}", dir.display());
                println!(
                    "cargo::rustc-link-lib=static:+verbatim,-bundle={}",
                    file.display()
                );
            }
        }
    }
    println!("cargo::rustc-cfg=spdk");
}
