//! The checks of the machine itself.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use unibody_client::text::{chain, size};
use unibody_vmm_adapter::{Accel, RuntimeRoot, VmmError, auto_accelerator, tpm_obstacle};

use super::{Finding, Subject, look};
use crate::machine::Machine;

/// The writes to the system disk that are timed, unless they take this long together.
const FSYNCS: (usize, Duration) = (15, Duration::from_secs(3));
/// A change of the cluster waits for several in a row. Hard disks take less, and SD cards and busy shared disks more.
const FSYNC_MAX: Duration = Duration::from_millis(50);
/// The memory that the node and the system need besides guests and records, bytes.
const SYSTEM_BYTES: u64 = 1 << 30;

pub(super) fn examine(subject: &Subject) -> Vec<Finding> {
    let mut all = vec![clock(), system_disk(subject.dir)];
    if !subject.is_witness {
        all.extend([kvm(), vmm(), huge_pages(), io_uring()]);
        all.extend(cpu_models());
        all.extend(tpm_obstacle().map(|why| Finding::problem("tpm", why)));
        all.extend(memory(subject));
    }
    all.extend(subject.config.map(|_| service()));
    all
}

fn kvm() -> Finding {
    match auto_accelerator() {
        (Accel::Kvm, why) => Finding::ok("kvm", why),
        (Accel::Tcg, why) => Finding::problem(
            "kvm",
            format!(
                "guests would be emulated, and many times slower. Turn on VT-x or AMD-V in the firmware, or nested virtualisation if this is a VM: {why}"
            ),
        ),
    }
}

fn vmm() -> Finding {
    let root = RuntimeRoot::from_env();
    // As in a node of a cluster.
    root.give_users();
    let (mut versions, mut faults, mut missing) = (Vec::new(), Vec::new(), None::<VmmError>);
    for (name, vmm) in root.vmms() {
        let is_built_in = vmm.as_ref().is_ok_and(|vmm| vmm.name().built_in().is_some());
        match vmm.and_then(|vmm| vmm.probe()) {
            Ok(probe) => {
                versions.push(if is_built_in {
                    probe.version
                } else {
                    format!("{name}: {}", probe.version)
                });
                faults.extend(probe.outdated);
            }
            // One of them is enough.
            Err(error) if is_built_in => missing = Some(error),
            Err(error) => faults.push(chain(&error)),
        }
    }
    match missing.filter(|_| versions.is_empty()) {
        Some(error) => Finding::problem("vmm", format!("no VM can run here: {}", chain(&error))),
        None if faults.is_empty() => Finding::ok("vmm", versions.join("; ")),
        None => Finding::problem("vmm", faults.join("; ")),
    }
}

fn cpu_models() -> Option<Finding> {
    Some(match unibody_vmm_adapter::cpu_models()? {
        Ok(models) if models.is_empty() => Finding::ok("cpu-models", "no named model fits this processor"),
        Ok(models) => Finding::ok("cpu-models", format!("`cpu` can be {}", models.join(", "))),
        Err(error) => Finding::problem(
            "cpu-models",
            format!("{}: check that this program starts", chain(&error)),
        ),
    })
}

fn huge_pages() -> Finding {
    match unibody_control::vms::host::small_pages() {
        Some(why) => Finding::problem("huge-pages", why),
        None => Finding::ok("huge-pages", "the kernel allows them for the memory of guests"),
    }
}

fn io_uring() -> Finding {
    let setting = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    match setting.trim() {
        "2" => Finding::problem(
            "io_uring",
            "it is turned off, so no node can start: set the sysctl kernel.io_uring_disabled to 1",
        ),
        _ => Finding::ok("io_uring", "it is not turned off"),
    }
}

fn clock() -> Finding {
    match &*look(
        "timedatectl",
        &["show", "--value", "--property", "NTPSynchronized"],
    ) {
        "yes" => Finding::ok("clock", "it is synchronised"),
        "no" => Finding::problem(
            "clock",
            "it is not synchronised, so logins, tokens and schedules will go wrong: install chrony or systemd-timesyncd",
        ),
        _ => Finding::problem(
            "clock",
            "timedatectl does not tell whether it is synchronised: make sure that NTP runs",
        ),
    }
}

fn service() -> Finding {
    match &*look("systemctl", &["is-enabled", "unibody.service"]) {
        "enabled" => Finding::ok("service", "unibody.service is enabled"),
        _ => Finding::problem(
            "service",
            "without systemd the node does not start at boot, does not come before its guests, and can not limit their CPU: install the package, and run `systemctl enable unibody`",
        ),
    }
}

fn system_disk(dir: &Path) -> Finding {
    let dir = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let measure = || -> std::io::Result<Vec<Duration>> {
        let (file, begun, mut times) = (tempfile::tempfile_in(dir)?, Instant::now(), Vec::new());
        while times.len() < FSYNCS.0 && (times.is_empty() || begun.elapsed() < FSYNCS.1) {
            let at = Instant::now();
            file.write_all_at(&[times.len() as u8; 4096], 0)?;
            file.sync_data()?;
            times.push(at.elapsed());
        }
        Ok(times)
    };
    match measure() {
        Ok(times) => judge_fsyncs(dir, times),
        Err(error) => Finding::problem(
            "system-disk",
            format!(
                "{} can not be written ({error}): run this as the node's user, and check the free space",
                dir.display()
            ),
        ),
    }
}

fn judge_fsyncs(dir: &Path, mut times: Vec<Duration>) -> Finding {
    times.sort();
    let median = times[times.len() / 2];
    let found = format!(
        "an fsync in {} takes {:.1} ms",
        dir.display(),
        median.as_secs_f64() * 1e3
    );
    let fix = "changes, elections and failover wait for that. Put the node's directory on an SSD";
    Finding::judged("system-disk", found, (median > FSYNC_MAX).then_some(fix))
}

fn memory(subject: &Subject) -> Vec<Finding> {
    let machine = Machine::read(&subject.disks);
    let cache = subject
        .config
        .map_or_else(|| machine.cache_bytes(), |config| config.cache_bytes as u64);
    let (has, needs) = (
        machine.memory_of_caches(cache),
        machine.memory_of_caches(u64::MAX),
    );
    let found = format!(
        "the disks' records take up to {}, and the caches hold {}",
        size(needs),
        size(has)
    );
    let fix = "random I/O on full disks will often read a record first. Add memory, and raise `cache_bytes` in node.json";
    let mut all =
        Vec::from_iter((needs > 0).then(|| Finding::judged("records", found, (has < needs).then_some(fix))));
    if let Some((config, total)) = subject.config.zip(machine.memory) {
        let found = format!(
            "of {}, VMs may take {} and the caches {}",
            size(total),
            size(config.memory),
            size(has)
        );
        let fix = "the kernel will kill guests if all use theirs. Lower `memory` in node.json";
        let is_short = config.memory.saturating_add(has + SYSTEM_BYTES) > total;
        all.push(Finding::judged("memory", found, is_short.then_some(fix)));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_disk_is_slow_if_most_writes_are() {
        let judge =
            |millis: [u64; 3]| judge_fsyncs(Path::new("/n"), millis.map(Duration::from_millis).into());
        assert!(!judge([1, 900, 2]).problem);
        assert!(
            judge([800, 1, 900])
                .to_string()
                .contains("WARNING  system-disk  an fsync in /n takes 800.0 ms: ")
        );
    }
}
