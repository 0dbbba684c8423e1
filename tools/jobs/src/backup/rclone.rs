//! Reaches S3, SFTP and other servers through `rclone serve restic`, which speaks restic's REST protocol.
//!
//! The process listens on loopback, asks for a random password, and ends with this one. It gets its secrets by the
//! environment. That protocol writes a file under its final name, so rclone's remote control renames it afterwards.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use ureq::http::{Request, StatusCode};

use super::location::Location;
use super::storage::{DATA, Name, PARTIAL, Storage, UPLOADS};
use crate::caller::Caller;

/// The variables of the environment that S3 needs, under the names that restic reads, and rclone's names for them.
pub(super) const S3_VARIABLES: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "RCLONE_S3_ACCESS_KEY_ID"),
    ("AWS_SECRET_ACCESS_KEY", "RCLONE_S3_SECRET_ACCESS_KEY"),
    ("AWS_SESSION_TOKEN", "RCLONE_S3_SESSION_TOKEN"),
    (REGION, "RCLONE_S3_REGION"),
];
pub(super) const REGION: &str = "AWS_DEFAULT_REGION";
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
    caller: Caller,
    /// For the known hosts.
    _dir: tempfile::TempDir,
    /// With user and password, and without a slash at the end.
    url: String,
    /// The URL of rclone's remote control, in the same form as `url`.
    control: String,
    remote: String,
    /// Whether the server can rename a file. One that cannot is a store of objects, which appear whole.
    renames: bool,
    agent: ureq::Agent,
    /// The last line of rclone's log, which says why a request has failed.
    said: Arc<Mutex<String>>,
}

/// The region in the name of a server: `s3.REGION.amazonaws.com`, and the like at other providers.
fn region_in_host(endpoint: &str) -> Option<&str> {
    let host = endpoint.split_once("://")?.1.split(':').next()?;
    let providers = [
        ".amazonaws.com",
        ".amazonaws.com.cn",
        ".backblazeb2.com",
        ".wasabisys.com",
        ".scw.cloud",
    ];
    let service = providers
        .iter()
        .find_map(|provider| host.strip_suffix(provider))?;
    let last = service.rsplit('.').next()?;
    let region = last.strip_prefix("s3-").unwrap_or(last);
    let is_region = region.contains('-') && region != "external-1";
    is_region.then_some(region)
}

/// The region that a server asks for when it refuses a signature.
fn region_in_refusal(why: &str) -> Option<&str> {
    let (_, rest) = why.split_once("expecting '")?;
    Some(rest.split_once('\'')?.0).filter(|region| !region.is_empty())
}

