//! Reads the `.vmx` file of a VM of ESXi, Workstation or Fusion.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use unibody_client::replicas::Rates;
use unibody_state::IOPS_MIN;

use super::description::{
    Description, Disk, has_new_smbios, is_uefi, is_windows, lines, number, shown, unescape,
};

/// The buses of disks, in the order in which VMware's BIOS tries them.
const BUSES: [&str; 4] = ["ide", "scsi", "sata", "nvme"];
/// Devices that every VM has, or whose loss no guest notices.
const PLAIN: [&str; 9] = [
    "pcibridge",
    "vmci",
    "hpet",
    "svga",
    "vtpm",
    "ehci",
    "usb_xhci",
    "usb:",
    "usb_xhci:",
];

/// The keys are in lower case.
fn entries(text: &str) -> Result<BTreeMap<String, String>> {
    let mut entries = BTreeMap::new();
    for (at, line) in lines(text)?.filter(|(_, line)| !line.starts_with('#')) {
        let entry = line
            .split_once('=')
            .and_then(|(key, value)| match value.trim().strip_prefix('"') {
                Some(quoted) => Some((key, quoted.split_once('"')?.0)),
                None => Some((key, value.split('#').next()?.trim())),
            });
        let (key, value) =
            entry.with_context(|| format!("line {at} is not KEY = \"VALUE\": {}", shown(line)))?;
        entries.insert(key.trim().to_ascii_lowercase(), unescape(value, '|'));
    }
    Ok(entries)
}

/// The kind of a device such as `scsi0:10`, and its numbers.
fn split(device: &str) -> (&str, Vec<u32>) {
    let (kind, numbers) = device.split_at(device.find(|c: char| c.is_ascii_digit()).unwrap_or(device.len()));
    (
        kind,
        numbers
            .split(':')
            .filter_map(|number| number.parse().ok())
            .collect(),
    )
}

/// The keys of a file, in lower case, with their values.
struct Entries(BTreeMap<String, String>);

impl Entries {
    fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    fn is(&self, key: &str, value: &str) -> bool {
        self.get(key)
            .is_some_and(|found| found.eq_ignore_ascii_case(value))
    }

    fn is_on(&self, key: &str) -> bool {
        ["true", "yes", "1"].iter().any(|value| self.is(key, value))
    }
}

pub(super) fn parse(text: &str) -> Result<Description> {
    let entries = &Entries(entries(text)?);
    let Some(memory) = entries.get("memsize") else {
        ensure!(
            entries.get("encryption.data").is_none(),
            "it is encrypted: remove the encryption in VMware"
        );
        bail!("it has no memsize");
    };
    let mut vm = Description {
        name: unescape(entries.get("displayname").unwrap_or_default(), '%'),
        notes: entries.get("annotation").unwrap_or_default().to_owned(),
        cpus: number("numvcpus", entries.get("numvcpus").unwrap_or("1"))?,
        memory: number("memsize", memory)?.saturating_mul(1 << 20),
        is_windows: entries.get("guestos").is_some_and(is_windows),
        has_uefi: is_uefi(entries.get("firmware"), ["bios", "efi"])?,
        has_secure_boot: entries.is_on("uefi.secureboot.enabled"),
        has_tpm: entries.is_on("vtpm.present") || entries.is("managedvm.autoaddvtpm", "software"),
        has_generation_id: entries.get("vm.genid").is_some(),
        is_nested: entries.is_on("vhv.enable"),
        has_utc: entries.is("rtc.difffromutc", "0"),
        files: entries
            .0
            .iter()
            .filter(|(key, _)| key.ends_with(".filename"))
            .map(|(_, file)| file.clone())
            .collect(),
        ..Description::default()
    };
    ensure!(
        !entries
            .get("guestos")
            .is_some_and(|system| system.starts_with("arm-")),
        "its guest is for ARM processors"
    );
    vm.set_raw_uuid(
        entries.get("uuid.bios").unwrap_or_default(),
        has_new_smbios(entries.get("virtualhw.version").unwrap_or_default()),
    );
    vm.dropped.extend(
        entries
            .get("checkpoint.vmstate")
            .map(|_| "the memory of its suspended guest".to_owned()),
    );
    // A share of a processor is not known in MHz.
    let megahertz = entries
        .get("sched.cpu.max")
        .filter(|most| most.parse::<u64>().is_ok());
    vm.dropped
        .extend(megahertz.map(|most| format!("its CPU limit of {most} MHz")));
    read_devices(&mut vm, entries)?;
    read_boot_order(&mut vm, entries);
    Ok(vm)
}

