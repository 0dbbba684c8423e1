//! `unibody vm set`: changes what `vm create` has set.

use anyhow::{Context, Result, ensure};
use clap::builder::BoolishValueParser;
use serde_json::json;
use unibody_client::api::{ClusterStatus, NewVolume, VmDefinition};
use unibody_client::layout::LayoutChange;
use unibody_client::text::size;
use unibody_client::vms::Insertion;
use unibody_client::{Client, Serving, Target};
use unibody_jobs::Caller;
use unibody_jobs::vm::create::{check, volume_name};
use unibody_jobs::worker::VARIABLES_BYTES;
use unibody_state::FORMAT_WITH_SAFE_DEFAULTS;
use unibody_vmm_adapter::spec::{NetworkSpec, SetupStep};
use unibody_vmm_adapter::{CloudInit, VmSpec};

use super::definition::fetch;
use super::settings::Settings;
use crate::commands::layout::LayoutArgs;
use crate::output::{Out, parse_size};

#[derive(clap::Args)]
#[command(arg_required_else_help = true)]
pub(super) struct SetArgs {
    /// Its name.
    name: String,
    /// Enlarge its first disk to this size, for example 40G.
    #[arg(long = "disk-size", value_name = "SIZE", value_parser = parse_size, help_heading = "Storage")]
    disk: Option<u64>,
    /// Put one of `unibody image list` into its CD-ROM drive. Several can be given.
    #[arg(long, value_name = "IMAGE", help_heading = "Storage")]
    iso: Vec<String>,
    /// Copies of its volumes, 1 to 3.
    #[arg(long, value_name = "N", help_heading = "Storage")]
    copies: Option<u32>,
    #[command(flatten, next_help_heading = "Storage")]
    layout: LayoutArgs,
    /// Boot by UEFI, and not by a BIOS.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true, help_heading = "Hardware")]
    uefi: Option<bool>,
    /// The guest is Windows: give it a clock in local time, and the interfaces of Hyper-V.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = BoolishValueParser::new(), hide_possible_values = true, help_heading = "Hardware")]
    windows: Option<bool>,
    #[command(flatten, next_help_heading = None)]
    settings: Settings,
    /// Take user data that is no valid YAML.
    #[arg(long)]
    force: bool,
}

/// What cloud-init applies only at a first boot.
fn first_boot(cloud_init: &CloudInit) -> CloudInit {
    CloudInit {
        network_config: None,
        update_network: false,
        ..cloud_init.clone()
    }
}

impl SetArgs {
    /// The changed specification.
    fn spec(&self, old: &VmSpec, status: &ClusterStatus, caller: &Caller) -> Result<VmSpec> {
        let mut new = old.clone();
        let boot = &mut new.boot;
        if let Some(uefi) = self.uefi.filter(|uefi| *uefi != boot.uefi) {
            (boot.uefi, boot.secure) = (uefi, false);
            boot.variables = uefi.then(|| volume_name(&old.name, ".uefi"));
        }
        if let Some(windows) = self.windows.filter(|windows| *windows != old.machine.windows) {
            new.machine.windows = windows;
            new.generation_id |= windows;
            if windows {
                new.machine.nested.get_or_insert(false);
            }
        }
        self.settings.apply(&mut new, &status.networks, caller)?;
        ensure!(
            new.cloud_init.is_some() || self.settings.user.is_none(),
            "--user is for cloud-init, and this VM has none"
        );
        let links = |spec: &VmSpec| {
            let link = |nic: &NetworkSpec| (nic.network.clone(), nic.tap.clone());
            Vec::from_iter(spec.networks.iter().map(link))
        };
        let is_rewired = links(old) != links(&new) || new.has_static_network();
        if let Some(cloud_init) = &mut new.cloud_init {
            let had = old.cloud_init.as_ref();
            if self.settings.user_data.is_some()
                && had.is_some()
                && status.format >= FORMAT_WITH_SAFE_DEFAULTS
            {
                cloud_init.once.get_or_insert_default().user_data = SetupStep::Again;
            }
            // cloud-init decides by the user data of the boot before whether it sets the network again.
            let is_ignored = is_rewired && !old.updates_network();
            if had.is_some_and(|had| is_ignored || first_boot(had) != first_boot(cloud_init)) {
                cloud_init.instance = CloudInit::new_instance();
            }
            cloud_init.update_network |= is_ignored || had.is_none() || old.has_static_network();
        }
        Ok(new)
    }
}

