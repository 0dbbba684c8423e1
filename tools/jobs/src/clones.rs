//! Makes clones of volumes and VMs.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail};
use unibody_client::api::{ClusterStatus, NewVolume};
use unibody_client::definition::without_inserted;
use unibody_client::snapshots::Kind;
use unibody_client::tasks::Addressing;
use unibody_client::{Serving, Target};
use unibody_state::{FORMAT_WITH_SAFE_DEFAULTS, is_name};
use unibody_vmm_adapter::spec::{NAME_BYTES_MAX, NetworkSpec, VmSpec};

use crate::caller::Caller;
use crate::snapshot_reader::doubt;
use crate::vm::homes::Homes;
use crate::vm::{addresses, create};

/// Most names that one command makes.
const NAMES_MAX: u64 = 10_000;
/// Clones of one request. A VM's volumes are left over only if the program is killed within one such batch.
const BATCH: usize = 50;
/// How long the snapshot that VMs are cloned from stays if the program is killed, seconds.
const SNAPSHOT_SECONDS: u32 = 6 * 3600;

/// Clones to make of a volume or a VM.
#[derive(Clone, Debug, PartialEq)]
pub struct Clones {
    /// What to clone.
    pub name: String,
    /// The names of the clones. `w{1..100}` stands for w1 to w100.
    pub clones: Vec<String>,
    /// Clone this snapshot, not the present state.
    pub snapshot: Option<String>,
}

impl Clones {
    /// Clones a volume or an image. Returns the names of the clones. Those that are made stay if it is cancelled.
    pub fn of_volume(&self, target: &Target, caller: &Caller) -> Result<Vec<String>> {
        volume(target, self, caller)
    }

    /// The same for a VM. The clones are not started. If it has a TPM, `new_tpm` must say whether each gets a blank one or a
    /// copy. The first gets `addresses`, and each further one the next.
    pub fn of_vm(
        &self,
        new_tpm: impl Into<Option<bool>>,
        addresses: &Addressing,
        target: &Target,
        caller: &Caller,
    ) -> Result<Vec<String>> {
        vm(target, self, new_tpm.into(), addresses, caller)
    }
}

/// Expands one range of numbers in each name, as a shell does.
fn expand(patterns: &[String]) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for pattern in patterns {
        if pattern.len() > 2 * NAME_BYTES_MAX {
            bail!("{pattern:.64}... is not a valid name: use at most {NAME_BYTES_MAX} bytes");
        }
        let range = pattern.split_once('{').and_then(|(before, rest)| {
            let (range, after) = rest.split_once('}')?;
            let (first, last) = range.split_once("..")?;
            let width = if first.starts_with('0') { first.len() } else { 0 };
            let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
            Some((before, first, last, width, after))
        });
        match range {
            Some((_, first, last, ..)) if last < first || last - first >= NAMES_MAX => {
                bail!("{pattern} must count upwards, and stand for at most {NAMES_MAX} names")
            }
            Some((before, first, last, width, after)) => {
                names.extend((first..=last).map(|n| format!("{before}{n:0width$}{after}")))
            }
            None => names.push(pattern.clone()),
        }
        if names.len() as u64 > NAMES_MAX {
            bail!("one command makes at most {NAMES_MAX} clones");
        }
    }
    let mut seen = BTreeSet::new();
    for name in &names {
        if !is_name(name) {
            bail!(
                "{name:?} is not a valid name: use letters, digits, `.`, `_` and `-`, and a range such as 'w{{1..10}}' for several"
            );
        }
        if !seen.insert(name) {
            bail!("{name} is named twice");
        }
    }
    Ok(names)
}

fn unique() -> String {
    format!("{:x}", crate::now().as_nanos())
}

/// Runs `work` with the named snapshot, or with one that is taken for it and deleted afterwards.
fn with_snapshot(
    target: &Target,
    kind: Kind,
    args: &Clones,
    caller: &Caller,
    work: impl FnOnce(&str) -> Result<()>,
) -> Result<()> {
    if let Some(snapshot) = &args.snapshot {
        caller.warn_if(doubt(target, kind, &args.name, snapshot)?);
        return work(snapshot);
    }
    let name = format!("clone-{}", unique());
    target.take_snapshot(kind, &args.name, &name, Some(SNAPSHOT_SECONDS))?;
    let done = work(&name);
    // If this fails, the snapshot expires.
    target.delete_snapshot(kind, &args.name, &name).ok();
    done
}

