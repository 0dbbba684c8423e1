//! One client for both kinds of node. Each call goes to the control socket or to the API.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use unibody_state::{BackupJob, BackupRepository, BackupRule, Retention, Schedule, Timing, why_unfinished};

use crate::api::{NewVolume, Resize};
use crate::backups::{BackupRequest, BackupSettings, NewBackupSchedule, SureTime};
use crate::cluster::{Client, path, segment};
use crate::layout::{DiskClass, LayoutChange};
use crate::local_request::{Fault, LocalRequest};
use crate::replicas::{Copies, VerifyAction, VerifyRequest, VerifySummary};
use crate::snapshots::{
    Action, Changes, Kind, NewClones, NewSnapshot, Restore, SnapshotList, SnapshotRequest,
};
use crate::socket::{self, Request, VolumeSpec};
use crate::status::{DiskStatus, VolumeStatus};
use crate::text::whole_path;
use crate::waits::Readings;

/// How long a node may take to notice that nobody uses a volume any more.
const NOTICED: Duration = Duration::from_secs(10);
/// A request that places many chunks may take this much longer than others, as for many clones or a large volume.
const PLACING: Duration = Duration::from_secs(900);
/// The size of a volume that needs all of that time. It is the most that one request adds.
const PLACING_BYTES: u64 = 64 << 40;
const NO_NODES: &str = "--on names a node of a cluster, and this is a standalone node: leave it out";

/// A node by itself or a cluster. A call fails if the node does not answer or refuses; the error says what to do.
#[derive(Clone)]
pub enum Target {
    /// A node by itself, at this control socket.
    Alone(PathBuf),
    /// A cluster.
    Cluster(Client),
}

/// The client with the time for placing the chunks of so many bytes.
fn for_size(client: &Client, bytes: u64) -> Client {
    client.with_more_time(PLACING.mul_f64(bytes.min(PLACING_BYTES) as f64 / PLACING_BYTES as f64))
}

impl From<&Client> for Target {
    fn from(client: &Client) -> Self {
        Target::Cluster(client.clone())
    }
}

/// How a node by itself serves a volume. A cluster chooses that itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Serving {
    /// The vhost-user socket. Without one the volume is not served.
    pub socket: Option<PathBuf>,
    /// The number of virtqueues.
    pub queues: Option<u16>,
}

impl Serving {
    /// One queue at this socket, if there is one.
    pub fn at(socket: Option<PathBuf>) -> Self {
        Serving { socket, queues: None }
    }

    fn spec(&self, name: &str, read_only: bool) -> Result<VolumeSpec> {
        Ok(VolumeSpec {
            name: name.to_owned(),
            // The node may run in another directory.
            socket: self.socket.as_deref().map(whole_path).transpose()?,
            queues: self.queues,
            read_only,
            ..VolumeSpec::default()
        })
    }
}

fn call<T: DeserializeOwned>(control: &Path, request: &Request) -> Result<T> {
    match socket::call(control, request) {
        Err(socket::CallError::Refused(why)) => {
            bail!(crate::api::Problem::from(why).received(&Default::default()))
        }
        answer => Ok(serde_json::from_value(answer?)?),
    }
}

/// Sends a request, and returns the warning in its answer.
fn call_for_warning(control: &Path, request: &Request) -> Result<Option<String>> {
    let answer: Value = call(control, request)?;
    Ok(answer["warning"].as_str().map(str::to_owned))
}

/// The name of a disk for its node, which may run in another directory: the absolute path of the file, if there is one.
/// `mem1` is a disk in memory, even if there is a file of that name.
fn named(disk: &str) -> String {
    let numbered = |kind| {
        let number = disk.strip_prefix(kind);
        number.is_some_and(|number: &str| {
            !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
        })
    };
    match std::fs::canonicalize(disk) {
        Ok(path) if !numbered("mem") && !numbered("null") => path.to_str().unwrap_or(disk).to_owned(),
        _ => disk.to_owned(),
    }
}

impl Target {
    /// The client for what only a cluster can do.
    pub fn cluster(&self) -> Result<&Client> {
        match self {
            Target::Cluster(client) => Ok(client),
            Target::Alone(_) => {
                bail!("this command needs a cluster: name one of its nodes with --node-dir or --api")
            }
        }
    }

