//! Begins, steers and ends drills, for `unibody drill`.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use futures_util::future::join_all;
use serde::Deserialize;
use unibody_client::drills::{DrillForecast, DrillStatus, DrillVolume, NewDrill, Renewal, Stored};
use unibody_client::local_request::LocalRequest;
use unibody_dataplane::code::Group;
use unibody_dataplane::geometry::Geometry;
use unibody_state::planner::evacuate::early;
use unibody_state::planner::forecast;
use unibody_state::{
    Command, Disk, Drill, DrillCommand, DrillStep, MIRROR_MAX, Refused, State as Control, Volume, planner,
};
use utoipa::IntoParams;

use super::extract::{JsonBody, Path, Query};
use super::{Api, Done, Reply};
use crate::cluster::DiskReport;
use crate::cluster::handle::room;
use crate::cluster::handle::volumes::status_at;
use crate::failure::{Failure, bad_request, conflict, name_of};

/// The largest volume of a drill. Its program keeps four bytes for each block.
const BYTES_MAX: u64 = 256 << 30;
const STRIPE_UNIT: u64 = 256 << 10;
/// Bytes of the answer by which a link is measured.
const PROBE_BYTES: usize = 16 << 20;

fn find<'a>(state: &'a Control, name: &str) -> Result<&'a Drill, Failure> {
    let drill = state.drill.as_ref().filter(|drill| drill.name == name);
    drill.ok_or_else(|| conflict(format!("there is no drill {name}")))
}

fn find_disks(state: &Control, names: &[String]) -> Result<BTreeSet<Disk>, Failure> {
    let find = |name: &String| {
        let found = state.disks.keys().find(|disk| disk.to_string() == *name);
        found
            .copied()
            .ok_or_else(|| bad_request(format!("no disk has the identity {name}")))
    };
    names.iter().map(find).collect()
}

/// Begins a drill, with a volume of its own that has its name. It has to be renewed every few seconds.
#[utoipa::path(put, path = "/v1/drills/{name}", params(("name" = String, Path)), request_body = NewDrill, responses((status = 204)))]
pub(super) async fn begin_drill(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(new): JsonBody<NewDrill>,
) -> Done {
    let (view, _) = api.view().await;
    let state = &*view.state;
    if !(1..=BYTES_MAX).contains(&new.size) || !(2..=MIRROR_MAX).contains(&new.mirror) {
        let most = BYTES_MAX >> 30;
        return Err(bad_request(format!(
            "a drill's volume has up to {most} GiB, and 2 to {MIRROR_MAX} copies"
        )));
    }
    let number = |name: &String| state.volume(name).map(|volume| volume.id);
    let others: BTreeSet<u32> = new.volumes.iter().map(number).collect::<Result<_, _>>()?;
    let least =
        |volume: &Volume| usize::from(others.contains(&volume.id)) * if new.accept_one_copy { 1 } else { 2 };
    let disks = find_disks(state, &new.disks)?;
    let mut reasons = state.drill_refusals(&disks, least);
    for name in &new.volumes {
        if !state.volumes[name].is_on(|disk| disks.contains(&disk)) {
            reasons.push(format!(
                "volume {name} has no copy on what fails: leave it out, or choose another --victim"
            ));
        }
    }
    if !reasons.is_empty() {
        return Err(conflict(reasons.join("; ")));
    }
    let (layout, _) = crate::volumes::layout::of_new(state, &new.layout, Some(new.mirror))?;
    let stripe_width = planner::default_width(state);
    let geometry =
        Geometry::new(STRIPE_UNIT, stripe_width).map_err(|error| bad_request(error.to_string()))?;
    let create = Command::CreateVolume {
        name,
        size: new.size,
        mirror: new.mirror,
        stripe_unit: STRIPE_UNIT,
        stripe_width,
        read_only: false,
        instance: crate::raft::random(),
        chunks: room::plan(
            &api,
            &view.state,
            geometry.chunks(new.size),
            new.mirror,
            layout.class.as_deref(),
            None,
        )
        .await?,
    };
    let begin = DrillCommand::Begin {
        create: Box::new(create),
        others,
        accepts_one_copy: new.accept_one_copy,
    };
    api.propose_no_content(layout.around(Command::Drill(begin))).await
}

/// Renews a drill, and changes what it does. The leader ends a drill that is not renewed for 30 s.
#[utoipa::path(post, path = "/v1/drills/{name}/renew", params(("name" = String, Path)), request_body = Renewal, responses((status = 204)))]
pub(super) async fn renew_drill(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(renewal): JsonBody<Renewal>,
) -> Done {
    let view = api.cluster.view();
    let step = match renewal.step {
        None => None,
        Some(step) => Some(DrillStep {
            disks: find_disks(&view.state, &step.disks)?,
            cut: step.cut,
            rebuild: step.rebuild,
            hash_pass: step.hash_pass,
        }),
    };
    api.propose_no_content(Command::Drill(DrillCommand::Renew { name, step }))
        .await
}

