//! Says what a command changes in the settings of an object, for the event of a request.
//!
//! Only the values that are named here are shown, so a new key of the state reveals no secret. Viewers can read all of them elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use unibody_client::text::size;
use unibody_state::{
    AccessCommand, AlertCommand, BackupCommand, Command, LayoutCommand, MigrationCommand, SnapshotCommand,
    State,
};

/// Of these keys of a VM's definition, an event says only that they have changed.
const HIDDEN: [&str; 2] = ["cloud_init", "boot.cmdline"];
/// Longest value that is shown, in characters.
const VALUE_MAX: usize = 60;

/// The settings of objects, by the words that name them. Null for one that does not exist.
type Settings = Vec<(String, Value)>;

fn of_vm(state: &State, name: &str) -> (String, Value) {
    let settings = state.vms.get(name).map(|vm| {
        let mut kept: Value = serde_json::from_str(&vm.spec.definition).unwrap_or_default();
        let mut spec = kept["spec"].as_object().cloned().unwrap_or_default();
        // The slots follow from the devices.
        kept["machine"]
            .as_object_mut()
            .map(|machine| machine.remove("slots"));
        let own = [
            ("vmm", kept["vmm"].take()),
            ("machine", kept["machine"].take()),
            ("protected", vm.labels.protected.into()),
            ("memory", size(vm.spec.memory).into()),
            ("limit", json!(vm.limit)),
        ];
        spec.extend(own.map(|(key, value)| (key.into(), value)));
        // By name, since their positions shift.
        let volumes = spec.remove("volumes").unwrap_or_default();
        for volume in volumes.as_array().into_iter().flatten() {
            spec.insert(
                format!("volume {}", volume["name"].as_str().unwrap_or_default()),
                volume.clone(),
            );
        }
        spec
    });
    (format!("VM {name}"), json!(settings))
}

fn of_volume(state: &State, name: &str) -> (String, Value) {
    let settings = state.volumes.get(name).map(|volume| {
        json!({
            "size": size(volume.size),
            "copies": volume.mirror,
            "limit": volume.limit,
            "layout": volume.layout,
            "snapshots": volume.past.schedule,
        })
    });
    (format!("volume {name}"), json!(settings))
}

fn of_backups(state: &State) -> Settings {
    let backups = &state.backups;
    let repositories =
        (backups.repositories.iter()).map(|one| (format!("repository {}", one.location), json!({})));
    let rules = backups.rules.iter().map(|rule| {
        let settings = json!({ "keep": rule.keep, "when": rule.when, "except": rule.except });
        (format!("backups of all VMs to {}", rule.location), settings)
    });
    let schedules = backups.schedules.iter().filter(|one| !one.inherited).map(|one| {
        let kind = if one.job.vm { "VM" } else { "volume" };
        let name = format!("backups of {kind} {} to {}", one.job.name, one.job.location);
        (name, json!({ "keep": one.keep, "when": one.when }))
    });
    repositories.chain(rules).chain(schedules).collect()
}

/// The settings that a command can change.
fn settings(state: &State, command: &Command) -> Settings {
    let one = |name: String, settings: Option<Value>| vec![(name, json!(settings))];
    match command.unbound() {
        Command::DefineVm(unibody_state::DefineVm { name, .. })
        | Command::DescribeVm { name, .. }
        | Command::LimitVm { name, .. } => vec![of_vm(state, name)],
        Command::ResizeVolume { name, .. }
        | Command::SetMirror { name, .. }
        | Command::SetLimit { name, .. } => {
            vec![of_volume(state, name)]
        }
        Command::Layout(LayoutCommand::Set { volume, .. }) => vec![of_volume(state, &volume.name)],
        Command::Snapshots(SnapshotCommand::Schedule { volumes, .. }) => volumes
            .iter()
            .map(|volume| of_volume(state, &volume.name))
            .collect(),
        Command::Backups(
            BackupCommand::Connect(_)
            | BackupCommand::Disconnect(_)
            | BackupCommand::Schedule { .. }
            | BackupCommand::Rule(_),
        ) => of_backups(state),
        Command::Drain { node, .. } | Command::Maintenance { node, .. } | Command::SetMemory { node, .. } => {
            Vec::from_iter(state.nodes.get(node).map(|node| {
                let memory = size(node.memory_override.unwrap_or(node.memory));
                let settings =
                    json!({ "draining": node.drain, "maintenance": node.maintenance, "memory": memory });
                (format!("node {}", node.name), settings)
            }))
        }
        Command::EditNetwork { name, .. }
        | Command::SetInterfaces { name, .. }
        | Command::Access(AccessCommand::Network(name, _))
        | Command::SetStrict { name, .. } => one(
            format!("network {name}"),
            (state.networks.get(name))
                .map(|network| json!({ "kind": network.kind, "strict": network.strict, "reaches_storage": network.reaches_storage, "needs_encryption": network.needs_encryption })),
        ),
        Command::Layout(LayoutCommand::SetDiskClass { disk, .. } | LayoutCommand::DiskClass { disk, .. }) => {
            one(
                format!("disk {disk}"),
                Some(json!({ "class": state.class_of(*disk) })),
            )
        }
        Command::Access(AccessCommand::User(name, _)) => one(
            format!("user {name}"),
            state
                .access
                .users
                .get(name)
                .map(|user| json!({ "role": user.role })),
        ),
        Command::SetVmTimeout { .. }
        | Command::SetStorage(_)
        | Command::Migration(MigrationCommand::SetBalancing(_))
        | Command::Layout(LayoutCommand::Default(_))
        | Command::Access(AccessCommand::Operators(_))
        | Command::Alerts(AlertCommand::Delay(_)) => {
            let settings = json!({
                "vm_timeout": state.vm_timeout(),
                "balance": state.balancing,
                "code": state.default_code,
                "copies": state.storage.copies,
                "delete_snapshots_early": state.storage.delete_snapshots_early,
                "operators": state.access.operators,
                "alert_delay": state.alerts.delay(),
            });
            one("cluster".into(), Some(settings))
        }
        Command::Batch(commands) => commands
            .iter()
            .flat_map(|command| settings(state, command))
            .collect(),
        _ => Vec::new(),
    }
}

