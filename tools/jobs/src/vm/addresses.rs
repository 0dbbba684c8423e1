//! Gives the interfaces of a VM the static addresses that a user has typed, and checks them against the cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use unibody_client::api::{ClusterStatus, NetworkSummary};
use unibody_client::tasks::Addressing;
use unibody_client::text::read_file;
use unibody_vmm_adapter::USER_DATA_MAX;
use unibody_vmm_adapter::spec::{NetworkSpec, StaticIp, VmSpec};

fn link(nic: &NetworkSpec) -> &str {
    nic.network.as_ref().unwrap_or(&nic.tap)
}

fn is_nat(nic: &NetworkSpec, networks: &[NetworkSummary]) -> bool {
    (networks.iter()).any(|one| nic.network.as_ref() == Some(&one.name) && one.subnet.is_some())
}

/// Splits `[INTERFACE=]VALUE`. An interface is named by its network, by its tap, or as in the guest.
fn split<'a>(flag: &str, text: &'a str, nics: &[NetworkSpec]) -> Result<(Option<usize>, &'a str)> {
    let Some((name, value)) = text.split_once('=') else {
        return Ok((None, text.trim()));
    };
    let by_link = nics.iter().position(|nic| link(nic) == name.trim());
    let found = by_link.or((0..nics.len()).find(|index| name.trim() == format!("eth{index}")));
    let all = || Vec::from_iter(nics.iter().map(link)).join(", ");
    let found = found.with_context(|| {
        format!(
            "{flag} {text}: the VM has no such interface; name one of {}",
            all()
        )
    })?;
    Ok((Some(found), value.trim()))
}

/// Changes the interfaces that `wanted` concerns. Each address is advanced by `offset`, so that several clones get consecutive ones.
pub fn assign(
    spec: &mut VmSpec,
    wanted: &Addressing,
    offset: usize,
    networks: &[NetworkSummary],
) -> Result<()> {
    let nics = &mut spec.networks;
    if *wanted == Addressing::default() {
        return Ok(());
    }
    ensure!(
        !nics.is_empty(),
        "the VM has no network interface for these addresses: add --network NAME"
    );
    let mut replaced = BTreeSet::new();
    for text in &wanted.ip {
        let (named, value) = split("--ip", text, nics)?;
        let at = named
            .or(nics.iter().position(|nic| !is_nat(nic, networks)))
            .unwrap_or(0);
        if value == "dhcp" {
            nics[at]
                .ip
                .retain(|ip| replaced.contains(&(at, ip.address.is_ipv4())));
            nics[at].dns.clear();
            continue;
        }
        let first: StaticIp = value.parse().map_err(|why| anyhow!("--ip: {why}"))?;
        if replaced.insert((at, first.address.is_ipv4())) {
            nics[at]
                .ip
                .retain(|old| old.address.is_ipv4() != first.address.is_ipv4());
        }
        let ip = first.plus(offset);
        nics[at].ip.push(ip.with_context(|| {
            format!("--ip {first}: its subnet ends after {offset} clones; begin with a lower address")
        })?);
    }
    for NetworkSpec { ip, gateway, .. } in nics.iter_mut() {
        gateway.retain(|via| ip.iter().any(|own| own.address.is_ipv4() == via.is_ipv4()));
    }
    let first_static = nics.iter().position(|nic| !nic.ip.is_empty()).unwrap_or(0);
    let mut replaced = BTreeSet::new();
    for text in &wanted.gateway {
        let (named, value) = split("--gateway", text, nics)?;
        if value == "none" {
            nics[named.unwrap_or(first_static)].gateway.clear();
            continue;
        }
        let via: IpAddr = (value.parse().ok())
            .with_context(|| format!("--gateway {value} is not an IP address: write it as in 192.0.2.1"))?;
        let at = named
            .or(nics.iter().position(|nic| nic.reaches(via)))
            .unwrap_or(first_static);
        if replaced.insert((at, via.is_ipv4())) {
            nics[at].gateway.retain(|old| old.is_ipv4() != via.is_ipv4());
        }
        nics[at].gateway.push(via);
    }
    let mut replaced = BTreeSet::new();
    for text in &wanted.dns {
        let (named, value) = split("--dns", text, nics)?;
        let at = named.unwrap_or(first_static);
        if replaced.insert(at) {
            nics[at].dns.clear();
        }
        nics[at].dns.extend((value != "none").then(|| value.to_owned()));
    }
    Ok(())
}