fn volume(target: &Target, args: &Clones, caller: &Caller) -> Result<Vec<String>> {
    let (names, volumes) = (expand(&args.clones)?, target.volumes()?);
    let wanted: BTreeSet<_> = names.iter().collect();
    if let Some(taken) = volumes.iter().find(|volume| wanted.contains(&volume.name)) {
        bail!("there is a volume {} already", taken.name);
    }
    let make = |snapshot: Option<&str>| {
        for (n, batch) in names.chunks(BATCH).enumerate() {
            let some = || {
                format!(
                    "not all clones were made: those before {} are complete, see `unibody volume list`",
                    batch[0]
                )
            };
            let clone = |()| target.clone_volume(&args.name, batch.to_vec(), snapshot, None);
            match caller.check().and_then(clone) {
                Err(error) if n > 0 => return Err(error.context(some())),
                outcome => outcome?,
            }
            caller.progress("clone", (n * BATCH + batch.len()) as u64, names.len() as u64);
        }
        Ok(())
    };
    caller.needs_cleanup();
    match volumes
        .iter()
        .any(|volume| volume.name == args.name && volume.is_image())
    {
        true => make(args.snapshot.as_deref())?,
        false => with_snapshot(target, Kind::Volume, args, caller, |snapshot| {
            make(Some(snapshot))
        })?,
    }
    caller.end_stage();
    Ok(names)
}

/// The name of a clone's volume: that of the original, with the clone's name in place of the original VM's or in front.
fn volume_name(vm: &str, volume: &str, clone: &str) -> String {
    match volume
        .strip_prefix(vm)
        .filter(|rest| !rest.starts_with(|c: char| c.is_ascii_alphanumeric()))
    {
        Some(rest) => format!("{clone}{rest}"),
        None => format!("{clone}.{volume}"),
    }
}

/// What a copy of a VM is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Another machine, which needs its own ssh host keys.
    Clone,
    /// The same machine at an earlier time.
    Restore,
}

/// The definition of a clone or a restored copy, for a cluster with this control format. It has its own volumes, MACs and
/// identity, and no published ports or addresses.
pub(crate) fn renamed(original: &VmSpec, name: &str, purpose: Purpose, format: u32) -> Result<VmSpec> {
    let mut spec = VmSpec {
        name: name.to_owned(),
        serial_log: None,
        protected: false,
        publish: Vec::new(),
        ..original.clone()
    };
    spec.become_other(|volume| volume_name(&original.name, volume, name));
    if format < FORMAT_WITH_SAFE_DEFAULTS {
        spec.volumes.iter_mut().for_each(|disk| disk.serial = None);
    }
    if let Some(volume) = spec.volume_names().find(|volume| volume.len() > NAME_BYTES_MAX) {
        bail!(
            "the volume {volume} would have a name of more than {NAME_BYTES_MAX} bytes: choose a shorter name than {name}"
        );
    }
    // A tap belongs to one VM.
    let mut spec = spec.changed(|spec| spec.networks.retain(|nic| nic.network.is_some()));
    for nic in &mut spec.networks {
        nic.mac = None;
        (nic.addresses, nic.ip, nic.gateway) = Default::default();
    }
    if let Some(cloud_init) = &mut spec.cloud_init {
        cloud_init.become_copy(unique(), purpose == Purpose::Clone);
        (cloud_init.hostname, cloud_init.network_config) = (None, None);
        if format < FORMAT_WITH_SAFE_DEFAULTS {
            cloud_init.drop_record();
        }
    }
    Ok(spec)
}

/// The definition of a VM that is restored under its own name. It says that the VM is not new.
pub(crate) fn returned(original: &VmSpec, format: u32) -> VmSpec {
    let mut spec = original.clone();
    if format >= FORMAT_WITH_SAFE_DEFAULTS {
        spec.stay_off.get_or_insert(false);
        if let Some(cloud_init) = &mut spec.cloud_init {
            cloud_init.once.get_or_insert_default();
        }
    }
    spec
}

