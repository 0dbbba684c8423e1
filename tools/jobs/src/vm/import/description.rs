//! A VM as another hypervisor has described it, and what the parsers of these descriptions share.

use anyhow::{Context, Result, ensure};
use unibody_client::replicas::Rates;
use unibody_client::vm_limit::VmLimits;
use unibody_vmm_adapter::spec::NicModel;

use crate::image::{Format, encoding};

/// Longest description, bytes.
pub(super) const BYTES_MAX: usize = 16 << 20;
/// Longest key-value description, bytes. That format has no licence texts or icons.
const LINES_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Description {
    pub(super) name: String,
    pub(super) notes: String,
    pub(super) tags: Vec<String>,
    pub(super) cpus: u64,
    /// Bytes.
    pub(super) memory: u64,
    pub(super) is_windows: bool,
    pub(super) is_protected: bool,
    pub(super) never_freezes: bool,
    pub(super) has_uefi: bool,
    pub(super) has_secure_boot: bool,
    pub(super) has_tpm: bool,
    /// It names no firmware, and is of no hypervisor whose default is known.
    pub(super) is_firmware_guessed: bool,
    pub(super) has_generation_id: bool,
    /// Its guest may run a hypervisor.
    pub(super) is_nested: bool,
    /// Its clock has UTC, even if its guest is Windows.
    pub(super) has_utc: bool,
    /// A processor model of QEMU.
    pub(super) cpu: Option<String>,
    /// Its place among the VMs that start.
    pub(super) start_order: Option<u32>,
    pub(super) limit: VmLimits,
    /// As the guest shows it.
    pub(super) uuid: Option<[u8; 16]>,
    pub(super) disks: Vec<Disk>,
    /// All files that it names, also those of disks that are not imported.
    pub(super) files: Vec<String>,
    pub(super) nics: Vec<Nic>,
    /// As in `boot.order`, but with the keys of disks.
    pub(super) order: Vec<String>,
    pub(super) dropped: Vec<String>,
    /// What it leaves open, what was assumed, and how to change that.
    pub(super) guesses: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct Disk {
    /// What the description calls it, such as `scsi0`.
    pub(super) key: String,
    /// Where its data was. An empty disk has none.
    pub(super) file: Option<String>,
    /// The size of an empty disk, bytes.
    pub(super) size: u64,
    /// The format of a file whose name says none, and the bytes of that file.
    pub(super) format: Option<Format>,
    pub(super) file_size: Option<u64>,
    pub(super) is_virtio: bool,
    pub(super) is_read_only: bool,
    pub(super) limit: Rates,
}

#[derive(Debug)]
pub(super) struct Nic {
    pub(super) network: String,
    pub(super) mac: Option<[u8; 6]>,
    pub(super) model: NicModel,
}

impl Description {
    /// Leaves out an interface whose cable was unplugged. A definition has no such card, and must not connect it.
    pub(super) fn drop_unplugged(&mut self, name: &str) {
        self.dropped
            .push(format!("the network card {name}, which was disconnected"));
    }

    /// Adds an interface. Without our own model for its device it gets the one for which most guests have a driver.
    pub(super) fn add_nic(&mut self, network: &str, mac: Option<&str>, device: &str) {
        let model = match device.to_ascii_lowercase().split(' ').next().unwrap_or_default() {
            "virtio" | "virtio-net" => NicModel::Virtio,
            "vmxnet3" => NicModel::Vmxnet3,
            "e1000e" | "" => NicModel::E1000e,
            _ => {
                self.dropped
                    .push(format!("the network card {device}, which becomes an e1000e"));
                NicModel::E1000e
            }
        };
        let parsed = mac
            .and_then(hex)
            .filter(|mac: &[u8; 6]| mac[0] & 1 == 0 && *mac != [0; 6]);
        self.dropped.extend(
            mac.filter(|mac| parsed.is_none() && !mac.is_empty())
                .map(|mac| format!("the invalid MAC {mac}")),
        );
        self.nics.push(Nic {
            network: network.to_owned(),
            mac: parsed,
            model,
        });
    }

    /// Takes a UUID that a hypervisor has put into SMBIOS byte by byte. Windows reads its first three fields as little-endian.
    /// Linux does so since SMBIOS 2.6.
    pub(super) fn set_raw_uuid(&mut self, text: &str, has_new_smbios: bool) {
        self.uuid = hex(text);
        if let Some(uuid) = self.uuid.as_mut().filter(|_| has_new_smbios || self.is_windows) {
            [0..4, 4..6, 6..8]
                .into_iter()
                .for_each(|field| uuid[field].reverse());
        }
    }
}

/// The boot order for letters as QEMU and Xen have them. `disk` is the entry for the disk.
pub(super) fn order_of_letters(letters: &str, disk: &str) -> Vec<String> {
    let entry = |letter| match letter {
        'c' => Some(disk),
        'd' => Some("cdrom"),
        'n' => Some("network"),
        _ => None,
    };
    Vec::from_iter(letters.chars().take(4).filter_map(entry).map(str::to_owned))
}

/// Whether VMware's virtual hardware of this version has SMBIOS 2.7.
pub(super) fn has_new_smbios(version: &str) -> bool {
    version.parse().unwrap_or(u32::MAX) >= 13
}

/// Whether VMware's or VirtualBox's name of an operating system means Windows.
pub(super) fn is_windows(system: &str) -> bool {
    ["win", "longhorn", "microsoft"]
        .iter()
        .any(|start| system.to_ascii_lowercase().starts_with(start))
}

/// Hexadecimal bytes, with any of the usual separators.
pub(super) fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digits: Vec<_> = text
        .chars()
        .filter(|c| !" -:{}".contains(*c))
        .map(|c| c.to_digit(16))
        .collect::<Option<_>>()?;
    (digits.len() == 2 * N)
        .then(|| std::array::from_fn(|at| (digits[2 * at] << 4 | digits[2 * at + 1]) as u8))
}

