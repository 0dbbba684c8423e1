//! Reads an OVF description, with the extensions of VMware, VirtualBox, oVirt and Xen. Namespaces differ between its versions, so they are ignored.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use roxmltree::Node;

use super::description::{
    Description, Disk, has_new_smbios, hex, is_uefi, is_windows, number, order_of_letters, shown,
};
use crate::image::xml::{self, Ids, all, content, value};
use crate::image::{Format, encryption};

/// Most items of hardware.
const ITEMS_MAX: usize = 1000;

fn child<'a>(node: Node<'a, 'a>, name: &str) -> Option<Node<'a, 'a>> {
    node.children().find(|child| child.tag_name().name() == name)
}

fn text<'a>(node: Node<'a, 'a>, name: &str) -> Option<&'a str> {
    content(child(node, name)?)
}

fn is_true(word: Option<&str>) -> bool {
    word.is_some_and(|word| word.eq_ignore_ascii_case("true"))
}

/// OVF 0.9 spells it differently.
fn instance_id<'a>(item: Node<'a, 'a>) -> Option<&'a str> {
    text(item, "InstanceID").or(text(item, "InstanceId"))
}

fn bytes(what: &str, count: Option<&str>, unit: &str) -> Result<u64> {
    let word = unit.replace(' ', "").to_ascii_lowercase();
    let factor = match word.trim_end_matches('s') {
        "byte" => Some(1),
        "kilobyte" | "kb" => Some(1 << 10),
        "megabyte" | "mb" => Some(1 << 20),
        "gigabyte" | "gb" => Some(1 << 30),
        other => other.strip_prefix("byte*").and_then(|power| {
            let (base, exponent) = power.split_once('^').unwrap_or((power, "1"));
            base.parse::<u64>().ok()?.checked_pow(exponent.parse().ok()?)
        }),
    };
    let factor = factor.with_context(|| format!("{what} has the unknown unit {:?}", shown(unit)))?;
    Ok(number(what, count.unwrap_or_default())?.saturating_mul(factor))
}

/// The id of the disk of an item.
fn disk_id<'a>(item: Node<'a, 'a>) -> &'a str {
    text(item, "HostResource")
        .and_then(|path| path.rsplit('/').next())
        .unwrap_or_default()
}

fn disk<'a>(ids: &Ids<'a>, key: &'a str) -> Result<Disk> {
    let missing = || format!("it uses the disk {:?}, and does not describe it", shown(key));
    let disk = ids.get("Disk", key).with_context(missing)?;
    ensure!(
        value(disk, "parentRef").is_none_or(str::is_empty),
        "disk {} has only the changes to another: export a full clone",
        shown(key)
    );
    let (file, size) = match value(disk, "fileRef").filter(|id| !id.is_empty()) {
        Some(id) => (Some(ids.file(id).with_context(missing)?.replace("%20", " ")), 0),
        None => {
            // An appliance may ask for the size at its deployment.
            let default =
                |size: &'a str| value(ids.get("Property", size.trim_matches(['$', '{', '}']))?, "value");
            let size = value(disk, "capacity").map(|size| default(size).unwrap_or(size));
            (
                None,
                bytes(
                    "the size of a disk",
                    size,
                    value(disk, "capacityAllocationUnits").unwrap_or("byte"),
                )?,
            )
        }
    };
    Ok(Disk {
        key: key.to_owned(),
        file,
        size,
        format: value(disk, "format").and_then(Format::of_address),
        file_size: value(disk, "fileRef").and_then(|id| value(ids.get("File", id)?, "size")?.parse().ok()),
        is_virtio: value(disk, "disk-interface") == Some("VirtIO"),
        ..Disk::default()
    })
}

/// The hardware of the default configuration.
fn items<'a>(root: Node<'a, 'a>, system: Node<'a, 'a>) -> Result<Vec<Node<'a, 'a>>> {
    let chosen = all(root, "Configuration")
        .min_by_key(|one| value(*one, "default") != Some("true"))
        .and_then(|one| value(one, "id"));
    let section = all(system, "Item")
        .filter_map(|item| item.parent())
        .find(|section| section.tag_name().name() != "StartupSection")
        .context("it describes no hardware")?;
    let items = Vec::from_iter(section.children().filter(|item| {
        item.tag_name().name().ends_with("Item")
            && value(*item, "bound").is_none_or(|bound| bound == "normal")
            && value(*item, "configuration")
                .is_none_or(|names| names.split_whitespace().any(|name| Some(name) == chosen))
    }));
    ensure!(
        items.len() <= ITEMS_MAX,
        "it has more than {ITEMS_MAX} items of hardware"
    );
    Ok(items)
}

