//! Talks to the QEMU guest agent. The guest is not trusted: each answer is bounded in size and time.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use serde_json::{Value, json};

use super::arguments::AGENT_ID;
use super::monitor::{ANSWER_BYTES_MAX, Answer, Monitor};
use crate::runtime::VmDir;
use crate::{Feature, RuntimeRoot, backend};

/// Time for an answer, and for that to a freeze or a thaw.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const FREEZE_TIMEOUT: Duration = Duration::from_secs(25);
/// The agent of Windows waits so long for the writers of VSS.
const VSS_TIMEOUT: Duration = Duration::from_secs(60);
/// No JSON has this byte. It resets the agent's parser, and precedes the answer to a synchronisation.
const DELIMITER: u8 = 0xff;
/// Most addresses that are kept of one interface, and most characters of an error.
const ADDRESSES_MAX: usize = 8;
const ERROR_CHARS_MAX: usize = 200;

/// The key of Windows' registry whose value `VssOption` says what kind of backup a freeze counts as.
const VSS_KEY: &str = r"HKLM\SYSTEM\CurrentControlSet\Services\QEMU Guest Agent VSS Provider";
/// Pause between two questions whether a program in the guest has ended.
const EXEC_PAUSE: Duration = Duration::from_millis(100);

/// How long a guest may take to freeze.
pub fn freeze_timeout(is_windows: bool) -> Duration {
    if is_windows { VSS_TIMEOUT } else { FREEZE_TIMEOUT }
}

impl Monitor<'_> {
    /// Whether a program in the guest has opened the agent's port.
    pub(super) fn has_agent(&mut self) -> bool {
        self.chardevs()
            .iter()
            .flatten()
            .any(|chardev| chardev.label == AGENT_ID && chardev.frontend_open)
    }
}

/// A connection to an agent that has answered. There is one at a time. An error of the kind `Unsupported` is the agent's refusal.
pub struct GuestAgent(BufReader<Answer>);

impl GuestAgent {
    /// Connects to the agent of a VM. `None` if the guest runs none.
    ///
    /// # Errors
    /// QEMU or the agent does not answer.
    pub fn connect(root: &RuntimeRoot, name: &str) -> io::Result<Option<Self>> {
        let dir = root.vm(name);
        let has_agent = dir
            .require_running()
            .is_ok_and(|state| state.vmm.has(Feature::Agent))
            && Monitor::connect(&dir).map_err(io::Error::other)?.has_agent();
        has_agent.then(|| Self::open(&dir)).transpose()
    }

    pub(super) fn open(dir: &VmDir) -> io::Result<Self> {
        Self::synchronise(backend::connect(&dir.agent_socket(), ANSWER_TIMEOUT)?)
    }

    /// Skips what is left of earlier connections, in both directions.
    fn synchronise(mut stream: UnixStream) -> io::Result<Self> {
        stream.set_read_timeout(Some(Duration::from_millis(200)))?;
        stream.write_all(&[DELIMITER])?;
        let (mut agent, id) = (
            GuestAgent(BufReader::new(Answer(stream.take(0), Instant::now()))),
            RandomState::new().hash_one(0) >> 33,
        );
        agent.send("guest-sync-delimited", json!({ "id": id }), ANSWER_TIMEOUT)?;
        while agent.next()?["return"] != id {}
        Ok(agent)
    }

    fn send(&mut self, command: &str, arguments: Value, timeout: Duration) -> io::Result<()> {
        let Answer(stream, end) = self.0.get_mut();
        stream.set_limit(ANSWER_BYTES_MAX);
        *end = Instant::now() + timeout;
        stream
            .get_mut()
            .write_all(format!("{}\n", json!({ "execute": command, "arguments": arguments })).as_bytes())
    }

