//! Builds QEMU's command line from a specification, and the ids of devices, which later QMP requests use, too.

use std::path::Path;

use crate::runtime::VmDir;
use crate::spec::VOLUMES_MAX;
use crate::uefi::Flash;
use crate::{Accel, VmSpec};

/// Number of PCIe root ports that are left empty for volumes added later.
pub(crate) const SPARE_PORTS: usize = 4;
/// Seconds between attempts to reconnect to a data plane.
const RECONNECT_SECONDS: u32 = 1;
/// Seconds for which reads of a CD-ROM wait for its server to return. Then they fail until it does.
const CDROM_WAIT_SECONDS: u32 = 3600;

pub(crate) fn cdrom_id(volume: &str) -> String {
    format!("cd-{volume}")
}

pub(crate) fn device_id(volume: &str) -> String {
    format!("vol-{volume}")
}

pub(crate) fn chardev_id(volume: &str) -> String {
    format!("chr-{volume}")
}

/// Key and value of the reconnect interval: milliseconds since QEMU 9.2, whole seconds before.
pub(crate) fn reconnect(version: (i64, i64)) -> (&'static str, u32) {
    if version >= (9, 2) {
        ("reconnect-ms", RECONNECT_SECONDS * 1000)
    } else {
        ("reconnect", RECONNECT_SECONDS)
    }
}

/// Parses the major and minor version in the first line of `--version`. If there is none, (0, 0) selects the oldest syntax.
pub(crate) fn parse_version(line: &str) -> (i64, i64) {
    let number = line.split_once("version ").map_or("", |(_, rest)| rest);
    let mut parts = number
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|part| part.parse().ok());
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0))
}

