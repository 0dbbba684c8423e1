//! Imports the VM of another hypervisor with its disks and settings, or nothing. It is not started, since the original may still run.
//!
//! * `ovf`, `vmx`, `proxmox`: read a `description`; `plan` makes a definition of that
//!
//! A description is not trusted. Of the files that it names, only regular ones in its own directory are read.

mod description;
mod ovf;
mod plan;
mod proxmox;
#[cfg(test)]
mod tests;
mod vmx;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use description::{BYTES_MAX, Description, Disk, shown};
use unibody_client::Target;
use unibody_client::api::ClusterStatus;
use unibody_client::replicas::{LimitChange, Rates};
use unibody_client::tasks::ImportChoices;
use unibody_client::text::{size, whole_path};
use unibody_client::vm_limit::{VmLimitChange, VmLimits};
use unibody_client::vms::{ImportCheck, ImportPlan};
use unibody_state::{VOLUME_BYTES_MAX, shell_word};
use unibody_vmm_adapter::VmSpec;

use super::create::{NewVm, check_cluster};
use crate::caller::Caller;
use crate::image::{Archive, Depth, Format, Import, Origin, Reading, Unread, first_names, is_url};

type Parser = fn(&str) -> Result<Description>;
const PARSERS: [(&str, Parser); 4] = [
    (".ovf", ovf::parse),
    (".vmx", vmx::parse),
    (".vmtx", vmx::parse),
    (".conf", proxmox::parse),
];

/// A VM to import.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImportVm {
    /// What to change.
    pub choices: ImportChoices,
    /// The files or devices of disks that are not beside the description, by their keys in it.
    pub disks: BTreeMap<String, String>,
    /// Only say what the import would make, and why it would be refused. No disk is read as a whole.
    pub is_dry_run: bool,
    /// For a dry run: a node would do the import as a task.
    pub would_be_task: bool,
}

fn base_name(path: &str) -> &str {
    path.rsplit(['/', '\\', ':']).next().unwrap_or(path)
}

fn ends_with(file: &str, ending: &str) -> bool {
    file.to_ascii_lowercase().ends_with(ending)
}

fn parser(file: &str) -> Option<Parser> {
    PARSERS
        .iter()
        .find(|(ending, _)| ends_with(file, ending))
        .map(|(_, parser)| *parser)
}

/// Whether a file is a description whose disks are other files. Anything else is taken for an OVA.
pub fn is_description(file: &str) -> bool {
    parser(file).is_some()
}

/// Refuses a description where only one file can be read.
pub fn check_is_archive(file: &str) -> Result<()> {
    ensure!(
        !is_description(file),
        "{file} only names the files of its disks: copy them all to a node and import it there without --detach, or export the VM as an OVA"
    );
    Ok(())
}

