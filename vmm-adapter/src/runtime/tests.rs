//! Tests of the runtime directories.

use super::*;
use crate::VmmKind;

/// Writes and returns the state of a VM whose VMM is this test's process.
fn state(vm: &VmDir) -> String {
    vm.create_state(
        &Profile::BuiltIn(VmmKind::Qemu),
        Accel::Tcg,
        Confinement::default(),
    )
    .unwrap();
    let header = fs::read_to_string(vm.state_path()).unwrap();
    header + &fs::read_to_string("/proc/self/stat").unwrap()
}

#[test]
fn the_longest_directory_has_room_for_every_socket() {
    let dir = tempfile::tempdir().unwrap();
    let room = crate::spec::SOCKET_PATH_BYTES_MAX - dir.path().as_os_str().len() - "/a/api.sock".len();
    let root = RuntimeRoot::new(dir.path().join("r".repeat(room - 1)));
    let vm = root.vm("a");
    assert_eq!(
        vm.api_socket().as_os_str().len(),
        crate::spec::SOCKET_PATH_BYTES_MAX
    );
    vm.create().unwrap();
}

#[test]
fn a_vm_runs_only_while_the_process_in_its_state_runs() {
    let dir = tempfile::tempdir().unwrap();
    let vm = RuntimeRoot::new(dir.path()).vm("a");
    vm.create().unwrap();
    assert!(vm.running().unwrap().is_none());
    let state = state(&vm);
    assert!(vm.running().unwrap().is_none(), "no process is in the state");
    let process = Process::from_pid(std::process::id()).unwrap();
    let recycled = state.replace(&format!(" {} ", process.start_ticks), " 1 ");
    fs::write(vm.state_path(), recycled).unwrap();
    assert!(
        vm.running().unwrap().is_none(),
        "a recycled process id must not pass for the VM"
    );
    assert!(matches!(
        vm.require(&VmmKind::Qemu.name()),
        Err(VmmError::NotRunning { .. })
    ));
    fs::write(vm.state_path(), state).unwrap();
    assert_eq!(vm.require(&VmmKind::Qemu.name()).unwrap().process, process);
    assert!(matches!(
        vm.require(&VmmKind::CloudHypervisor.name()),
        Err(VmmError::OtherVmm { .. })
    ));
    vm.clear(&VmmKind::Qemu.name()).unwrap();
    assert!(vm.running().unwrap().is_none());
}

/// If the directory is on a disk, any part of the last write may be left after a power loss.
#[test]
fn a_state_of_an_earlier_boot_is_not_a_running_vm() {
    let dir = tempfile::tempdir().unwrap();
    let vm = RuntimeRoot::new(dir.path()).vm("a");
    vm.create().unwrap();
    let state = state(&vm);
    let other = state.replace(boot().unwrap().trim(), "another");
    assert_ne!(other, state);
    for left in ["", &state[..20], &"\0".repeat(state.len()), &other] {
        fs::write(vm.state_path(), left).unwrap();
        assert_eq!(vm.running().unwrap(), None, "{left:?}");
    }
}

#[test]
fn the_serial_log_survives_a_swap() {
    let dir = tempfile::tempdir().unwrap();
    let vm = RuntimeRoot::new(dir.path()).vm("a");
    vm.create().unwrap();
    fs::write(vm.serial_log(), "login:").unwrap();
    for (next, is_kept) in [(VmmKind::CloudHypervisor, true), (VmmKind::Qemu, false)] {
        state(&vm);
        vm.clear(&next.name()).unwrap();
        assert_eq!(vm.serial_log().exists(), is_kept);
    }
}

#[test]
fn only_one_command_can_lock_a_vm() {
    let dir = tempfile::tempdir().unwrap();
    let vm = RuntimeRoot::new(dir.path()).vm("a");
    assert!(matches!(vm.lock(), Err(VmmError::NotRunning { .. })));
    vm.create().unwrap();
    vm.create_lock().unwrap();
    let held = vm.lock().unwrap();
    assert!(matches!(vm.lock(), Err(VmmError::Busy { .. })));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| vm.lock().map(drop));
        std::thread::sleep(5 * POLL);
        drop(held);
        waiting.join().unwrap().unwrap();
    });
}

#[test]
fn a_root_too_deep_for_a_socket_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let vm = RuntimeRoot::new(dir.path().join("x".repeat(120))).vm("a");
    assert!(
        vm.create()
            .unwrap_err()
            .to_string()
            .contains("limit for a socket")
    );
}
