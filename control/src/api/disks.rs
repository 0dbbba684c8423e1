//! Sets the class of disks, and removes them from the cluster.
//!
//! A readable disk keeps its replicas until they have been copied to other disks. For an unreadable disk the operator
//! has to say whether it is gone for good. A disk counts as unreadable only if its node reports that, or if the node is
//! dead. A node that merely does not answer may still have all of its disks in service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use unibody_client::api::{ErrorCode, GivenUp};
use unibody_client::layout::DiskClass;
use unibody_client::local_request::LocalRequest;
use unibody_client::status::DiskStatus;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::{AbsentDisk, Command, Disk, NodeId, State as Control, parts};

use super::events::Wording;
use super::extract::{JsonBody, Path};
use super::{Api, Done, Reply};
use crate::cluster::handle::ask::Reported;
use crate::cluster::handle::outage::{online, why_uncertain};
use crate::cluster::older_copies;
use crate::disks::last_copies;
use crate::failure::{Failure, bad_request, conflict};
use crate::volumes::salvage::why_needed;

/// A device that hangs must not hold up its removal.
const SERIAL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Sets the class of a disk. The data of volumes that name another class moves away.
#[utoipa::path(post, path = "/v1/disks/{disk}/class", params(("disk" = String, Path, description = "its identity, or its name if no other node has one of that name")), request_body = DiskClass, responses((status = 204)))]
pub(super) async fn set_disk_class(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(DiskClass { class }): JsonBody<DiskClass>,
) -> Done {
    let Named::Known(found) = KnownDisk::by_name(&api, &name).await? else {
        return Err(conflict(format!("disk {name} is not in service")));
    };
    let command =
        crate::disks::class::set(found.disk, class).map_err(|error| bad_request(error.to_string()))?;
    api.propose_no_content(command).await
}

/// Removes a disk for good: its replicas move to other disks, then the cluster forgets it. Refused if the only copies
/// that can be read would be lost.
#[utoipa::path(delete, path = "/v1/disks/{disk}", params(("disk" = String, Path, description = "its identity, or its name if no other node has one of that name")), responses((status = 204)))]
pub(super) async fn remove_disk(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<(StatusCode, Option<Extension<Wording>>, ()), Failure> {
    let named = KnownDisk::by_name(&api, &name).await?;
    let wording = match &named {
        Named::Known(found) => found.wording(&api).await,
        Named::LeftOver(..) => None,
    };
    Ok((remove(&api, named, name).await?, wording, ()))
}

async fn remove(api: &Api, named: Named, name: String) -> Done {
    let found = match named {
        Named::Known(found) => found,
        // The cluster has forgotten the disk, but its node still lists it.
        Named::LeftOver(node, disk) => {
            let view = api.cluster.view();
            let forget = LocalRequest::DiskForget { disk };
            let answer = api.ask(&view.state, node, forget).await;
            return answer.map(|_| StatusCode::NO_CONTENT).map_err(conflict);
        }
    };
    let disk = found.disk.0;
    if found.is_in_service(&name)? {
        return api.propose_no_content(Command::DiskLeave { disk }).await;
    }
    let only_copies = found.only_copies();
    if !only_copies.is_empty() {
        let why = format!(
            "disk {name} can not be read, and no other copy of {} can be read now: put it or the disks with the other \
             copies back into service first. If it is gone for good, `unibody disk remove {name} --lost` gives up its data, and keeps \
             older copies for `unibody volume salvage`",
            parts(&only_copies)
        );
        return Err(lacks_copies(&found.state, &found.reported, why));
    }
    if let Some(why) = why_needed(&found.state, found.disk, |disk| found.is_online(disk)) {
        return Err(lacks_copies(&found.state, &found.reported, why));
    }
    api.propose_no_content(Command::DiskOut { disk, lost: false })
        .await
}

/// Gives up the data on a disk that cannot be read. The answer lists the parts of volumes that have no other readable
/// copy now. A part that has an in-sync copy on another disk becomes readable again when that disk returns. Any other
/// part waits for a salvage if it has an older copy, and is otherwise lost until it is written again.
#[utoipa::path(post, path = "/v1/disks/{disk}/give-up", params(("disk" = String, Path, description = "its identity, or its name if no other node has one of that name")), responses((status = 200, body = GivenUp)))]
pub(super) async fn give_up_disk(State(api): State<Api>, Path(name): Path<String>) -> Reply<GivenUp> {
    let Named::Known(found) = KnownDisk::by_name(&api, &name).await? else {
        let why = format!("disk {name} has no data of the cluster: remove it without --lost");
        return Err(conflict(why));
    };
    if found.is_in_service(&name)? {
        let why = format!(
            "disk {name} is in service, so its data can be moved: remove it without --lost, or take it out of service with `unibody disk fail` first"
        );
        return Err(conflict(why));
    }
    if let Some(heir) = found.state.absent_heir(found.disk, |disk| found.is_online(disk)) {
        return Err(conflict(format!(
            "the best copy of some data of disk {name} is on disk {heir}, which is out of service too: bring that back, or give it up first with `unibody disk remove {heir} --lost`"
        )));
    }
    let unreadable = found.only_copies();
    let disk = found.disk.0;
    api.propose(Command::DiskOut { disk, lost: true }).await?;
    Ok(Json(GivenUp { unreadable }))
}

/// Accepts the old data of every disk that is an older copy of itself and has no newer copy in service. All later
/// writes are lost.
#[utoipa::path(post, path = "/v1/disks/{disk}/accept-older", params(("disk" = String, Path, description = "its identity, or its name if no other node has one of that name")), responses((status = 204)))]
pub(super) async fn accept_older_disk(State(api): State<Api>, Path(name): Path<String>) -> Done {
    let Named::Known(found) = KnownDisk::by_name(&api, &name).await? else {
        return Err(conflict(format!("disk {name} is not an older copy of itself")));
    };
    let command = found.accept_older(&name, crate::raft::random())?;
    api.propose_no_content(command).await
}

/// Finds a disk of this node by its name or identity, if it is in service.
fn own_disk<'a>(api: &Api, reported: &'a Reported, name: &str) -> Option<&'a DiskStatus> {
    let matches = |disk: &&DiskStatus| disk.state == "online" && (disk.name == name || disk.uuid == name);
    reported.get(&api.me)?.disks.iter().find(matches)
}

