//! The health that a device reports about itself (SMART, NVMe), as `smartctl` reads it. It is only shown: no data moves
//! because of it.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use unibody_client::status::{DiskHealth, NVME_TEMPERATURE};

use crate::spawn::spawn;

/// Shortest time between two readings of a device. Some devices delay I/O while they answer.
const INTERVAL: Duration = Duration::from_secs(15 * 60);
/// Time after which `smartctl` is killed.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Longest output of `smartctl`, bytes.
const OUTPUT_MAX: usize = 1 << 20;
/// The ATA attributes that count reallocated and pending sectors, with words of which their names have one. Some SSDs give
/// the numbers other meanings, and `smartctl` then gives them other names.
const ATA_BAD_SECTORS: [(u64, &[&str]); 2] = [(5, &["Realloc", "Retired", "Bad"]), (197, &["Pending"])];

/// Keeps the last health of one disk.
#[derive(Clone, Default)]
pub(crate) struct Monitor(Arc<Mutex<Last>>);

#[derive(Default)]
struct Last {
    device: PathBuf,
    health: Option<DiskHealth>,
    error: Option<String>,
    started: Option<Instant>,
    /// A process that hangs in the kernel cannot be killed. No second one is started then.
    is_reading: bool,
}

impl Monitor {
    fn lock(&self) -> MutexGuard<'_, Last> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last health of `device`. If a reading is due, a thread takes it: the call does not wait.
    pub(crate) fn health(&self, device: &Path) -> Option<DiskHealth> {
        let mut last = self.lock();
        if last.device != device {
            (last.device, last.health, last.error, last.started) = (device.to_owned(), None, None, None);
        }
        if !last.is_reading && last.started.is_none_or(|started| started.elapsed() >= INTERVAL) {
            let (monitor, device) = (self.clone(), device.to_owned());
            last.is_reading = spawn("health", move || monitor.read(&device)).is_ok();
            last.started = Some(Instant::now());
        }
        last.health.clone()
    }

    /// Why `smartctl` has never told the health, if it has said so.
    pub(crate) fn error(&self) -> Option<String> {
        let last = self.lock();
        last.error.clone().filter(|_| last.health.is_none())
    }

    fn read(&self, device: &Path) {
        let program = std::env::var_os("UNIBODY_SMARTCTL");
        let mut smartctl = Command::new(program.as_deref().unwrap_or(OsStr::new("smartctl")));
        smartctl
            .args(["--json", "--health", "--attributes", "--nocheck=standby", "--"])
            .arg(device);
        let output = output(smartctl, TIMEOUT)
            .inspect_err(|error| tracing::debug!("smartctl {}: {error}", device.display()));
        let output = output.unwrap_or_default();
        let mut last = self.lock();
        last.is_reading = false;
        if last.device != device {
            return;
        }
        let Some(health) = parse(&output) else {
            last.error = parse_error(&output);
            return;
        };
        let warning = health.warning();
        let before = last.health.replace(health).and_then(|health| health.warning());
        drop(last);
        if let Some(warning) = warning.filter(|warning| Some(warning) != before.as_ref()) {
            tracing::warn!("disk {}: {warning}", device.display());
        }
    }
}

