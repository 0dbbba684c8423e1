//! Other firewalls of the machine: Docker, firewalld and ufw. In nftables an accept in our tables does not override a
//! drop in theirs, so each of them has to let the guests pass.

use super::plan::Key;
use super::tool::{FIREWALL_CMD, IPTABLES, NFT};

/// The rules of the other firewalls.
#[derive(Default)]
pub(super) struct Firewalls {
    /// The output of `iptables -S`, which has the rules of Docker and ufw.
    pub(super) iptables: String,
    /// The table of firewalld. Empty if it does not run.
    pub(super) firewalld: String,
}

impl Firewalls {
    pub(super) fn read() -> Self {
        let firewalld = FIREWALL_CMD
            .find()
            .and_then(|_| NFT.run(&["--terse", "list table inet firewalld"]));
        Firewalls {
            iptables: IPTABLES.run(&["-w", "-S"]).unwrap_or_default(),
            firewalld: firewalld.unwrap_or_default(),
        }
    }

    fn has(&self, rule: &str) -> bool {
        self.iptables.lines().any(|line| line == rule)
    }

    /// Checks that ufw lets a NAT network pass. Its rules are stored for good, so the node leaves them to the operator.
    pub(super) fn check_ufw(&self, port: u16) -> Result<(), String> {
        let blocks = |chain: &str| {
            self.has(&format!("-A ufw-before-{chain} -j ufw-user-{chain}"))
                && !self.has(&format!("-P {} ACCEPT", chain.to_uppercase()))
                && !self.has(&format!("-A ufw-user-{chain} -i ubr+ -j ACCEPT"))
        };
        match blocks("input") || blocks("forward") {
            true => Err(format!(
                "ufw blocks the guests: run `ufw allow in on ubr+`, `ufw route allow in on ubr+` and `ufw allow {port}/udp`"
            )),
            false => Ok(()),
        }
    }

    /// Lets a bridge of ours pass Docker and firewalld. `tunnel` is the interface and the UDP port of its tunnel.
    pub(super) fn open(&self, key: Key, tunnel: Option<(Option<&str>, u16)>) -> Result<(), String> {
        let bridge = key.bridge();
        if self.has("-N DOCKER-USER") {
            self.set_docker(&bridge, true)?;
        }
        if self.firewalld.is_empty() {
            return Ok(());
        }
        self.trust(&bridge)?;
        if let Some((interface, port)) = tunnel
            && !self.firewalld.contains(&format!("udp dport {port} "))
        {
            // An interface without a zone is in the default one.
            let zone = interface.and_then(|name| {
                FIREWALL_CMD
                    .run(&[&format!("--get-zone-of-interface={name}")])
                    .ok()
            });
            let zone = zone.map_or_else(|| FIREWALL_CMD.run(&["--get-default-zone"]), Ok)?;
            FIREWALL_CMD.run(&[
                &format!("--zone={}", zone.trim()),
                &format!("--add-port={port}/udp"),
            ])?;
        }
        Ok(())
    }

    /// Lets firewalld accept all from a device.
    pub(super) fn trust(&self, device: &str) -> Result<(), String> {
        if !self.firewalld.is_empty() && !self.firewalld.contains(device) {
            FIREWALL_CMD.run(&["--zone=trusted", &format!("--change-interface={device}")])?;
        }
        Ok(())
    }

    /// Removes the rules for a bridge. The port stays open until firewalld is reloaded, since networks share it.
    pub(super) fn close(&self, key: Key) -> Result<(), String> {
        let bridge = key.bridge();
        if self.firewalld.contains(&bridge) {
            FIREWALL_CMD.run(&[&format!("--remove-interface={bridge}")])?;
        }
        self.set_docker(&bridge, false)
    }

    fn set_docker(&self, bridge: &str, accept: bool) -> Result<(), String> {
        for direction in ["-i", "-o"] {
            if self.has(&format!("-A DOCKER-USER {direction} {bridge} -j ACCEPT")) != accept {
                let action = if accept { "-I" } else { "-D" };
                IPTABLES.run(&["-w", action, "DOCKER-USER", direction, bridge, "-j", "ACCEPT"])?;
            }
        }
        Ok(())
    }
}
