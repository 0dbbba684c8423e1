//! DHCP and DNS for a NAT network, by one `dnsmasq` on its bridge.
//!
//! The server outlives the node's process, like the VMs. Its files are not in the node's directory: it reads them
//! without root's rights, and all nodes in one network namespace share it.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::plan::{DNS_PORT, Guest, Key, Nat};
use super::tool::DNSMASQ;

/// The directory with the files of all servers.
const RUN_DIR: &str = "/run/unibody-net";
/// The DNS domain of guests.
const DOMAIN: &str = "vm.internal";
/// How long a server may take to end.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration file.
fn configuration(dir: &Path, key: Key, nat: &Nat) -> String {
    let (dir, bridge, Nat { subnet, mtu, .. }) = (dir.display(), key.bridge(), nat);
    let (base, gateway, mask) = (subnet.address(), subnet.gateway(), subnet.netmask());
    format!(
        "interface={bridge}
except-interface=lo
bind-interfaces
port={DNS_PORT}
pid-file={dir}/pid
no-hosts
addn-hosts={dir}/names
domain={DOMAIN}
local=/{DOMAIN}/
domain-needed
dhcp-range={base},static,{mask},12h
dhcp-hostsfile={dir}/addresses
dhcp-authoritative
dhcp-ignore-clid
dhcp-ignore-names
dhcp-lease-max=65536
leasefile-ro
quiet-dhcp
dhcp-option=option:dns-server,{gateway}
dhcp-option-force=option:mtu,{mtu}
"
    )
}

/// The address for each MAC. It has no names, since `dnsmasq` would read a VM's name such as `ignore` as a keyword.
pub(super) fn addresses(guests: &[Guest]) -> String {
    let line = |guest: &Guest| format!("{},{}\n", guest.mac, guest.address);
    guests.iter().map(line).collect()
}

/// The names for each address. A name with a dot exists only below the domain, so that it hides no public name.
pub(super) fn names(guests: &[Guest]) -> String {
    let line = |Guest { name, address, .. }: &Guest| match name.contains('.')
        || name.eq_ignore_ascii_case("localhost")
    {
        true => format!("{address} {name}.{DOMAIN}\n"),
        false => format!("{address} {name}.{DOMAIN} {name}\n"),
    };
    guests.iter().map(line).collect()
}

/// The server of one network, whether it runs or not.
pub(super) struct Server {
    dir: PathBuf,
    key: Key,
}

impl Server {
    pub(super) fn new(key: Key) -> Self {
        let namespace = fs::metadata("/proc/self/ns/net").map_or(0, |file| file.ino());
        let dir = Path::new(RUN_DIR).join(format!("{namespace}-{}", key.bridge()));
        Server { dir, key }
    }

    /// Makes sure that the server runs and knows these guests. With `reload` it also reads files that have not changed.
    pub(super) fn reconcile(&self, nat: &Nat, guests: &[Guest], reload: bool) -> Result<(), String> {
        let files = [
            ("conf", configuration(&self.dir, self.key, nat)),
            ("addresses", addresses(guests)),
            ("names", names(guests)),
        ];
        let mut is_changed = reload;
        for (name, text) in files {
            let path = self.dir.join(name);
            let before = fs::read_to_string(&path).ok();
            if before.as_ref() == Some(&text) {
                continue;
            }
            // SIGHUP is enough for new guests. It does not drop the lease of a guest that is gone.
            let lines: BTreeSet<_> = text.lines().collect();
            if name == "conf" || before.is_some_and(|old| old.lines().any(|line| !lines.contains(line))) {
                self.stop();
            }
            let written = self.write(&path, &text);
            written.map_err(|error| format!("{} can not be written: {error}", path.display()))?;
            is_changed = true;
        }
        match self.pid() {
            Some(pid) if !is_changed || kill_process(pid, Signal::HUP).is_ok() => Ok(()),
            // The call returns when the server listens.
            _ => DNSMASQ.run(&[&self.argument()]).map(drop),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.pid().is_some()
    }

    /// Ends the server, if it runs.
    pub(super) fn stop(&self) {
        // SIGTERM comes first, so that dnsmasq also ends its children, which have inherited its sockets.
        for signal in [Signal::TERM, Signal::KILL] {
            if self.pid().is_some_and(|pid| kill_process(pid, signal).is_ok()) {
                let end = Instant::now() + END_TIMEOUT;
                while self.is_running() && Instant::now() < end {
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
        }
    }

    /// Ends the server and deletes its files.
    pub(super) fn remove(&self) {
        self.stop();
        // A bridged network has no files.
        fs::remove_dir_all(&self.dir).ok();
    }

    fn argument(&self) -> String {
        format!("--conf-file={}/conf", self.dir.display())
    }

    /// The server's process. Its command line tells it from another process that has got the same id.
    fn pid(&self) -> Option<Pid> {
        let pid: u32 = fs::read_to_string(self.dir.join("pid"))
            .ok()?
            .trim()
            .parse()
            .ok()?;
        let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Pid::from_raw(pid.try_into().ok()?).filter(|_| words.split('\0').nth(1) == Some(&self.argument()))
    }

    fn write(&self, path: &Path, text: &str) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        for dir in [Path::new(RUN_DIR), &self.dir] {
            fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        }
        let next = path.with_extension(std::process::id().to_string());
        fs::write(&next, text)?;
        fs::set_permissions(&next, Permissions::from_mode(0o644))?;
        fs::rename(next, path)
    }
}