/// Refuses static addresses that the cluster would refuse, before any volume is made.
pub fn check(status: &ClusterStatus, spec: &VmSpec) -> Result<()> {
    for (nic, ip) in spec
        .networks
        .iter()
        .flat_map(|nic| nic.ip.iter().map(move |ip| (nic, ip)))
    {
        let (network, text) = (link(nic), ip.address.to_string());
        if is_nat(nic, &status.networks) {
            bail!(
                "{network} is a NAT network, in which the cluster gives each guest a fixed address: leave --ip out, or name a bridged \
                 network with --network"
            );
        }
        for vm in status.vms.iter().filter(|vm| vm.name != spec.name) {
            if vm
                .nics
                .iter()
                .any(|other| other.network == nic.network && other.ip.contains(&text))
            {
                let other = &vm.name;
                let hint = match vm.pending.iter().any(|key| key == "networks") {
                    true => format!(". If it is giving that up, first run `unibody vm reboot {other}`"),
                    false => String::new(),
                };
                bail!("VM {other} already has the address {text} in network {network}{hint}");
            }
        }
    }
    Ok(())
}

/// Makes a VM from another cluster use DHCP in the networks that are NAT networks here. Returns what the user has to know.
pub(crate) fn adapt(spec: &mut VmSpec, networks: &[NetworkSummary]) -> Option<String> {
    let (mut dropped, mut has_nat) = (Vec::new(), false);
    for nic in spec.networks.iter_mut().filter(|nic| is_nat(nic, networks)) {
        has_nat = true;
        dropped.append(&mut nic.addresses);
        if !nic.ip.is_empty() {
            dropped.extend(nic.ip.iter().map(ToString::to_string));
            nic.use_dhcp();
            // The guest has to replace the configuration that it has.
            spec.cloud_init
                .iter_mut()
                .for_each(|one| one.update_network = true);
        }
    }
    let name = &spec.name;
    if has_nat && spec.cloud_init.iter().any(|one| one.network_config.is_some()) {
        return Some(format!(
            "{name} is in a NAT network here: unless its own network configuration uses DHCP, run `unibody vm set {name} --network-config none`"
        ));
    }
    (!dropped.is_empty()).then(|| {
        format!(
            "{name} is in a NAT network here, where it uses DHCP in place of {}",
            dropped.join(", ")
        )
    })
}

/// Gives a VM that comes back from another site without addresses those that it had `here`. Returns what the user has to know.
pub(crate) fn bring_home(spec: &mut VmSpec, here: &VmSpec) -> Option<String> {
    let takes_ips = spec.cloud_init.iter().any(|one| one.network_config.is_none());
    let mut kept = Vec::new();
    for (nic, had) in spec.networks.iter_mut().zip(&here.networks) {
        if nic.network != had.network || !nic.ip.is_empty() || !nic.addresses.is_empty() {
            continue;
        }
        nic.addresses.clone_from(&had.addresses);
        if takes_ips && !had.ip.is_empty() {
            (nic.ip, nic.gateway, nic.dns) = (had.ip.clone(), had.gateway.clone(), had.dns.clone());
        }
        kept.extend(
            nic.ip
                .iter()
                .map(ToString::to_string)
                .chain(nic.addresses.clone()),
        );
    }
    (!kept.is_empty()).then(|| {
        format!(
            "{} gets back the addresses that it had at this site: {}",
            spec.name,
            kept.join(", ")
        )
    })
}

/// Refuses a text that cloud-init would not take for a network configuration. The guest would then have no network.
fn check_configuration(text: &str) -> Result<()> {
    ensure!(
        text.len() <= USER_DATA_MAX,
        "it has more than {} KiB",
        USER_DATA_MAX >> 10
    );
    let mut words = Vec::new();
    for event in saphyr_parser::Parser::new_from_str(text) {
        match event {
            Ok((saphyr_parser::Event::Scalar(word, ..), _)) => words.push(word),
            Ok(_) => {}
            Err(error) => bail!(
                "it is not valid YAML: line {}: {}",
                error.marker().line(),
                error.info()
            ),
        }
    }
    let is_head = |pair: &[_]| matches!(pair, [key, value] if key == "version" && (value == "1" || value == "2") || key == "config" && value == "disabled");
    ensure!(
        words.windows(2).any(is_head),
        "a network configuration of cloud-init has `version: 2` or `version: 1`, as a file of netplan does"
    );
    Ok(())
}