    /// Whether it is a node by itself.
    pub fn is_alone(&self) -> bool {
        matches!(self, Target::Alone(_))
    }

    /// The status of all disks and volumes.
    pub fn disks_and_volumes(&self) -> Result<(Vec<DiskStatus>, Vec<VolumeStatus>)> {
        Ok(match self {
            Target::Alone(control) => socket::status(control).map(|status| (status.disks, status.volumes))?,
            Target::Cluster(client) => {
                let status = client.status()?;
                let disks = status.disks.into_iter().map(|disk| disk.disk).collect();
                let volumes = status.volumes.into_iter().map(|volume| volume.volume).collect();
                (disks, volumes)
            }
        })
    }

    /// What requests have waited for so far: those of all volumes together, and those of each of `volumes`.
    pub fn waits(&self, volumes: &[String]) -> Result<Readings> {
        match self {
            Target::Alone(control) => {
                let volumes = volumes.to_vec();
                call(control, &Request::Waits { volumes }).map(Readings::of_standalone_node)
            }
            Target::Cluster(client) => {
                client.get(&format!("/v1/waits?volumes={}", segment(&volumes.join(","))))
            }
        }
    }

    /// The status of all volumes.
    pub fn volumes(&self) -> Result<Vec<VolumeStatus>> {
        Ok(self.disks_and_volumes()?.1)
    }

    /// The status of a volume, if it exists.
    pub fn volume(&self, name: &str) -> Result<Option<VolumeStatus>> {
        Ok(self.volumes()?.into_iter().find(|volume| volume.name == name))
    }

    /// Refuses what this kind of node cannot do with a volume.
    pub fn check_serving(&self, serving: &Serving, needs_socket: bool) -> Result<()> {
        match self {
            Target::Alone(_) if needs_socket && serving.socket.is_none() => {
                bail!("a standalone node needs a path for the volume's socket: add --socket PATH")
            }
            Target::Cluster(_) if *serving != Serving::default() => {
                bail!(
                    "a cluster chooses the socket and the number of queues: leave out --socket and --queues"
                )
            }
            _ => Ok(()),
        }
    }

    /// Creates a volume. Returns the warning of a node by itself; for a cluster see [`Target::space_warning`].
    pub fn create_volume(&self, new: &NewVolume, serving: &Serving) -> Result<Option<String>> {
        match self {
            Target::Alone(control) => {
                let spec = VolumeSpec {
                    size: Some(new.size),
                    mirror: new.mirror,
                    layout: new.layout.clone(),
                    stripe_width: new.stripe_width,
                    stripe_unit: Some(new.stripe_unit),
                    unfinished: new.unfinished,
                    ..serving.spec(&new.name, new.read_only)?
                };
                call_for_warning(control, &Request::VolumeCreate(spec))
            }
            Target::Cluster(client) => for_size(client, new.size).post("/v1/volumes", new).map(|()| None),
        }
    }

    /// Records that a volume has all its data, if it is unfinished.
    pub fn finish_volume(&self, name: &str) -> Result<()> {
        match self.volume(name)?.is_some_and(|volume| volume.unfinished) {
            true => self.ask(Kind::Volume, name, Action::Finish),
            false => Ok(()),
        }
    }

    /// Refuses a volume that is unfinished, or partly restored.
    pub fn check_finished(&self, name: &str) -> Result<()> {
        let Some(volume) = self.volume(name)? else {
            return Ok(());
        };
        ensure!(!volume.unfinished, "volume {name} is {}", why_unfinished(name));
        volume
            .restoring
            .map_or(Ok(()), |why| Err(anyhow::Error::msg(why)))
    }

    /// Enlarges a volume. Returns a warning like [`Target::create_volume`].
    pub fn resize_volume(&self, name: &str, size: u64) -> Result<Option<String>> {
        let (path, name) = (path("volumes", name, "/resize"), name.into());
        match self {
            Target::Alone(control) => call_for_warning(control, &Request::VolumeResize { name, size }),
            Target::Cluster(client) => for_size(client, size)
                .post(&path, &Resize { size })
                .map(|()| None),
        }
    }

    /// See [`Client::space_warning`]. A node by itself warns in its answers instead.
    pub fn space_warning(&self) -> Option<String> {
        self.cluster().ok()?.space_warning()
    }

