//! A real Debian under Cloud Hypervisor, without KVM on this computer: `cargo xtask test --nested`.
//!
//! QEMU emulates a processor with AMD's virtualisation. The *machine* is a Debian 13 in that QEMU, and has KVM. It runs a node, whose
//! *guest* is a Debian 12. This program runs twice: outside it boots the machine, and in the machine it tests the guest.

mod firecracker;
pub(crate) mod machine;
mod node;
mod steps;

use unibody_vmm_adapter::VmmKind;

/// Runs a test of a Debian guest in the machine, which then has one node.
fn with_debian(name: &str, test: fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    match std::env::var_os("UNIBODY_IN_MACHINE") {
        None => machine::run(name, machine::DEBIAN),
        Some(_) => test().inspect_err(|_| node::print_logs()),
    }
}

#[test]
#[ignore = "it needs Cloud Hypervisor and takes long: run `cargo xtask test --nested`"]
fn debian_runs_under_cloud_hypervisor() -> anyhow::Result<()> {
    with_debian("debian_runs", steps::restart_and_restore)
}

#[test]
#[ignore = "it needs Cloud Hypervisor and takes long: run `cargo xtask test --nested`"]
fn debian_swaps_its_vmm_and_recovers_from_lost_disks() -> anyhow::Result<()> {
    with_debian("debian_swaps", steps::swap_and_lose_disks)
}

/// Runs a test of a cluster in the machine, which then has several nodes.
fn with_moves(name: &str, test: fn(VmmKind)) -> anyhow::Result<()> {
    if std::env::var_os("UNIBODY_IN_MACHINE").is_none() {
        return machine::run(name, machine::CLUSTER);
    }
    let has_all =
        unibody_harness::can_run(VmmKind::CloudHypervisor) && unibody_harness::net::Net::new(1).is_some();
    anyhow::ensure!(has_all, "the test would be skipped");
    test(VmmKind::CloudHypervisor);
    Ok(())
}

#[test]
#[ignore = "it needs Cloud Hypervisor and takes long: run `cargo xtask test --nested`"]
fn linux_moves_under_cloud_hypervisor() -> anyhow::Result<()> {
    with_moves("linux_moves", |vmm| {
        crate::cluster::moves::move_around(vmm, "/srv/kernel".as_ref(), "/srv/initramfs".as_ref())
    })
}

#[test]
#[ignore = "it needs Cloud Hypervisor and takes long: run `cargo xtask test --nested`"]
fn a_drill_certifies_moves_under_cloud_hypervisor() -> anyhow::Result<()> {
    with_moves("a_drill", crate::cluster::drills::drill_moves)
}

#[test]
#[ignore = "it needs Cloud Hypervisor and takes long: run `cargo xtask test --nested`"]
fn linux_gives_memory_back_and_fails_over_under_cloud_hypervisor() -> anyhow::Result<()> {
    with_moves("linux_gives", |vmm| {
        crate::cluster::linux_life::live(vmm, "/srv/kernel".as_ref(), "/srv/initramfs".as_ref())
    })
}

#[test]
#[ignore = "it needs Cloud Hypervisor and takes long: run `cargo xtask test --nested`"]
fn vhost_net_follows_a_guest_of_qemu() -> anyhow::Result<()> {
    with_moves("vhost_net", |_| {
        crate::cluster::moves::move_around(VmmKind::Qemu, "/srv/kernel".as_ref(), "/srv/initramfs".as_ref())
    })
}
