//! Builds Cloud Hypervisor's configuration from a specification, and the ids and PCI slots of devices, which later requests use, too.

use std::path::Path;

use cloud_hypervisor_client::models::{
    ConsoleConfig, ConsoleMode, CpusConfig, DiskConfig, ImageType, MemoryConfig, NetConfig, PayloadConfig,
    PlatformConfig, RngConfig, SerialConfig, VmConfig,
};
use serde_json::{Value, json};

use crate::runtime::VmDir;
use crate::spec::{Layout, Slot};
use crate::{VmSpec, VolumeSpec};

/// The PCI slot of the random number generator: the last, so that it is in the way of no disk that is added.
const RNG_ADDRESS: u8 = 31;
/// The PCI slot of the balloon, which also follows all slots that disks and interfaces can have.
const BALLOON_ADDRESS: u8 = 30;

pub(crate) fn device_id(volume: &str) -> String {
    format!("vol-{volume}")
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The PCI slot for the entry of a layout with this index.
pub(crate) fn address(layout: &Layout, index: usize) -> u8 {
    layout.slots[..=index]
        .iter()
        .filter(|slot| **slot != Slot::Spare)
        .count() as u8
}

pub(crate) fn disk(volume: &VolumeSpec, pci_device_id: Option<u8>) -> DiskConfig {
    DiskConfig {
        pci_device_id,
        vhost_user: Some(true),
        vhost_socket: Some(text(&volume.socket)),
        num_queues: Some(i32::from(volume.queues)),
        id: Some(device_id(&volume.name)),
        ..DiskConfig::new()
    }
}

/// The body of `vm.create`. The client's types lack the PCI slot of a balloon, which would take that of the next disk otherwise.
pub(crate) fn config(spec: &VmSpec, firmware: Option<&Path>, dir: &VmDir) -> Value {
    let mut config = json!(typed(spec, firmware, dir));
    if spec.free_page_reporting {
        config["balloon"] =
            json!({ "size": 0, "free_page_reporting": true, "pci_device_id": BALLOON_ADDRESS });
    }
    config
}

fn typed(spec: &VmSpec, firmware: Option<&Path>, dir: &VmDir) -> VmConfig {
    let vcpus = i32::try_from(spec.vcpus).unwrap_or(i32::MAX);
    let mut memory = MemoryConfig::new(i64::try_from(spec.memory.0).unwrap_or(i64::MAX));
    memory.shared = Some(true);
    let payload = PayloadConfig {
        firmware: firmware.map(text),
        kernel: dir.kernel(spec).as_deref().map(text),
        initramfs: spec.boot.initramfs.as_deref().map(text),
        cmdline: spec.boot.cmdline.clone(),
        ..PayloadConfig::new()
    };
    // Cloud Hypervisor cannot have both a log file and a terminal for its serial port.
    let serial = SerialConfig::new(match &spec.serial_log {
        Some(_) => ConsoleMode::Tty,
        None => ConsoleMode::Pty,
    });
    let layout = spec.layout();
    let at = |index: usize| Some(address(&layout, index));
    let seed = layout.seed.map(|index| DiskConfig {
        pci_device_id: at(index),
        path: Some(text(&dir.seed())),
        readonly: Some(true),
        // As under QEMU. The default comes from the file's inode.
        serial: Some("cidata".into()),
        // Cloud Hypervisor has announced that it will stop detecting the image type.
        image_type: Some(ImageType::Raw),
        ..DiskConfig::new()
    });
    let networks: Vec<NetConfig> = spec
        .networks
        .iter()
        .zip(&layout.nics)
        .map(|(network, &index)| NetConfig {
            pci_device_id: at(index),
            tap: Some(network.tap.clone()),
            mac: network.mac.clone(),
            mtu: network.mtu.map(i32::from),
            ..NetConfig::new()
        })
        .collect();
    let volumes = spec.volumes.iter().zip(&layout.disks);
    let mut disks: Vec<_> = volumes
        .map(|(volume, &index)| disk(volume, at(index)))
        .chain(seed)
        .collect();
    // Before version 52, only the order decides.
    disks.sort_by_key(|disk| disk.pci_device_id);
    VmConfig {
        cpus: Some(CpusConfig {
            kvm_hyperv: spec.machine.windows.then_some(true),
            ..CpusConfig::new(vcpus, vcpus)
        }),
        platform: spec.machine.uuid.clone().map(|uuid| PlatformConfig {
            uuid: Some(uuid),
            ..PlatformConfig::new()
        }),
        rng: Some(RngConfig {
            pci_device_id: Some(RNG_ADDRESS),
            ..RngConfig::new("/dev/urandom".into())
        }),
        memory: Some(memory),
        disks: Some(disks),
        net: (!networks.is_empty()).then_some(networks),
        serial: Some(serial),
        console: Some(ConsoleConfig::new(ConsoleMode::Off)),
        ..VmConfig::new(payload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RuntimeRoot;

    #[test]
    fn the_vm_config_has_all_values_of_the_specification() {
        let spec = VmSpec::parse(
            "name='v'\nvcpus=3\nmemory='1G'\nserial_log='/log'\n[boot]\nkernel='/k'\ncmdline='x y'\n\
             [[volumes]]\nname='root'\nsocket='/s'\nqueues=2\n[[networks]]\ntap='tap0'\nmtu=1400",
        )
        .unwrap();
        let root = RuntimeRoot::new("/r");
        let json = config(&spec, None, &root.vm("v"));
        let expect = |pointer: &str, value: serde_json::Value| {
            assert_eq!(json.pointer(pointer), Some(&value), "{pointer}")
        };
        expect("/cpus/boot_vcpus", 3.into());
        expect("/memory/size", (1u64 << 30).into());
        expect("/memory/shared", true.into());
        expect("/payload/kernel", "/k".into());
        expect("/payload/cmdline", "x y".into());
        expect("/disks/0/vhost_user", true.into());
        expect("/disks/0/vhost_socket", "/s".into());
        expect("/disks/0/num_queues", 2.into());
        expect("/disks/0/id", "vol-root".into());
        expect("/net/0/tap", "tap0".into());
        expect("/serial/mode", "Tty".into());
        expect("/net/0/mtu", 1400.into());
        expect("/console/mode", "Off".into());
        assert!(
            json["balloon"].is_null(),
            "a released definition keeps its hardware"
        );
    }

    #[test]
    fn an_added_disk_moves_no_other_device() {
        let uuid = crate::spec::Machine::uuid_of(7);
        let mut spec = VmSpec::parse(&format!(
            "name='v'\nmemory='1G'\n[machine]\nuuid='{uuid}'\n[cloud_init]\ninstance='i'\n\
             [[volumes]]\nname='a'\nsocket='/a'\n[[networks]]\ntap='t'\nmtu=1280"
        ))
        .unwrap();
        let added = VolumeSpec {
            name: "b".into(),
            ..spec.volumes[0].clone()
        };
        spec = spec.changed(|spec| spec.volumes.push(added));
        let config = typed(&spec, None, &RuntimeRoot::new("/r").vm("v"));
        let disks = config.disks.iter().flatten();
        let disks: Vec<_> = disks
            .map(|disk| (disk.id.as_deref(), disk.pci_device_id))
            .collect();
        assert_eq!(
            disks,
            [
                (Some("vol-a"), Some(1)),
                (None, Some(2)),
                (Some("vol-b"), Some(4))
            ]
        );
        let seed = config.disks.unwrap().remove(1);
        assert_eq!(seed.image_type, Some(ImageType::Raw));
        assert_eq!(seed.serial.unwrap(), "cidata");
        assert_eq!(config.serial.unwrap().mode, ConsoleMode::Pty);
        assert_eq!(config.net.unwrap()[0].pci_device_id, Some(3));
        assert_eq!(config.platform.unwrap().uuid, Some(uuid));
    }
}
