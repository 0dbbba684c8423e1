//! Reads the configuration of a VM of Proxmox VE: its file in `/etc/pve/qemu-server`, or the output of `qm config`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use unibody_client::replicas::Rates;
use unibody_state::{BANDWIDTH_MIN, CPU_PERCENT, IOPS_MIN, NETWORK_RATES};

use super::description::{Description, Disk, hex, is_uefi, lines, number, order_of_letters, shown, unescape};

const BUSES: [&str; 4] = ["ide", "sata", "scsi", "virtio"];
/// The other keys that name a volume.
const VOLUMES: [&str; 3] = ["efidisk", "tpmstate", "unused"];
/// The keys that are read, and those that say nothing about the guest.
const KNOWN: &str = "agent bios boot bootdisk cores cpu cpulimit description digest efidisk memory meta name ostype parent protection scsihw smbios \
    sockets startup tags tpmstate vcpus vmgenid";

/// An option in a value such as `local:disk,size=4G`.
fn option<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    value
        .split(',')
        .find_map(|part| part.trim().strip_prefix(name)?.strip_prefix('='))
}

/// The one option whose name may be left out.
fn main_option<'a>(value: &'a str, name: &str) -> &'a str {
    option(value, name)
        .or(value.split(',').find(|part| !part.contains('=')))
        .unwrap_or_default()
}

fn file_of(drive: &str) -> &str {
    option(drive, "volume").unwrap_or(main_option(drive, "file"))
}

/// Whether it is the drive that Proxmox generates for cloud-init, such as `local:100/vm-100-cloudinit.qcow2`.
fn is_cloud_init(file: &str) -> bool {
    let name = file.rsplit([':', '/']).next().unwrap_or_default();
    match Vec::from_iter(name.split('.').next().unwrap_or_default().split('-'))[..] {
        ["cloudinit"] => name == "cloudinit",
        ["vm", number, "cloudinit"] => number.parse::<u32>().is_ok(),
        _ => false,
    }
}

/// The kind and the number in a key such as `scsi10`.
fn split(key: &str) -> (&str, Option<u32>) {
    let kind = key.trim_end_matches(|c: char| c.is_ascii_digit());
    (kind, key[kind.len()..].parse().ok())
}

/// A number with a fraction, in units of which `scale` make one.
fn scaled(number: &str, scale: u64) -> Option<u64> {
    let number: f64 = number.trim().parse().ok()?;
    (number.is_finite() && number >= 0.0).then(|| (number * scale as f64).round() as u64)
}

/// The options of a value that are set, and that `is_lost` picks by their names.
fn lost(key: &str, value: &str, is_lost: impl Fn(&str) -> bool) -> Vec<String> {
    let options = value.split(',').filter_map(|part| part.trim().split_once('='));
    let set = options.filter(|(name, set)| is_lost(name) && *set != "0");
    Vec::from_iter(set.take(16).map(|(name, set)| format!("{name}={set} of {key}")))
}

fn add_disk(vm: &mut Description, key: &str, value: &str) {
    let rate = |name, scale, least| scaled(option(value, name)?, scale).filter(|rate| *rate >= least);
    let iops = rate("iops", 1, IOPS_MIN);
    let bandwidth = rate("mbps", 1 << 20, BANDWIDTH_MIN).or(rate("bps", 1, BANDWIDTH_MIN));
    vm.dropped.extend(lost(key, value, |name| match name {
        "iops" => iops.is_none(),
        "mbps" | "bps" => bandwidth.is_none(),
        _ => ["iops_", "mbps_", "bps_"]
            .iter()
            .any(|start| name.starts_with(start)),
    }));
    vm.disks.push(Disk {
        key: key.into(),
        file: Some(file_of(value).into()),
        is_virtio: key.starts_with("virtio"),
        is_read_only: option(value, "ro") == Some("1"),
        limit: Rates {
            iops: iops.unwrap_or(0),
            bandwidth: bandwidth.unwrap_or(0),
        },
        ..Disk::default()
    });
}

/// Reads the start order, the processor, and the limits on CPU and network.
fn read_settings(vm: &mut Description, entries: &BTreeMap<&str, &str>) {
    if let Some(value) = entries.get("startup") {
        vm.start_order = main_option(value, "order").parse().ok();
        let is_lost = |name: &str| name != "order" || vm.start_order.is_none();
        vm.dropped.extend(lost("startup", value, is_lost));
    }
    if let Some(value) = entries.get("cpulimit") {
        let percent = scaled(value, 100).and_then(|percent| u32::try_from(percent).ok());
        match percent.filter(|percent| *percent == 0 || CPU_PERCENT.contains(percent)) {
            Some(percent) => vm.limit.cpu_percent = percent,
            None => vm.dropped.push(format!("cpulimit: {value}")),
        }
    }
    if let Some(value) = entries.get("cpu") {
        // The models of Intel and AMD have capitals. The others are the lowest common ones, or known only to Proxmox.
        match main_option(value, "cputype") {
            "" | "host" | "max" => {}
            model if model.starts_with(char::is_uppercase) && unibody_state::is_name(model) => {
                vm.cpu = Some(model.into());
            }
            model => vm.dropped.push(format!("the processor model {model}")),
        }
        vm.dropped.extend(lost("cpu", value, |name| name != "cputype"));
    }
    // A VM has one limit for all its interfaces.
    let nics = entries.iter().filter(|(key, _)| split(key).0 == "net");
    let rates = BTreeSet::from_iter(nics.map(|(_, nic)| scaled(option(nic, "rate")?, 1 << 20)));
    if let [Some(rate)] = Vec::from_iter(rates)[..]
        && NETWORK_RATES.contains(&rate)
    {
        vm.limit.network = rate;
    }
}