/// Refuses to take a disk of this node out of service if it has the only readable copy of some chunk.
pub(super) async fn check_copies(api: &Api, state: &Arc<Control>, name: &str) -> Result<(), Failure> {
    let reported = api.disk_reports(state).await;
    if !reported.contains_key(&api.me) {
        return Err(conflict(
            ErrorCode::NodeLate.because("the node is busy: try again, or use --force"),
        ));
    }
    let found = own_disk(api, &reported, name);
    let matches = |disk: &&Disk| found.is_some_and(|found| found.uuid == disk.to_string());
    // A disk that is not in service is refused by the agent.
    let Some(&disk) = state.disks.keys().find(matches) else {
        return Ok(());
    };
    let online = online(&reported);
    let only_copies = state.alone_on(disk, |disk| online.contains(&disk.to_string()));
    last_copies(state, only_copies).map_or(Ok(()), |why| Err(lacks_copies(state, &reported, why)))
}

/// A refusal for lack of other copies. It is temporary while a node that may have them is only late.
fn lacks_copies(state: &Control, reported: &Reported, error: String) -> Failure {
    let code = state
        .disks
        .keys()
        .find_map(|&disk| why_uncertain(state, reported, disk)?.code);
    conflict(unibody_client::api::Problem::new(error, code))
}

/// Finds a disk of this node by its name, if it is in service and is being emptied because it was removed or slow.
pub(super) async fn find_leaving(api: &Api, state: &Arc<Control>, name: &str) -> Option<DiskUuid> {
    let reported = api.disk_reports(state).await;
    let found = own_disk(api, &reported, name)?;
    let mut known = state.disks.iter();
    let (disk, record) = known.find(|(disk, _)| disk.to_string() == found.uuid)?;
    (record.out && !record.drained).then_some(disk.0)
}

/// The disk that a request names.
enum Named {
    /// A disk of the cluster.
    Known(KnownDisk),
    /// A disk that the cluster has forgotten, and that only this node still lists, under this name.
    LeftOver(NodeId, String),
}

/// A disk of the cluster, and what the nodes report of all disks.
struct KnownDisk {
    state: Arc<Control>,
    online: BTreeSet<String>,
    disk: Disk,
    reported: Reported,
}

