//! Asks QEMU which named models of processors can run on this machine.
//!
//! A name without a version stands for version 1. That lacks the mitigations for Spectre, and from Haswell on it needs TSX, which
//! kernels turn off. So only names with a version are listed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::Deserialize;

use crate::Accel;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The beginnings of the models that lack instructions which present systems need (x86-64-v2).
const ANCIENT: [&str; 11] = [
    "486", "athlon", "Conroe", "core", "kvm", "n270", "Opteron", "Penryn", "pentium", "phenom", "qemu",
];

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Model {
    name: String,
    unavailable_features: Option<Vec<String>>,
    #[serde(default)]
    deprecated: bool,
}

#[derive(Deserialize)]
struct Answer {
    r#return: Vec<Model>,
}

/// The usable models, each with its versions, as in `Skylake-Server-v{3,4}`.
pub(crate) fn usable(program: &Path, accel: Accel) -> io::Result<Vec<String>> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(TIMEOUT))?;
    let accel = if accel == Accel::Kvm { "kvm" } else { "tcg" };
    let mut qemu = Command::new(program)
        .args(["-machine", "none", "-accel", accel, "-qmp", "stdio"])
        .args(["-display", "none", "-nodefaults", "-no-user-config"])
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::null())
        .spawn()?;
    let models = ask(&ours);
    qemu.kill()?;
    qemu.wait()?;
    models.map(list)
}

fn ask(mut qemu: &UnixStream) -> io::Result<Vec<Model>> {
    qemu.write_all(br#"{"execute":"qmp_capabilities"}{"execute":"query-cpu-definitions"}"#)?;
    for line in BufReader::new(qemu).lines() {
        if let Ok(Answer { r#return }) = serde_json::from_str(&line?) {
            return Ok(r#return);
        }
    }
    Err(io::Error::other("QEMU has exited without an answer"))
}

fn list(models: Vec<Model>) -> Vec<String> {
    let mut versions = BTreeMap::<&str, BTreeSet<u32>>::new();
    for model in &models {
        if let Some((family, Ok(version))) =
            (model.name.rsplit_once("-v")).map(|(name, version)| (name, version.parse()))
            && model.unavailable_features.as_ref().is_some_and(Vec::is_empty)
            && !model.deprecated
            && !ANCIENT.iter().any(|ancient| family.starts_with(ancient))
        {
            versions.entry(family).or_default().insert(version);
        }
    }
    let written = |(family, versions): (&str, BTreeSet<u32>)| match &Vec::from_iter(
        versions.iter().map(u32::to_string),
    )[..]
    {
        [only] => format!("{family}-v{only}"),
        several => format!("{family}-v{{{}}}", several.join(",")),
    };
    versions.into_iter().map(written).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_versions_that_lack_nothing_are_listed() {
        let models = json!([
            { "name": "Skylake-Server-v4", "unavailable-features": [] },
            { "name": "Skylake-Server-v3", "unavailable-features": [] },
            { "name": "Skylake-Server-v1", "unavailable-features": ["hle", "rtm"] },
            { "name": "Skylake-Server-noTSX-IBRS", "unavailable-features": [] },
            { "name": "Nehalem-v2", "unavailable-features": [] },
            { "name": "Icelake-Client-v1", "unavailable-features": [], "deprecated": true },
            { "name": "EPYC-v1" },
            { "name": "qemu64-v1", "unavailable-features": [] },
        ]);
        let listed = list(serde_json::from_value(models).unwrap());
        assert_eq!(listed, ["Nehalem-v2", "Skylake-Server-v{3,4}"]);
    }
}