    /// Has a volume served. Returns the node of a cluster that does so, and the socket.
    pub fn attach(
        &self,
        name: &str,
        on: Option<String>,
        serving: &Serving,
        read_only: bool,
    ) -> Result<(Option<String>, PathBuf)> {
        ensure!(on.is_none() || !self.is_alone(), NO_NODES);
        self.check_serving(serving, true)?;
        match self {
            Target::Alone(control) => {
                let spec = serving.spec(name, read_only)?;
                let served = spec.socket.clone().unwrap_or_default();
                socket::call(control, &Request::VolumeServe(spec))?;
                Ok((None, served))
            }
            Target::Cluster(_) if read_only => bail!(
                "a cluster makes a volume read-only for a VM: use `unibody vm add-volume VM {name} --read-only`, or `readonly = true` in its definition. For other programs use `unibody volume export {name} --nbd SOCKET`"
            ),
            Target::Cluster(client) => client
                .attach(name, on)
                .map(|attached| (Some(attached.node), attached.socket)),
        }
    }

    /// The socket of a volume on this machine. A cluster first attaches the volume to this node, unless it is in use elsewhere.
    pub fn local_socket(&self, name: &str) -> Result<PathBuf> {
        self.socket(name, false)
    }

    /// The same for the import or restore that writes the volume, which is refused to all others until then.
    pub fn socket_to_fill(&self, name: &str) -> Result<PathBuf> {
        self.socket(name, true)
    }

    fn socket(&self, name: &str, fills: bool) -> Result<PathBuf> {
        let socket = match self {
            Target::Alone(_) => {
                let volume = self
                    .volume(name)?
                    .with_context(|| format!("there is no volume {name}"))?;
                ensure!(
                    fills || !volume.unfinished,
                    "volume {name} is {}",
                    why_unfinished(name)
                );
                volume.socket.with_context(|| match volume.reason {
                    Some(why) => format!("{name} is not served: {why}"),
                    None => format!(
                        "{name} is not served: `unibody volume attach {name} --socket PATH` does that"
                    ),
                })?
            }
            Target::Cluster(client) if fills => {
                client.attach_to_fill(name, Some(client.status()?.node))?.socket
            }
            Target::Cluster(client) => client.attach(name, Some(client.status()?.node))?.socket,
        };
        ensure!(
            socket.exists(),
            "{} is not on this machine: run the command on the machine of the node that it connects to",
            socket.display()
        );
        Ok(socket)
    }

    /// Deletes a volume. Without `with_snapshots`, one that has any is refused.
    pub fn delete_volume(&self, name: &str, with_snapshots: bool) -> Result<()> {
        match self {
            _ if with_snapshots => self.ask(Kind::Volume, name, Action::DeleteVolume),
            Target::Alone(control) => {
                call::<Value>(control, &Request::VolumeDelete { name: name.into() }).map(drop)
            }
            Target::Cluster(client) => client.delete(&path("volumes", name, "")),
        }
    }

    /// The same for a volume that was just used: its node may notice the end of the connection a little later.
    pub fn delete_when_unused(&self, name: &str, with_snapshots: bool) -> Result<()> {
        let end = Instant::now() + NOTICED;
        loop {
            match self.delete_volume(name, with_snapshots) {
                Err(_) if Instant::now() < end => std::thread::sleep(Duration::from_millis(100)),
                outcome => return outcome,
            }
        }
    }

    /// Renames a volume.
    pub fn rename_volume(&self, name: &str, to: &str) -> Result<()> {
        let (path, name, to) = (path("volumes", name, "/rename"), name.into(), to.into());
        match self {
            Target::Alone(control) => call::<Value>(control, &Request::VolumeRename { name, to }).map(drop),
            Target::Cluster(client) => client.post(&path, &crate::vms::Renaming { to }),
        }
    }

    /// Changes the number of copies. Returns the volumes that have changed.
    pub fn set_copies(&self, name: &str, copies: Copies) -> Result<Vec<String>> {
        let (path, name) = (path("volumes", name, "/mirror"), name.into());
        match self {
            Target::Alone(control) => call(control, &Request::VolumeMirror { name, copies }),
            Target::Cluster(client) => client.with_more_time(PLACING).post(&path, &copies),
        }
    }

