//! Collects what a bug report needs in one file.
//!
//! It has names and addresses, but no secrets: it leaves out `node.json`'s secret, keys, users, receivers of alerts and the definitions
//! of VMs. Messages may quote a URL or a token, so all text is redacted, too.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use unibody_client::{Target, socket};

use super::{Finding, Subject, look};

/// The programs whose output describes the machine.
const PROGRAMS: [&str; 7] = [
    "uname --kernel-release --machine",
    "cat /etc/os-release /proc/meminfo /proc/pressure/cpu /proc/pressure/io /proc/pressure/memory",
    "lscpu",
    "lsblk --output NAME,SIZE,MODEL,ROTA,LOG-SEC,FSTYPE,MOUNTPOINT",
    "ip -details address",
    "journalctl --no-pager --output short-iso --lines 2000 --unit unibody",
    "journalctl --no-pager --output short-iso --lines 200 --dmesg --priority warning",
];
/// A run of letters and digits of this length may be a key. The id of a disk is shorter.
const SECRET_MIN: usize = 33;
const REDACTED: &str = "[redacted]";

fn or_error<T: serde::Serialize>(outcome: Result<T>) -> Value {
    outcome.map_or_else(
        |error| json!({ "error": format!("{error:#}") }),
        |value| json!(value),
    )
}

/// Writes the report to a new file that only its owner can read.
pub(crate) fn write(
    path: &Path,
    subject: &Subject,
    findings: &[Finding],
    node: Result<Target>,
) -> Result<()> {
    let mut report = json!({ "version": crate::daemon::spdk::version(), "findings": findings });
    if let Some(config) = subject.config {
        report["node"] = json!({
            "name": config.name, "listen": config.listen, "address": config.address, "domain": config.domain,
            "memory": config.memory, "cores": config.cores, "cache_bytes": config.cache_bytes, "disks": config.disks,
            "out_after_s": config.out_after_s, "witness": config.witness,
        });
    }
    match node {
        Ok(Target::Cluster(client)) => {
            report["status"] = or_error(client.status());
            report["events"] = or_error(client.events());
        }
        Ok(Target::Alone(control)) => {
            report["status"] = or_error(socket::status(&control).map_err(Into::into))
        }
        Err(error) => report["status"] = or_error::<()>(Err(error)),
    }
    for line in PROGRAMS {
        let words = Vec::from_iter(line.split(' '));
        report["machine"][line] = look(words[0], &words[1..]).lines().collect();
    }
    redact_all(&mut report);
    let file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    file.and_then(|mut file| writeln!(file, "{report:#}"))
        .with_context(|| format!("{} can not be written: name a new file", path.display()))
}

fn redact_all(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.split_inclusive(char::is_whitespace).map(redact).collect(),
        Value::Array(all) => all.iter_mut().for_each(redact_all),
        Value::Object(all) => all.values_mut().for_each(redact_all),
        _ => {}
    }
}

/// Keeps only the scheme and the host of a URL, and nothing of a word with a token.
fn redact(spaced: &str) -> String {
    let word = spaced.trim_end();
    let space = &spaced[word.len()..];
    let has_key = |text: &str| {
        text.split(|c: char| !c.is_ascii_alphanumeric())
            .any(|run| run.len() >= SECRET_MIN)
    };
    match word.split_once("://") {
        Some((before, rest)) if !has_key(before) => {
            // A password may have any character, so the host is what follows the last `@`.
            let after_login = rest
                .rsplit('@')
                .next()
                .filter(|_| rest.find('?').is_none_or(|query| !rest[query..].contains('@')));
            let host = after_login
                .and_then(|rest| rest.split(['/', '?', '#']).next())
                .filter(|host| !has_key(host));
            format!("{before}://{}/{REDACTED}{space}", host.unwrap_or_default())
        }
        _ if has_key(word) => format!("{REDACTED}{space}"),
        _ => spaced.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_and_keys_are_redacted() {
        let (key, disk) = ("a1".repeat(32), "b2".repeat(16));
        let mut value = json!({ "a": [format!("rest:https://me:p/w@host:1/x?sig=1 fails,\n\"join\":\"ub2-{key}\" {disk} http://h/a?m=x@y")] });
        redact_all(&mut value);
        assert_eq!(
            value["a"][0],
            format!("rest:https://host:1/[redacted] fails,\n[redacted] {disk} http:///[redacted]")
        );
    }
}