/// Stores a definition, and first creates the volumes for UEFI variables and a TPM that it adds.
fn store(client: &Client, status: &ClusterStatus, new: &VmSpec, definition: &VmDefinition) -> Result<()> {
    let (target, mut created) = (Target::from(client), Vec::new());
    let find = |name: &str| {
        status
            .volumes
            .iter()
            .map(|one| &one.volume)
            .find(|one| one.name == name)
    };
    let disk = new.volumes.first().and_then(|disk| find(&disk.name));
    let mut make = || {
        for name in new.boot.variables.iter().chain(&new.boot.tpm) {
            if find(name).is_some() {
                let is_own = status
                    .vms
                    .iter()
                    .any(|vm| vm.name == new.name && vm.volumes.contains(name));
                ensure!(
                    is_own,
                    "the VM needs the name {name} for a new volume: first run `unibody volume rename {name} OTHER`, or name the old one with `unibody vm edit`"
                );
                continue;
            }
            let volume = NewVolume::new(name, VARIABLES_BYTES as u64, disk.map_or(2, |disk| disk.mirror));
            target.create_volume(
                &NewVolume {
                    stripe_width: Some(1),
                    ..volume
                },
                &Serving::default(),
            )?;
            created.push(name);
        }
        client.define_vm(&new.name, definition)
    };
    make().inspect_err(|_| {
        created
            .iter()
            .for_each(|name| drop(target.delete_when_unused(name, false)))
    })
}

