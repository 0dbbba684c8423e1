//! Lists and sends the files inside backups and snapshots. The node that is asked reads them.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::{FutureExt, StreamExt, stream};
use serde::Deserialize;
use tokio::sync::mpsc::Receiver;
use unibody_client::guest_files::{FileListing, FileRequest, FileSource};

use super::Api;
use super::admit::Permit;
use super::events::Wording;
use super::extract::Query;
use crate::duties::tasks::browsers::Part;
use crate::failure::{Failure, bad_request, conflict, unavailable};

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Which {
    /// The VM or volume.
    name: String,
    /// The name is that of a volume, even if there is a VM with this name.
    volume: Option<bool>,
    /// The name of a snapshot, or the ID of a backup.
    at: String,
    /// For a backup: the location of its repository.
    repository: Option<String>,
    /// The device of the file system. Without it, the root of the operating system.
    file_system: Option<String>,
    /// The path in there. Without it, `/`.
    path: Option<String>,
}

async fn next(parts: &mut Receiver<Part>) -> Part {
    parts.recv().await.unwrap_or_else(|| {
        Err("the reader of the files has ended: try again, and see the log of the node".into())
    })
}

async fn answer(api: Api, permit: Permit, which: Which, wants_content: bool) -> Result<Response, Failure> {
    let (
        Which {
            name,
            volume,
            at,
            repository,
            file_system,
            path,
        },
        (view, _),
    ) = (which, api.view().await);
    let (state, volume, path) = (
        &view.state,
        volume.unwrap_or_default(),
        path.unwrap_or_else(|| "/".into()),
    );
    state.check_serves(api.me)?;
    if let Some(location) = &repository {
        state.backups.repository(location)?;
        if !at.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(bad_request(
                "`at` is the ID of a backup: see `unibody backup list`",
            ));
        }
    }
    let volumes = state
        .vms
        .get(&name)
        .filter(|_| !volume)
        .map_or(std::slice::from_ref(&name), |vm| &vm.spec.volumes);
    let versions = volumes
        .iter()
        .filter_map(|name| state.volumes.get(name))
        .filter_map(|one| Some((one.id, one.past.snapshot(&at)?.version)))
        .collect();
    let wording = Wording(format!("download {path:?} of {name}@{at:.24}"));
    let (source, request) = (
        FileSource {
            name,
            volume,
            at,
            repository,
        },
        FileRequest {
            file_system,
            path,
            wants_content,
        },
    );
    let mut parts = api
        .clients
        .browsers
        .ask(&api, (source, versions), request)
        .map_err(unavailable)?;
    let body = match next(&mut parts).await.map_err(conflict)? {
        None => Body::empty(),
        // A later error breaks the connection, so that no client takes a part for the whole.
        Some(first) => {
            let rest = stream::unfold(
                (parts, Box::pin(permit.ended().fuse())),
                async |(mut parts, mut ended)| {
                    let part = tokio::select! {
                        part = next(&mut parts) => part,
                        () = &mut ended => Err("the credential has ended".into()),
                    };
                    Some((part.transpose()?, (parts, ended)))
                },
            );
            Body::from_stream(stream::iter([Ok(first)]).chain(rest))
        }
    };
    let kind = if wants_content {
        "application/octet-stream"
    } else {
        "application/json"
    };
    Ok(([(header::CONTENT_TYPE, kind)], Extension(wording), body).into_response())
}

/// A directory in a backup or a snapshot. The first question about each takes some seconds, and without KVM a minute or more.
#[utoipa::path(get, path = "/v1/files", params(Which), responses((status = 200, body = FileListing)))]
pub(super) async fn list_files(
    State(api): State<Api>,
    Extension(permit): Extension<Permit>,
    Query(which): Query<Which>,
) -> Result<Response, Failure> {
    answer(api, permit, which, false).await
}

/// The content of a file in a backup or a snapshot, or a directory as a tar archive.
#[utoipa::path(get, path = "/v1/files/content", params(Which), responses((status = 200, content_type = "application/octet-stream")))]
pub(super) async fn read_file(
    State(api): State<Api>,
    Extension(permit): Extension<Permit>,
    Query(which): Query<Which>,
) -> Result<Response, Failure> {
    answer(api, permit, which, true).await
}