    /// The next line. Null if it is not JSON.
    fn next(&mut self) -> io::Result<Value> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            match self.0.read_until(b'\n', &mut line) {
                Ok(0) => return Err(io::Error::other("the agent's answer is too long, or cut off")),
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    return Err(io::Error::other("the agent does not answer"));
                }
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
        Ok(
            serde_json::from_slice(line.rsplit(|byte| *byte == DELIMITER).next().unwrap_or_default())
                .unwrap_or_default(),
        )
    }

    fn ask(&mut self, command: &str, timeout: Duration) -> io::Result<Value> {
        self.ask_with(command, json!({}), timeout)
    }

    fn ask_with(&mut self, command: &str, arguments: Value, timeout: Duration) -> io::Result<Value> {
        self.send(command, arguments, timeout)?;
        let mut answer = self.next()?;
        if let Some(why) = answer["error"]["desc"].as_str() {
            let why: String = why
                .chars()
                .filter(|c| !c.is_control() && *c != '`')
                .take(ERROR_CHARS_MAX)
                .collect();
            return Err(io::Error::new(
                ErrorKind::Unsupported,
                format!("the agent says {why:?}"),
            ));
        }
        answer
            .get_mut("return")
            .map(Value::take)
            .ok_or_else(|| io::Error::other("the agent's answer is garbled"))
    }

    /// The addresses of the interfaces with these MACs, except for link-local ones.
    ///
    /// # Errors
    /// The agent refuses, or does not answer.
    pub fn addresses(&mut self, macs: &[String]) -> io::Result<BTreeMap<String, Vec<String>>> {
        let interfaces = self.ask("guest-network-get-interfaces", ANSWER_TIMEOUT)?;
        let is_useful = |address: &IpAddr| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        };
        let of = |mac: &String| {
            // A bridge or a VLAN in the guest has the MAC of its port.
            let has_mac = |interface: &&Value| {
                interface["hardware-address"]
                    .as_str()
                    .is_some_and(|has| has.eq_ignore_ascii_case(mac))
            };
            let entries = interfaces
                .as_array()
                .into_iter()
                .flatten()
                .filter(has_mac)
                .filter_map(|one| one["ip-addresses"].as_array());
            let mut found = Vec::from_iter(
                entries
                    .flatten()
                    .filter_map(|one| one["ip-address"].as_str()?.parse().ok())
                    .filter(is_useful),
            );
            found.sort_by_key(IpAddr::is_ipv6);
            (
                mac.to_ascii_lowercase(),
                found.iter().take(ADDRESSES_MAX).map(IpAddr::to_string).collect(),
            )
        };
        Ok(macs.iter().map(of).collect())
    }

    /// Whether the guest says that it is Windows.
    ///
    /// # Errors
    /// The agent does not answer.
    pub fn is_windows(&mut self) -> io::Result<bool> {
        match self.ask("guest-get-osinfo", ANSWER_TIMEOUT) {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
            system => Ok(system?["id"] == "mswindows"),
        }
    }

    /// Whether Windows counts a freeze as a copy-only backup, which leaves the guest's own chains of backups alone.
    ///
    /// # Errors
    /// The agent refuses to run a program, or does not answer.
    pub fn freezes_copy_only(&mut self) -> io::Result<bool> {
        let search = ["query", VSS_KEY, "/v", "VssOption"];
        let run = json!({ "path": "reg.exe", "arg": search, "capture-output": true });
        let pid = self.ask_with("guest-exec", run, ANSWER_TIMEOUT)?["pid"].take();
        let end = Instant::now() + ANSWER_TIMEOUT;
        while Instant::now() < end {
            let status = self.ask_with("guest-exec-status", json!({ "pid": pid }), ANSWER_TIMEOUT)?;
            if status["exited"] == true {
                let output = BASE64.decode(status["out-data"].as_str().unwrap_or_default().as_bytes());
                let is_five = |line: &str| line.split_whitespace().eq(["VssOption", "REG_DWORD", "0x5"]);
                return Ok(String::from_utf8_lossy(&output.unwrap_or_default())
                    .lines()
                    .any(is_five));
            }
            std::thread::sleep(EXEC_PAUSE);
        }
        Err(io::Error::other("Windows is slow to read its registry"))
    }

    /// Has the guest write its caches out, and hold back further writes.
    ///
    /// # Errors
    /// The agent refuses, or does not answer. Unless it has refused, the guest may freeze later.
    pub fn freeze(&mut self, timeout: Duration) -> io::Result<()> {
        self.ask("guest-fsfreeze-freeze", timeout).map(drop)
    }

    /// Lets the guest write again.
    ///
    /// # Errors
    /// The agent refuses, or does not answer. Windows refuses if it has thawed by itself, after ten seconds.
    pub fn thaw(&mut self) -> io::Result<()> {
        self.ask("guest-fsfreeze-thaw", FREEZE_TIMEOUT).map(drop)
    }

    /// Whether the guest is frozen. An agent that refuses the question cannot freeze.
    ///
    /// # Errors
    /// The agent does not answer.
    pub fn is_frozen(&mut self) -> io::Result<bool> {
        match self.ask("guest-fsfreeze-status", ANSWER_TIMEOUT) {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
            status => Ok(status? != "thawed"),
        }
    }

    /// The agent answers this only if it refuses. The wait lets QEMU pass the request on before the connection ends.
    pub(super) fn shut_down(mut self) -> io::Result<()> {
        self.ask("guest-shutdown", Duration::from_secs(1)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An agent that has stale output, and then answers the first request by `answer`.
    fn stand_in(answer: fn(&UnixStream)) -> GuestAgent {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        std::thread::spawn(move || {
            let mut lines = BufReader::new(theirs.try_clone().unwrap()).split(b'\n');
            let first: Value = serde_json::from_slice(&lines.next().unwrap().unwrap()[1..]).unwrap();
            theirs.write_all(b"{\"return\": -1}\n{\"ret\xff").unwrap();
            writeln!(theirs, "{}", json!({ "return": first["arguments"]["id"] })).unwrap();
            lines.next();
            answer(&theirs);
            lines.count()
        });
        GuestAgent::synchronise(ours).unwrap()
    }

    #[test]
    fn silent_dripping_and_endless_agents_are_given_up() {
        let error = |answer| stand_in(answer).is_frozen().unwrap_err().to_string();
        assert!(error(|_| ()).contains("does not answer"));
        assert!(
            error(|mut to| while to.write_all(b" ").is_ok() {
                std::thread::sleep(Duration::from_millis(50))
            })
            .contains("does not answer")
        );
        assert!(error(|mut to| while to.write_all(&[b'['; 4096]).is_ok() {}).contains("too long"));
    }

    #[test]
    fn windows_has_a_minute_to_freeze() {
        for (is_windows, seconds) in [(false, 25), (true, 60)] {
            let mut agent = stand_in(|mut to| writeln!(to, "{}", json!({ "return": 1 })).unwrap());
            let before = Instant::now();
            agent.freeze(freeze_timeout(is_windows)).unwrap();
            let Answer(_, deadline) = agent.0.get_ref();
            assert!((before..=Instant::now()).contains(&(*deadline - Duration::from_secs(seconds))));
        }
    }

    #[test]
    fn only_vss_option_5_makes_a_freeze_copy_only() {
        fn answer(mut to: &UnixStream, output: &str) {
            let ended = json!({ "exited": true, "out-data": BASE64.encode(output.as_bytes()) });
            for answer in [json!({ "pid": 4 }), json!({ "exited": false }), ended] {
                writeln!(to, "{}", json!({ "return": answer })).unwrap();
            }
        }
        let is_copy_only = |answer| stand_in(answer).freezes_copy_only().unwrap();
        assert!(is_copy_only(|to| answer(
            to,
            "\r\nHKEY\r\n    VssOption    REG_DWORD    0x5\r\n"
        )));
        assert!(!is_copy_only(|to| answer(
            to,
            "    VssOption    REG_DWORD    0x1\r\n"
        )));
        assert!(!is_copy_only(|to| answer(to, "")));
    }

    #[test]
    fn only_real_addresses_of_known_interfaces_are_kept() {
        let mut agent = stand_in(|mut to| {
            let all = ["fe80::1", "2001:db8::1", "<img>", "169.254.1.1", "192.0.2.7"]
                .map(|text| json!({ "ip-address": text }));
            let interfaces = ["52:54:00:00:00:AA", "02:00:00:00:00:01"]
                .map(|mac| json!({ "hardware-address": mac, "ip-addresses": all }));
            writeln!(to, "{}", json!({ "return": interfaces })).unwrap();
        });
        let found = agent.addresses(&["52:54:00:00:00:aa".into()]).unwrap();
        assert_eq!(
            json!(found),
            json!({ "52:54:00:00:00:aa": ["192.0.2.7", "2001:db8::1"] })
        );
    }
}
