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

use anyhow::{Context, Result, ensure};
use description::{BYTES_MAX, Description, Disk, shown};
use unibody_client::Target;
use unibody_client::api::ClusterStatus;
use unibody_client::tasks::ImportChoices;
use unibody_client::text::whole_path;
use unibody_client::vms::ImportPlan;
use unibody_dataplane::ids::BLOCK;
use unibody_state::shell_word;
use unibody_vmm_adapter::VmSpec;

use super::create::{NewVm, check_cluster};
use crate::caller::Caller;
use crate::image::{Archive, Format, Import, Origin, is_url, manifest};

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
    /// Only say what the import would make.
    pub is_dry_run: bool,
}

fn base_name(path: &str) -> &str {
    path.rsplit(['/', '\\', ':']).next().unwrap_or(path)
}

fn parser(file: &str) -> Option<Parser> {
    PARSERS
        .iter()
        .find(|(ending, _)| file.to_ascii_lowercase().ends_with(ending))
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
        "{file} only names the files of its disks: copy them all to a node and import it there, or export the VM as an OVA"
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
        let (vm, spec, mut plan) = self.plan(parse, &bytes, from, &status)?;
        for missing in vm
            .disks
            .iter()
            .filter_map(|disk| self.find(from, &vm, disk, disk.file.as_ref()?).err())
        {
            ensure!(self.is_dry_run, missing);
            plan.warnings.push(missing.to_string());
        }
        let open = |disk: &Disk, file: &str| {
            let path = self.find(from, &vm, disk, file)?;
            if from.to_ascii_lowercase().ends_with(".ovf") && !self.disks.contains_key(&disk.key) {
                manifest::check_beside(from.as_ref(), path.as_ref(), caller)?;
            }
            // Proxmox's volumes on LVM, ZFS and Ceph have no extension.
            let is_raw = [file, &path].iter().all(|name| !base_name(name).contains('.'));
            Import::open(Origin::Named(&path), is_raw.then_some(Format::Raw), None, caller)
        };
        self.make((&vm, &spec), &status, open, target, caller)
            .map(|()| plan)
    }

    /// Imports an OVA.
    pub(crate) fn run_from(&self, from: Origin<'_>, target: &Target, caller: &Caller) -> Result<ImportPlan> {
        check_is_archive(&from.name())?;
        ensure!(self.disks.is_empty(), "an OVA has its disks: leave out --disk");
        let archive = Archive::open(from, caller)?;
        let status = target.cluster()?.status()?;
        let (vm, spec, plan) = self.plan(ovf::parse, &archive.description(caller)?, &from.name(), &status)?;
        self.make(
            (&vm, &spec),
            &status,
            |_, file| archive.disk(file, caller),
            target,
            caller,
        )
        .map(|()| plan)
    }

    /// What the import of an OVA with this description would make.
    pub(crate) fn preview(
        &self,
        description: &[u8],
        file: &str,
        status: &ClusterStatus,
    ) -> Result<(VmSpec, ImportPlan)> {
        self.plan(ovf::parse, description, file, status)
            .map(|(_, spec, plan)| (spec, plan))
    }

    fn plan(
        &self,
        parse: Parser,
        bytes: &[u8],
        file: &str,
        status: &ClusterStatus,
    ) -> Result<(Description, VmSpec, ImportPlan)> {
        let read = || {
            ensure!(!bytes.is_empty(), "it is empty");
            let mut vm = parse(
                &description::decode(bytes)?
                    .replace("\r\n", "\n")
                    .replace('\r', "\n"),
            )?;
            let keys = Vec::from_iter(
                vm.disks
                    .iter()
                    .filter(|disk| disk.file.is_some())
                    .map(|disk| &disk.key),
            );
            ensure!(
                self.disks.keys().all(|key| keys.contains(&key)),
                "--disk names a disk that it does not have: it has {keys:?}"
            );
            let unwanted = vm.disks.extract_if(.., |disk| {
                self.disks.get(&disk.key).is_some_and(|path| path == "none")
            });
            vm.dropped
                .extend(unwanted.map(|disk| format!("the disk {}", disk.key)));
            plan::plan(&vm, file, &self.choices, status).map(|(spec, plan)| (vm, spec, plan))
        };
        read().with_context(|| format!("{file} can not be imported"))
    }

    /// The path of a disk that the description at `from` calls `file`.
    fn find(&self, from: &str, vm: &Description, disk: &Disk, file: &str) -> Result<String> {
        if let Some(path) = self.disks.get(&disk.key) {
            return Ok(path.clone());
        }
        // Disks in other directories may all have the same name. The second name is that of `vma extract`.
        let name = base_name(file);
        let namesake = vm
            .files
            .iter()
            .find(|other| *other != file && base_name(other) == name);
        let names = [
            namesake.map_or(name, |_| file).to_owned(),
            format!("disk-drive-{}.raw", disk.key),
        ];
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
                    "its disk {} {why}: give --disk {}=PATH, or =none to leave it out",
                    shown(file),
                    shell_word(&shown(&disk.key))
                )
            })
    }

    fn make(
        &self,
        (vm, spec): (&Description, &VmSpec),
        status: &ClusterStatus,
        open: impl Fn(&Disk, &str) -> Result<Import>,
        target: &Target,
        caller: &Caller,
    ) -> Result<()> {
        check_cluster(status, spec)?;
        if self.is_dry_run {
            return Ok(());
        }
        // All disks are checked before the first is copied.
        let imports = vm
            .disks
            .iter()
            .map(|disk| disk.file.as_ref().map(|file| open(disk, file)).transpose());
        let imports: Vec<_> = imports.collect::<Result<_>>()?;
        NewVm::new(
            spec,
            self.choices.mirror,
            &self.choices.layout,
            status,
            target,
            caller,
        )
        .make(|new| {
            for ((disk, volume), import) in vm.disks.iter().zip(&spec.volumes).zip(imports) {
                new.create(&volume.name, disk.size.next_multiple_of(BLOCK as u64), import)
                    .with_context(|| {
                        format!(
                            "the disk {} can not be imported",
                            shown(disk.file.as_ref().unwrap_or(&disk.key))
                        )
                    })?;
            }
            Ok(())
        })
    }
}

/// Entry point for fuzzing. No description may cause a panic, a definition that reads back differently, or control characters in messages.
pub fn fuzz_description(data: &[u8]) {
    for (_, parse) in PARSERS {
        if let Ok((_, mut spec, plan)) = ImportVm::default().plan(parse, data, "a", &ClusterStatus::default())
        {
            spec.unplace();
            assert_eq!(
                VmSpec::parse_unplaced(&plan.definition).ok().as_ref(),
                Some(&spec)
            );
            assert!(
                plan.dropped
                    .iter()
                    .chain(&plan.warnings)
                    .all(|line| !line.contains(char::is_control))
            );
        }
    }
}