    /// Changes limits. Returns the new ones, by volume.
    pub fn set_limit(
        &self,
        name: &str,
        change: crate::replicas::LimitChange,
    ) -> Result<std::collections::BTreeMap<String, crate::replicas::Rates>> {
        let (path, name) = (path("volumes", name, "/limit"), name.into());
        match self {
            Target::Alone(control) => call(control, &Request::VolumeLimit { name, change }),
            Target::Cluster(client) => client.post(&path, &change),
        }
    }

    /// Changes a code or classes. Returns the volumes that have changed.
    pub fn set_layout(&self, name: &str, change: LayoutChange) -> Result<Vec<String>> {
        let (path, name) = (path("volumes", name, "/layout"), name.into());
        match self {
            Target::Alone(control) => call(control, &Request::VolumeLayout { name, change }),
            Target::Cluster(client) => client.post(&path, &change),
        }
    }

    /// Carries out an action, if there is one, and says where the verification of a volume stands.
    pub fn verify(&self, name: &str, action: Option<VerifyAction>) -> Result<VerifySummary> {
        let (path, name) = (path("volumes", name, "/verify"), name.into());
        match (self, action) {
            (Target::Alone(control), action) => call(control, &Request::VolumeVerify { name, action }),
            (Target::Cluster(client), None) => client.get(&path),
            (Target::Cluster(client), Some(action)) => client.post(&path, &VerifyRequest { action }),
        }
    }

    /// Says what a salvage of a volume would do, and carries out a decision if there is one.
    pub fn salvage(
        &self,
        name: &str,
        request: Option<crate::salvage::SalvageRequest>,
    ) -> Result<crate::salvage::SalvagePlan> {
        let (path, name) = (path("volumes", name, "/salvage"), name.into());
        match (self, request) {
            (Target::Alone(control), request) => call(control, &Request::VolumeSalvage { name, request }),
            (Target::Cluster(client), None) => client.get(&path),
            (Target::Cluster(client), Some(request)) => client.post(&path, &request),
        }
    }

    /// Sends a request to a node by itself, or to the node `on` of a cluster.
    fn on_node(&self, on: Option<&str>, alone: &Request, in_cluster: &LocalRequest) -> Result<Value> {
        match self {
            Target::Alone(_) if on.is_some() => bail!(NO_NODES),
            Target::Alone(control) => call(control, alone),
            Target::Cluster(client) => client.command(on, in_cluster),
        }
    }

    /// Adds a disk, written as for `--disk`. Returns its status.
    pub fn add_disk(&self, on: Option<&str>, spec: String) -> Result<Value> {
        let alone = Request::DiskAdd { spec: spec.clone() };
        self.on_node(on, &alone, &LocalRequest::DiskAdd { spec })
    }

    /// Takes a disk out of service; with `force` even if it has the only copy of some data.
    pub fn fail_disk(&self, on: Option<&str>, disk: &str, force: bool) -> Result<()> {
        let alone = Request::DiskFail {
            disk: named(disk),
            force,
        };
        let disk = disk.into();
        let in_cluster = LocalRequest::DiskFail { disk, force };
        self.on_node(on, &alone, &in_cluster).map(drop)
    }

    /// Puts a disk back into service; with `older` even if it is an older copy of itself.
    pub fn return_disk(&self, on: Option<&str>, disk: &str, older: bool) -> Result<()> {
        let alone = Request::DiskReturn {
            disk: named(disk),
            older,
        };
        match self {
            Target::Cluster(client) if older => client.post(&path("disks", disk, "/accept-older"), &()),
            _ => self.on_node(on, &alone, &LocalRequest::DiskReturn { disk: disk.into() }),
        }
        .map(drop)
    }

    /// Sets the class of a disk.
    pub fn set_disk_class(&self, disk: &str, class: String) -> Result<()> {
        match self {
            Target::Alone(control) => call(
                control,
                &Request::DiskSet {
                    disk: named(disk),
                    class,
                },
            ),
            Target::Cluster(client) => client.post(&path("disks", disk, "/class"), &DiskClass { class }),
        }
    }

