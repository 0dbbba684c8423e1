//! The table of routes: each handler once, with who may use it. Its attribute `utoipa::path` has the method and the path.
//! The router, the admission and the OpenAPI document all follow from this.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::{Method, header};
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, MethodRouter, on};
use unibody_client::api;
use unibody_state::Role::{Admin, Operator, Viewer};
use utoipa::OpenApi;

use super::document::{complete, operations};
use super::roles::{Need, Roles};
use super::tasks::{self, data, preview};
use super::{
    Api, activity, admit, alerts, backups, balancer, certificates, devices, disks, drills, events, files,
    history, kinds, live, metrics, moves, networks, nodes, page, recovery, relay, removal, replicas,
    rotation, salvage, sessions, settings, snapshots, standbys, status, usage, users, vm_process, vm_spec,
    vms, volumes, waits, watch,
};

/// The name of a handler, who may use it, and how it is routed.
type Handler = (&'static str, Need, fn(MethodFilter) -> MethodRouter<Api>);

macro_rules! routes {
    ($($need:expr => [$($($name:ident)::+,)+],)+) => {
        #[derive(OpenApi)]
        #[openapi(
            info(title = "Unibody", description = "Volumes, disks, VMs and nodes of a cluster. A request carries the API token, a named token or a session. `x-role` is the least role that it needs."),
            paths($($($($name)::+,)+)+),
            components(schemas(api::Problem, api::Changes, unibody_client::snapshots::Kind)),
            security(("token" = []))
        )]
        struct Document;

        const HANDLERS: &[Handler] = &[$($((
            *[$(stringify!($name)),+].last().unwrap(),
            $need,
            |method| on(method, $($name)::+),
        ),)+)+];
    };
}

routes! {
    Need::Nothing => [
        sessions::accept_invitation, sessions::log_in,
    ],
    Need::Role(Viewer) => [
        alerts::alert_settings, alerts::conditions, backups::backup_settings, backups::backup_subjects,
        backups::backup_time, balancer::advice,
        certificates::list_certificates, data::list_backups, devices::devices, drills::drill, events::events,
        history::history, live::live, metrics::metrics, moves::last_move, networks::list_networks, openapi,
        recovery::shutdown, replicas::verification, salvage::salvage_plan, sessions::log_out, sessions::who_am_i,
        settings::default_code, settings::settings, settings::storage, snapshots::list_snapshots, status::status,
        tasks::list_tasks, tasks::task, usage::usage, users::operator_rights, vm_process::vm, watch::watch,
        waits::vm_waits, waits::waits,
        kinds::get_disk, kinds::get_network, kinds::get_node, kinds::get_receiver, kinds::get_volume,
        kinds::list_disks, kinds::list_nodes, kinds::list_standbys, kinds::list_vms, kinds::list_volumes,
    ],
    Need::Fresh(Viewer) => [
        sessions::change_password, sessions::remove_totp, sessions::set_totp,
    ],
    Need::Role(Operator) => [
        data::read_volume, data::upload, moves::cancel_move, moves::move_vm, nodes::command, relay::console,
        relay::port, relay::vnc, replicas::set_layout, replicas::set_limit, replicas::set_mirror,
        replicas::verify_volume, snapshots::clone_volume, snapshots::delete_snapshot,
        snapshots::delete_with_snapshots, snapshots::find_changes, snapshots::make_image,
        snapshots::restore_snapshot, snapshots::set_schedule, snapshots::take_snapshot, tasks::cancel_task,
        tasks::submit_task, vm_process::add_volume, vm_process::kill_vm, vm_process::pause_vm,
        vm_process::reboot_vm, vm_process::remove_volume, vm_process::resume_vm, vm_process::swap_vm,
        vm_spec::define_vm, vms::delete_vm, vms::limit_vm, vms::start_vm, vms::stop_vm, volumes::create_volume,
        volumes::delete_volume, volumes::resize_volume, files::list_files, files::read_file,
        preview::preview_import, vm_process::insert_image, vm_spec::get_vm_spec, vm_spec::set_vm_spec,
        vms::rename_vm, snapshots::finish_volume, volumes::rename_volume,
        preview::check_import,
    ],
    Need::RoleOrTask(Admin) => [
        backups::repository_secrets, backups::track_backups, volumes::attach_volume, vms::mark_restore,
    ],
    Need::Role(Admin) => [
        activity::activity, alerts::acknowledge, alerts::remove_receiver, alerts::set_alert_delay,
        alerts::set_receiver, alerts::test_receiver, backups::connect_repository,
        backups::disconnect_repository, backups::schedule_backups, backups::set_backup_rule,
        balancer::set_balancing,
        disks::accept_older_disk, disks::give_up_disk, disks::remove_disk, disks::set_disk_class,
        drills::begin_drill, drills::drill_forecast, drills::drill_placement, drills::drill_probe, drills::end_drill,
        drills::renew_drill, moves::arrival, networks::create_network, networks::delete_network,
        networks::edit_network, nodes::drain_node, nodes::fail_over, nodes::maintain_node, removal::remove_node,
        nodes::set_memory, salvage::salvage_volume, settings::set_default_code, settings::set_settings,
        settings::set_storage,
        recovery::resume, recovery::shut_down, standbys::change_standby, standbys::standby,
        users::list_tokens, users::list_users, users::set_operator_rights, kinds::get_token, kinds::get_user,
        networks::set_network_rights, removal::confirm_erasure,
    ],
    Need::Fresh(Admin) => [
        certificates::remove_certificate, certificates::renew_authority, certificates::set_certificate,
        rotation::rotate, users::add_token, users::add_user, users::remove_token, users::remove_user,
        users::reset_user, users::set_role, recovery::export_recovery_key,
    ],
}

