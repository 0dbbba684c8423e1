//! A real Debian under Cloud Hypervisor, without KVM on this computer: `cargo xtask test --nested`.
//!
//! QEMU emulates a processor with AMD's virtualisation. The *machine* is a Debian in that QEMU, and has KVM. It runs a node, whose
//! *guest* is the same Debian. This program runs twice: outside it boots the machine, and in the machine it tests the guest.

mod machine;
mod node;
mod steps;

#[test]
#[ignore = "it needs Cloud Hypervisor and takes long: run `cargo xtask test --nested`"]
fn debian_runs_under_cloud_hypervisor() -> anyhow::Result<()> {
    match std::env::var_os("UNIBODY_IN_MACHINE") {
        None => machine::run(),
        Some(_) => steps::run().inspect_err(|_| node::print_logs()),
    }
}
