//! `vm define`, `vm edit` and `vm show`: the commands that read and replace the definition of a VM.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use unibody_client::Client;
use unibody_client::api::VmDefinition;
use unibody_client::api::{ErrorCode, Problem};
use unibody_client::definition::{from_file, spec_of};
use unibody_client::text::size;
use unibody_vmm_adapter::spec::{Bus, NicModel};
use unibody_vmm_adapter::{USER, VmSpec, VmmName, check_user_data};

use crate::output::Out;

/// The specification of a cluster's VM as a file that `vm define` reads.
fn to_file(spec: &VmSpec) -> Result<String> {
    Ok(without_sockets(spec.clone()).to_toml()?)
}

fn without_sockets(mut spec: VmSpec) -> VmSpec {
    for volume in &mut spec.volumes {
        volume.socket = PathBuf::new();
    }
    spec
}

/// The specification of a cluster's VM, and the form in which the cluster keeps it.
pub(super) fn fetch(client: &Client, name: &str) -> Result<(VmSpec, Value)> {
    let detail = client.vm(name)?;
    Ok((spec_of(&detail.definition)?, detail.definition))
}

/// Defines the VM of a file, and returns its name. If the VM loses volumes, a user at a terminal is asked and a
/// script is refused, unless `force` is set.
pub(super) fn define(client: &Client, file: &Path, vmm: Option<VmmName>, force: bool) -> Result<String> {
    let (name, definition) = from_file(file, vmm)?;
    let new = VmSpec::parse_unplaced(&definition)?;
    let known = client.status()?.vms.into_iter().find(|vm| vm.name == name);
    if let Some(vmm) = new.vmm.as_ref().filter(|vmm| vmm.built_in().is_none()) {
        new.check_features(vmm, &super::vmms::features(client, vmm)?)?;
    }
    let mut dropped = known.map(|vm| vm.volumes).unwrap_or_default();
    dropped.retain(|volume| !new.volume_names().any(|kept| kept == volume));
    if !dropped.is_empty() && new.boot.uefi && new.boot.variables.is_none() {
        // The node keeps that volume.
        let variables = fetch(client, &name)?.0.boot.variables;
        dropped.retain(|volume| variables.as_ref() != Some(volume));
    }
    if !dropped.is_empty() && !force {
        let (before, after) = (to_file(&fetch(client, &name)?.0)?, to_file(&new)?);
        let difference = similar::TextDiff::from_lines(&before, &after);
        let file = file.display().to_string();
        eprintln!("{}", difference.unified_diff().header("the cluster", &file));
        let dropped = dropped.join(", ");
        let loss = format!("{file} would remove these volumes from VM {name}: {dropped}");
        if !std::io::stdin().is_terminal() || !crate::output::confirm(&format!("{loss}. Go on?"))? {
            bail!("{loss}. Nothing was changed: add --force, or start from `unibody vm show {name} --toml`");
        }
    }
    client.define_vm(&name, &VmDefinition::replacing(None, definition))?;
    warn_of_first_boot(&new);
    Ok(name)
}

/// Warns of keys and user data that the guest would ignore. They are not refused, since VMs have run with them.
pub(super) fn warn_of_first_boot(spec: &VmSpec) {
    let Some(cloud_init) = &spec.cloud_init else {
        return;
    };
    for (number, key) in (1..).zip(&cloud_init.ssh_keys) {
        if let Err(why) = unibody_jobs::vm::keys::check(key) {
            eprintln!("unibody: warning: entry {number} of cloud_init.ssh_keys {why}");
        }
    }
    if let Some(Err(why)) = cloud_init.user_data.as_deref().map(check_user_data) {
        eprintln!("unibody: warning: cloud_init.user_data: {why}");
    }
}

/// Opens the definition in an editor, and stores the result. A refused text is kept in a file.
pub(super) fn edit(client: &Client, name: &str, out: Out) -> Result<()> {
    let (old, stored) = fetch(client, name)?;
    let file = tempfile::Builder::new()
        .prefix(&format!("{name}-"))
        .suffix(".toml")
        .tempfile();
    let file = file
        .context("no temporary file can be created: check TMPDIR")?
        .into_temp_path();
    std::fs::write(&file, old.to_toml()?)?;
    let store = || {
        let (_, definition) = from_file(&file, None)?;
        let new = without_sockets(VmSpec::parse_unplaced(&definition)?);
        ensure!(
            new.name == name,
            "a VM can not be renamed here: keep `name = \"{name}\"`, and use `unibody vm rename`"
        );
        if new != old {
            client.define_vm(name, &VmDefinition::replacing(Some(stored.clone()), definition))?;
            warn_of_first_boot(&new);
        }
        Ok(new != old)
    };
    let changed = loop {
        run_editor(&file)?;
        match store() {
            Ok(changed) => break changed,
            Err(error) if crate::output::confirm(&format!("{error:#}\nEdit it again?"))? => {}
            Err(error) => bail!(Problem::new(
                format!("{error:#}\nYour text is kept in {}", file.keep()?.display()),
                ErrorCode::of(&error)
            )),
        }
    };
    let text = match changed {
        true => format!("{name}: changed; if it runs, `unibody vm reboot {name}` applies that"),
        false => format!("{name}: not changed"),
    };
    out.done(&text, &json!({ "vm": name, "changed": changed }))
}