/// Sorts the items of disks by the kind of their controller, its address, and their own. The kinds keep their order.
fn sort_disks<'a>(disks: &mut [Node<'a, 'a>], items: &[Node<'a, 'a>]) {
    let address = |item, name| text(item, name).and_then(|number| number.parse::<u32>().ok());
    let controllers = BTreeMap::from_iter(items.iter().filter_map(|&item| {
        // SATA and NVMe have the same type, and addresses of their own.
        let kind = text(item, "ResourceType")
            .map(|kind| (kind, text(item, "ResourceSubType").filter(|_| kind == "20")));
        Some((instance_id(item)?, (kind, address(item, "Address"))))
    }));
    let controller = |parent: Option<&str>| controllers.get(parent?).copied();
    let parents = Vec::from_iter(disks.iter().map(|item| text(*item, "Parent")));
    let kinds = Vec::from_iter(
        parents
            .iter()
            .map(|parent| controller(*parent).unwrap_or_default().0),
    );
    disks.sort_by_cached_key(|item| {
        let parent = text(*item, "Parent");
        let (kind, number) = controller(parent).unwrap_or_default();
        (
            kinds.iter().position(|first| *first == kind),
            number,
            parents.iter().position(|first| *first == parent),
            address(*item, "AddressOnParent"),
        )
    });
}

fn read_ovirt<'a>(vm: &mut Description, system: Node<'a, 'a>) {
    vm.is_protected = is_true(text(system, "DeleteProtected"));
    if let Some(kind @ ("0" | "1" | "2" | "3")) = text(system, "BiosType") {
        (vm.has_uefi, vm.has_secure_boot, vm.is_firmware_guessed) = (kind >= "2", kind == "3", false);
    }
}

/// XCP-ng Center and XenCenter have lists such as `order=cd;firmware=uefi`.
fn read_xen<'a>(vm: &mut Description, system: Node<'a, 'a>) -> Result<()> {
    let list = |name| {
        let mut lists = all(system, "VirtualSystemOtherConfigurationData");
        text(lists.find(|list| value(*list, "Name") == Some(name))?, "Value")
    };
    let setting = |name, key| {
        let mut pairs = list(name)?.split(';').filter_map(|pair| pair.split_once('='));
        Some(pairs.find(|(found, _)| found.trim() == key)?.1.trim())
    };
    if list("HVM_boot_params").is_some() {
        vm.has_uefi = is_uefi(setting("HVM_boot_params", "firmware"), ["bios", "uefi"])?;
        vm.is_firmware_guessed = false;
        let secure = setting("platform", "secureboot");
        vm.has_secure_boot = is_true(secure);
        vm.dropped
            .extend((vm.has_uefi && secure == Some("auto")).then(|| "Secure Boot, if it was on".into()));
        vm.has_tpm |= is_true(setting("platform", "vtpm"));
        vm.order = order_of_letters(setting("HVM_boot_params", "order").unwrap_or_default(), "disk");
    }
    Ok(())
}

fn read_vmware<'a>(vm: &mut Description, system: Node<'a, 'a>, items: &[Node<'a, 'a>]) -> Result<()> {
    let setting = |key| {
        value(
            system.descendants().find(|node| {
                node.tag_name().name().ends_with("Config") && value(*node, "key") == Some(key)
            })?,
            "value",
        )
    };
    let kind = all(system, "VirtualSystemType").find_map(content);
    let firmware = setting("firmware").filter(|name| !name.is_empty());
    vm.has_uefi = is_uefi(firmware, ["bios", "efi"])?;
    vm.is_firmware_guessed = firmware.is_none() && !kind.is_some_and(|kind| kind.starts_with("vmx-"));
    vm.is_nested = is_true(setting("nestedHVEnabled")) || is_true(setting("vhv.enable"));
    vm.has_secure_boot = ["bootOptions.efiSecureBootEnabled", "uefi.secureBoot.enabled"]
        .into_iter()
        .filter_map(setting)
        .any(|set| set.eq_ignore_ascii_case("true"));
    let version = kind.and_then(|kind| kind.rsplit('-').next());
    vm.set_raw_uuid(
        setting("uuid").unwrap_or_default(),
        has_new_smbios(version.unwrap_or_default()),
    );
    for section in all(system, "BootOrderSection").take(ITEMS_MAX) {
        let id = value(section, "instanceId");
        let item = items.iter().find(|item| instance_id(**item) == id);
        vm.order.extend(match value(section, "type") {
            Some("disk") => item.map(|item| format!("disk:{}", disk_id(*item))),
            Some("cdrom") => Some("cdrom".into()),
            Some("net") => Some("network".into()),
            _ => None,
        });
    }
    Ok(())
}