    /// Injects a fault into a disk.
    pub fn set_fault(&self, on: Option<&str>, disk: &str, fault: Fault) -> Result<()> {
        let alone = Request::DiskFault {
            disk: named(disk),
            fault: fault.clone(),
        };
        let disk = disk.into();
        let in_cluster = LocalRequest::DiskFault { disk, fault };
        self.on_node(on, &alone, &in_cluster).map(drop)
    }

    /// Replaces a failed disk of a node by itself.
    pub fn replace_disk(&self, disk: &str, spec: String, lost: bool) -> Result<()> {
        let Target::Alone(control) = self else {
            bail!(
                "a disk of a cluster is not replaced in one step: `unibody disk add` another one, then `unibody disk remove` this one"
            );
        };
        let disk = named(disk);
        call::<Value>(control, &Request::DiskReplace { disk, spec, lost }).map(drop)
    }

    fn ask<T: DeserializeOwned>(&self, kind: Kind, name: &str, action: Action) -> Result<T> {
        let client = match self {
            Target::Cluster(client) => client,
            Target::Alone(control) => {
                let name = name.into();
                let request = SnapshotRequest { kind, name, action };
                return call(control, &Request::Snapshots(request));
            }
        };
        let subject = format!("{}/{}", json!(kind).as_str().unwrap_or_default(), segment(name));
        let (snapshots, volume) = (format!("/v1/snapshots/{subject}"), path("volumes", name, ""));
        let answer: Value = match action {
            Action::List => client.get(&snapshots),
            Action::Take(new) => client
                .with_more_time(unibody_vmm_adapter::freeze_timeout(true))
                .post(&snapshots, &new),
            Action::Delete(snapshot) => client.delete(&format!("{snapshots}/{}", segment(&snapshot))),
            Action::Restore(snapshot, how) => {
                client.post(&format!("{snapshots}/{}/restore", segment(&snapshot)), &how)
            }
            Action::Changes(snapshot, since) => {
                let since = segment(since.as_deref().unwrap_or("-"));
                client.get(&format!("{volume}/changes/{since}/{}", segment(&snapshot)))
            }
            Action::Schedule(schedule) => client.put(&format!("/v1/schedules/{subject}"), &schedule),
            Action::Clone(new) => client
                .with_more_time(PLACING)
                .post(&format!("{volume}/clone"), &new),
            Action::MakeImage => client.post(&format!("{volume}/image"), &()),
            Action::Finish => client.post(&format!("{volume}/finish"), &()),
            Action::DeleteVolume => client.delete(&format!("{volume}/with-snapshots")),
        }?;
        Ok(serde_json::from_value(answer)?)
    }

    fn ask_about_backups<T: DeserializeOwned>(&self, request: BackupRequest) -> Result<T> {
        let client = match self {
            Target::Cluster(client) => client,
            Target::Alone(control) => return call(control, &Request::Backups { request }),
        };
        let repository = |location| path("backups/repositories", location, "");
        let answer: Value = match &request {
            BackupRequest::Settings => client.get("/v1/backups"),
            BackupRequest::Time => client.get("/v1/backups/time"),
            BackupRequest::Secrets(location) => client.get(&repository(location)),
            BackupRequest::Connect(new) => client.put("/v1/backups/repositories", new),
            BackupRequest::Disconnect(location) => client.delete(&repository(location)),
            BackupRequest::Schedule(new) => client.put("/v1/backups/schedules", new),
            BackupRequest::Rule(new) => client.put("/v1/backups/rules", new),
            BackupRequest::Site(None) => client.get("/v1/backups/subjects"),
            BackupRequest::Site(Some(name)) => {
                client.get(&format!("/v1/backups/subjects?name={}", segment(name)))
            }
            BackupRequest::Track(track) => client.put("/v1/backups/subjects", track),
        }?;
        Ok(serde_json::from_value(answer)?)
    }

    /// The snapshots of a VM or volume.
    pub fn snapshots(&self, kind: Kind, of: &str) -> Result<SnapshotList> {
        self.ask(kind, of, Action::List)
    }

    /// Takes a snapshot. It expires after `seconds`, if they are given.
    pub fn take_snapshot(&self, kind: Kind, of: &str, name: &str, seconds: Option<u32>) -> Result<()> {
        let name = name.into();
        self.ask(kind, of, Action::Take(NewSnapshot { name, seconds }))
    }