/// Says what a clone or a restored copy lacks of its original, if the user may miss it.
pub(crate) fn left_out(original: &VmSpec, copy: &VmSpec) -> Option<String> {
    let has =
        |spec: &VmSpec, part: fn(&NetworkSpec) -> bool| spec.networks.iter().filter(|nic| part(nic)).count();
    let lacks = |part| has(original, part) > has(copy, part);
    let parts = [
        (!original.publish.is_empty(), "published ports"),
        (lacks(|nic| nic.network.is_none()), "taps"),
        (lacks(|nic| !nic.ip.is_empty()), "static addresses"),
        (
            original.cloud_init.iter().any(|one| one.network_config.is_some()),
            "network configuration",
        ),
        (lacks(|nic| !nic.addresses.is_empty()), "`addresses`"),
    ];
    let parts = Vec::from_iter(
        parts
            .into_iter()
            .filter_map(|(lacks, part)| lacks.then_some(part)),
    );
    let (from, to) = (&original.name, &copy.name);
    (!parts.is_empty()).then(|| {
        format!(
            "{to} does not get the {} of {from}: add its own with `unibody vm set {to}` or `vm edit`",
            parts.join(", ")
        )
    })
}

/// The definition of the clone with this number, counted from 0. With an address it keeps the original's gateway.
fn clone_of(
    original: &VmSpec,
    name: &str,
    wanted: &Addressing,
    number: usize,
    status: &ClusterStatus,
) -> Result<VmSpec> {
    let mut spec = renamed(original, name, Purpose::Clone, status.format)?;
    let is_bound = |nic: &NetworkSpec| !nic.addresses.is_empty();
    if original.networks.iter().any(is_bound) && *wanted == Addressing::default() {
        bail!(
            "VM {} may send only from its `addresses`, and a clone without any could use all: give it one with --ip",
            original.name
        );
    }
    if *wanted != Addressing::default() {
        let had = original.networks.iter().filter(|nic| nic.network.is_some());
        spec.networks
            .iter_mut()
            .zip(had)
            .for_each(|(nic, had)| nic.gateway.clone_from(&had.gateway));
        addresses::assign(&mut spec, wanted, number, &status.networks)?;
        create::check(&spec.to_toml()?)?;
        addresses::check(status, &spec).with_context(|| format!("choose another --ip for {name}"))?;
    }
    Ok(spec)
}

fn vm(
    target: &Target,
    args: &Clones,
    new_tpm: Option<bool>,
    wanted: &Addressing,
    caller: &Caller,
) -> Result<Vec<String>> {
    let client = target.cluster()?;
    let (original, status) = (
        &without_inserted(&client.vm(&args.name)?.definition, target)?,
        client.status()?,
    );
    if original.boot.tpm.is_some() && new_tpm.is_none() {
        bail!(
            "VM {} has a TPM. With --new-tpm each clone gets a blank one, and disks that the old one unlocks need their recovery \
             keys. With --copy-tpm all clones share its keys",
            args.name
        );
    }
    let new_tpm = new_tpm == Some(true);
    let specs = expand(&args.clones)?
        .iter()
        .enumerate()
        .map(|(number, name)| clone_of(original, name, wanted, number, &status))
        .collect::<Result<Vec<_>>>()?;
    let mut volumes: BTreeSet<_> = status.volumes.iter().map(|volume| &volume.volume.name).collect();
    let vms: BTreeSet<_> = status.vms.iter().map(|vm| &vm.name).collect();
    for spec in &specs {
        if vms.contains(&spec.name) {
            bail!("there is a VM {} already", spec.name);
        }
        if let Some(name) = spec.volume_names().find(|name| !volumes.insert(name)) {
            bail!(
                "there is a volume {name} already: choose another name than {}",
                spec.name
            );
        }
    }
    caller.warn_if(specs.first().and_then(|first| left_out(original, first)));
    caller.needs_cleanup();
    with_snapshot(target, Kind::Vm, args, caller, |snapshot| {
        let list = target.snapshots(Kind::Vm, &args.name)?;
        let found = list.snapshots.iter().find(|found| found.name == snapshot);
        let found = found.with_context(|| {
            format!(
                "there is no snapshot {snapshot} of {}: see `unibody snapshot list`",
                args.name
            )
        })?;
        if let Some(volume) = list.volumes.iter().find(|volume| !found.volumes.contains(volume)) {
            bail!(
                "the snapshot {snapshot} was taken before {} had the volume {volume}: clone its volumes one by one",
                args.name
            );
        }
        if found.mixed {
            bail!(
                "the snapshot {snapshot} is not of one instant of {}: clone its volumes one by one",
                args.name
            );
        }
        // Read-only volumes are in no snapshot of a VM.
        let snapshots: BTreeMap<_, _> = found.volumes.iter().map(|volume| (volume, snapshot)).collect();
        let mut homes = Homes::of(&status);
        for (n, batch) in specs.chunks(BATCH).enumerate() {
            caller.check()?;
            make_vms(target, original, batch, &mut homes, &snapshots, new_tpm)?;
            caller.progress("clone", (n * BATCH + batch.len()) as u64, specs.len() as u64);
        }
        Ok(())
    })?;
    caller.end_stage();
    caller.is_clean().context("all clones are made")?;
    caller.warn_if(client.space_warning());
    Ok(specs.into_iter().map(|spec| spec.name).collect())
}