/// Ends a drill. Its faults end, and its volume and its VM are deleted.
#[utoipa::path(delete, path = "/v1/drills/{name}", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn end_drill(State(api): State<Api>, Path(name): Path<String>) -> Done {
    let why = "it was ended on request".into();
    api.propose_no_content(Command::Drill(DrillCommand::End { name, why }))
        .await
}

/// The state of a drill and of its volumes, as this node knows it.
#[utoipa::path(get, path = "/v1/drills/{name}", params(("name" = String, Path)), responses((status = 200, body = DrillStatus)))]
pub(super) async fn drill(State(api): State<Api>, Path(name): Path<String>) -> Reply<DrillStatus> {
    let view = api.cluster.view();
    let (api, state) = (&api, &*view.state);
    let drill = find(state, &name)?;
    let included = state.volumes.iter().filter(|(_, volume)| drill.includes(volume));
    let asked = included.map(async |(name, volume)| {
        let status = match volume.owner {
            Some(owner) => status_at(api, state, owner, name).await.ok().flatten(),
            None => None,
        };
        DrillVolume {
            name: name.clone(),
            owner: volume.owner.map(|owner| name_of(state, owner)),
            is_full: volume.is_full(),
            status,
        }
    });
    let asked: Vec<_> = asked.collect();
    Ok(Json(DrillStatus {
        ended: drill.ended.clone(),
        is_cleaned_up: drill.is_cleaned_up,
        volumes: join_all(asked).await,
    }))
}

/// The disks of each chunk of a drill's own volume, and then those of each group if it is coded.
#[utoipa::path(get, path = "/v1/drills/{name}/placement", params(("name" = String, Path)), responses((status = 200, body = Vec<Vec<String>>)))]
pub(super) async fn drill_placement(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Reply<Vec<Vec<String>>> {
    let (view, _) = api.view().await;
    find(&view.state, &name)?;
    let volume = view.state.drill_volume().ok_or(Refused::NoVolume(name))?;
    let chunks = volume
        .chunks
        .iter()
        .map(|slots| slots.iter().map(|slot| slot.disk.to_string()).collect());
    let locations = |group: Group| {
        group
            .columns()
            .filter_map(|column| Some(volume.columns.locations(column).first()?.disk.to_string()))
            .collect()
    };
    Ok(Json(
        chunks.chain(volume.columns.groups().map(locations)).collect(),
    ))
}

/// The disks whose failure is forecast.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Victims {
    /// Their identities, separated by commas.
    disks: String,
}

/// What a real failure of these disks would cause, by the present placement, owners and data.
#[utoipa::path(get, path = "/v1/drills/{name}/forecast", params(("name" = String, Path), Victims), responses((status = 200, body = DrillForecast)))]
pub(super) async fn drill_forecast(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(Victims { disks }): Query<Victims>,
) -> Reply<DrillForecast> {
    let (view, _) = api.view().await;
    let own = find(&view.state, &name)?.volume;
    let victims = find_disks(&view.state, &Vec::from_iter(disks.split(',').map(String::from)))?;
    let mut all = Stored::default();
    for disk in &victims {
        let request = LocalRequest::Stored {
            disk: disk.to_string(),
        };
        let answer = (api.ask(&view.state, view.state.disks[disk].node, request).await).map_err(conflict)?;
        let stored: Stored = serde_json::from_value(answer).map_err(|error| conflict(error.to_string()))?;
        all.out_after_seconds = stored.out_after_seconds;
        for (volume, sums) in stored.volumes.into_iter().filter(|(volume, _)| *volume != own) {
            for (all, (bytes, count)) in all.volumes.entry(volume).or_default().iter_mut().zip(sums) {
                *all = (all.0 + bytes, all.1 + count);
            }
        }
    }
    let mut report = DiskReport::default();
    report.update(&view.state, &api.reports(&view.state).await);
    let observed = planner::ObservedState {
        online: report.online,
        missing: report.missing,
        usage: report.usage,
        ..Default::default()
    };
    let planning = tokio::task::spawn_blocking(move || {
        let traffic = forecast::traffic(&view.state, &observed, &victims, |volume| {
            let sums = all.volumes.get(&volume.id).copied().unwrap_or_default();
            sums.map(|(bytes, count)| bytes / count.max(1))
        });
        let is_early = forecast::is_early(&view.state, &observed, &victims, &traffic);
        let most = if is_early {
            early::FAILED_AFTER.as_secs()
        } else {
            u64::MAX
        };
        DrillForecast {
            wait_seconds: all.out_after_seconds.min(most),
            out_after_seconds: all.out_after_seconds,
            traffic,
        }
    });
    Ok(Json(planning.await.map_err(|error| conflict(error.to_string()))?))
}

/// 16 MiB of zeros, by which a drill measures the link to this node.
#[utoipa::path(get, path = "/v1/drills/{name}/probe", params(("name" = String, Path)), responses((status = 200, content_type = "application/octet-stream")))]
pub(super) async fn drill_probe(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<impl IntoResponse, Failure> {
    find(&api.cluster.view().state, &name)?;
    Ok((
        [(header::CONTENT_TYPE, "application/octet-stream")],
        vec![0u8; PROBE_BYTES],
    ))
}
