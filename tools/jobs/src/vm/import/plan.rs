//! Turns the description of another hypervisor's VM into a definition whose guest boots without new drivers.

use anyhow::{Context, Result, bail, ensure};
use unibody_client::tasks::ImportChoices;
use unibody_client::vms::{ImportPlan, ImportedDisk};
use unibody_dataplane::ids::BLOCK;
use unibody_state::{VOLUME_BYTES_MAX, shell_word};
use unibody_vmm_adapter::spec::{
    Bus, CDROMS_MAX, MEMORY_BYTES_MAX, Memory, NAME_BYTES_MAX, NETWORKS_MAX, NOTES_BYTES_MAX, NetworkSpec,
    TAGS_MAX, VCPUS_MAX, VOLUMES_MAX, is_tag,
};
use unibody_vmm_adapter::{VmSpec, VmmKind, VolumeSpec};

use super::description::{Description, shown};
use crate::vm::create::{check, volume_name};

/// Most entries of the list of what is dropped, and most interfaces of a description.
const LISTED_MAX: usize = 50;

/// A name of ours that reads like any other.
fn name_like(text: &str) -> Option<String> {
    // An apostrophe stands for the soft sign of Cyrillic.
    let text = deunicode::deunicode(&shown(text)).replace('\'', "");
    let words = text
        .split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c))
        .filter(|word| !word.is_empty());
    let name: String = Vec::from_iter(words)
        .join("-")
        .trim_start_matches(['.', '_', '-'])
        .chars()
        .take(NAME_BYTES_MAX)
        .collect();
    Some(name.trim_end_matches('-').to_owned()).filter(|name| !name.is_empty())
}

fn hex(bytes: &[u8], separator: &str) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).join(separator)
}

fn add_disks(spec: &mut VmSpec, vm: &Description, plan: &mut ImportPlan) -> Result<()> {
    ensure!(
        (1..=VOLUMES_MAX).contains(&vm.disks.len()),
        "it has {} disks, and a VM has 1 to {VOLUMES_MAX}",
        vm.disks.len()
    );
    for (at, disk) in vm.disks.iter().enumerate() {
        ensure!(
            disk.file.is_some() || (1..=VOLUME_BYTES_MAX).contains(&disk.size),
            "disk {} has an impossible size",
            shown(&disk.key)
        );
        let name = if at == 0 {
            spec.name.clone()
        } else {
            volume_name(&spec.name, &format!(".disk{}", at + 1))
        };
        plan.disks.push(ImportedDisk {
            key: shown(&disk.key),
            file: disk.file.as_deref().map(shown),
            volume: name.clone(),
            size: disk
                .file
                .is_none()
                .then(|| disk.size.next_multiple_of(BLOCK as u64)),
            boots: false,
            limit: disk.limit,
        });
        // A SATA disk cannot be read-only.
        plan.dropped.extend(
            (disk.is_read_only && !disk.is_virtio)
                .then(|| format!("that {} was read-only", shown(&disk.key))),
        );
        spec.volumes.push(VolumeSpec {
            readonly: disk.is_read_only && disk.is_virtio,
            queues: spec.vcpus.clamp(1, 4) as u16,
            ..VolumeSpec::new(&name)
        });
    }
    // The disks that it boots from get the ports first.
    let mut emulated = Vec::from_iter(
        vm.disks
            .iter()
            .zip(&mut spec.volumes)
            .filter(|(disk, _)| !disk.is_virtio),
    );
    emulated.sort_by_key(|(disk, _)| !vm.order.contains(&format!("disk:{}", disk.key)));
    for (port, (_, volume)) in emulated.into_iter().enumerate() {
        match port < CDROMS_MAX {
            true => volume.bus = Bus::Sata,
            false => plan.warnings.push(format!(
                "disk {} needs a driver for virtio, because a VM has {CDROMS_MAX} SATA ports",
                volume.name
            )),
        }
    }
    for entry in &vm.order {
        let entry = match entry.strip_prefix("disk:") {
            Some(key) => vm
                .disks
                .iter()
                .position(|disk| disk.key == key)
                .map(|at| format!("disk:{}", spec.volumes[at].name)),
            None => Some(entry.clone()),
        };
        spec.boot
            .order
            .extend(entry.filter(|entry| !spec.boot.order.contains(entry)));
    }
    if spec.boot.order == ["disk"] {
        spec.boot.order.clear();
    }
    let first = spec.boot.order.iter().find(|entry| entry.starts_with("disk"));
    let named = first.and_then(|entry| entry.strip_prefix("disk:"));
    for (at, disk) in plan.disks.iter_mut().enumerate() {
        disk.boots = named.map_or(at == 0, |name| disk.volume == name);
    }
    if let (None, [first, second, ..]) = (named, &plan.disks[..]) {
        plan.warnings.push(format!(
            "its description names no boot disk, so it boots from {}: `unibody vm set {} --boot disk:{}` chooses another",
            first.file.as_ref().unwrap_or(&first.key),
            spec.name,
            second.volume
        ));
    }
    Ok(())
}