/// Clones the volumes of some VMs and defines them. After an error, the volumes of the VMs that are not defined are deleted.
fn make_vms(
    target: &Target,
    original: &VmSpec,
    specs: &[VmSpec],
    homes: &mut Homes,
    snapshots: &BTreeMap<&String, &str>,
    new_tpm: bool,
) -> Result<()> {
    let (mut defined, mut blank) = (0, BTreeSet::new());
    let homes = Vec::from_iter(specs.iter().map(|spec| homes.choose(spec)));
    let mut make = || {
        for (n, volume) in original.volume_names().enumerate() {
            let clones = specs.iter().zip(&homes);
            let clones = Vec::from_iter(
                clones.filter_map(|(spec, home)| Some((spec.volume_names().nth(n)?, home.as_ref()))),
            );
            if !new_tpm || original.boot.tpm.as_ref() != Some(volume) {
                target.clone_to_homes(volume, &clones, snapshots.get(volume).copied())?;
                continue;
            }
            let like = target
                .volume(volume)?
                .with_context(|| format!("volume {volume} was deleted"))?;
            for (name, home) in clones {
                target.create_volume(
                    &NewVolume {
                        stripe_width: Some(1),
                        near: home.cloned(),
                        ..NewVolume::new(name, like.size, like.mirror)
                    },
                    &Serving::default(),
                )?;
                blank.insert(name);
            }
        }
        for spec in specs {
            target.cluster()?.define_new_vm(&spec.name, spec.to_toml()?)?;
            defined += 1;
        }
        anyhow::Ok(())
    };
    let Err(error) = make() else { return Ok(()) };
    let (left, originals): (BTreeSet<_>, BTreeSet<_>) = (
        specs[defined..].iter().flat_map(VmSpec::volume_names).collect(),
        original.volume_names().collect(),
    );
    for volume in target.volumes().unwrap_or_default() {
        let base = volume.past.as_ref().and_then(|past| past.base.as_ref());
        if left.contains(&volume.name)
            && base.map_or(blank.contains(&volume.name), |base| originals.contains(base))
        {
            target.delete_when_unused(&volume.name, false).ok();
        }
    }
    Err(error.context(format!(
        "VM {} was not made, and neither were those after it",
        specs[defined].name
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_expanded_and_anything_else_is_a_name() {
        let expand = |line: &str| {
            expand(&line.split(' ').map(String::from).collect::<Vec<_>>()).map(|names| names.join(" "))
        };
        assert_eq!(
            expand("a w{9..11}.x v{08..10}").unwrap(),
            "a w9.x w10.x w11.x v08 v09 v10"
        );
        for wrong in [
            "w{2..1}",
            "w{1..99999999999}",
            "w{a..b}",
            "w{1..2",
            "w{1..2} w2",
            "w{1..2}{1..2}",
            "a{1..9000} b{1..9000}",
        ] {
            assert!(expand(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_clone_keeps_its_allow_list_and_not_the_addresses() {
        let text = "name = 'a'\nmemory = '32M'\n[boot]\nkernel = '/k'\n[[networks]]\nnetwork = 'office'\naddresses = ['10.0.0.5']\nallow = []";
        let original = VmSpec::parse_unplaced(text).unwrap();
        let clone = renamed(&original, "b", Purpose::Clone, unibody_state::FORMAT).unwrap();
        assert!(
            left_out(&original, &clone)
                .unwrap()
                .contains("the `addresses` of a")
        );
        assert_eq!(
            left_out(
                &clone,
                &renamed(&clone, "c", Purpose::Clone, unibody_state::FORMAT).unwrap()
            ),
            None
        );
        assert!(clone.networks[0].allow.is_some());
    }

    #[test]
    fn the_volumes_of_a_clone_are_named_after_it() {
        let names = ["web1", "web1.uefi", "web12", "data"].map(|volume| volume_name("web1", volume, "w"));
        assert_eq!(names, ["w", "w.uefi", "w.web12", "w.data"]);
    }
}
