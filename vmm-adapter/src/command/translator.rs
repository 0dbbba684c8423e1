//! Runs the translator of a VMM: it reads a VM as JSON, and prints the VMM's arguments as JSON (`docs/using/vmms.md`).
//!
//! It reads text that operators have written, so it is confined, and chooses neither the program nor the name of a file.

use std::process::Command;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use crate::jail::companion;
use crate::runtime::VmDir;
use crate::{Accel, Profile, VmSpec, VmmError};

/// The version of the JSON that a translator reads. Keys are added without a new one.
const VERSION: u32 = 1;
/// Time for a translator to end.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What a translator prints.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Answer {
    pub(super) arguments: Vec<String>,
    /// The content of the file that the question names.
    #[serde(default)]
    pub(super) configuration: String,
}

/// `spec` and `dir` have the paths that the VMM must use.
fn question(spec: &VmSpec, accel: Accel, dir: &VmDir) -> serde_json::Value {
    let disks = spec.volumes.iter().map(|disk| {
        json!({ "name": disk.name, "socket": disk.socket, "queues": disk.queues, "readonly": disk.readonly })
    });
    let networks =
        (spec.networks.iter()).map(|nic| json!({ "tap": nic.tap, "mac": nic.mac, "mtu": nic.mtu }));
    json!({
        "version": VERSION,
        "name": spec.name,
        "uuid": spec.machine.uuid,
        "vcpus": spec.vcpus,
        "cpu": spec.cpu_model(),
        "memory_bytes": spec.memory.0,
        "accel": accel,
        "kernel": dir.kernel(spec),
        "initramfs": spec.boot.initramfs,
        "cmdline": spec.boot.cmdline,
        "uefi": spec.boot.uefi,
        "free_page_reporting": spec.free_page_reporting,
        "disks": Vec::from_iter(disks),
        "seed": spec.cloud_init.as_ref().map(|_| dir.seed()),
        "networks": Vec::from_iter(networks),
        "configuration": dir.configuration(),
    })
}

pub(super) fn run(profile: &Profile, spec: &VmSpec, accel: Accel, dir: &VmDir) -> Result<Answer, VmmError> {
    let translator = profile.file().and_then(|file| file.translator.as_ref());
    let translator = translator.expect("the file of a command names a translator");
    let failed = |why: String| profile.unsupported(format!("its translator {} {why}", translator.display()));
    let question = question(spec, accel, dir).to_string();
    let printed = companion::ask(
        Command::new(translator),
        profile.reads(),
        question.as_bytes(),
        TIMEOUT,
    )
    .map_err(|error| failed(error.to_string()))?;
    serde_json::from_slice(&printed).map_err(|error| {
        failed(format!(
            "has not printed JSON with `arguments` and `configuration` ({error})"
        ))
    })
}