/// VirtualBox has its firmware, MACs and UUID only in a section of its own.
fn read_virtualbox<'a>(vm: &mut Description, machine: Node<'a, 'a>, hardware: Node<'a, 'a>) {
    let setting = |name, key| all(hardware, name).find_map(|node| value(node, key));
    vm.is_windows |= value(machine, "OSType").is_some_and(is_windows);
    vm.has_uefi = setting("Firmware", "type").is_some_and(|kind| kind.starts_with("EFI"));
    // Only the VM's UEFI variables record whether Secure Boot is on.
    vm.dropped
        .extend(vm.has_uefi.then(|| "Secure Boot, if it was on".into()));
    vm.has_tpm = setting("TrustedPlatformModule", "type").is_some_and(|kind| kind != "None");
    vm.is_nested = is_true(setting("NestedHWVirt", "enabled"));
    vm.has_utc = setting("RTC", "localOrUTC") == Some("UTC");
    let uuid = value(hardware, "uuid")
        .or(value(machine, "uuid"))
        .unwrap_or_default();
    match setting("SmbiosUuidLittleEndian", "enabled") {
        Some("true") => vm.uuid = hex(uuid),
        _ => vm.set_raw_uuid(uuid, false),
    }
    for adapter in all(hardware, "Adapter").filter(|adapter| value(*adapter, "enabled") == Some("true")) {
        if value(adapter, "cable") == Some("false") {
            vm.drop_unplugged(value(adapter, "MACAddress").unwrap_or("without a MAC"));
            continue;
        }
        let mode = adapter
            .children()
            .find(|mode| mode.is_element() && mode.tag_name().name() != "DisabledModes");
        let network = mode.map_or("NAT", |mode| {
            value(mode, "name")
                .filter(|name| !name.is_empty())
                .unwrap_or(mode.tag_name().name())
        });
        vm.add_nic(
            network,
            value(adapter, "MACAddress"),
            value(adapter, "type").unwrap_or("Am79C973"),
        );
    }
    vm.dropped.extend(
        ["Forwarding", "SharedFolder"]
            .into_iter()
            .flat_map(|name| all(hardware, name))
            .map(|one| {
                format!(
                    "{} {}",
                    one.tag_name().name(),
                    value(one, "name").unwrap_or_default()
                )
            }),
    );
    let mut order = Vec::from_iter(all(hardware, "Order"));
    order.sort_by_key(|entry| value(*entry, "position"));
    vm.order.extend(
        order
            .into_iter()
            .filter_map(|entry| match value(entry, "device")? {
                "HardDisk" => Some("disk".into()),
                "DVD" => Some("cdrom".into()),
                "Network" => Some("network".into()),
                _ => None,
            }),
    );
}