fn add_nic(vm: &mut Description, key: &str, value: &str) {
    let short = value
        .split(',')
        .filter_map(|part| part.split_once('='))
        .find(|(_, mac)| mac.contains(':') && hex::<6>(mac).is_some());
    let model = short
        .map(|(model, _)| model)
        .filter(|model| *model != "macaddr")
        .unwrap_or(main_option(value, "model"));
    let tag = option(value, "tag")
        .map(|tag| format!(".{tag}"))
        .unwrap_or_default();
    vm.add_nic(
        &format!("{}{tag}", option(value, "bridge").unwrap_or("nat")),
        short.map(|(_, mac)| mac),
        model,
    );
    vm.dropped.extend(lost(key, value, |name| match name {
        "rate" => vm.limit.network == 0,
        _ => ["firewall", "mtu", "trunks"].contains(&name),
    }));
}

pub(super) fn parse(text: &str) -> Result<Description> {
    let (mut vm, mut entries) = (Description::default(), BTreeMap::new());
    let lines = lines(text)?;
    for (at, line) in lines.clone().take_while(|(_, line)| !line.starts_with('[')) {
        match line.strip_prefix('#') {
            Some(note) if note.starts_with("qmdump#") || note.starts_with("vzdump#") => {}
            Some(note) => vm.notes += &(unescape(note, '%') + "\n"),
            None => {
                let (key, value) = line
                    .split_once(':')
                    .with_context(|| format!("line {at} is not KEY: VALUE: {}", shown(line)))?;
                let bare = value.split(" #").next().filter(|_| key != "description");
                entries.insert(key.trim(), bare.unwrap_or(value).trim());
            }
        }
    }
    let get = |key: &str| entries.get(key).copied();
    let count = |key| number(key, get(key).unwrap_or("1"));
    ensure!(get("rootfs").is_none(), "it describes a container, not a VM");
    ensure!(get("arch") != Some("aarch64"), "its guest is for ARM processors");
    vm.name = get("name").unwrap_or_default().to_owned();
    vm.notes += &unescape(get("description").unwrap_or_default(), '%');
    vm.tags = get("tags")
        .unwrap_or_default()
        .split([';', ',', ' '])
        .map(str::to_owned)
        .collect();
    vm.cpus = if get("vcpus").is_some() {
        count("vcpus")?
    } else {
        count("sockets")?.saturating_mul(count("cores")?)
    };
    vm.memory =
        number("memory", main_option(get("memory").unwrap_or("512"), "current"))?.saturating_mul(1 << 20);
    vm.is_windows = get("ostype").is_some_and(|system| system.starts_with('w'));
    vm.is_protected = get("protection") == Some("1");
    vm.never_freezes = ["freeze-fs-on-backup", "freeze-fs"]
        .iter()
        .any(|name| get("agent").and_then(|agent| option(agent, name)) == Some("0"));
    vm.has_uefi = is_uefi(get("bios"), ["seabios", "ovmf"])?;
    vm.has_secure_boot = get("efidisk0").is_some_and(|disk| option(disk, "pre-enrolled-keys") == Some("1"));
    vm.has_tpm = get("tpmstate0").is_some();
    vm.has_generation_id = get("vmgenid").is_some_and(|id| id != "0");
    vm.has_utc = get("localtime") == Some("0");
    read_settings(&mut vm, &entries);
    vm.uuid = get("smbios1").and_then(|value| hex(option(value, "uuid")?));
    for name in ["family", "manufacturer", "product", "serial", "sku", "version"] {
        let set = get("smbios1").and_then(|value| option(value, name));
        vm.dropped.extend(set.map(|_| format!("{name} of smbios1")));
    }
    vm.files = entries
        .iter()
        .filter(|(key, _)| BUSES.iter().chain(&VOLUMES).any(|kind| *kind == split(key).0))
        .map(|(_, value)| file_of(value).to_owned())
        .collect();
    let mut sorted = Vec::from_iter(&entries);
    sorted.sort_by_cached_key(|(key, _)| split(key));
    for (&key, &value) in sorted {
        let (file, is_cdrom) = (file_of(value), option(value, "media") == Some("cdrom"));
        match split(key) {
            ("net", Some(_)) if option(value, "link_down").is_some_and(|down| down != "0") => {
                vm.drop_unplugged(key)
            }
            ("net", Some(_)) => add_nic(&mut vm, key, value),
            (bus, Some(_)) if BUSES.contains(&bus) && !is_cdrom && !is_cloud_init(file) => {
                add_disk(&mut vm, key, value)
            }
            (kind, _)
                if KNOWN.split(' ').any(|known| known == kind)
                    || value == "0"
                    || is_cdrom && file == "none" => {}
            ("cipassword" | "sshkeys" | "args", _) => vm.dropped.push(key.into()),
            _ => vm.dropped.push(format!("{key}: {value}")),
        }
    }
    let sections = lines.filter(|(_, line)| line.starts_with('[') && !line.starts_with("[special:"));
    vm.dropped.extend(sections.map(|(_, line)| {
        if line == "[PENDING]" {
            "its pending changes".into()
        } else {
            format!("the snapshot {line}")
        }
    }));
    let boot = get("boot").unwrap_or("c");
    let device = |key: &str| match get(key) {
        Some(value) if option(value, "media") == Some("cdrom") => "cdrom".into(),
        Some(_) if key.starts_with("net") => "network".into(),
        _ => format!("disk:{key}"),
    };
    vm.order = match option(boot, "order") {
        Some(keys) => keys.split(';').take(64).map(device).collect(),
        None => order_of_letters(
            main_option(boot, "legacy"),
            &get("bootdisk").map_or("disk".into(), device),
        ),
    };
    Ok(vm)
}