fn random_word() -> Result<String> {
    let mut random = [0; 16];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut random)?;
    Ok(format!("{:x}", u128::from_le_bytes(random)))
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
            region_in_host(endpoint).inspect(|region| set(S3_VARIABLES[3].1, region));
            // Without the slash rclone asks whether this is a file, and a refusal of that has no reason.
            format!(":s3:{path}/")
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
                    &key.context("SFTP needs a key: add --sftp-key FILE")?,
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
    /// The process ends with the thread that has started it.
    pub(super) fn start(
        location: &Location,
        access: &BTreeMap<String, String>,
        caller: &Caller,
    ) -> Result<Self> {
        let mut rclone = Rclone::spawn(location, access, caller)?;
        let mut refusal = rclone.refusal();
        if let Some(region) = refusal.as_deref().and_then(region_in_refusal) {
            let mut access = access.clone();
            access.insert(REGION.into(), region.into());
            rclone = Rclone::spawn(location, &access, caller)?;
            refusal = rclone.refusal();
        }
        if let Some(why) = refusal {
            bail!("its server says: {why}");
        }
        let about = rclone.call("operations/fsinfo", &json!({ "fs": rclone.remote }))?;
        rclone.renames = about["Features"]["Move"] == true;
        Ok(rclone)
    }

    fn spawn(location: &Location, access: &BTreeMap<String, String>, caller: &Caller) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("unibody-").tempdir()?;
        let (remote, variables) = describe(location, access, dir.path())?;
        let password = random_word()?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "rclone", "serve", "restic"]);
        command.args([
            "--addr=127.0.0.1:0",
            "--rc",
            "--rc-addr=127.0.0.1:0",
            "--cache-objects=false",
            "--ask-password=false",
        ]);
        command
            .args(["--low-level-retries=3", "--", &remote])
            .envs(variables);
        command.envs([("RCLONE_USER", "unibody"), ("RCLONE_PASS", &password)]);
        command.envs([("RCLONE_RC_USER", "unibody"), ("RCLONE_RC_PASS", &password)]);
        // rclone must survive Ctrl-C, since it is needed to remove the lock.
        command.process_group(0);
        command.env_remove("UNIBODY_TOKEN").env_remove("RESTIC_PASSWORD");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        // Older versions of rclone fail if `AWS_CA_BUNDLE` is set. Their flag `--ca-cert` has the same purpose.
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
        let mut found = [None; 2];
        let [port, control] = loop {
            if let [Some(port), Some(control)] = found {
                break [port, control];
            }
            caller.check()?;
            match ports.recv_timeout(Duration::from_millis(200)) {
                Ok((which, port)) => found[which] = Some(port),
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
        let controller = agent
            .post(format!("http://127.0.0.1:{control}/rc/noop"))
            .send_empty()?;
        ensure!(
            [stranger.status(), controller.status()] == [StatusCode::UNAUTHORIZED; 2],
            "this version of rclone would let all users of the machine use the repository: install another"
        );
        Ok(Rclone {
            _process: process,
            caller: caller.clone(),
            _dir: dir,
            url: format!("http://unibody:{password}@127.0.0.1:{port}"),
            control: format!("http://unibody:{password}@127.0.0.1:{control}"),
            remote,
            renames: false,
            agent,
            said,
        })
    }

    /// Calls the remote control. Unlike restic's protocol, it tells what the server has said.
    fn call(&self, method: &str, arguments: &Value) -> Result<Value> {
        let request = self.agent.post(format!("{}/{method}", self.control));
        // Older versions do not know the type with a charset, which `send_json` sends.
        let mut answer = request
            .content_type("application/json")
            .send(arguments.to_string())?;
        let value: Value = answer.body_mut().read_json()?;
        let why = value["error"].as_str().unwrap_or_default().split_whitespace();
        ensure!(
            answer.status().is_success(),
            "{:.400}",
            why.collect::<Vec<_>>().join(" ")
        );
        Ok(value)
    }

    /// Why the server refuses to list a small directory, if it does.
    fn refusal(&self) -> Option<String> {
        let arguments =
            json!({ "fs": self.remote, "remote": "keys", "opt": { "noModTime": true, "noMimeType": true } });
        let why = self.call("operations/list", &arguments).err()?.to_string();
        Some(why).filter(|why| !why.contains("directory not found"))
    }

    fn rename(&self, from: Name<'_>, to: Name<'_>) -> Result<()> {
        // Only restic's protocol knows that packs lie in groups.
        let place = |(kind, name): Name<'_>| match kind {
            DATA => format!("{DATA}/{name:.2}/{name}"),
            _ => path((kind, name)),
        };
        let fs = &self.remote;
        let arguments = json!({ "srcFs": fs, "srcRemote": place(from), "dstFs": fs, "dstRemote": place(to) });
        let renamed = self.call("operations/movefile", &arguments).map(drop);
        renamed.with_context(|| format!("{} can not be renamed", place(from)))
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
        // Another program may have removed the file. Waiting does not bring it back.
        let has_gone = || matches!(method, "GET" | "DELETE") && !path.ends_with('/') && self.is_missing(path);
        let mut outcome = attempt();
        for seconds in BACKOFF {
            if outcome.is_ok() {
                break;
            }
            if has_gone() {
                ensure!(method == "DELETE", "{path} is missing");
                return Ok(None);
            }
            self.caller.check()?;
            std::thread::sleep(Duration::from_secs(seconds));
            outcome = attempt();
        }
        outcome.with_context(|| {
            let said = self.said.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let why = self.refusal().unwrap_or(said);
            format!("{method} {path} has failed: check the server, its keys and its free space (rclone: {why:.400})")
        })
    }

    /// Whether the server works, and has no such file.
    fn is_missing(&self, path: &str) -> bool {
        matches!(self.send("HEAD", path, None, &[]), Ok(None)) && self.refusal().is_none()
    }
}

/// The port in a line with which rclone says that it is ready: 0 for restic's protocol, 1 for the remote control.
fn port_in(line: &str) -> Option<(usize, u16)> {
    let mut services = ["Serving restic REST API on", "Serving remote control on"]
        .iter()
        .enumerate();
    let (which, rest) = services.find_map(|(which, words)| Some((which, line.split_once(words)?.1)))?;
    let (_, rest) = rest.split_once("127.0.0.1:")?;
    Some((
        which,
        rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?,
    ))
}

fn path((kind, name): Name<'_>) -> String {
    match kind {
        "" => name.to_owned(),
        _ => format!("{kind}/{name}"),
    }
}

impl Storage for Rclone {
    fn flushes(&self) -> bool {
        // A store of objects answers when it has one for good. rclone cannot flush the files of other servers.
        !self.renames
    }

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
        if !self.renames {
            return self.send("POST", &path(file), None, content).map(drop);
        }
        let kind = if file.0 == DATA { UPLOADS } else { file.0 };
        let partial = (kind, &*format!("{}{PARTIAL}{:.8}", file.1, random_word()?));
        let sent = self.send("POST", &path(partial), None, content);
        let written = sent.and_then(|_| self.rename(partial, file));
        // If the partial file cannot be removed now, a prune removes it.
        written.inspect_err(|_| drop(self.remove(partial)))
    }

    fn remove(&self, file: Name<'_>) -> Result<()> {
        self.send("DELETE", &path(file), None, &[]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_region_is_taken_from_the_host() {
        for (host, region) in [
            ("s3.eu-central-1.amazonaws.com", Some("eu-central-1")),
            ("s3-eu-west-1.amazonaws.com:443", Some("eu-west-1")),
            ("s3.dualstack.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("s3.us-west-004.backblazeb2.com", Some("us-west-004")),
            ("s3.amazonaws.com", None),
            ("s3-accelerate.amazonaws.com", None),
            ("s3-external-1.amazonaws.com", None),
            ("s3.my-nas.example.org", None),
        ] {
            assert_eq!(region_in_host(&format!("https://{host}")), region, "{host}");
        }
    }
}