pub(super) fn parse(source: &str) -> Result<Description> {
    let document = xml::parse(source)?;
    let root = document.root_element();
    encryption::check_package(root)?;
    let system = only_system(root)?;
    let mut vm = Description {
        name: text(system, "Name")
            .or(value(system, "id"))
            .unwrap_or_default()
            .to_owned(),
        notes: all(system, "Annotation")
            .find_map(|note| note.text())
            .unwrap_or_default()
            .to_owned(),
        // Xen writes 0 for a VM without an order.
        start_order: all(root, "StartupSection")
            .find_map(|section| value(child(section, "Item")?, "order")?.parse().ok())
            .filter(|order| *order > 0),
        is_windows: child(system, "OperatingSystemSection")
            .and_then(|os| value(os, "osType").or(text(os, "Description")))
            .is_some_and(is_windows),
        files: all(root, "File")
            .filter_map(|file| value(file, "href"))
            .map(str::to_owned)
            .collect(),
        ..Description::default()
    };
    let (items, ids, mut disks) = (items(root, system)?, Ids::of(root), Vec::new());
    let virtualbox =
        child(system, "Machine").and_then(|machine| Some((machine, child(machine, "Hardware")?)));
    let mut cpus = None;
    for &item in &items {
        let (subtype, count) = (
            text(item, "ResourceSubType").unwrap_or_default(),
            text(item, "VirtualQuantity"),
        );
        // The numbers are those of CIM_ResourceAllocationSettingData.
        match text(item, "ResourceType").unwrap_or_default() {
            "3" | "4" if count.is_none() => {}
            "3" => cpus = Some(number("the number of CPUs", count.unwrap_or_default())?),
            "4" => vm.memory = bytes("the memory", count, text(item, "AllocationUnits").unwrap_or("MB"))?,
            "10" if virtualbox.is_none() && text(item, "AutomaticAllocation") == Some("false") => {
                vm.drop_unplugged(text(item, "ElementName").unwrap_or("without a name"));
            }
            "10" if virtualbox.is_none() => vm.add_nic(
                text(item, "Connection").unwrap_or("none"),
                text(item, "Address").or(text(item, "MACAddress")),
                // oVirt has numbers for its models.
                if subtype == "3" { "virtio" } else { subtype },
            ),
            "17" | "19" | "31" if !disk_id(item).is_empty() => disks.push(item),
            "1" if subtype == "vmware.vtpm" => vm.has_tpm = true,
            "0" if text(item, "Device") == Some("tpm") => vm.has_tpm = true,
            "1" if subtype == "vmware.vmci" => {}
            "15" | "16" if disk_id(item).is_empty() => {}
            "15" | "16" => {
                let id = disk_id(item);
                vm.dropped.push(format!(
                    "the CD-ROM {} (unpack it with tar, add it as an image, and insert that)",
                    ids.file(id).unwrap_or(id)
                ));
            }
            "5" | "6" | "10" | "20" | "24" => {}
            kind => vm.dropped.push(
                text(item, "ElementName")
                    .or(text(item, "Caption"))
                    .map_or(format!("a device of type {kind}"), str::to_owned),
            ),
        }
    }
    vm.cpus = cpus.unwrap_or(1);
    vm.guesses.extend(cpus.is_none().then(|| {
        "its description names no CPUs, so it gets one: `unibody vm set NAME --cpus 2` gives it more".into()
    }));
    sort_disks(&mut disks, &items);
    vm.disks = disks
        .into_iter()
        .map(|item| disk(&ids, disk_id(item)))
        .collect::<Result<_>>()?;
    let unused = all(root, "Disk")
        .filter_map(|disk| value(disk, "diskId"))
        .filter(|id| vm.disks.iter().all(|disk| disk.key != *id));
    vm.dropped
        .extend(unused.map(|id| format!("the disk {id}, which is not attached")));
    if all(system, "ProductSection").any(|section| child(section, "Property").is_some()) {
        vm.dropped
            .push("the properties that an appliance reads at its first boot".into());
    }
    match virtualbox {
        Some((machine, hardware)) => read_virtualbox(&mut vm, machine, hardware),
        None => {
            read_vmware(&mut vm, system, &items)?;
            read_ovirt(&mut vm, system);
            read_xen(&mut vm, system)?;
        }
    }
    read_boot_mark(&mut vm, &ids);
    Ok(vm)
}

fn only_system<'a, 'i>(root: Node<'a, 'i>) -> Result<Node<'a, 'i>> {
    let is_system = |node: &Node<'_, '_>| {
        let kind = value(*node, "type").and_then(|kind| kind.rsplit(':').next());
        node.tag_name().name() == "VirtualSystem" || kind == Some("VirtualSystem_Type")
    };
    let system = match Vec::from_iter(root.descendants().filter(is_system))[..] {
        [system] => system,
        [] => bail!("it describes no VM"),
        ref several => bail!("it describes {} VMs: export them one by one", several.len()),
    };
    Ok(system)
}

/// oVirt and Xen mark the disk that boots.
fn read_boot_mark(vm: &mut Description, ids: &Ids<'_>) {
    let is_marked = |disk: Node<'_, '_>| is_true(value(disk, "boot").or(value(disk, "isBootable")));
    if let Some(disk) = (vm.disks.iter()).find(|disk| ids.get("Disk", &disk.key).is_some_and(is_marked)) {
        let at = vm.order.iter().position(|entry| entry == "disk");
        vm.order
            .insert(at.unwrap_or(vm.order.len()), format!("disk:{}", disk.key));
    }
}
