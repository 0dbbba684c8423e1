//! Builds QEMU's command line from a specification, and the ids of devices, which later QMP requests use, too.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::uefi::Flash;
use super::{cpu, memory};
use crate::jail::Passed;
use crate::runtime::VmDir;
use crate::spec::{Bus, CDROMS_MAX, Layout, NicModel, Slot, VOLUMES_MAX, check_name};
use crate::{Accel, VmSpec, VmmError};

/// Number of PCIe root ports that are left empty for volumes added later.
pub(crate) const SPARE_PORTS: usize = 4;
/// The last PCI slot for root ports and interfaces. The display and the chipset follow.
const ADDRESS_MAX: usize = 0x1d;
/// Seconds between attempts to reconnect to a data plane.
const RECONNECT_SECONDS: u32 = 1;
/// Seconds for which reads of a CD-ROM wait for its server to return. Then they fail until it does.
pub(crate) const CDROM_WAIT_SECONDS: u32 = 3600;
/// Seconds for which a SATA disk or a UEFI variable waits for its server. As with virtio, requests wait for as long as the guest does.
const DISK_WAIT_SECONDS: u32 = 365 * 24 * 3600;
/// The geometry of every disk above 8 GB. Without it QEMU reads the disk at startup, which the target of a move cannot do.
const GEOMETRY: &str = "cyls=16383,heads=16,secs=63,bios-chs-trans=lba";
/// In the id of the drive that a VM without CD-ROMs starts with, this stands for a volume.
const NO_MEDIUM: &str = "no.medium";
/// The id of the character device of the guest agent.
pub(crate) const AGENT_ID: &str = "agent0";
/// The boot indices for each entry of `boot.order`.
const RANK_INDICES: usize = 64;

/// What a running guest has that its specification does not say: devices were added and ejected since its start, and `q35`
/// has stood for the newest machine of that QEMU.
#[derive(Serialize, Deserialize)]
pub(crate) struct Hardware {
    #[serde(flatten)]
    pub(crate) board: Board,
    pub(crate) version: (i64, i64),
    /// The bus of each device that has an id.
    pub(crate) buses: BTreeMap<String, String>,
    /// It has an empty slot for a processor: see [`processors`].
    #[serde(default)]
    pub(crate) has_processor_slot: bool,
    /// Its memory is a file of the node, and not one of QEMU: see [`memory`].
    #[serde(default)]
    pub(crate) has_aligned_memory: bool,
}

/// The type of a guest's machine, and the flags of its processor that not all releases give. Releases before 0.5.0 ignore keys that
/// they do not know, and would run the guest on without its flags. So one with flags lacks the key that they need.
#[derive(Serialize, Deserialize)]
pub(crate) enum Board {
    #[serde(rename = "machine")]
    Plain(String),
    #[serde(rename = "machine_with_cpu_flags")]
    WithFlags(String, Vec<String>),
}

impl Board {
    pub(crate) fn new(machine: String, flags: Vec<String>) -> Self {
        match flags.is_empty() {
            true => Board::Plain(machine),
            false => Board::WithFlags(machine, flags),
        }
    }

    fn machine(&self) -> &String {
        let (Board::Plain(machine) | Board::WithFlags(machine, _)) = self;
        machine
    }

    fn flags(&self) -> &[String] {
        match self {
            Board::Plain(_) => &[],
            Board::WithFlags(_, flags) => flags,
        }
    }
}

impl Hardware {
    /// Refuses what would be more than one value in a command line, and flags that this release does not give.
    pub(crate) fn check(&self) -> Result<(), VmmError> {
        if let Some(flag) = self.board.flags().iter().find(|flag| !cpu::is_known(flag)) {
            return Err(VmmError::Move(format!(
                "the guest's processor has the flag {flag:?}, which this node does not know: upgrade it"
            )));
        }
        let drives = self.drives().map(|(volume, _)| volume);
        let mut names = self
            .buses
            .values()
            .chain([self.board.machine()])
            .map(String::as_str)
            .chain(drives);
        Ok(names.try_for_each(|name| check_name("device", name))?)
    }