fn shown(value: &Value) -> String {
    let text = match value {
        Value::Null => return "none".into(),
        // Quotes keep a user's text apart from the event's.
        Value::String(text)
            if text.starts_with(char::is_alphanumeric)
                && text.chars().all(|c| c.is_alphanumeric() || " .+-/".contains(c)) =>
        {
            text.clone()
        }
        other => other.to_string(),
    };
    match text.char_indices().nth(VALUE_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Adds each difference as `key old → new`.
fn compare(path: &str, old: &Value, new: &Value, all: &mut Vec<String>) {
    let inner = |key: &str| format!("{path}.{key}").trim_start_matches('.').to_owned();
    match (old, new) {
        _ if old == new => {}
        _ if HIDDEN.contains(&path) => all.push(format!("{path} changed")),
        (Value::Null, Value::Object(_)) if path.starts_with("volume ") => all.push(format!("{path} added")),
        (Value::Object(_), Value::Null) if path.starts_with("volume ") => all.push(format!("{path} removed")),
        (Value::Object(_) | Value::Null, Value::Object(_) | Value::Null) => {
            let keys = [old, new]
                .into_iter()
                .filter_map(Value::as_object)
                .flat_map(|map| map.keys());
            for key in BTreeSet::from_iter(keys) {
                compare(&inner(key), &old[key], &new[key], all);
            }
        }
        (Value::Array(old), Value::Array(new))
            if old.len() == new.len() && old.iter().all(Value::is_object) =>
        {
            for (number, (old, new)) in (1..).zip(old.iter().zip(new)) {
                compare(&inner(&format!("{number}")), old, new, all);
            }
        }
        (Value::Null, zero) | (zero, Value::Null) if *zero == 0 => {}
        _ => all.push(format!("{path} {} → {}", shown(old), shown(new))),
    }
}

/// One text for each object that a command changes in this state.
pub(crate) fn of(state: &State, command: &Command) -> Vec<String> {
    let before = BTreeMap::from_iter(settings(state, command));
    if before.is_empty() && !matches!(command, Command::Backups(_)) {
        return Vec::new();
    }
    let mut changed = state.clone();
    changed.apply(command).ok();
    let after = BTreeMap::from_iter(settings(&changed, command));
    let describe = |name: &String| {
        let [old, new] = [&before, &after].map(|all| all.get(name).unwrap_or(&Value::Null));
        let mut all = Vec::new();
        // All keys of a new VM would hide the rest of the event.
        if !(old.is_null() && name.starts_with("VM ")) {
            compare("", old, new, &mut all);
        }
        // A long text is cut off at its end.
        all.sort_by_key(|text| !text.starts_with("protected "));
        let existence =
            (old.is_null() != new.is_null()).then_some(if old.is_null() { "created" } else { "removed" });
        let all = Vec::from_iter(existence.map(str::to_owned).into_iter().chain(all));
        (!all.is_empty()).then(|| format!("{name}: {}", all.join(", ")))
    };
    let names = BTreeSet::from_iter(before.keys().chain(after.keys()));
    names.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_have_both_values_and_no_secrets() {
        let old = json!({ "vcpus": 1, "notes": "a", "boot": { "cmdline": "key=1" }, "volume a": {}, "networks": [{ "mtu": 1400 }] });
        let new = json!({ "vcpus": 2, "notes": "b, \"c\"", "boot": { "cmdline": "key=2" }, "volume b": {}, "networks": [{ "mtu": 1500 }], "cloud_init": { "user_data": "key=3" } });
        let mut all = Vec::new();
        compare("", &old, &new, &mut all);
        let right = [
            "boot.cmdline changed",
            "cloud_init changed",
            "networks.1.mtu 1400 → 1500",
            r#"notes a → "b, \"c\"""#,
            "vcpus 1 → 2",
            "volume a removed",
            "volume b added",
        ];
        assert_eq!(all, right);
    }
}
