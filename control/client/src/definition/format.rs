//! The control format that a VM's definition needs.
//!
//! All fields are named, so that a new one does not compile until it is judged. Without a format of its own it would reach nodes that
//! refuse it.

use unibody_state::{FORMAT_SERVED, FORMAT_WITH_SAFE_DEFAULTS};
use unibody_vmm_adapter::spec::{Boot, Machine, NetworkSpec};
use unibody_vmm_adapter::{CloudInit, VmSpec, VolumeSpec};

/// The oldest format in which all nodes can read a definition.
pub(super) fn needed(spec: &VmSpec) -> u32 {
    let VmSpec {
        stay_off,
        freeze_as_full_backup,
        boot,
        machine,
        cloud_init,
        volumes,
        networks,
        name: _,
        notes: _,
        tags: _,
        protected: _,
        vcpus: _,
        cpu: _,
        memory: _,
        accelerator: _,
        vmm: _,
        serial_log: _,
        ha: _,
        nodes: _,
        apart: _,
        order: _,
        balance: _,
        display: _,
        free_page_reporting: _,
        agent: _,
        freeze: _,
        generation_id: _,
        cdrom_drive: _,
        cdroms: _,
        publish: _,
    } = spec;
    let Boot {
        kernel: _,
        initramfs: _,
        cmdline: _,
        uefi: _,
        variables: _,
        secure: _,
        tpm: _,
        order: _,
        firmware: _,
    } = boot;
    let Machine {
        uuid: _,
        windows: _,
        nested: _,
        time_zone: _,
        slots: _,
        generation: _,
    } = machine;
    let own = since(
        FORMAT_WITH_SAFE_DEFAULTS,
        stay_off.is_some() || *freeze_as_full_backup,
    );
    let parts = cloud_init.iter().map(of_cloud_init);
    let parts = parts
        .chain(volumes.iter().map(of_volume))
        .chain(networks.iter().map(of_nic));
    parts.fold(own, u32::max)
}

fn since(format: u32, is_used: bool) -> u32 {
    if is_used { format } else { FORMAT_SERVED }
}

fn of_cloud_init(cloud_init: &CloudInit) -> u32 {
    let CloudInit {
        once,
        revoked,
        instance: _,
        hostname: _,
        user: _,
        ssh_keys: _,
        password: _,
        user_data: _,
        network_config: _,
        update_network: _,
    } = cloud_init;
    since(
        FORMAT_WITH_SAFE_DEFAULTS,
        once.is_some() || *revoked != Default::default(),
    )
}

fn of_volume(volume: &VolumeSpec) -> u32 {
    let VolumeSpec {
        serial,
        name: _,
        socket: _,
        queues: _,
        readonly: _,
        bus: _,
    } = volume;
    since(FORMAT_WITH_SAFE_DEFAULTS, serial.is_some())
}

fn of_nic(nic: &NetworkSpec) -> u32 {
    let NetworkSpec {
        network: _,
        tap: _,
        mac: _,
        model: _,
        mtu: _,
        vhost: _,
        ip: _,
        gateway: _,
        dns: _,
        addresses: _,
        allow: _,
    } = nic;
    FORMAT_SERVED
}