    /// The CD-ROM drives: the volume that each has or had last, and its bus.
    fn drives(&self) -> impl Iterator<Item = (&str, &String)> {
        self.buses
            .iter()
            .filter_map(|(id, bus)| Some((id.strip_prefix(&cdrom_id(""))?, bus)))
    }
}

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

/// The bytes that a guest gets beyond its memory. Before QEMU 9.0, a move of an emulated guest loses writes to a memory whose size
/// is a multiple of 256 KiB: QEMU then clears dirty bits 64 at a time, and does not tell the processor's TLB.
pub(crate) fn extra_memory(accel: Accel, version: (i64, i64)) -> u64 {
    if accel == Accel::Tcg && version < (9, 0) {
        64 << 10
    } else {
        0
    }
}

/// The value of `-smp`. An emulated machine with room for only one processor runs without the guest's memory barriers, although its
/// devices are served by other threads. The guest then misses an interrupt now and then, and its disk hangs. An empty slot for a
/// second processor keeps the barriers.
fn processors(spec: &VmSpec, accel: Accel, running: Option<&Hardware>) -> String {
    let needs_slot = accel == Accel::Tcg && spec.vcpus == 1;
    match running.map_or(needs_slot, |running| running.has_processor_slot) {
        true => format!("{},maxcpus=2", spec.vcpus),
        false => spec.vcpus.to_string(),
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

/// The options of a drive that is served by NBD.
fn nbd(socket: &Path, wait_seconds: u32) -> String {
    format!(
        "driver=raw,file.driver=nbd,file.server.type=unix,file.server.path={},file.reconnect-delay={wait_seconds}",
        escaped(socket)
    )
}

/// The number of the first disks, and of the empty root ports that follow them.
fn first_ports(layout: &Layout) -> (usize, usize) {
    let disks = layout
        .slots
        .iter()
        .take_while(|slot| **slot != Slot::Spare)
        .count();
    (disks, SPARE_PORTS.min(VOLUMES_MAX - disks))
}

/// The PCI slot for the entry of a layout with this index.
fn address(layout: &Layout, index: usize) -> usize {
    let (disks, spare) = first_ports(layout);
    match index + spare {
        _ if index < disks => index + 1,
        address @ ..=ADDRESS_MAX => address,
        // A machine that is nearly full uses the first empty ports.
        beyond => disks + beyond - ADDRESS_MAX,
    }
}

fn port_id(address: usize) -> String {
    format!("port{}", address - 1)
}

/// The root port of the last volume of a VM.
pub(crate) fn last_port(spec: &VmSpec) -> Option<String> {
    let layout = spec.layout();
    Some(port_id(address(&layout, *layout.disks.last()?)))
}

/// The root ports, by their PCI slots. The firmware numbers their buses in this order, so no slot is left out.
fn root_ports(layout: &Layout, running: Option<&Hardware>) -> Vec<String> {
    let (disks, spare) = first_ports(layout);
    let seed = layout.seed.map(|index| address(layout, index));
    let is_nic = |at: usize| {
        let mut slots = layout.slots.iter().enumerate();
        slots.any(|(index, slot)| matches!(slot, Slot::Nic(_)) && address(layout, index) == at)
    };
    let end = (layout.slots.len() - 1 + spare + SPARE_PORTS).min(ADDRESS_MAX);
    let port = |at: usize| {
        let (id, number) = match at {
            _ if seed == Some(at) => ("seed-port".to_owned(), VOLUMES_MAX),
            _ if at <= disks + spare => (port_id(at), at - 1),
            _ => (port_id(at), VOLUMES_MAX + at),
        };
        // Root ports reserve no I/O ports: virtio does not need them, and there are too few for many root ports.
        let port = format!("pcie-root-port,id={id},chassis={number},slot={number},io-reserve=0,addr={at:x}");
        running
            .map_or(at <= end, |running| running.buses.contains_key(&id))
            .then_some(port)
    };
    (1..=ADDRESS_MAX)
        .filter(|&at| !is_nic(at))
        .filter_map(port)
        .collect()
}

pub(crate) fn arguments(
    spec: &VmSpec,
    accel: Accel,
    dir: &VmDir,
    passed: &Passed,
    firmware: Option<&Flash>,
    version: (i64, i64),
    running: Option<&Hardware>,
) -> Vec<String> {
    let mut line = Line {
        args: Vec::new(),
        spec,
        dir,
        passed,
        running,
        layout: spec.layout(),
    };
    line.add_machine(accel, version);
    line.add_serial_port();
    line.add_firmware(firmware);
    for port in root_ports(&line.layout, running) {
        line.option("device", port);
    }
    let sata_ports = line.add_disks(version);
    line.add_nics();
    line.add_cdroms(sata_ports);
    line.add_last_slot();
    line.args
        .extend(["-nodefaults".to_owned(), "-no-user-config".to_owned()]);
    line.args
}

/// A command line that is being built. The order of its devices must not change, since a migration's target builds it anew.
struct Line<'a> {
    args: Vec<String>,
    spec: &'a VmSpec,
    dir: &'a VmDir,
    passed: &'a Passed,
    running: Option<&'a Hardware>,
    layout: Layout,
}

impl Line<'_> {
    fn option(&mut self, name: &str, value: String) {
        self.args.extend([format!("-{name}"), value]);
    }

    fn bus_of(&self, id: &str) -> Option<String> {
        self.running?.buses.get(id).cloned()
    }

    /// A directly booted kernel has boot index 0, and QEMU refuses duplicate indices.
    fn boot_index(&self, kind: &str, name: &str, index: usize) -> usize {
        let boot = &self.spec.boot;
        1 + boot.rank(kind, name).unwrap_or(boot.order.len()) * RANK_INDICES + index
    }

    /// Adds the board, the processors, the memory and the monitor.
    fn add_machine(&mut self, accel: Accel, version: (i64, i64)) {
        let Line {
            spec,
            dir,
            passed,
            running,
            ..
        } = *self;
        let memory = spec.memory.0 + extra_memory(accel, version);
        let smp = processors(spec, accel, running);
        let flags = match running {
            Some(running) => running.board.flags().to_vec(),
            None => cpu::new_flags(&spec.machine, accel, cpu::Maker::here()),
        };
        let cpu = cpu::option(spec, accel, &flags);
        let accel = if accel == Accel::Kvm { "kvm" } else { "tcg" };
        let machine = running.map_or("q35", |running| running.board.machine());
        self.option("name", spec.name.clone());
        let smm = if spec.boot.secure { ",smm=on" } else { "" };
        self.option(
            "machine",
            format!("{machine},accel={accel},memory-backend=mem0{smm}"),
        );
        self.option("cpu", cpu);
        if let Some(uuid) = &spec.machine.uuid {
            self.option("uuid", uuid.clone());
        }
        if spec.machine.windows || spec.machine.time_zone.is_some() {
            self.option("rtc", "base=localtime,driftfix=slew".to_owned());
        }
        self.option("smp", smp);
        self.option("m", format!("{}K", memory >> 10));
        self.option("object", memory::object(memory, passed.memory));
        self.option("display", "none".to_owned());
        self.option(
            "qmp",
            format!("unix:{},server=on,wait=off", escaped(&dir.api_socket())),
        );
    }

    /// Adds the console, with its log.
    fn add_serial_port(&mut self) {
        let Line {
            spec, dir, passed, ..
        } = *self;
        let mut log = spec.serial_log.clone().unwrap_or_else(|| dir.serial_log());
        if let Some(fd) = passed.serial_log {
            self.option("add-fd", format!("fd={fd},set=0"));
            log = "/dev/fdset/0".into();
        }
        let socket = escaped(&dir.serial_socket());
        self.option(
            "chardev",
            format!(
                "socket,id=serial0,path={socket},server=on,wait=off,logfile={},logappend=on",
                escaped(&log)
            ),
        );
        self.option("serial", "chardev:serial0".to_owned());
    }

    /// Adds what the guest boots with, its TPM and its generation ID.
    fn add_firmware(&mut self, firmware: Option<&Flash>) {
        let Line {
            spec, dir, passed, ..
        } = *self;
        for (flag, path) in [("kernel", &dir.kernel(spec)), ("initrd", &spec.boot.initramfs)] {
            if let Some(path) = path {
                self.option(flag, path.to_string_lossy().into_owned());
            }
        }
        if let Some(path) = spec
            .boot
            .firmware
            .as_ref()
            .and_then(|firmware| firmware.qemu.as_ref())
        {
            self.option("bios", path.to_string_lossy().into_owned());
        }
        if let Some(Flash { code, .. }) = firmware {
            let flash =
                |unit: u8, path: &Path| format!("if=pflash,format=raw,unit={unit},file={}", escaped(path));
            self.option("drive", flash(0, code) + ",readonly=on");
            let variables = match spec.boot.variables {
                Some(_) => format!("if=pflash,unit=1,{}", nbd(&dir.uefi_socket(), DISK_WAIT_SECONDS)),
                None => flash(1, &dir.uefi_variables()),
            };
            self.option("drive", variables);
        }
        if spec.boot.secure {
            self.option(
                "global",
                "driver=cfi.pflash01,property=secure,value=on".to_owned(),
            );
            // The firmware cannot resume from memory with SMM.
            self.option("global", "ICH9-LPC.disable_s3=1".to_owned());
        }
        // These two are on no bus, so they must have no id: see `Hardware::buses`.
        if let Some(fd) = passed.tpm {
            self.option("chardev", format!("socket,id=tpm0,fd={fd}"));
            self.option("tpmdev", "emulator,id=tpm0,chardev=tpm0".to_owned());
            self.option("device", "tpm-crb,tpmdev=tpm0".to_owned());
        }
        if let Some(guid) = &spec.machine.generation {
            self.option("device", format!("vmgenid,guid={guid}"));
        }
    }

    /// Adds the volumes and cloud-init's disk. Returns the number of SATA ports that they take.
    fn add_disks(&mut self, version: (i64, i64)) -> usize {
        let Line { spec, dir, .. } = *self;
        let (key, value) = reconnect(version);
        let mut sata_ports = 0;
        for (index, volume) in spec.volumes.iter().enumerate() {
            let order = self.boot_index("disk", &volume.name, index);
            if volume.bus == Bus::Sata {
                let (id, nbd) = (
                    format!("sata{sata_ports}"),
                    nbd(&dir.sata_socket(sata_ports), DISK_WAIT_SECONDS),
                );
                self.option(
                    "drive",
                    format!("if=none,id={id},discard=unmap,werror=report,{nbd}"),
                );
                let serial = volume.serial();
                self.option(
                "device",
                format!(
                    "ide-hd,drive={id},bus=ide.{sata_ports},serial={serial},rotation_rate=1,{GEOMETRY},bootindex={order}"
                ),
            );
                sata_ports += 1;
                continue;
            }
            let (id, chardev) = (device_id(&volume.name), chardev_id(&volume.name));
            let port = self
                .bus_of(&id)
                .unwrap_or_else(|| port_id(address(&self.layout, self.layout.disks[index])));
            self.option(
                "chardev",
                format!(
                    "socket,id={chardev},path={},{key}={value}",
                    escaped(&volume.socket)
                ),
            );
            self.option(
                "device",
                format!(
                    "vhost-user-blk-pci,id={id},chardev={chardev},num-queues={},bus={port},bootindex={order}",
                    volume.queues
                ),
            );
        }
        if spec.cloud_init.is_some() {
            let seed = escaped(&dir.seed());
            self.option(
                "drive",
                format!("if=none,id=seed,format=raw,readonly=on,file={seed}"),
            );
            self.option(
                "device",
                "virtio-blk-pci,id=seed-disk,drive=seed,bus=seed-port,serial=cidata".to_owned(),
            );
        }
        sata_ports
    }

    /// Adds the network interfaces.
    fn add_nics(&mut self) {
        let Line { spec, passed, .. } = *self;
        for (index, network) in spec.networks.iter().enumerate() {
            let mac = network
                .mac
                .as_ref()
                .map(|mac| format!(",mac={mac}"))
                .unwrap_or_default();
            let tap = match passed.taps.get(index) {
                Some(fd) => format!("fd={fd}"),
                None => format!("ifname={},script=no,downscript=no", network.tap),
            };
            let vhost = match passed.vhosts.get(&index) {
                Some(fd) => format!(",vhost=on,vhostfd={fd}"),
                None if network.vhost => ",vhost=on".to_owned(),
                None => String::new(),
            };
            self.option("netdev", format!("tap,id=net{index},{tap}{vhost}"));
            let mtu = network
                .mtu
                .map(|mtu| format!(",host_mtu={mtu}"))
                .unwrap_or_default();
            let at = address(&self.layout, self.layout.nics[index]);
            let (model, mtu) = match network.model {
                NicModel::Virtio => ("virtio-net-pci", &*mtu),
                NicModel::E1000e => ("e1000e", ""),
                NicModel::Vmxnet3 => ("vmxnet3", ""),
            };
            let order = spec
                .boot
                .rank("network", "")
                .map(|_| format!(",bootindex={}", self.boot_index("network", "", index)))
                .unwrap_or_default();
            self.option(
                "device",
                format!("{model},netdev=net{index}{mac}{mtu},addr={at:x}{order}"),
            );
        }
    }

    /// Adds the CD-ROM drives, behind the SATA disks.
    fn add_cdroms(&mut self, sata_ports: usize) {
        let Line {
            spec, dir, running, ..
        } = *self;
        // By default after the disks: the firmware skips an empty disk, and boots it once a system is installed.
        let drive = |line: &Self, index: usize, volume: &str, medium: &str| {
            let (id, order) = (
                cdrom_id(volume),
                line.boot_index("cdrom", "", VOLUMES_MAX + index),
            );
            let bus = line
                .bus_of(&id)
                .unwrap_or_else(|| format!("ide.{}", sata_ports + index));
            format!("ide-cd,id={id}{medium},bus={bus},bootindex={order}")
        };
        for (index, volume) in spec.cdroms.iter().enumerate() {
            self.option(
                "drive",
                format!(
                    "if=none,id=cd{index},media=cdrom,readonly=on,{}",
                    nbd(&dir.cdrom_socket(index), CDROM_WAIT_SECONDS)
                ),
            );
            self.option("device", drive(self, index, volume, &format!(",drive=cd{index}")));
        }
        let mut empty = match running {
            Some(running) => Vec::from_iter(running.drives().map(|(volume, _)| volume)),
            None => Vec::from_iter(
                (spec.cdrom_drive && spec.cdroms.is_empty() && sata_ports < CDROMS_MAX).then_some(NO_MEDIUM),
            ),
        };
        empty.retain(|volume| spec.cdroms.iter().all(|cdrom| cdrom != volume));
        for (index, volume) in (spec.cdroms.len()..).zip(empty) {
            self.option("device", drive(self, index, volume, ""));
        }
    }

    /// Adds the display, the balloon and the agent's port, which share one slot.
    fn add_last_slot(&mut self) {
        let Line { spec, dir, .. } = *self;
        if spec.display {
            self.option("vnc", format!("unix:{},share=ignore", escaped(&dir.vnc_socket())));
            // Both share the last free slot, so that the addresses of the other devices do not depend on the display.
            self.option("device", "VGA,addr=1e.0,multifunction=on".to_owned());
            self.option("device", "qemu-xhci,addr=1e.1".to_owned());
            // A tablet keeps the guest's pointer under the viewer's. The machine has a PS/2 keyboard.
            self.option("device", "usb-tablet".to_owned());
        }
        if spec.free_page_reporting {
            // A slot needs its function 0.
            let at = if spec.display {
                "1e.3"
            } else {
                "1e.0,multifunction=on"
            };
            self.option(
                "device",
                format!("virtio-balloon-pci,free-page-reporting=on,addr={at}"),
            );
        }
        if spec.agent {
            let at = if spec.display || spec.free_page_reporting {
                "1e.2"
            } else {
                "1e.0"
            };
            self.option(
                "chardev",
                format!(
                    "socket,id={AGENT_ID},path={},server=on,wait=off",
                    escaped(&dir.agent_socket())
                ),
            );
            self.option("device", format!("virtio-serial-pci,max_ports=2,addr={at}"));
            self.option(
                "device",
                format!("virtserialport,chardev={AGENT_ID},name=org.qemu.guest_agent.0"),
            );
        }
    }
}

#[cfg(test)]
mod tests;
