//! The node as a service of systemd: it reports when it is ready, moves each VM into a scope, and shuts its guests down when
//! the machine shuts down.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::Once;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use unibody_control::cluster::UNIT_ENV;
use unibody_control::vm_host::VmHost;
use unibody_control::vms::host::{Host, Scopes};
use unibody_vmm_adapter::VmSpec;

/// While this file exists, a stop of the service shuts the guests down too. The removal of the package uses it.
const STOP_VMS: &str = "/run/unibody-stop-vms";
/// Time that a stop may need besides the wait for guests: to finish starts, kill VMs and close the disks.
const STOP_RESERVE: Duration = Duration::from_secs(180);
/// What a VMM may take beside its guest's memory and an eighth of that. An emulating QEMU keeps 1 GiB of translated code.
const VMM_BYTES: u64 = 2 << 30;
/// The threads that a VMM may have, and those for each virtual CPU.
const VMM_THREADS: (u64, u64) = (512, 8);

/// The scopes of VMs.
pub(crate) const SCOPES: Scopes = Scopes {
    enter: move_to_scope,
    limit_cpu,
};

fn notify(message: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&path),
    };
    let told =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address));
    if let Err(error) = told {
        tracing::warn!("{message} can not be sent to systemd: {error}");
    }
}

fn ask_systemd(command: &mut Command) -> std::io::Result<Output> {
    command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output()
}

/// Asks systemd to wait longer for the start or the stop that is in progress.
pub(crate) fn needs_time(time: Duration) {
    notify(&format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()));
}

/// To be called once the node serves.
pub(crate) fn is_ready() {
    notify("READY=1");
}

/// Moves the process of a VM into a scope of its own with bounds on memory and threads, if the node is a service. If that fails the VM stays in the service's
/// control group, where `KillMode=process` protects it.
fn move_to_scope(spec: &VmSpec, pid: u32, tpm: Option<u32>) -> Result<(), String> {
    let Ok(unit) = std::env::var(UNIT_ENV) else {
        return Ok(());
    };
    let (vm, memory) = (&spec.name, spec.memory.0);
    let memory_max = memory.saturating_add(memory / 8 + VMM_BYTES);
    let threads_max = VMM_THREADS.0 + VMM_THREADS.1 * u64::from(spec.vcpus);
    let mut command = Command::new("busctl");
    command
        .args(["call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"])
        .args(["org.freedesktop.systemd1.Manager", "StartTransientUnit"])
        .args(["ssa(sv)a(sa(sv))", &scope(vm, pid), "fail"])
        .arg("7")
        .args([
            "PIDs",
            "au",
            if tpm.is_some() { "2" } else { "1" },
            &pid.to_string(),
        ])
        .args(tpm.map(|pid| pid.to_string()))
        .args(["Description", "s", &format!("Unibody VM {vm}")])
        .args(["Slice", "s", "machine.slice"])
        .args(["MemoryMax", "t", &memory_max.to_string()])
        .args(["TasksMax", "t", &threads_max.to_string()])
        .args(["CollectMode", "s", "inactive-or-failed"])
        // Units stop in reverse order, so systemd signals the VMM only after the node has ended.
        .args(["Before", "as", "1", &unit])
        .arg("0");
    tell_systemd(&mut command)
        .map_err(|why| format!("a systemd scope of its own (is dbus installed?): busctl: {why}"))
}

/// The scope of the VM's last run may still exist, so the name has the process id.
fn scope(vm: &str, pid: u32) -> String {
    format!("unibody-vm-{vm}-{pid}.scope")
}

fn limit_cpu(vm: &str, pid: u32, percent: u32) -> Result<(), String> {
    if std::env::var_os(UNIT_ENV).is_none() {
        return Err("that needs a node that runs as the service `unibody` of systemd".into());
    }
    let quota = if percent > 0 {
        format!("CPUQuota={percent}%")
    } else {
        "CPUQuota=".into()
    };
    tell_systemd(Command::new("systemctl").args(["set-property", "--runtime", &scope(vm, pid), &quota]))
        .map_err(|why| format!("{why}; `unibody vm reboot {vm}` gives it a scope if it has none"))
}

fn tell_systemd(command: &mut Command) -> Result<(), String> {
    match ask_systemd(command) {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Powers the machine off if the node is a service, which stops the node too. Any other node only calls `exit`.
pub(crate) fn power_off(exit: impl FnOnce()) -> Result<(), String> {
    if std::env::var_os(UNIT_ENV).is_none() {
        tracing::warn!(
            "the cluster is shut down. This node is not a service of systemd, so it exits and leaves its machine on"
        );
        exit();
        return Ok(());
    }
    tracing::info!("the cluster is shut down: powering off");
    tell_systemd(Command::new("systemctl").args(["poweroff", "--no-block"]))
        .map_err(|why| format!("the machine was not powered off: {why}"))
}

fn machine_shuts_down() -> bool {
    match ask_systemd(Command::new("systemctl").arg("is-system-running")) {
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            tracing::warn!("systemctl can not be asked whether the machine shuts down: {error}");
            false
        }
    }
}

/// To be called before the node stops, while it still serves its volumes. If the machine shuts down, this shuts all guests
/// down side by side, and kills those that take longer than `timeout`. Otherwise the VMs keep running.
pub(crate) fn before_stop(host: &Host, timeout: Duration) {
    static DONE: Once = Once::new();
    if std::env::var_os(UNIT_ENV).is_some() && (Path::new(STOP_VMS).exists() || machine_shuts_down()) {
        DONE.call_once(|| stop_vms(host, timeout));
    } else {
        host.end_moves();
    }
}

fn stop_vms(host: &Host, timeout: Duration) {
    needs_time(timeout + STOP_RESERVE);
    host.block_starts();
    let names = host.running().unwrap_or_else(|error| {
        tracing::error!("the VMs can not be listed, so their guests are not shut down: {error}");
        Vec::new()
    });
    tracing::info!(
        "shutting down {} VMs, which have {} s",
        names.len(),
        timeout.as_secs()
    );
    std::thread::scope(|scope| {
        for vm in &names {
            let stop = move || {
                if let Err(error) = host.stop(vm, timeout, &AtomicBool::new(false)) {
                    tracing::error!(vm, "VM {vm} can not be shut down: {error}");
                }
            };
            if std::thread::Builder::new().spawn_scoped(scope, stop).is_err() {
                stop();
            }
        }
    });
}