pub(super) fn run(client: &Client, args: &SetArgs, out: Out) -> Result<()> {
    let (name, target) = (&args.name, Target::from(client));
    let ((old, stored), status) = (fetch(client, name)?, client.status()?);
    let new = args.spec(&old, &status, &out.caller().forcing(args.force))?;
    let (mut changed, definition) = (new != old, new.to_toml()?);
    let mut lines = vec![format!(
        "{name}: cpus {}, memory {}",
        new.vcpus,
        size(new.memory.0)
    )];
    if changed {
        check(&definition)?;
        store(
            client,
            &status,
            &new,
            &VmDefinition::replacing(Some(stored), definition),
        )?;
    }
    if !new.clone().pending(&old).is_empty() {
        lines[0] += &format!("; if it runs, `unibody vm reboot {name}` applies that");
    }
    let instances = old.cloud_init.iter().zip(&new.cloud_init);
    lines.extend(
        instances
            .filter(|(old, new)| old.instance != new.instance)
            .map(|_| "cloud-init applies that at the next start".to_owned()),
    );
    let addresses = |spec: &VmSpec| {
        let of = |nic: &NetworkSpec| {
            nic.ip
                .iter()
                .map(ToString::to_string)
                .chain(nic.addresses.clone())
                .collect::<Vec<_>>()
        };
        Vec::from_iter(spec.networks.iter().flat_map(of))
    };
    for (verb, with, without) in [("gets", &new, &old), ("gives up", &old, &new)] {
        let (mut own, common) = (addresses(with), addresses(without));
        own.retain(|address| !common.contains(address));
        lines.extend((!own.is_empty()).then(|| format!("it {verb} {}", own.join(", "))));
    }
    let dropped = old
        .volume_names()
        .filter(|volume| !new.volume_names().any(|kept| kept == *volume));
    lines.extend(
        dropped.map(|volume| format!("volume {volume} stays until `unibody volume delete {volume}`")),
    );
    let partly = |flag: &str, changed: bool| match changed {
        true => format!("VM {name} is changed, but {flag} has failed"),
        false => flag.to_owned(),
    };
    if let Some(bytes) = args.disk {
        let disk = new.volumes.first().context("the VM has no disk");
        let resized = disk.and_then(|disk| target.resize_volume(&disk.name, bytes));
        resized.with_context(|| partly("--disk-size", changed))?;
        lines.push(format!("volume {} has {}", new.volumes[0].name, size(bytes)));
        changed = true;
    }
    let layout = LayoutChange {
        layout: args.layout.clone().into(),
        mirror: args.copies,
        vm: true,
    };
    if layout.mirror.is_some() || !layout.layout.is_empty() {
        let volumes = target
            .set_layout(name, layout)
            .with_context(|| partly("the change of its volumes", changed))?;
        changed |= !volumes.is_empty();
        lines.extend(
            (!volumes.is_empty())
                .then(|| format!("the data of {} follows in the background", volumes.join(", "))),
        );
    }
    for (number, image) in args.iso.iter().enumerate() {
        let insertion = Insertion {
            image: image.clone(),
            add: number > 0,
        };
        let inserted = client
            .insert(name, &insertion)
            .with_context(|| partly("--iso", changed))?;
        lines.extend(
            inserted
                .pending
                .then(|| format!("it gets {image} with `unibody vm reboot {name}`")),
        );
        changed = true;
    }
    out.done(
        &lines.join("\n"),
        &json!({ "vm": name, "changed": changed, "cpus": new.vcpus, "memory": new.memory.0 }),
    )
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn after(old: &VmSpec, flags: &str) -> VmSpec {
        let words = ["set", "a"].into_iter().chain(flags.split(' '));
        let matches = SetArgs::augment_args(Command::new("set")).get_matches_from(words);
        let status = ClusterStatus {
            format: unibody_state::FORMAT,
            ..Default::default()
        };
        SetArgs::from_arg_matches(&matches)
            .unwrap()
            .spec(old, &status, &Caller::default())
            .unwrap()
    }

    fn vm() -> VmSpec {
        let text = "name = 'a'\nmemory = '1G'\n[boot]\nkernel = '/k'\n[cloud_init]\ninstance = 'i'\n\
                    [[networks]]\nnetwork = 'lan'\nmac = '52:00:00:00:00:01'\nmodel = 'e1000e'\nallow = []\n[[networks]]\ntap = 't'";
        VmSpec::parse_unplaced(text).unwrap()
    }

    #[test]
    fn it_takes_every_flag_of_create_that_describes_the_vm() {
        let flags = |command: Command| {
            Vec::from_iter(
                command
                    .get_arguments()
                    .filter_map(|arg| Some(arg.get_long()?.to_owned())),
            )
        };
        let own = flags(SetArgs::augment_args(Command::new("set")));
        let mut others = flags(super::super::create::CreateArgs::augment_args(Command::new(
            "create",
        )));
        others.retain(|flag| !own.contains(flag));
        assert_eq!(others, ["image", "format", "no-start", "detach"]);
    }

    #[test]
    fn the_first_boot_is_repeated_only_if_the_guest_would_ignore_the_change() {
        let instance = |spec: &VmSpec| spec.cloud_init.clone().unwrap().instance;
        assert_eq!(instance(&after(&vm(), "--cpus 2 --nic virtio")), "i");
        for flags in ["--hostname b", "--ip 192.0.2.5/24", "--network lan --network dmz"] {
            assert_ne!(instance(&after(&vm(), flags)), "i", "{flags}");
        }
        let mut spec = after(&vm(), "--ip 192.0.2.5/24");
        let first = instance(&spec);
        for flags in [
            "--ip 192.0.2.6/24",
            "--ip dhcp",
            "--network dmz",
            "--ip 192.0.2.7/24",
        ] {
            spec = after(&spec, flags);
            assert!(instance(&spec) == first && spec.updates_network(), "{flags}");
        }
    }

    #[test]
    fn an_interface_that_stays_keeps_its_place_and_one_that_moves_loses_its_address() {
        let old = after(&vm(), "--ip 192.0.2.5/24");
        let added = after(&old, "--network dmz --network lan").networks;
        assert_eq!(
            (&added[..2], added[2].model),
            (&old.networks[..], old.networks[0].model)
        );
        let moved = after(&old, "--network dmz --tap none").networks;
        let expected = NetworkSpec {
            network: Some("dmz".into()),
            ..vm().networks.remove(0)
        };
        assert_eq!(moved, [expected]);
    }
}
