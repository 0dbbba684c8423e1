//! Binds the guests of strict networks to their addresses. Each node has one table of nftables for its own taps.

use std::collections::BTreeSet;

use unibody_state::{NodeId, State};

use super::records::Records;
use super::rules;
use super::tool::{NFT, nft};

/// The rules that were written last, and how `nft` listed them then.
#[derive(Default)]
pub(super) struct Bindings(Option<(String, Option<String>)>);

impl Bindings {
    /// Call this before a new tap joins its bridge.
    pub(super) fn reconcile(
        &mut self,
        me: NodeId,
        state: &State,
        records: &Records,
        notices: &mut BTreeSet<String>,
    ) -> Result<(), String> {
        let (table, mut chains, mut jumps) =
            (format!("unibody_strict_{:016x}", me.0), String::new(), Vec::new());
        for (vm, tap) in records
            .iter()
            .flat_map(|(vm, record)| record.taps.iter().map(move |tap| (vm, tap)))
        {
            if !tap
                .network
                .as_ref()
                .and_then(|name| state.networks.get(name))
                .is_some_and(|network| network.strict)
            {
                continue;
            }
            let (name, Some((mac, address))) = (&tap.name, tap.guest) else {
                notices.insert(format!("an older version has started VM {vm}, so it is not bound to its addresses: restart or move it"));
                continue;
            };
            let number = mac.to_string().replace(':', "");
            chains += &format!(
                "chain {name} {{
                    ether saddr != {mac} drop
                    arp saddr ether != {mac} drop
                    arp saddr ip != {{ 0.0.0.0, {address} }} drop
                    # A request of DHCP names its client once more.
                    udp dport 67 @th,288,48 != 0x{number} drop
                    ip saddr 0.0.0.0 udp sport 68 udp dport 67 accept
                    ip saddr != {address} drop
                }}\n"
            );
            jumps.push(format!("\"{name}\" : goto {name}"));
        }
        let mut text = rules::delete(&table);
        if !jumps.is_empty() {
            let hook = format!(
                "type filter hook prerouting priority -280; iifname vmap {{ {} }};",
                jumps.join(", ")
            );
            text += &format!("table bridge {table} {{\n{chains}chain prerouting {{ {hook} }}\n}}\n");
        }
        let list = || {
            (!jumps.is_empty())
                .then(|| NFT.run(&["list", "table", "bridge", &table]))
                .transpose()
        };
        if !self
            .0
            .as_ref()
            .is_some_and(|(written, listed)| *written == text && list().as_ref() == Ok(listed))
        {
            nft(&text)?;
            self.0 = Some((text, list()?));
        }
        Ok(())
    }
}