/// The output of a command. Its exit status is ignored, since that of `smartctl` is not 0 for a failing device.
fn output(mut command: Command, timeout: Duration) -> io::Result<Vec<u8>> {
    let (mut reader, writer) = UnixStream::pair()?;
    command
        .stdin(Stdio::null())
        .stdout(OwnedFd::from(writer))
        .stderr(Stdio::null());
    let mut child = command.spawn()?;
    // This closes our copy of the writer.
    drop(command);
    let end = Instant::now() + timeout;
    let (mut output, mut bytes) = (Vec::new(), [0; 4096]);
    let result = loop {
        // A timeout of zero is an error.
        let in_time = reader.set_read_timeout(Some(end.saturating_duration_since(Instant::now())));
        match in_time.and_then(|()| reader.read(&mut bytes)) {
            Ok(0) => break Ok(output),
            Ok(got) if output.len() + got > OUTPUT_MAX => break Err(io::ErrorKind::FileTooLarge.into()),
            Ok(got) => output.extend(&bytes[..got]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => break Err(io::ErrorKind::TimedOut.into()),
        }
    };
    // The child may have exited already.
    child.kill().ok();
    child.wait()?;
    result
}

/// The first error that `smartctl` reports, unless it only says that the device is virtual.
fn parse_error(output: &[u8]) -> Option<String> {
    let all: Value = serde_json::from_slice(output).ok()?;
    let mut messages = all["smartctl"]["messages"].as_array()?.iter();
    let text = messages.find(|message| message["severity"] == "error")?["string"].as_str()?;
    (!text.contains("Unable to detect device type")).then(|| text.to_owned())
}

/// `None` if the device reports no health.
fn parse(output: &[u8]) -> Option<DiskHealth> {
    let all: Value = serde_json::from_slice(output).ok()?;
    let nvme = &all["nvme_smart_health_information_log"];
    let attributes = all["ata_smart_attributes"]["table"]
        .as_array()
        .into_iter()
        .flatten();
    let counts_bad_sectors = |attribute: &&Value| {
        let name = attribute["name"].as_str().unwrap_or_default();
        let mut known = ATA_BAD_SECTORS.iter();
        known.any(|(id, words)| attribute["id"] == *id && words.iter().any(|word| name.contains(word)))
    };
    // `raw.value` may hold several numbers in its 48 bits. The text has the count first.
    let count = |attribute: &Value| {
        let text = attribute["raw"]["string"].as_str()?;
        text.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    };
    let bad_sectors = attributes
        .filter(counts_bad_sectors)
        .filter_map(count)
        .reduce(u64::saturating_add);
    let critical_warning = all["smart_status"]["nvme"]["value"]
        .as_u64()
        .filter(|bits| *bits != 0);
    let scsi = |key: &str| all[key].as_u64();
    Some(DiskHealth {
        passed: all["smart_status"]["passed"].as_bool()? || critical_warning == Some(NVME_TEMPERATURE),
        critical_warning,
        celsius: all["temperature"]["current"].as_u64(),
        wear_percent: nvme["percentage_used"]
            .as_u64()
            .or(scsi("scsi_percentage_used_endurance_indicator")),
        media_errors: nvme["media_errors"]
            .as_u64()
            .or(bad_sectors)
            .or(scsi("scsi_grown_defect_list")),
        checked: SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_health_of_nvme_ata_and_scsi_devices_is_read() {
        let read = |passed: bool, rest: &str| {
            let health =
                parse(format!(r#"{{"smart_status": {{"passed": {passed}}}, {rest}}}"#).as_bytes()).unwrap();
            (health.to_string(), health.warning().is_some())
        };
        let nvme = r#""temperature": {"current": 41},
            "nvme_smart_health_information_log": {"percentage_used": 3, "media_errors": 0}"#;
        assert_eq!(read(true, nvme), ("ok, 41 °C, 3 % worn".into(), false));
        let ata = r#""ata_smart_attributes": {"table": [
            {"id": 5, "name": "Reallocated_Sector_Ct", "raw": {"value": 65544, "string": "8 (0 1)"}},
            {"id": 9, "name": "Power_On_Hours", "raw": {"value": 1000, "string": "1000"}},
            {"id": 197, "name": "Current_Pending_Sector", "raw": {"value": 2, "string": "2"}}]}"#;
        assert_eq!(read(false, ata), ("FAILING, 10 media errors".into(), true));
        let other = ata.replace("Current_Pending_Sector", "Not_In_Use");
        assert_eq!(read(true, &other), ("ok, 8 media errors".into(), false));
        let critical = |bits: u8| {
            let status = format!(r#"{{"smart_status": {{"passed": false, "nvme": {{"value": {bits}}}}}}}"#);
            let health = parse(status.as_bytes()).unwrap();
            (health.passed, health.warning().unwrap())
        };
        assert!(matches!(critical(2), (true, why) if why.contains("cooling")));
        assert!(matches!(critical(10), (false, why) if why.contains("read-only: replace it")));
        let scsi = r#""scsi_grown_defect_list": 4, "scsi_percentage_used_endurance_indicator": 100"#;
        assert_eq!(read(true, scsi), ("ok, 100 % worn, 4 media errors".into(), true));
        for none in ["", "[]", "usage: smartctl", r#"{"smartctl": {"exit_status": 2}}"#] {
            assert_eq!(parse(none.as_bytes()), None, "{none}");
        }
    }

    #[test]
    fn the_reason_for_a_missing_health_is_read() {
        let error = |severity: &str, text: &str| {
            let all =
                serde_json::json!({ "smartctl": { "messages": [{ "string": text, "severity": severity }] } });
            parse_error(all.to_string().as_bytes())
        };
        let raid = "Smartctl open device: /dev/sda failed: DELL or MegaRaid controller, please try adding '-d megaraid,N'";
        assert_eq!(error("error", raid).as_deref(), Some(raid));
        assert_eq!(error("error", "/dev/vdb: Unable to detect device type"), None);
        assert_eq!(error("information", "Device is in STANDBY mode, exit(2)"), None);
    }

    #[test]
    fn a_program_that_hangs_or_writes_without_end_is_killed() {
        let run = |script: &str, timeout| {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]);
            output(shell, timeout).map_err(|error| error.kind())
        };
        assert_eq!(run("echo a; exit 8", TIMEOUT), Ok(b"a\n".into()));
        assert_eq!(run("exec yes", TIMEOUT), Err(io::ErrorKind::FileTooLarge));
        assert_eq!(
            run("exec sleep 3600", Duration::from_millis(50)),
            Err(io::ErrorKind::TimedOut)
        );
    }
}