/// The web console. It is not part of the document.
const PAGE: [(&str, Handler); 2] = [
    ("/", ("index", Need::Nothing, |method| on(method, page::index))),
    (
        "/web/{name}",
        ("file", Need::Nothing, |method| on(method, page::file)),
    ),
];

/// Each handler with its method and path.
pub(super) static ROUTES: LazyLock<Vec<(Method, String, Handler)>> = LazyLock::new(|| {
    let mut routes = Vec::from(PAGE.map(|(path, handler)| (Method::GET, path.into(), handler)));
    for (method, path, operation) in operations(&mut Document::openapi()) {
        let mut named = HANDLERS
            .iter()
            .filter(|(name, ..)| operation.operation_id.as_deref() == Some(name));
        let (Some(handler), None) = (named.next(), named.next()) else {
            panic!("the handler of {method} {path} needs a name of its own")
        };
        routes.push((method, path.into(), *handler));
    }
    routes
});

pub(super) static ROLES: LazyLock<Roles> = LazyLock::new(|| {
    let mut roles = Roles::default();
    for (method, path, (_, need, _)) in &*ROUTES {
        roles.add(method.as_str(), path, *need);
    }
    roles
});

pub(super) fn router(api: Api) -> Router {
    let router = ROUTES
        .iter()
        .fold(Router::new(), |router, (method, path, (.., route))| {
            router.route(
                path,
                route(method.clone().try_into().expect("the methods are standard")),
            )
        });
    router
        .route_layer(from_fn_with_state(api.clone(), recovery::await_ledger))
        .route_layer(from_fn_with_state(api.clone(), events::record_request))
        .layer(DefaultBodyLimit::max(admit::BODY_MAX))
        .layer(from_fn_with_state(api.clone(), admit::admit))
        .layer(from_fn_with_state(api.clone(), page::add_headers))
        .with_state(api)
}

/// This document.
#[utoipa::path(get, path = "/v1/openapi.json", responses((status = 200, body = Object)))]
async fn openapi() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], document())
}

/// The OpenAPI document of this version, as JSON.
pub fn document() -> String {
    let mut document = Document::openapi();
    complete(&mut document, &ROLES);
    document
        .to_pretty_json()
        .expect("a document has string keys only")
        + "\n"
}