fn run_editor(file: &Path) -> Result<()> {
    let named = |key| std::env::var(key).ok().filter(|editor| !editor.trim().is_empty());
    let editor = match named("VISUAL").or_else(|| named("EDITOR")) {
        Some(editor) => editor,
        None if !std::io::stdin().is_terminal() => {
            bail!(
                "an editor needs a terminal: in a script use `unibody vm show --toml` and `unibody vm define`"
            )
        }
        None if Path::new("/usr/bin/editor").exists() => "editor".to_owned(),
        None => "vi".to_owned(),
    };
    // By convention these variables hold a shell command, which may have arguments.
    let status = Command::new("/bin/sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(file)
        .status()?;
    ensure!(
        status.success(),
        "the editor `{editor}` ended with {status}, so nothing was changed: check VISUAL and EDITOR"
    );
    Ok(())
}

/// Prints a specification: as a summary, or as its file.
pub(super) fn show(spec: &VmSpec, pending: &[String], as_toml: bool, out: Out) -> Result<()> {
    let toml = spec.to_toml()?;
    let waiting = crate::output::pending(&spec.name, pending);
    let text = match as_toml {
        true => waiting.map(|line| format!("# {line}\n")).unwrap_or_default() + &toml,
        false => summary(spec) + &waiting.unwrap_or_default(),
    };
    out.done(
        text.trim_end(),
        &json!({ "vm": spec.name, "spec": spec, "toml": toml, "pending": pending }),
    )
}

fn summary(spec: &VmSpec) -> String {
    let mut text = String::new();
    let mut row = |key: &str, value: &str| text += &format!("{key:<9}{value}\n");
    let yes = |is: bool| if is { "yes" } else { "no" };
    row("name", &spec.name);
    row("cpus", &spec.vcpus.to_string());
    row("memory", &size(spec.memory.0));
    row(
        "vmm",
        &spec.vmm.as_ref().map_or("any".to_owned(), |vmm| vmm.to_string()),
    );
    match (&spec.boot.kernel, &spec.boot.variables) {
        (Some(kernel), _) => row("boot", &kernel.to_string_lossy()),
        (_, Some(volume)) => row("boot", &format!("UEFI, variables in {volume}")),
        _ if spec.boot.uefi => row("boot", "UEFI"),
        _ if spec.boot.firmware.is_some() => row("boot", "own firmware"),
        _ => row("boot", "BIOS"),
    }
    let optional = [
        ("  secure", spec.boot.secure.then(|| "yes".to_owned())),
        ("  order", Some(spec.boot.order.join(", "))),
        ("tpm", spec.boot.tpm.clone()),
        (
            "agent",
            spec.agent
                .then(|| format!("yes; freezes for snapshots: {}", yes(spec.freeze))),
        ),
        ("protect", spec.protected.then(|| "yes".to_owned())),
        ("tags", Some(spec.tags.join(", "))),
        (
            "notes",
            Some(Vec::from_iter(spec.notes.lines()).join("\n         ")),
        ),
    ];
    for (key, value) in optional {
        value
            .into_iter()
            .filter(|value| !value.is_empty())
            .for_each(|value| row(key, &value));
    }
    if let Some(uuid) = &spec.machine.uuid {
        row("uuid", uuid);
    }
    row("display", yes(spec.display));
    row("ha", yes(spec.ha));
    for volume in &spec.volumes {
        let mode = if volume.readonly {
            " (read-only)"
        } else if volume.bus == Bus::Sata {
            " (SATA)"
        } else {
            ""
        };
        row("disk", &format!("{}{mode}", volume.name));
    }
    for cdrom in &spec.cdroms {
        row("cdrom", cdrom);
    }
    for nic in &spec.networks {
        match &nic.network {
            Some(network) => row("network", network),
            None => row("tap", &nic.tap),
        }
        if nic.model != NicModel::Virtio {
            row("  model", &crate::output::word(nic.model));
        }
        let gateways = Vec::from_iter(nic.gateway.iter().map(ToString::to_string));
        let ips = Vec::from_iter(nic.ip.iter().map(ToString::to_string));
        for (key, values) in [("  ip", &ips), ("  via", &gateways), ("  dns", &nic.dns)] {
            if !values.is_empty() {
                row(key, &values.join(", "));
            }
        }
        if !nic.addresses.is_empty() {
            row("  from", &nic.addresses.join(", "));
        }
        match nic.allow.as_deref() {
            Some([]) => row("  allow", "only replies"),
            Some(rules) => row("  allow", &rules.join(", ")),
            None => {}
        }
    }
    for ports in &spec.publish {
        row("publish", &String::from(*ports));
    }
    if let Some(cloud_init) = &spec.cloud_init {
        row("user", cloud_init.user.as_deref().unwrap_or(USER));
        if cloud_init.network_config.is_some() {
            row("config", "its own network configuration: see --toml");
        }
    }
    text
}
