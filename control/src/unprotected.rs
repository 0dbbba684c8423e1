//! Lists what is not protected against strangers, and how to protect it (`docs/security.md`).

use std::collections::BTreeMap;

use unibody_client::status::{DiskStatus, NodeStatus};
use unibody_client::text::size;
use unibody_state::{FORMAT_WITH_SAFE_DEFAULTS, Nic, NodeId, State};

/// Most names in one line.
const NAMES_MAX: usize = 5;

/// Some of the names. `None` if there are none.
pub(crate) fn some_of<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> Option<String> {
    let names = Vec::from_iter(names);
    let shown = Vec::from_iter(names.iter().take(NAMES_MAX).map(T::as_ref)).join(", ");
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(shown),
        count => Some(format!("{shown} and {} more", count - NAMES_MAX)),
    }
}

pub(crate) fn disks<'a>(disks: impl IntoIterator<Item = &'a DiskStatus>) -> Vec<String> {
    let kept = Vec::from_iter(
        disks
            .into_iter()
            .filter(|disk| disk.state == "online" && !matches!(&*disk.kind, "memory" | "null")),
    );
    let plain = kept.iter().filter(|disk| !disk.encrypted).count();
    let plain = (plain > 0).then(|| {
        format!(
            "no encryption on {plain} of {} disks: replace each by one that is formatted with --encrypt",
            kept.len()
        )
    });
    let left = |disk: &DiskStatus| match &*disk.kind {
        // Formatting erases all of a file.
        "file" => 0,
        _ => disk.counters.get("unerased_bytes").unwrap_or(0),
    };
    let unerased = some_of(kept.iter().filter(|disk| left(disk) > 0).map(|disk| &disk.name)).map(|names| {
        let bytes = size(kept.iter().copied().map(left).sum());
        format!("former contents may remain, unencrypted, in {bytes} of free space ({names}): wait until it is erased in the background")
    });
    plain.into_iter().chain(unerased).collect()
}

/// Asks for the recovery key, until the present one was exported.
pub(crate) fn recovery_key(state: &State) -> Option<String> {
    let why = match state.recovery.key {
        _ if state.recovery.is_outdated => return None,
        None => "without a recovery key, the data disks can not be used if the nodes' directories are lost",
        Some(key) if key < state.keys.rotation() => "the recovery key is older than the cluster's secret",
        Some(_) => return None,
    };
    Some(format!(
        "{why}: run `unibody cluster recovery-key > FILE`, and keep the file elsewhere"
    ))
}

/// All of a cluster but its disks.
pub(crate) fn cluster(state: &State, reported: &BTreeMap<NodeId, NodeStatus>) -> Vec<String> {
    let keys = &state.keys;
    let used = Vec::from_iter(
        state
            .networks
            .iter()
            .filter(|(name, _)| state.vms.values().any(|vm| vm.uses(name))),
    );
    let networks = |is_nat, is_strict| {
        some_of(
            used.iter()
                .filter(|(_, one)| (one.subnet().is_some(), one.strict) == (is_nat, is_strict))
                .map(|(name, _)| name),
        )
    };
    let has_plain_tunnels = !keys.encrypts_tunnels
        && state.servers().count() > 1
        && used
            .iter()
            .any(|(_, network)| network.subnet().is_some() && !network.needs_encryption);
    let lacking = state
        .servers()
        .filter(|(node, _)| !reported.get(node).is_some_and(|status| status.has_wireguard));
    let is_unlisted = |nic: &Nic| {
        let network = nic.network().and_then(|name| state.networks.get(name));
        !nic.filter.knows_addresses() && network.is_some_and(|one| one.strict && one.subnet().is_none())
    };
    let unlisted = state.vms.iter().filter(|(_, vm)| vm.nics.iter().any(is_unlisted));
    let tokens = state
        .access
        .tokens
        .iter()
        .filter(|_| state.format >= FORMAT_WITH_SAFE_DEFAULTS);
    let without_maker = tokens
        .filter(|(_, token)| token.maker.is_none())
        .map(|(name, _)| name);
    let reaching_storage = used
        .iter()
        .filter(|(_, network)| network.reaches_storage)
        .map(|(name, _)| name);
    let all = [
        keys.was_plain.then(|| "older versions have sent secrets unencrypted: run `unibody cluster rotate`".into()),
        (state.format < FORMAT_WITH_SAFE_DEFAULTS && keys.rotation() == 0).then(|| "the API token also works without TLS: upgrade all nodes".into()),
        some_of(without_maker).map(|names| format!("some named tokens do not end with their maker, who is not known ({names}): delete them, and create them again")),
        some_of(reaching_storage).map(|names| format!("guests reach the storage network with their node's address ({names}): run `unibody network set NAME --storage off`")),
        some_of(reported.values().flat_map(|status| &status.unconfined_vms)).map(|names| format!("some VMs are not fully confined ({names}): `unibody vm status NAME` says why")),
        some_of(&keys.removed).map(|names| format!("the cluster's secret is known to removed nodes ({names}): run `unibody cluster rotate`")),
        has_plain_tunnels.then(|| {
            let names = some_of(lacking.map(|(_, node)| &node.name)).unwrap_or("all servers".into());
            format!("the tunnels of guests are not encrypted yet: that needs wireguard-tools and the kernel's module on {names}")
        }),
        networks(true, false).map(|names| format!("guests can impersonate each other in {names}: run `unibody network set NAME --strict on`")),
        networks(false, false).map(|names| format!("bridged networks are neither encrypted nor bound to addresses ({names}): run `unibody network set NAME --strict on`, or use a VLAN for each group of guests")),
        some_of(unlisted.map(|(name, _)| name)).map(|names| format!("some guests can use any IP address in a strict bridged network ({names}): list their `addresses` with `unibody vm edit NAME`")),
    ];
    all.into_iter().flatten().chain(recovery_key(state)).collect()
}