impl KnownDisk {
    /// Names the disk in the event of a request. The cluster forgets it just when somebody has to find it in its machine.
    async fn wording(&self, api: &Api) -> Option<Extension<Wording>> {
        let (uuid, node) = (self.disk.to_string(), self.state.disks.get(&self.disk)?.node);
        let path = &self
            .reported
            .get(&node)?
            .disks
            .iter()
            .find(|disk| disk.uuid == uuid)?
            .name;
        let listed = super::devices::devices(State(api.clone()), Path(node.to_string()), Default::default());
        let listed = tokio::time::timeout(SERIAL_TIMEOUT, listed)
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default()
            .0;
        let serial = listed
            .into_iter()
            .find(|device| device.disk.as_ref() == Some(&uuid))
            .and_then(|device| device.serial);
        let serial = serial
            .map(|serial| format!(", with the serial number {serial}"))
            .unwrap_or_default();
        Some(Extension(Wording(format!(
            "remove disk {uuid}: {path} in {}{serial}",
            crate::failure::name_of(&self.state, node)
        ))))
    }

    /// Finds a disk by its identity, or by its name if only one node has a disk of that name.
    async fn by_name(api: &Api, name: &str) -> Result<Named, Failure> {
        let (view, _) = api.view().await;
        let state = &view.state;
        let reported = api.disk_reports(state).await;
        let disks = reported
            .iter()
            .flat_map(|(node, status)| status.disks.iter().map(|disk| (*node, disk)));
        let named: Vec<_> = disks
            .filter(|(_, disk)| disk.uuid == name || disk.name == name)
            .collect();
        let find_known = |uuid: &str| {
            let mut known = state.disks.keys();
            known.find(|known| known.to_string() == uuid).copied()
        };
        let disk = match (find_known(name), &named[..]) {
            (Some(disk), _) => disk,
            (None, [(node, found)]) => match find_known(&found.uuid) {
                Some(disk) => disk,
                None => return Ok(Named::LeftOver(*node, found.name.clone())),
            },
            (None, []) => {
                let why = format!("there is no disk {name}: see `unibody disk list`");
                return Err(Failure(StatusCode::NOT_FOUND, why.into()));
            }
            (None, _) => {
                let why =
                    format!("several nodes have a disk {name}: use its identity from `unibody disk list`");
                return Err(conflict(why));
            }
        };
        Ok(Named::Known(KnownDisk {
            state: Arc::clone(state),
            online: online(&reported),
            disk,
            reported,
        }))
    }

    /// Whether the disk is in service. Fails if that is unknown: a late answer of a node must not lead an operator to
    /// give up readable data.
    fn is_in_service(&self, name: &str) -> Result<bool, Failure> {
        if self.is_online(self.disk) {
            return Ok(true);
        }
        match why_uncertain(&self.state, &self.reported, self.disk) {
            Some(why) => Err(conflict(
                why.reworded(format!("it is not known whether disk {name} can be read: {why}")),
            )),
            None => Ok(false),
        }
    }

    fn is_online(&self, disk: Disk) -> bool {
        self.online.contains(&disk.to_string())
    }

    /// The command that accepts the data of all older copies of disks. Fails if a disk with newer data may still be in
    /// service.
    fn accept_older(&self, name: &str, salt: u128) -> Result<Command, Failure> {
        let state = &*self.state;
        let disks = older_copies(state, &self.reported);
        if !disks.iter().any(|older| older.disk == self.disk.0) {
            return Err(conflict(format!(
                "disk {name} is not an older copy of itself: leave out --older"
            )));
        }
        if self.only_copies().is_empty() {
            return Err(conflict(format!(
                "newer copies of everything on disk {name} are in service: leave out --older, and it is rebuilt from them"
            )));
        }
        let mut absent = Vec::new();
        for (&disk, record) in &state.disks {
            if self.is_online(disk) || disks.iter().any(|older| older.disk == disk.0) {
                continue;
            }
            if let Some(why) = why_uncertain(state, &self.reported, disk) {
                return Err(conflict(why.reworded(format!(
                    "it is not known whether disk {disk} can be read, and it may have newer data: {why}"
                ))));
            }
            absent.push(AbsentDisk {
                disk: disk.0,
                boot: record.boot,
            });
        }
        Ok(Command::AcceptOlder { disks, absent, salt })
    }

    /// For each volume, the number of chunks that are in sync on the disk and cannot be read from any other disk.
    fn only_copies(&self) -> BTreeMap<String, u64> {
        self.state.alone_on(self.disk, |disk| self.is_online(disk))
    }
}