/// A path inside a QEMU option. A comma would begin the next option, so it is doubled.
fn escaped(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

pub(crate) fn arguments(
    spec: &VmSpec,
    accel: Accel,
    dir: &VmDir,
    firmware: Option<&Flash>,
    version: (i64, i64),
) -> Vec<String> {
    let mut args: Vec<String> = Vec::new();
    let mut option = |name: &str, value: String| args.extend([format!("-{name}"), value]);
    let (accel, cpu) = match accel {
        Accel::Kvm => ("kvm", "host"),
        Accel::Tcg => ("tcg", "max"),
    };
    option("name", spec.name.clone());
    option("machine", format!("q35,accel={accel},memory-backend=mem0"));
    option("cpu", cpu.to_owned());
    option("smp", spec.vcpus.to_string());
    option("m", format!("{}M", spec.memory.0 >> 20));
    option(
        "object",
        format!("memory-backend-memfd,id=mem0,size={},share=on", spec.memory.0),
    );
    option("display", "none".to_owned());
    option(
        "qmp",
        format!("unix:{},server=on,wait=off", escaped(&dir.api_socket())),
    );
    let log = spec.serial_log.clone().unwrap_or_else(|| dir.serial_log());
    let socket = escaped(&dir.serial_socket());
    option(
        "chardev",
        format!(
            "socket,id=serial0,path={socket},server=on,wait=off,logfile={},logappend=on",
            escaped(&log)
        ),
    );
    option("serial", "chardev:serial0".to_owned());
    for (flag, path) in [("kernel", &spec.boot.kernel), ("initrd", &spec.boot.initramfs)] {
        if let Some(path) = path {
            option(flag, path.to_string_lossy().into_owned());
        }
    }
    if let Some(cmdline) = &spec.boot.cmdline {
        option("append", cmdline.clone());
    }
    if let Some(path) = spec
        .boot
        .firmware
        .as_ref()
        .and_then(|firmware| firmware.qemu.as_ref())
    {
        option("bios", path.to_string_lossy().into_owned());
    }
    if let Some(Flash { code, .. }) = firmware {
        let flash =
            |unit: u8, path: &Path| format!("if=pflash,format=raw,unit={unit},file={}", escaped(path));
        option("drive", flash(0, code) + ",readonly=on");
        option("drive", flash(1, &dir.uefi_variables()));
    }
    // Root ports reserve no I/O ports: virtio does not need them, and there are too few for many root ports.
    for port in 0..(spec.volumes.len() + SPARE_PORTS).min(VOLUMES_MAX) {
        option(
            "device",
            format!("pcie-root-port,id=port{port},chassis={port},slot={port},io-reserve=0"),
        );
    }
    let (key, value) = reconnect(version);
    for (port, volume) in spec.volumes.iter().enumerate() {
        let (id, chardev) = (device_id(&volume.name), chardev_id(&volume.name));
        option(
            "chardev",
            format!(
                "socket,id={chardev},path={},{key}={value}",
                escaped(&volume.socket)
            ),
        );
        option(
            "device",
            format!(
                "vhost-user-blk-pci,id={id},chardev={chardev},num-queues={},bus=port{port},bootindex={}",
                volume.queues,
                // A kernel that is given has 0, and QEMU refuses a number that is there twice.
                port + 1
            ),
        );
    }
    if spec.cloud_init.is_some() {
        // After the volumes, so that the first volume is the guest's first disk.
        option(
            "device",
            format!("pcie-root-port,id=seed-port,chassis={VOLUMES_MAX},slot={VOLUMES_MAX},io-reserve=0"),
        );
        let seed = escaped(&dir.seed());
        option(
            "drive",
            format!("if=none,id=seed,format=raw,readonly=on,file={seed}"),
        );
        option(
            "device",
            "virtio-blk-pci,id=seed-disk,drive=seed,bus=seed-port,serial=cidata".to_owned(),
        );
    }
    for (index, network) in spec.networks.iter().enumerate() {
        let mac = network
            .mac
            .as_ref()
            .map(|mac| format!(",mac={mac}"))
            .unwrap_or_default();
        option(
            "netdev",
            format!("tap,id=net{index},ifname={},script=no,downscript=no", network.tap),
        );
        let mtu = network
            .mtu
            .map(|mtu| format!(",host_mtu={mtu}"))
            .unwrap_or_default();
        option("device", format!("virtio-net-pci,netdev=net{index}{mac}{mtu}"));
    }
    for (index, volume) in spec.cdroms.iter().enumerate() {
        let socket = escaped(&dir.cdrom_socket(index));
        option(
            "drive",
            format!(
                "if=none,id=cd{index},media=cdrom,readonly=on,driver=raw,file.driver=nbd,file.server.type=unix,\
                 file.server.path={socket},file.reconnect-delay={CDROM_WAIT_SECONDS}"
            ),
        );
        // After the disks: the firmware skips an empty disk, and boots it once a system is installed.
        let (id, order) = (cdrom_id(volume), VOLUMES_MAX + 1 + index);
        option(
            "device",
            format!("ide-cd,id={id},drive=cd{index},bus=ide.{index},bootindex={order}"),
        );
    }
    if spec.display {
        option("vnc", format!("unix:{},share=ignore", escaped(&dir.vnc_socket())));
        // Both share the last free slot, so that the addresses of the other devices do not depend on the display.
        option("device", "VGA,addr=1e.0,multifunction=on".to_owned());
        option("device", "qemu-xhci,addr=1e.1".to_owned());
        // A tablet keeps the guest's pointer under the viewer's. The machine has a PS/2 keyboard.
        option("device", "usb-tablet".to_owned());
    }
    args.extend(["-nodefaults".to_owned(), "-no-user-config".to_owned()]);
    args
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RuntimeRoot;

    fn spec() -> VmSpec {
        VmSpec::parse(
            "name='v'\nvcpus=3\nmemory='1G'\nserial_log='/a,b'\n[boot]\nkernel='/k'\ncmdline='x y'\n\
             [[volumes]]\nname='root'\nsocket='/s,1'\nqueues=2\n[[networks]]\ntap='tap0'\nmac='52:54:00:00:00:01'\nmtu=1400",
        )
        .unwrap()
    }

    #[test]
    fn the_command_line_has_all_values_of_the_specification() {
        let dir = RuntimeRoot::new("/run,1").vm("v");
        let line = arguments(&spec(), Accel::Tcg, &dir, None, (7, 2)).join(" ");
        for part in [
            "-machine q35,accel=tcg,memory-backend=mem0",
            "-cpu max",
            "-smp 3",
            "-m 1024M",
            "memory-backend-memfd,id=mem0,size=1073741824,share=on",
            "-qmp unix:/run,,1/v/api.sock,server=on,wait=off",
            "socket,id=serial0,path=/run,,1/v/tty.sock,server=on,wait=off,logfile=/a,,b,logappend=on",
            "-kernel /k",
            "-append x y",
            "socket,id=chr-root,path=/s,,1,reconnect=1 ",
            "vhost-user-blk-pci,id=vol-root,chardev=chr-root,num-queues=2,bus=port0,bootindex=1 ",
            "tap,id=net0,ifname=tap0,script=no,downscript=no",
            "virtio-net-pci,netdev=net0,mac=52:54:00:00:00:01,host_mtu=1400",
        ] {
            assert!(line.contains(part), "{part} is missing in {line}");
        }
        assert_eq!(line.matches("pcie-root-port").count(), 1 + SPARE_PORTS);
        let line = arguments(&spec(), Accel::Kvm, &dir, None, (9, 2)).join(" ");
        assert!(
            line.contains("accel=kvm") && line.contains("-cpu host") && line.contains(",reconnect-ms=1000"),
            "{line}"
        );
    }

    #[test]
    fn uefi_boots_the_first_volume_and_cloud_init_has_its_own_disk() {
        let text = "name='v'\nmemory='1G'\n[boot]\nuefi=true\n[cloud_init]\ninstance='i'\n[[volumes]]\nname='a'\nsocket='/s'";
        let spec = VmSpec::parse(text).unwrap();
        let flash = Flash {
            code: "/code".into(),
            variables: "/template".into(),
        };
        let dir = RuntimeRoot::new("/r").vm("v");
        let line = arguments(&spec, Accel::Tcg, &dir, Some(&flash), (7, 2)).join(" ");
        for part in [
            "-drive if=pflash,format=raw,unit=0,file=/code,readonly=on",
            "-drive if=pflash,format=raw,unit=1,file=/r/v/uefi.vars ",
            ",bus=port0,bootindex=1 ",
            "readonly=on,file=/r/v/seed.img",
        ] {
            assert!(line.contains(part), "{part} is missing in {line}");
        }
    }

    #[test]
    fn versions_are_parsed() {
        assert_eq!(
            parse_version("QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7+deb12u18)"),
            (7, 2)
        );
        assert_eq!(parse_version("QEMU emulator version 10.0.3"), (10, 0));
        assert_eq!(parse_version("something else"), (0, 0));
    }
}
