//! Reaches S3, SFTP and other servers through `rclone serve restic`, which speaks restic's REST protocol.
//!
//! The process listens on loopback, asks for a random password, and ends with this one. It gets its secrets by the
//! environment.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use ureq::http::{Request, StatusCode};

use super::location::Location;
use super::storage::{Name, Storage};
use crate::image::check_signals;

/// The variables of the environment that S3 needs, under the names that restic reads, and rclone's names for them.
pub(super) const S3_VARIABLES: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "RCLONE_S3_ACCESS_KEY_ID"),
    ("AWS_SECRET_ACCESS_KEY", "RCLONE_S3_SECRET_ACCESS_KEY"),
    ("AWS_SESSION_TOKEN", "RCLONE_S3_SESSION_TOKEN"),
    ("AWS_DEFAULT_REGION", "RCLONE_S3_REGION"),
];
/// The keys of `access` for SFTP. Their values are the contents of files.
pub(super) const SSH_KEY: &str = "ssh-key";
pub(super) const KNOWN_HOSTS: &str = "known-hosts";

const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for one request. A pack has some tens of MiB.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// The pauses before further attempts at a request, seconds.
const BACKOFF: [u64; 3] = [1, 3, 9];
/// The exit code of `setpriv` if the program is missing.
const NOT_FOUND: i32 = 127;

/// The process. It is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

pub(super) struct Rclone {
    _process: Process,
    /// For the known hosts.
    _dir: tempfile::TempDir,
    /// With user and password, and without a slash at the end.
    url: String,
    agent: ureq::Agent,
    /// The last line of rclone's log, which says why a request has failed.
    said: Arc<Mutex<String>>,
}

/// The remote for rclone's command line, and the variables that describe it.
fn describe(
    location: &Location,
    access: &BTreeMap<String, String>,
    dir: &std::path::Path,
) -> Result<(String, Vec<(&'static str, OsString)>)> {
    let mut variables = Vec::new();
    let mut set =
        |name, value: &dyn AsRef<std::ffi::OsStr>| variables.push((name, value.as_ref().to_owned()));
    let remote = match location {
        Location::Directory(_) => bail!("a directory needs no rclone"),
        Location::Rclone(remote) => remote.clone(),
        Location::S3 { endpoint, path } => {
            ensure!(
                S3_VARIABLES[..2]
                    .iter()
                    .all(|(name, _)| access.contains_key(*name)),
                "S3 needs keys: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            );
            let is_amazon = endpoint.ends_with(".amazonaws.com");
            set("RCLONE_S3_PROVIDER", &if is_amazon { "AWS" } else { "Other" });
            // Without an endpoint, rclone finds the region of the bucket.
            if !endpoint.ends_with("//s3.amazonaws.com") {
                set("RCLONE_S3_ENDPOINT", endpoint);
            }
            for (ours, theirs) in S3_VARIABLES {
                access.get(ours).inspect(|value| set(theirs, value));
            }
            format!(":s3:{path}")
        }
        Location::Sftp {
            user,
            host,
            port,
            path,
        } => {
            let ssh = std::env::home_dir().unwrap_or_default().join(".ssh");
            set(
                "RCLONE_SFTP_HOST",
                &if host.contains(':') {
                    format!("[{host}]")
                } else {
                    host.clone()
                },
            );
            set("RCLONE_SFTP_PORT", &port.to_string());
            user.as_ref().inspect(|user| set("RCLONE_SFTP_USER", user));
            // The account may have no shell.
            set("RCLONE_SFTP_DISABLE_HASHCHECK", &"true");
            set("RCLONE_SFTP_SHELL_TYPE", &"none");
            let mut keys = ["id_ed25519", "id_ecdsa", "id_rsa"]
                .into_iter()
                .map(|name| ssh.join(name));
            if let Some(key) = access.get(SSH_KEY) {
                let lines: Vec<_> = key.lines().collect();
                set("RCLONE_SFTP_KEY_PEM", &(lines.join("\\n") + "\\n"));
            } else if std::env::var_os("SSH_AUTH_SOCK").is_none() {
                let key = keys.find(|key| key.exists());
                set(
                    "RCLONE_SFTP_KEY_FILE",
                    &key.context("SFTP needs a key: add --ssh-key FILE")?,
                );
            }
            let mut known: PathBuf = ssh.join("known_hosts");
            if let Some(hosts) = access.get(KNOWN_HOSTS) {
                known = dir.join("known_hosts");
                std::fs::write(&known, hosts)?;
            }
            ensure!(
                known.exists(),
                "the key of {host} is not known: check what `ssh-keyscan -p {port} {host}` prints, and give that to --known-hosts FILE"
            );
            set("RCLONE_SFTP_KNOWN_HOSTS_FILE", &known);
            format!(":sftp:{path}")
        }
    };
    Ok((remote, variables))
}

impl Rclone {
    /// To be called on the main thread: the process ends with the thread that has started it.
    pub(super) fn start(location: &Location, access: &BTreeMap<String, String>) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("unibody-").tempdir()?;
        let (remote, variables) = describe(location, access, dir.path())?;
        let mut random = [0; 16];
        std::fs::File::open("/dev/urandom")?.read_exact(&mut random)?;
        let password = format!("{:x}", u128::from_le_bytes(random));
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "rclone", "serve", "restic"]);
        command.args([
            "--addr=127.0.0.1:0",
            "--cache-objects=false",
            "--ask-password=false",
        ]);
        command
            .args(["--low-level-retries=3", "--", &remote])
            .envs(variables);
        command.envs([("RCLONE_USER", "unibody"), ("RCLONE_PASS", &password)]);
        command.env_remove("UNIBODY_TOKEN").env_remove("RESTIC_PASSWORD");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        // Older versions of rclone fail with this variable, and have a flag for the same.
        if let Some(bundle) =
            std::env::var_os("AWS_CA_BUNDLE").filter(|_| matches!(location, Location::S3 { .. }))
        {
            command.env("RCLONE_CA_CERT", bundle).env_remove("AWS_CA_BUNDLE");
        }
        let child = command.spawn();
        let mut process = Process(child.context("setpriv is needed: on Debian, `apt install util-linux`")?);
        let log = BufReader::new(process.0.stderr.take().context("its log is piped")?);
        let (said, (sender, ports)) = (Arc::<Mutex<String>>::default(), mpsc::channel());
        let last = Arc::clone(&said);
        std::thread::spawn(move || {
            for line in log.split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line);
                match port_in(&line) {
                    Some(port) => drop(sender.send(port)),
                    None => *last.lock().unwrap_or_else(PoisonError::into_inner) = line.into_owned(),
                }
            }
        });
        let end = Instant::now() + START_TIMEOUT;
        let port = loop {
            check_signals()?;
            match ports.recv_timeout(Duration::from_millis(200)) {
                Ok(port) => break port,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    ensure!(Instant::now() < end, "the server does not answer")
                }
                Err(_) if process.0.wait()?.code() == Some(NOT_FOUND) => {
                    bail!("this kind of repository needs rclone: on Debian, `apt install rclone`")
                }
                Err(_) => bail!("rclone: {}", said.lock().unwrap_or_else(PoisonError::into_inner)),
            }
        };
        let config = ureq::Agent::config_builder().timeout_global(Some(TIMEOUT));
        let agent: ureq::Agent = config.http_status_as_error(false).proxy(None).build().into();
        let stranger = agent.head(format!("http://127.0.0.1:{port}/config")).call()?;
        ensure!(
            stranger.status() == StatusCode::UNAUTHORIZED,
            "this version of rclone would let all users of the machine use the repository: install another"
        );
        Ok(Rclone {
            _process: process,
            _dir: dir,
            url: format!("http://unibody:{password}@127.0.0.1:{port}"),
            agent,
            said,
        })
    }

    /// Sends a request until it succeeds. Returns the body and the length that the answer names. rclone answers 404 for
    /// most failures, so that means `None` only for `HEAD`.
    fn send(
        &self,
        method: &str,
        path: &str,
        range: Option<(u64, usize)>,
        body: &[u8],
    ) -> Result<Option<(Vec<u8>, u64)>> {
        let attempt = || {
            let request = Request::builder()
                .method(method)
                .uri(format!("{}/{path}", self.url));
            let mut request = request.header("accept", "application/vnd.x.restic.rest.v2");
            if let Some((offset, len)) = range {
                let last = (offset + len as u64).saturating_sub(1);
                request = request.header("range", format!("bytes={offset}-{last}"));
            }
            let mut answer = match method {
                "POST" => self.agent.run(request.body(body)?)?,
                _ => self.agent.run(request.body(())?)?,
            };
            if method == "HEAD" && answer.status() == StatusCode::NOT_FOUND {
                return Ok(None);
            }
            ensure!(answer.status().is_success(), "{}", answer.status());
            let named = answer.headers().get("content-length");
            let named = named.and_then(|len| len.to_str().ok()?.parse().ok());
            let bytes = answer
                .body_mut()
                .with_config()
                .limit(u32::MAX.into())
                .read_to_vec()?;
            ensure!(
                range.is_none_or(|(_, len)| len == bytes.len()),
                "the file is too short"
            );
            Ok(Some((bytes, named.unwrap_or_default())))
        };
        let mut outcome = attempt();
        for seconds in BACKOFF {
            if outcome.is_err() {
                check_signals()?;
                std::thread::sleep(Duration::from_secs(seconds));
                outcome = attempt();
            }
        }
        outcome.with_context(|| {
            let said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
            format!(
                "{method} {path} has failed: check the server, its keys and its free space (rclone: {:.300})",
                *said
            )
        })
    }
}