/// Reads a whole network configuration for cloud-init.
pub fn read_configuration(path: &Path) -> Result<String> {
    let text = read_file(path).context("--network-config")?;
    check_configuration(&text).with_context(|| format!("--network-config {}", path.display()))?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks() -> [NetworkSummary; 1] {
        [NetworkSummary {
            name: "default".into(),
            subnet: Some("10.1.0.0/20".into()),
            ..Default::default()
        }]
    }

    fn vm() -> VmSpec {
        let nics = ["default", "lan", "dmz"].map(|name| format!("[[networks]]\nnetwork = '{name}'\n"));
        VmSpec::parse_unplaced(&format!(
            "name = 'a'\nmemory = '1G'\n[boot]\nkernel = '/k'\n{}",
            nics.concat()
        ))
        .unwrap()
    }

    /// The addresses, gateways and resolvers of each interface after a change.
    fn after(spec: &mut VmSpec, lists: [&str; 3], offset: usize) -> Result<String> {
        let [ip, gateway, dns] = lists.map(|list| list.split_whitespace().map(String::from).collect());
        assign(spec, &Addressing { ip, gateway, dns }, offset, &networks())?;
        let all = spec
            .networks
            .iter()
            .map(|nic| serde_json::json!([nic.ip, nic.gateway, nic.dns]).to_string());
        Ok(Vec::from_iter(all).join(" ").replace('"', ""))
    }

    #[test]
    fn each_value_finds_its_interface_and_the_rest_stays() {
        let spec = &mut vm();
        let first = [
            "192.0.2.5/24 2001:db8::5/64 dmz=198.51.100.5/24",
            "198.51.100.1 fe80::1",
            "9.9.9.9",
        ];
        assert_eq!(
            after(spec, first, 2).unwrap(),
            "[[],[],[]] [[192.0.2.7/24,2001:db8::7/64],[fe80::1],[9.9.9.9]] [[198.51.100.7/24],[198.51.100.1],[]]"
        );
        assert_eq!(
            after(spec, ["192.0.2.9/24 eth2=198.51.100.9/24", "", ""], 0).unwrap(),
            "[[],[],[]] [[2001:db8::7/64,192.0.2.9/24],[fe80::1],[9.9.9.9]] [[198.51.100.9/24],[198.51.100.1],[]]"
        );
        assert_eq!(
            after(spec, ["dhcp", "none", ""], 0).unwrap(),
            "[[],[],[]] [[],[],[]] [[198.51.100.9/24],[],[]]"
        );
        for (ip, offset, says) in [
            ("wan=192.0.2.5/24", 0, "default, lan, dmz"),
            ("192.0.2.254/24", 1, "lower address"),
        ] {
            let error = after(spec, [ip, "", ""], offset).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }

    #[test]
    fn a_vm_that_comes_into_a_nat_network_uses_dhcp_until_it_is_home_again() {
        let mut spec = vm();
        after(
            &mut spec,
            ["default=192.0.2.5/24 lan=192.0.3.5/24", "192.0.2.1", ""],
            0,
        )
        .unwrap();
        spec.cloud_init = Some(Default::default());
        let home = spec.clone();
        assert!(
            adapt(&mut spec, &networks())
                .unwrap()
                .ends_with("in place of 192.0.2.5/24")
        );
        let mut back = spec.clone();
        assert!(bring_home(&mut back, &home).is_some() && back.networks == home.networks);
        assert_eq!(
            spec.networks
                .iter()
                .map(NetworkSpec::is_static)
                .collect::<Vec<_>>(),
            [false, true, false]
        );
    }

    #[test]
    fn only_a_network_configuration_is_taken_for_one() {
        for good in [
            "version: 2\r\nethernets: {}\r\n",
            "network:\n  version: 1\n",
            "{\"version\": 2}",
            "network: {config: disabled}",
        ] {
            check_configuration(good).unwrap();
        }
        for wrong in [
            "",
            "auto eth0\niface eth0 inet dhcp\n",
            "version: 2\nethernets:\n\teth0: {}\n",
            "#cloud-config\npackages: [a]\n",
        ] {
            assert!(check_configuration(wrong).is_err(), "{wrong}");
        }
    }
}