    /// Deletes a snapshot.
    pub fn delete_snapshot(&self, kind: Kind, of: &str, name: &str) -> Result<()> {
        self.ask(kind, of, Action::Delete(name.into()))
    }

    /// Goes back to a snapshot; see [`Restore`]. Returns the volumes that were restored.
    pub fn restore_snapshot(&self, kind: Kind, of: &str, name: &str, discard: bool) -> Result<Vec<String>> {
        self.ask(kind, of, Action::Restore(name.into(), Restore { discard }))
    }

    /// Sets the schedule of snapshots.
    pub fn schedule_snapshots(&self, kind: Kind, of: &str, schedule: Schedule) -> Result<()> {
        self.ask(kind, of, Action::Schedule(schedule))
    }

    /// Where a snapshot of a volume may differ from an earlier one, or from zeros.
    pub fn changes(&self, volume: &str, snapshot: &str, since: Option<String>) -> Result<Changes> {
        self.ask(Kind::Volume, volume, Action::Changes(snapshot.into(), since))
    }

    /// Makes clones of a volume; see [`NewClones`].
    pub fn clone_volume(
        &self,
        volume: &str,
        names: Vec<String>,
        snapshot: Option<&str>,
        seconds: Option<u32>,
    ) -> Result<()> {
        let new = NewClones {
            names,
            snapshot: snapshot.map(str::to_owned),
            seconds,
            near: Default::default(),
        };
        self.ask(Kind::Volume, volume, Action::Clone(new))
    }

    /// Makes clones that stay, each with its name and its home.
    pub fn clone_to_homes(
        &self,
        volume: &str,
        clones: &[(&String, Option<&String>)],
        snapshot: Option<&str>,
    ) -> Result<()> {
        let near = clones
            .iter()
            .filter_map(|&(name, home)| Some((name.clone(), home?.clone())));
        let new = NewClones {
            names: clones.iter().map(|&(name, _)| name.clone()).collect(),
            snapshot: snapshot.map(str::to_owned),
            seconds: None,
            near: near.collect(),
        };
        self.ask(Kind::Volume, volume, Action::Clone(new))
    }

    /// Makes a volume an image.
    pub fn make_image(&self, volume: &str) -> Result<()> {
        self.ask(Kind::Volume, volume, Action::MakeImage)
    }

    /// The repositories and schedules of backups.
    pub fn backup_settings(&self) -> Result<BackupSettings> {
        self.ask_about_backups(BackupRequest::Settings)
    }

    /// The present time, unless the node doubts its clock.
    pub fn sure_time(&self) -> Result<Option<u64>> {
        self.ask_about_backups(BackupRequest::Time)
            .map(|SureTime { time }| time)
    }

    /// Where the backups of all VMs and volumes continue, or of those with one name.
    pub fn backup_site(&self, name: Option<&str>) -> Result<crate::ancestry::Site> {
        self.ask_about_backups(BackupRequest::Site(name.map(str::to_owned)))
    }

    /// Changes the ancestry of a VM or volume.
    pub fn track_backups(&self, track: unibody_state::Track) -> Result<()> {
        self.ask_about_backups(BackupRequest::Track(track.into()))
    }

    /// The node's copy of the secrets of a repository.
    pub fn repository_secrets(&self, location: &str) -> Result<BackupRepository> {
        self.ask_about_backups(BackupRequest::Secrets(location.into()))
    }

    /// Has the node keep a repository and its secrets.
    pub fn connect_repository(&self, repository: BackupRepository) -> Result<()> {
        self.ask_about_backups(BackupRequest::Connect(repository))
    }

    /// Has the node drop the secrets and schedules of a repository.
    pub fn disconnect_repository(&self, location: &str) -> Result<()> {
        self.ask_about_backups(BackupRequest::Disconnect(location.into()))
    }

    /// Sets a schedule of backups. All zeros end it.
    pub fn schedule_backups(&self, job: BackupJob, keep: Retention, when: Timing) -> Result<()> {
        self.ask_about_backups(BackupRequest::Schedule(NewBackupSchedule { job, keep, when }))
    }

    /// Sets the schedule of backups for all VMs. All zeros end it.
    pub fn set_backup_rule(&self, rule: BackupRule) -> Result<()> {
        self.ask_about_backups(BackupRequest::Rule(rule))
    }
}