impl ImportVm {
    /// Imports a file, or the URL of an OVA.
    pub fn run(&self, from: &str, target: &Target, caller: &Caller) -> Result<ImportPlan> {
        let Some(parse) = parser(from).filter(|_| !is_url(from)) else {
            return self.run_from(Origin::Named(from), target, caller);
        };
        let (mut bytes, status) = (Vec::new(), target.cluster()?.status()?);
        let read = std::fs::File::open(from)
            .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
        read.with_context(|| format!("{from} can not be read"))?;
        let (vm, spec, mut plan) = self.plan(parse, &bytes, from)?;
        for (disk, listed) in vm.disks.iter().zip(&mut plan.disks) {
            if let Some(Ok(path)) = disk.file.as_ref().map(|file| self.find(from, &vm, disk, file)) {
                let is_given = self.disks.contains_key(&disk.key);
                listed.file = Some(shown(if is_given { &path } else { base_name(&path) }));
            }
        }
        if self.would_be_task {
            self.note_refusal(check_is_archive(from), &mut plan)?;
        }
        let open = |disk: &Disk, file: &str, reading: Reading<'_>| {
            self.open_file(from, disk, &self.find(from, &vm, disk, file)?, reading, caller)
        };
        self.make((&vm, &spec, plan), &status, open, target, caller)
    }

    /// Imports an OVA.
    pub(crate) fn run_from(&self, from: Origin<'_>, target: &Target, caller: &Caller) -> Result<ImportPlan> {
        check_is_archive(&from.name())?;
        ensure!(
            self.disks.is_empty(),
            "an OVA has its disks: leave out --map-disk"
        );
        let archive = Archive::open(from, caller)?;
        let status = target.cluster()?.status()?;
        let (vm, spec, plan) = self.plan(ovf::parse, &archive.description(caller)?, &from.name())?;
        let open = |_: &Disk, file: &str, reading: Reading<'_>| archive.disk(file, reading, caller);
        self.make((&vm, &spec, plan), &status, open, target, caller)
    }

    /// What the import of an OVA with this description would make.
    pub(crate) fn preview(&self, description: &[u8], file: &str) -> Result<(VmSpec, ImportPlan)> {
        self.plan(ovf::parse, description, file)
            .map(|(_, spec, plan)| (spec, plan))
    }

    fn plan(&self, parse: Parser, bytes: &[u8], file: &str) -> Result<(Description, VmSpec, ImportPlan)> {
        let read = || {
            ensure!(!bytes.is_empty(), "it is empty");
            let (text, is_garbled) = description::decode(bytes)?;
            let mut vm = parse(&text)?;
            vm.guesses.extend(is_garbled.then(|| {
                "its description is not in the encoding that it declares, so its name or notes are garbled: save it as UTF-8 with a byte order mark".into()
            }));
            let keys = Vec::from_iter(
                vm.disks
                    .iter()
                    .filter(|disk| disk.file.is_some())
                    .map(|disk| &disk.key),
            );
            ensure!(
                self.disks.keys().all(|key| keys.contains(&key)),
                "--map-disk names a disk that it does not have: it has {keys:?}"
            );
            let unwanted = vm.disks.extract_if(.., |disk| {
                self.disks.get(&disk.key).is_some_and(|path| path == "none")
            });
            vm.dropped
                .extend(unwanted.map(|disk| format!("the disk {}", disk.key)));
            plan::plan(&vm, file, &self.choices).map(|(spec, plan)| (vm, spec, plan))
        };
        read().with_context(|| format!("{file} can not be imported"))
    }

    /// The path of a disk that the description at `from` calls `file`.
    fn find(&self, from: &str, vm: &Description, disk: &Disk, file: &str) -> Result<String> {
        if let Some(path) = self.disks.get(&disk.key) {
            return Ok(path.clone());
        }
        // Disks in other directories may all have the same name. `vma extract` gives them names of its own.
        let name = base_name(file);
        let namesake = vm
            .files
            .iter()
            .find(|other| *other != file && base_name(other) == name);
        let own = namesake.map_or(name, |_| file);
        let names = match ends_with(from, ".ovf") {
            true => first_names(own),
            false => vec![own.to_owned(), format!("disk-drive-{}.raw", disk.key)],
        };
        let from = whole_path(Path::new(from))?;
        let mut beside = names
            .iter()
            .filter(|name| !name.contains('/'))
            .map(|name| from.with_file_name(name));
        let found = beside.find(|path| path.symlink_metadata().is_ok_and(|meta| meta.is_file()));
        found
            .map(|path| path.to_string_lossy().into_owned())
            .with_context(|| {
                let why = match namesake {
                    Some(other) if name != file => {
                        format!("has the same name as {}", shown(other))
                    }
                    _ => "is not a file beside the description".into(),
                };
                format!(
                    "its disk {} {why}: give --map-disk {}=PATH, or =none to leave it out",
                    shown(file),
                    shell_word(&shown(&disk.key))
                )
            })
    }

    /// Opens a disk of the description at `from`, whose file is at `path`.
    fn open_file(
        &self,
        from: &str,
        disk: &Disk,
        path: &str,
        reading: Reading<'_>,
        caller: &Caller,
    ) -> Result<Import> {
        if ends_with(from, ".ovf") && !self.disks.contains_key(&disk.key) {
            return Import::beside(from.as_ref(), path, disk.file_size, reading, caller);
        }
        // Proxmox's volumes on LVM, ZFS and Ceph have no extension.
        let mut names = disk.file.as_deref().into_iter().chain([path]);
        let is_raw = ends_with(from, ".conf") && names.all(|name| !base_name(name).contains('.'));
        let asked = is_raw.then_some(Format::Raw);
        Import::open_as(Origin::Named(path), Reading { asked, ..reading }, None, caller)
    }

    /// A refusal ends an import. A dry run lists it, and goes on.
    fn note_refusal<T>(&self, outcome: Result<T>, plan: &mut ImportPlan) -> Result<Option<T>> {
        match outcome {
            Err(why) if self.is_dry_run => {
                plan.refusals.push(format!("{why:#}"));
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }

    /// Refuses what the cluster would refuse only after the disks were copied, or when the first is created.
    fn check_allowed(&self, plan: &ImportPlan, target: &Target) -> Result<()> {
        let vm = ImportCheck {
            definition: plan.definition.clone(),
            copies: self.choices.mirror,
            layout: self.choices.layout.clone(),
        };
        match target.cluster()?.import_refusal(&vm) {
            Ok(Some(why)) => bail!(why),
            // A node that does not know the request refuses later.
            _ => Ok(()),
        }
    }

    /// Checks all disks, and only then copies them. A dry run makes the same checks, to a lesser depth.
    fn make(
        &self,
        (vm, spec, mut plan): (&Description, &VmSpec, ImportPlan),
        status: &ClusterStatus,
        open: impl Fn(&Disk, &str, Reading<'_>) -> Result<Import>,
        target: &Target,
        caller: &Caller,
    ) -> Result<ImportPlan> {
        ensure!(
            self.is_dry_run || plan.refusals.is_empty(),
            "{}",
            plan.refusals.join("; ")
        );
        check_cluster(status, spec)?;
        self.note_refusal(self.check_allowed(&plan, target), &mut plan)?;
        let imports = self.open_disks(vm, &mut plan, open, caller)?;
        if self.is_dry_run {
            return Ok(plan);
        }
        let (mirror, layout) = (self.choices.mirror, &self.choices.layout);
        NewVm::new(spec, mirror, layout, status, target, caller).make(|new| {
            for (disk, import) in plan.disks.iter().zip(imports) {
                let shown = disk.file.as_ref().unwrap_or(&disk.key);
                new.create(&disk.volume, disk.size.unwrap_or_default(), import)
                    .with_context(|| format!("the disk {shown} can not be imported"))?;
            }
            Ok(())
        })?;
        if let Err(why) = set_limits(&plan, target) {
            let name = &plan.vm;
            plan.warnings.push(format!(
                "not all of its limits are set, because {why:#}: use `unibody vm limit {name}`"
            ));
        }
        Ok(plan)
    }

    /// The image of each disk that has one. Their sizes go into the plan.
    fn open_disks(
        &self,
        vm: &Description,
        plan: &mut ImportPlan,
        open: impl Fn(&Disk, &str, Reading<'_>) -> Result<Import>,
        caller: &Caller,
    ) -> Result<Vec<Option<Import>>> {
        let depth = match self.is_dry_run {
            false => Depth::Whole,
            true if self.would_be_task && !crate::is_installed("qemu-img") => Depth::Headers,
            true => Depth::Tables,
        };
        let mut imports = Vec::new();
        for (at, disk) in vm.disks.iter().enumerate() {
            let key = shown(&disk.key);
            let reading = Reading {
                asked: None,
                described: disk.format,
                key: Some(&key),
                depth,
                is_cdrom: false,
            };
            let opened = disk.file.as_ref().map(|file| {
                let import = open(disk, file, reading)?;
                ensure!(
                    import.size <= VOLUME_BYTES_MAX,
                    "its disk {key} has {}, and a volume has {} at most",
                    size(import.size),
                    size(VOLUME_BYTES_MAX)
                );
                Ok(import)
            });
            caller.check()?;
            let import = match opened.transpose() {
                Err(why) if why.is::<Unread>() => {
                    plan.warnings.push(format!(
                        "the dry run has not made all checks of disk {key}: {Unread}"
                    ));
                    None
                }
                opened => self.note_refusal(opened, plan)?.flatten(),
            };
            if let Some(import) = &import {
                plan.disks[at].size = Some(import.size);
            }
            imports.push(import);
        }
        Ok(imports)
    }
}

/// Limits are no part of a definition.
fn set_limits(plan: &ImportPlan, target: &Target) -> Result<()> {
    if plan.limit != VmLimits::default() {
        let change = VmLimitChange {
            cpu_percent: Some(plan.limit.cpu_percent),
            network: Some(plan.limit.network),
        };
        target.cluster()?.limit_vm(&plan.vm, change)?;
    }
    for disk in plan.disks.iter().filter(|disk| disk.limit != Rates::default()) {
        let change = LimitChange {
            iops: Some(disk.limit.iops),
            bandwidth: Some(disk.limit.bandwidth),
            vm: false,
        };
        target.set_limit(&disk.volume, change)?;
    }
    Ok(())
}

/// Entry point for fuzzing. No description may cause a panic, a definition that reads back differently, or control characters in messages.
pub fn fuzz_description(data: &[u8]) {
    let mut import = ImportVm::default();
    import.choices.networks.insert("*".into(), "lan".into());
    for (_, parse) in PARSERS {
        if let Ok((_, mut spec, plan)) = import.plan(parse, data, "a") {
            spec.unplace();
            assert_eq!(
                VmSpec::parse_unplaced(&plan.definition).ok().as_ref(),
                Some(&spec)
            );
            assert!(
                plan.dropped
                    .iter()
                    .chain(&plan.warnings)
                    .chain(
                        plan.disks
                            .iter()
                            .flat_map(|disk| disk.file.iter().chain([&disk.key]))
                    )
                    .all(|line| !line.contains(char::is_control))
            );
        }
    }
}
