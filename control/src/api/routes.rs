//! The handler of each route. A new one also needs a line in `roles` and in `document`.

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get, post, put};

use super::tasks::data;
use super::{
    Api, activity, admit, alerts, backups, balancer, certificates, devices, disks, document, drills, events,
    history, live, metrics, moves, networks, nodes, page, relay, replicas, rotation, salvage, sessions,
    settings, snapshots, status, tasks, usage, users, vm_process, vms, volumes, watch,
};

pub(super) fn router(api: Api) -> Router {
    Router::new()
        .route("/v1/status", get(status::status))
        .route("/v1/watch", get(watch::watch))
        .route("/v1/volumes", post(volumes::create_volume))
        .route("/v1/volumes/{name}", delete(volumes::delete_volume))
        .route("/v1/volumes/{name}/resize", post(volumes::resize_volume))
        .route("/v1/volumes/{name}/mirror", post(replicas::set_mirror))
        .route("/v1/volumes/{name}/limit", post(replicas::set_limit))
        .route(
            "/v1/volumes/{name}/salvage",
            get(salvage::salvage_plan).post(salvage::salvage_volume),
        )
        .route("/v1/rotate", post(rotation::rotate))
        .route("/v1/volumes/{name}/layout", post(replicas::set_layout))
        .route(
            "/v1/volumes/{name}/verify",
            get(replicas::verification).post(replicas::verify_volume),
        )
        .route("/v1/volumes/{name}/attach", post(volumes::attach_volume))
        .route(
            "/v1/vms/{name}",
            get(vm_process::vm).put(vms::define_vm).delete(vms::delete_vm),
        )
        .route("/v1/vms/{name}/start", post(vms::start_vm))
        .route("/v1/vms/{name}/stop", post(vms::stop_vm))
        .route("/v1/vms/{name}/kill", post(vm_process::kill_vm))
        .route("/v1/vms/{name}/pause", post(vm_process::pause_vm))
        .route("/v1/vms/{name}/resume", post(vm_process::resume_vm))
        .route("/v1/vms/{name}/reboot", post(vm_process::reboot_vm))
        .route("/v1/vms/{name}/swap", post(vm_process::swap_vm))
        .route(
            "/v1/vms/{name}/move",
            get(moves::last_move)
                .post(moves::move_vm)
                .delete(moves::cancel_move),
        )
        .route("/v1/vms/{name}/arrival", get(moves::arrival))
        .route("/v1/balance", get(balancer::advice).put(balancer::set_balancing))
        .route("/v1/vms/{name}/console", get(relay::console))
        .route("/v1/vms/{name}/vnc", get(relay::vnc))
        .route("/v1/vms/{name}/port/{port}", get(relay::port))
        .route("/v1/vms/{name}/volumes", post(vm_process::add_volume))
        .route("/v1/vms/{name}/volumes/remove", post(vm_process::remove_volume))
        .route("/v1/nodes/{node}", delete(nodes::remove_node))
        .route("/v1/nodes/{node}/drain", post(nodes::drain_node))
        .route("/v1/nodes/{node}/maintenance", post(nodes::maintain_node))
        .route("/v1/nodes/{node}/memory", post(nodes::set_memory))
        .route("/v1/nodes/{node}/fail-over", post(nodes::fail_over))
        .route("/v1/nodes/{node}/command", post(nodes::command))
        .route("/v1/disks/{disk}", delete(disks::remove_disk))
        .route("/v1/disks/{disk}/give-up", post(disks::give_up_disk))
        .route("/v1/disks/{disk}/accept-older", post(disks::accept_older_disk))
        .route("/v1/disks/{disk}/class", post(disks::set_disk_class))
        .route(
            "/v1/networks",
            get(networks::list_networks).post(networks::create_network),
        )
        .route("/v1/networks/{name}", delete(networks::delete_network))
        .route("/v1/networks/{name}/edit", post(networks::edit_network))
        .route(
            "/v1/settings",
            get(settings::settings).put(settings::set_settings),
        )
        .route(
            "/v1/drills/{name}",
            get(drills::drill)
                .put(drills::begin_drill)
                .delete(drills::end_drill),
        )
        .route("/v1/drills/{name}/renew", post(drills::renew_drill))
        .route("/v1/drills/{name}/placement", get(drills::drill_placement))
        .route("/v1/drills/{name}/probe", get(drills::drill_probe))
        .route("/v1/volumes/{name}/clone", post(snapshots::clone_volume))
        .route(
            "/v1/volumes/{name}/changes/{since}/{snapshot}",
            get(snapshots::find_changes),
        )
        .route("/v1/volumes/{name}/image", post(snapshots::make_image))
        .route(
            "/v1/volumes/{name}/with-snapshots",
            delete(snapshots::delete_with_snapshots),
        )
        .route(
            "/v1/snapshots/{kind}/{name}",
            get(snapshots::list_snapshots).post(snapshots::take_snapshot),
        )
        .route(
            "/v1/snapshots/{kind}/{name}/{snapshot}",
            delete(snapshots::delete_snapshot),
        )
        .route(
            "/v1/snapshots/{kind}/{name}/{snapshot}/restore",
            post(snapshots::restore_snapshot),
        )
        .route("/v1/schedules/{kind}/{name}", put(snapshots::set_schedule))
        .route(
            "/v1/settings/code",
            get(settings::default_code).put(settings::set_default_code),
        )
        .route("/v1/backups", get(backups::backup_settings))
        .route("/v1/backups/repositories", put(backups::connect_repository))
        .route(
            "/v1/backups/repositories/{name}",
            get(backups::repository_secrets).delete(backups::disconnect_repository),
        )
        .route("/v1/backups/schedules", put(backups::schedule_backups))
        .route("/v1/events", get(events::events))
        .route("/v1/openapi.json", get(document::openapi))
        .route("/v1/usage", get(usage::usage))
        .route("/metrics", get(metrics::metrics))
        .route("/", get(page::index))
        .route("/web/{name}", get(page::file))
        .route(
            "/v1/session",
            get(sessions::who_am_i)
                .post(sessions::log_in)
                .delete(sessions::log_out),
        )
        .route("/v1/session/invitation", post(sessions::accept_invitation))
        .route("/v1/session/password", put(sessions::change_password))
        .route(
            "/v1/session/totp",
            put(sessions::set_totp).delete(sessions::remove_totp),
        )
        .route("/v1/users", get(users::list_users).post(users::add_user))
        .route(
            "/v1/users/{name}",
            put(users::set_role).delete(users::remove_user),
        )
        .route("/v1/users/{name}/reset", post(users::reset_user))
        .route("/v1/tokens", get(users::list_tokens).post(users::add_token))
        .route("/v1/tokens/{name}", delete(users::remove_token))
        .route(
            "/v1/settings/operators",
            get(users::operator_rights).put(users::set_operator_rights),
        )
        .route(
            "/v1/certificate",
            get(certificates::list_certificates)
                .put(certificates::set_certificate)
                .delete(certificates::remove_certificate),
        )
        .route("/v1/certificate/renew", post(certificates::renew_authority))
        .route("/v1/conditions", get(alerts::conditions))
        .route(
            "/v1/alerts",
            get(alerts::alert_settings).put(alerts::set_alert_delay),
        )
        .route("/v1/alerts/acknowledged", put(alerts::acknowledge))
        .route(
            "/v1/alerts/receivers/{name}",
            put(alerts::set_receiver).delete(alerts::remove_receiver),
        )
        .route("/v1/alerts/receivers/{name}/test", post(alerts::test_receiver))
        .route("/v1/live", get(live::live))
        .route("/v1/live/node", get(activity::activity))
        .route("/v1/history", get(history::history))
        .route("/v1/nodes/{node}/devices", get(devices::devices))
        .route("/v1/tasks", get(tasks::list_tasks))
        .route(
            "/v1/tasks/{name}",
            get(tasks::task)
                .put(tasks::submit_task)
                .delete(tasks::cancel_task),
        )
        .route("/v1/tasks/{name}/data", put(data::upload))
        .route("/v1/volumes/{name}/data", get(data::read_volume))
        .route("/v1/backups/list", get(data::list_backups))
        .route_layer(from_fn_with_state(api.clone(), events::record_request))
        .layer(DefaultBodyLimit::max(admit::BODY_MAX))
        .layer(from_fn_with_state(api.clone(), admit::admit))
        .layer(from_fn_with_state(api.clone(), page::add_headers))
        .with_state(api)
}