fn add_networks(
    spec: &mut VmSpec,
    vm: &Description,
    choices: &ImportChoices,
    plan: &mut ImportPlan,
) -> Result<()> {
    ensure!(
        vm.nics.len() <= LISTED_MAX,
        "it has more than {LISTED_MAX} network interfaces"
    );
    for (number, nic) in (1..).zip(&vm.nics) {
        let old = shown(&nic.network);
        let new = choices.networks.get(&old).or(choices.networks.get("*"));
        if !plan.networks.contains(&old) {
            let flag = shell_word(&format!("{old}=NETWORK"));
            plan.refusals.extend(new.is_none().then(|| {
                format!("its network {old:?} is not mapped: give --map-network {flag}, where the network none leaves its cards out")
            }));
            plan.networks.push(old.clone());
        }
        let Some(new) = new else { continue };
        if new == "none" || spec.networks.len() == NETWORKS_MAX {
            plan.dropped.push(format!("interface {number}, in {old}"));
            continue;
        }
        let mut mac = nic.mac.map(|mac| hex(&mac, ":"));
        plan.dropped.extend(
            mac.take_if(|_| choices.new_macs)
                .map(|mac| format!("the MAC {mac}")),
        );
        spec.networks.push(NetworkSpec {
            network: Some(new.clone()),
            mac,
            model: nic.model,
            ..NetworkSpec::default()
        });
    }
    if let Some(unknown) = choices
        .networks
        .keys()
        .find(|old| *old != "*" && !plan.networks.contains(old))
    {
        bail!("it has no network {unknown:?}, only {:?}", plan.networks);
    }
    Ok(())
}

fn warn(spec: &VmSpec, vm: &Description, warnings: &mut Vec<String>) {
    let name = &spec.name;
    warnings.extend(vm.is_firmware_guessed.then(|| {
        format!("its description names no firmware, so it gets a BIOS: if it had UEFI, run `unibody vm set {name} --uefi on`")
    }));
    warnings.extend(vm.guesses.iter().map(|guess| guess.replace("NAME", name)));
    warnings.extend(spec.cpu.iter().map(|model| {
        format!("it keeps the processor model {model}: if its node lacks that, remove `cpu` with `unibody vm edit {name}`")
    }));
    let all = [
        (
            vm.is_windows && spec.sata_disks().next().is_some(),
            "if Windows stops with INACCESSIBLE_BOOT_DEVICE, boot it once in Safe Mode, which enables its SATA driver",
        ),
        (
            vm.is_windows && spec.freeze,
            "with the guest agent, Windows counts each snapshot as a full backup, which breaks the chain of its own backups: set the agent's registry value VssOption to 5",
        ),
        (
            vm.is_windows && spec.machine.time_zone.is_none(),
            "its clock has the time zone of its node: machine.time_zone in its definition changes that",
        ),
        (
            vm.is_windows && spec.machine.nested.is_none(),
            "it cannot run Hyper-V: machine.nested in its definition changes that",
        ),
        (
            vm.has_tpm,
            "its TPM is new and empty: suspend BitLocker before the export, or have the recovery key at hand",
        ),
        (
            vm.has_uefi && !vm.is_windows,
            "its UEFI boot entries and own keys stay behind, so the guest needs the fallback loader EFI/BOOT/BOOTX64.EFI",
        ),
        (
            vm.nics.iter().any(|nic| nic.mac.is_none()),
            "the description lacks a MAC, so the cluster chooses one",
        ),
        (
            vm.uuid.is_none(),
            "the description has no UUID, so the cluster chooses one",
        ),
        (
            !spec.networks.is_empty(),
            "its network cards are in other slots: the guest may need its addresses set again",
        ),
    ];
    warnings.extend(
        all.into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, text)| text.to_owned()),
    );
}