/// The port in the line with which rclone says that it is ready.
fn port_in(line: &str) -> Option<u16> {
    let (_, rest) = line.split_once("Serving restic REST API on")?;
    let (_, rest) = rest.split_once("127.0.0.1:")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn path((kind, name): Name<'_>) -> String {
    match kind {
        "" => name.to_owned(),
        _ => format!("{kind}/{name}"),
    }
}

impl Storage for Rclone {
    fn create(&self) -> Result<()> {
        self.send("POST", "?create=true", None, &[]).map(drop)
    }

    fn list(&self, kind: &str) -> Result<Vec<(String, u64)>> {
        #[derive(Deserialize)]
        struct Entry {
            name: String,
            size: u64,
        }
        let (body, _) = self
            .send("GET", &format!("{kind}/"), None, &[])?
            .unwrap_or_default();
        let entries: Option<Vec<Entry>> =
            serde_json::from_slice(&body).context("rclone's list is garbled")?;
        Ok(entries
            .into_iter()
            .flatten()
            .map(|entry| (entry.name, entry.size))
            .collect())
    }

    fn size(&self, file: Name<'_>) -> Result<Option<u64>> {
        Ok(self.send("HEAD", &path(file), None, &[])?.map(|(_, len)| len))
    }

    fn read(&self, file: Name<'_>, range: Option<(u64, usize)>) -> Result<Vec<u8>> {
        Ok(self.send("GET", &path(file), range, &[])?.unwrap_or_default().0)
    }

    fn write(&self, file: Name<'_>, content: &[u8]) -> Result<()> {
        self.send("POST", &path(file), None, content).map(drop)
    }

    fn remove(&self, file: Name<'_>) -> Result<()> {
        self.send("DELETE", &path(file), None, &[]).map(drop)
    }
}