/// Replaces each `mark` that two hexadecimal digits follow by that byte.
pub(super) fn unescape(text: &str, mark: char) -> String {
    let mut parts = text.split(mark);
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        match part.get(..2).and_then(hex::<1>) {
            Some(byte) => bytes.extend(byte.iter().chain(&part.as_bytes()[2..])),
            None => bytes.extend([mark as u8].iter().chain(part.as_bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Whether a firmware is UEFI. `names` are the hypervisor's words for BIOS and UEFI.
pub(super) fn is_uefi(firmware: Option<&str>, names: [&str; 2]) -> Result<bool> {
    let firmware = firmware.unwrap_or(names[0]);
    let found = names.iter().position(|name| name.eq_ignore_ascii_case(firmware));
    found
        .map(|at| at == 1)
        .with_context(|| format!("its firmware {:?} is none of {names:?}", shown(firmware)))
}

pub(super) fn number(what: &str, text: &str) -> Result<u64> {
    text.trim()
        .parse()
        .ok()
        .with_context(|| format!("{what} is {:?}, which is not a number", shown(text)))
}

/// A text of a description, as it may be part of a message.
pub(super) fn shown(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() || c == '`' { ' ' } else { c })
        .take(160)
        .collect()
}

/// The lines of a description of keys and values that are not empty, with their numbers.
pub(super) fn lines(text: &str) -> Result<impl Iterator<Item = (usize, &str)> + Clone> {
    ensure!(
        text.len() <= LINES_BYTES_MAX,
        "it has more than {} MiB, so it is no description",
        LINES_BYTES_MAX >> 20
    );
    let all = (1..).zip(text.lines().map(str::trim));
    Ok(all.filter(|(_, line)| !line.is_empty()))
}

/// The text of a description with the line ends of Unix, and whether some of its bytes could not be decoded.
pub(super) fn decode(bytes: &[u8]) -> Result<(String, bool)> {
    ensure!(
        bytes.len() <= BYTES_MAX,
        "it has more than {} MiB, so it is no description",
        BYTES_MAX >> 20
    );
    let (text, is_garbled) = encoding::decode(bytes);
    ensure!(
        !text.contains('\0'),
        "it has zero bytes, so it is UTF-16 without a byte order mark, or not a text: save it as UTF-8"
    );
    Ok((text.replace("\r\n", "\n").replace('\r', "\n"), is_garbled))
}