fn read_devices(vm: &mut Description, entries: &Entries) -> Result<()> {
    let mut devices = Vec::from_iter(
        entries
            .0
            .keys()
            .filter(|key| entries.is_on(key))
            .filter_map(|key| key.strip_suffix(".present")),
    );
    devices.sort_by_cached_key(|device| {
        (
            BUSES.iter().position(|bus| device.starts_with(bus)),
            split(device),
        )
    });
    for device in devices {
        let of = |key| entries.get(&format!("{device}.{key}"));
        match split(device) {
            ("ethernet", _) if entries.is(&format!("{device}.startconnected"), "false") => {
                vm.drop_unplugged(device)
            }
            ("ethernet", _) => {
                let own = of("vnet").filter(|_| of("connectiontype") == Some("custom"));
                let network = of("networkname")
                    .or(of("dvs.portgroupid"))
                    .or(own)
                    .or(of("connectiontype"));
                let generated = of("generatedaddress")
                    .filter(|_| !entries.is(&format!("{device}.addresstype"), "static"));
                vm.add_nic(
                    network.unwrap_or("bridged"),
                    generated.or(of("address")),
                    of("virtualdev").unwrap_or("vlance"),
                );
            }
            (bus, numbers) if BUSES.contains(&bus) && numbers.len() == 2 => {
                let kind = of("devicetype").unwrap_or("disk").to_ascii_lowercase();
                if entries.is(&format!("{bus}{}.present", numbers[0]), "false") {
                    vm.dropped.push(format!("{device}, whose controller is off"));
                } else if kind.contains("disk") {
                    let file = Some(
                        of("filename")
                            .with_context(|| format!("disk {} has no file", shown(device)))?
                            .to_owned(),
                    );
                    let cap = entries
                        .get(&format!("sched.{device}.throughputcap"))
                        .filter(|cap| !cap.eq_ignore_ascii_case("off"));
                    let iops = cap
                        .and_then(|cap| cap.to_ascii_lowercase().trim_end_matches("iops").parse().ok())
                        .filter(|iops| *iops >= IOPS_MIN);
                    vm.dropped.extend(
                        cap.filter(|_| iops.is_none())
                            .map(|cap| format!("the limit {cap} of {device}")),
                    );
                    vm.disks.push(Disk {
                        limit: Rates {
                            iops: iops.unwrap_or(0),
                            bandwidth: 0,
                        },
                        key: device.to_owned(),
                        file,
                        ..Disk::default()
                    });
                } else if kind == "cdrom-image" || !kind.contains("cdrom") {
                    vm.dropped
                        .push(format!("{device} with {}", of("filename").unwrap_or(&kind)));
                }
            }
            (kind, _) if BUSES.contains(&kind) || PLAIN.contains(&kind) => {}
            _ => vm.dropped.push(device.to_owned()),
        }
    }
    Ok(())
}

fn read_boot_order(vm: &mut Description, entries: &Entries) {
    let words = |text: &str| {
        Vec::from_iter(
            text.split(',')
                .map(|word| word.trim().to_ascii_lowercase())
                .take(16),
        )
    };
    let disks = entries.get("bios.hddorder").map(words).unwrap_or_default();
    for word in words(entries.get("bios.bootorder").unwrap_or("hdd")) {
        match split(&word).0 {
            "hdd" => vm.order.extend(
                disks
                    .iter()
                    .map(|key| format!("disk:{key}"))
                    .chain(["disk".into()]),
            ),
            "cdrom" => vm.order.push(word),
            "ethernet" => vm.order.push("network".into()),
            _ => {}
        }
    }
}