/// The VM's disks are in the order of the description. `file` is the name of what is imported.
pub(super) fn plan(vm: &Description, file: &str, choices: &ImportChoices) -> Result<(VmSpec, ImportPlan)> {
    let stem = || name_like(file.rsplit('/').next()?.split('.').next()?);
    let name = choices
        .name
        .clone()
        .or(name_like(&vm.name))
        .or_else(stem)
        .unwrap_or_else(|| "imported".into());
    let memory = vm
        .memory
        .checked_next_multiple_of(1 << 20)
        .filter(|bytes| (1..=MEMORY_BYTES_MAX).contains(bytes))
        .context("its memory is missing or impossible: set it in the original, or in its description")?;
    ensure!(
        (1..=VCPUS_MAX.into()).contains(&vm.cpus),
        "it has {} CPUs, and a VM has 1 to {VCPUS_MAX}: change that in the original, or in its description",
        vm.cpus
    );
    let mut spec = VmSpec::new(&name, Memory(memory));
    let mut plan = ImportPlan {
        vm: name.clone(),
        limit: vm.limit,
        dropped: vm
            .dropped
            .iter()
            .take(LISTED_MAX)
            .map(|what| shown(what))
            .collect(),
        ..ImportPlan::default()
    };
    plan.dropped
        .extend((vm.dropped.len() > LISTED_MAX).then(|| format!("{} more", vm.dropped.len() - LISTED_MAX)));
    plan.dropped.dedup();
    // A name that is not valid here is kept in the notes.
    let former = if vm.name == name || choices.name.is_some() && unibody_state::is_name(&vm.name) {
        ""
    } else {
        &vm.name
    };
    spec.notes = format!("{former}\n{}", vm.notes)
        .trim()
        .replace(|c: char| c.is_control() && !"\n\t".contains(c), "");
    plan.dropped
        .extend((spec.notes.len() > NOTES_BYTES_MAX).then(|| "the end of its notes".into()));
    spec.notes
        .truncate(spec.notes.floor_char_boundary(NOTES_BYTES_MAX));
    spec.tags = vm
        .tags
        .iter()
        .filter(|tag| is_tag(tag))
        .take(TAGS_MAX)
        .cloned()
        .collect();
    (spec.vcpus, spec.protected, spec.vmm) = (
        vm.cpus.try_into().unwrap_or(u32::MAX),
        vm.is_protected,
        Some(VmmKind::Qemu.name()),
    );
    (spec.display, spec.agent, spec.cdrom_drive) = (true, true, true);
    spec.freeze = !vm.never_freezes;
    (spec.machine.windows, spec.generation_id) = (vm.is_windows, vm.is_windows || vm.has_generation_id);
    (spec.order, spec.cpu) = (vm.start_order, vm.cpu.clone());
    // Other guests have both anyway.
    if vm.is_windows {
        spec.machine.nested = vm.is_nested.then_some(true);
        spec.machine.time_zone = vm.has_utc.then(|| "UTC".into());
    }
    spec.machine.uuid = vm.uuid.map(|uuid| {
        [0..4, 4..6, 6..8, 8..10, 10..16]
            .map(|field| hex(&uuid[field], ""))
            .join("-")
    });
    (spec.boot.uefi, spec.boot.secure) = (vm.has_uefi, vm.has_uefi && vm.has_secure_boot);
    spec.boot.variables = vm.has_uefi.then(|| volume_name(&name, ".uefi"));
    spec.boot.tpm = vm.has_tpm.then(|| volume_name(&name, ".tpm"));
    add_disks(&mut spec, vm, &mut plan)?;
    add_networks(&mut spec, vm, choices, &mut plan)?;
    warn(&spec, vm, &mut plan.warnings);
    plan.definition = spec.to_toml()?;
    check(&plan.definition).map(|_| (spec, plan))
}
