//! Generates the OpenAPI document (`docs/formats/openapi.json`) from the handlers and from the types of their requests
//! and answers. Limits come from the constants that the code validates against. The failures that any request can have
//! are added to each request.

use std::collections::BTreeMap;

use axum::http::header;
use axum::response::IntoResponse;
use unibody_client::api;
use unibody_client::vm_host::SECONDS_MAX;
use unibody_dataplane::frontend::QUEUES_MAX;
use unibody_dataplane::geometry::{UNIT_MAX, UNIT_MIN, WIDTH_MAX};
use unibody_dataplane::ids::BLOCK;
use unibody_state::{ALERT_DELAYS, MIRROR_MAX, MTUS, NAME_BYTES_MAX, VLANS, VM_TIMEOUTS, VOLUME_BYTES_MAX};
use utoipa::openapi::path::Operation;
use utoipa::openapi::schema::{AdditionalProperties, Object, OneOfBuilder, Schema, Type};
use utoipa::openapi::{ContentBuilder, Ref, RefOr, ResponseBuilder};
use utoipa::{Number, OpenApi};

use super::roles::{self, Need};
use super::tasks::data;
use super::{
    activity, alerts, backups, balancer, certificates, devices, disks, drills, events, history, live,
    metrics, moves, networks, nodes, relay, replicas, rotation, salvage, sessions, settings, snapshots,
    status, tasks, usage, users, vm_process, vms, volumes, watch,
};

#[derive(OpenApi)]
#[openapi(
    info(title = "Unibody", description = "Volumes, disks, VMs and nodes of a cluster. A request carries the API token, a named token or a session. `x-role` is the least role that it needs."),
    paths(
        openapi, status::status, watch::watch, metrics::metrics,
        volumes::create_volume, volumes::resize_volume, volumes::delete_volume, volumes::attach_volume,
        replicas::set_mirror, replicas::set_limit, rotation::rotate, replicas::verification, replicas::verify_volume,
        salvage::salvage_plan, salvage::salvage_volume,
        replicas::set_layout, settings::default_code, settings::set_default_code,
        vms::define_vm, vms::start_vm, vms::stop_vm, vms::delete_vm,
        networks::list_networks, networks::create_network, networks::edit_network, networks::delete_network,
        nodes::maintain_node, nodes::set_memory, nodes::fail_over, settings::settings, settings::set_settings, events::events,
        nodes::drain_node, nodes::remove_node, disks::remove_disk, disks::give_up_disk, disks::accept_older_disk, disks::set_disk_class, nodes::command,
        vm_process::vm, vm_process::kill_vm, vm_process::pause_vm, vm_process::resume_vm, vm_process::swap_vm,
        vm_process::reboot_vm,
        moves::move_vm, moves::last_move, moves::cancel_move, moves::arrival, balancer::advice, balancer::set_balancing,
        vm_process::add_volume, vm_process::remove_volume,
        relay::console, relay::vnc, relay::port, usage::usage,
        snapshots::list_snapshots, snapshots::take_snapshot, snapshots::delete_snapshot, snapshots::restore_snapshot,
        snapshots::set_schedule, snapshots::find_changes, snapshots::clone_volume, snapshots::make_image, snapshots::delete_with_snapshots,
        backups::backup_settings, backups::connect_repository, backups::repository_secrets, backups::disconnect_repository, backups::schedule_backups,
        drills::begin_drill, drills::drill, drills::renew_drill, drills::end_drill, drills::drill_placement, drills::drill_probe,
        sessions::who_am_i, sessions::log_in, sessions::log_out, sessions::accept_invitation, sessions::change_password,
        sessions::set_totp, sessions::remove_totp, users::list_users, users::add_user, users::set_role, users::remove_user,
        users::reset_user, users::list_tokens, users::add_token, users::remove_token, users::operator_rights,
        users::set_operator_rights, certificates::list_certificates, certificates::set_certificate,
        certificates::remove_certificate, certificates::renew_authority, alerts::conditions, alerts::alert_settings,
        alerts::set_alert_delay, alerts::acknowledge, alerts::set_receiver, alerts::remove_receiver, alerts::test_receiver,
        live::live, activity::activity, history::history, devices::devices, tasks::list_tasks, tasks::task, tasks::submit_task,
        tasks::cancel_task, data::upload, data::read_volume, data::list_backups,
    ),
    components(schemas(api::Problem, api::Changes, unibody_client::snapshots::Kind)),
    modifiers(&Tags, &Token, &Limits, &Nulls, &Variants, &Failures, &Roles),
    security(("token" = []))
)]
struct Document;

/// This document.
#[utoipa::path(get, path = "/v1/openapi.json", responses((status = 200, body = Object)))]
pub(super) async fn openapi() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], document())
}

/// Replaces the generated tags, which are the modules of the handlers, by those of the first release. Client generators
/// name classes after tags, so a tag must not change when a handler moves.
struct Tags;

impl utoipa::Modify for Tags {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        for tag in operations(document)
            .filter_map(|request| request.tags.as_mut())
            .flatten()
        {
            let released = match tag.as_str() {
                "status" | "watch" => "show",
                "volumes" | "vms" | "nodes" => "act",
                "vm_process" => "machine",
                _ => continue,
            };
            released.clone_into(tag);
        }
    }
}

fn schemas(document: &mut utoipa::openapi::OpenApi) -> &mut BTreeMap<String, RefOr<Schema>> {
    let components = document.components.as_mut();
    &mut components.expect("the document has schemas").schemas
}

fn operations(document: &mut utoipa::openapi::OpenApi) -> impl Iterator<Item = &mut Operation> {
    let paths = document.paths.paths.values_mut();
    paths
        .flat_map(|path| [&mut path.get, &mut path.put, &mut path.post, &mut path.delete])
        .flatten()
}

/// Declares how a request carries the API token.
struct Token;

impl utoipa::Modify for Token {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
        if let Some(components) = &mut document.components {
            let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
            components.add_security_scheme("token", bearer);
        }
    }
}

/// Adds the limits that the code enforces for numbers and names.
struct Limits;

impl utoipa::Modify for Limits {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let mut set = |schema_name: &str, name: &str, limit: &dyn Fn(&mut Object)| {
            let schemas = schemas(document);
            let Some(RefOr::T(Schema::Object(schema))) = schemas.get_mut(schema_name) else {
                panic!("schema {schema_name} is missing or not an object")
            };
            let Some(RefOr::T(Schema::Object(property))) = schema.properties.get_mut(name) else {
                panic!("property {name} of schema {schema_name} is missing or has no type of its own")
            };
            limit(property);
        };
        let within = |least: u64, most: u64| {
            move |property: &mut Object| {
                property.minimum = Some(Number::UInt(least as usize));
                property.maximum = Some(Number::UInt(most as usize));
            }
        };
        let size = |property: &mut Object| {
            within(BLOCK as u64, VOLUME_BYTES_MAX)(property);
            property.multiple_of = Some(Number::UInt(BLOCK));
        };
        set("NewVolume", "name", &|property| {
            (property.min_length, property.max_length) = (Some(1), Some(NAME_BYTES_MAX));
            property.pattern = Some("^[A-Za-z0-9][A-Za-z0-9._-]*$".into());
        });
        set("NewVolume", "size", &size);
        set("Copies", "mirror", &within(1, MIRROR_MAX.into()));
        set("NewVolume", "mirror", &within(1, MIRROR_MAX.into()));
        set("NewVolume", "stripe_unit", &|property| {
            within(UNIT_MIN, UNIT_MAX)(property);
            let units = std::iter::successors(Some(UNIT_MIN), |unit| Some(unit * 2));
            let units = units.take_while(|unit| *unit <= UNIT_MAX);
            property.enum_values = Some(units.map(Into::into).collect());
        });
        set("NewVolume", "stripe_width", &within(1, WIDTH_MAX.into()));
        set("Resize", "size", &size);
        let range =
            |range: std::ops::RangeInclusive<u16>| within((*range.start()).into(), (*range.end()).into());
        set("NewNetwork", "port", &range(1..=u16::MAX));
        set("NewNetwork", "vlan", &range(VLANS));
        set("NewNetwork", "mtu", &range(MTUS));
        set("NetworkEdit", "mtu", &range(MTUS));
        let (least, most) = VM_TIMEOUTS.into_inner();
        set("Settings", "vm_timeout", &within(least.into(), most.into()));
        set(
            "AlertDelay",
            "delay",
            &within((*ALERT_DELAYS.start()).into(), (*ALERT_DELAYS.end()).into()),
        );
        set("VmVolume", "queues", &within(1, QUEUES_MAX.into()));
        for request in ["Swap", "VmStop", "VolumeOff"] {
            set(request, "seconds", &within(0, SECONDS_MAX));
        }
    }
}

/// Removed nodes, disks, volumes and VMs are `null` in the stream of changes. utoipa cannot derive that for the values
/// of a map, so it is added here.
struct Nulls;

impl utoipa::Modify for Nulls {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let schemas = schemas(document);
        let Some(RefOr::T(Schema::Object(changes))) = schemas.get_mut("Changes") else {
            panic!("schema Changes is missing or not an object")
        };
        for property in changes.properties.values_mut() {
            if let RefOr::T(Schema::Object(Object {
                additional_properties: Some(values),
                ..
            })) = property
                && let AdditionalProperties::RefOr(value) = &**values
            {
                let null = Object::with_type(Type::Null);
                let either = OneOfBuilder::new().item(null).item(value.clone()).build();
                **values = AdditionalProperties::RefOr(RefOr::T(Schema::OneOf(either)));
            }
        }
    }
}

/// States that a request with variants is refused if it has fields of another variant. utoipa supports this only for a
/// whole body. For nested variants it produces a schema that no value satisfies.
struct Variants;

impl utoipa::Modify for Variants {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let schemas = schemas(document);
        for name in ["LocalRequest", "VmAct"] {
            let Some(RefOr::T(Schema::OneOf(variants))) = schemas.get(name) else {
                panic!("schema {name} is missing or has no variants")
            };
            let mut variants = variants.clone();
            for variant in &mut variants.items {
                let RefOr::T(variant) = variant else { continue };
                let mut merged = merge(variant, schemas);
                // Serde ignores unknown fields of a variant without fields, so these stay allowed.
                if merged.properties.len() > 1 {
                    merged.additional_properties = Some(Box::new(AdditionalProperties::FreeForm(false)));
                }
                *variant = Schema::Object(merged);
            }
            schemas.insert(name.into(), RefOr::T(Schema::OneOf(variants)));
        }
        // Each of these is a string, or an object with one field.
        for name in ["Fault", "Channel", "Source", "Work"] {
            let Some(RefOr::T(Schema::OneOf(variants))) = schemas.get_mut(name) else {
                panic!("schema {name} is missing or has no variants")
            };
            for variant in &mut variants.items {
                if let RefOr::T(Schema::Object(variant)) = variant
                    && !variant.properties.is_empty()
                {
                    variant.additional_properties = Some(Box::new(AdditionalProperties::FreeForm(false)));
                }
            }
        }
    }
}

/// Merges the parts of an `allOf` schema into one object.
fn merge(schema: &Schema, schemas: &BTreeMap<String, RefOr<Schema>>) -> Object {
    match schema {
        Schema::Object(object) => object.clone(),
        Schema::AllOf(parts) => {
            let mut merged = Object::with_type(Type::Object);
            merged.description.clone_from(&parts.description);
            for part in &parts.items {
                let part = match part {
                    RefOr::T(part) => part,
                    RefOr::Ref(part) => {
                        let name = part.ref_location.rsplit('/').next().unwrap_or_default();
                        match schemas.get(name) {
                            Some(RefOr::T(part)) => part,
                            _ => panic!("schema {name} is missing"),
                        }
                    }
                };
                let part = merge(part, schemas);
                merged.properties.extend(part.properties);
                merged.required.extend(part.required);
            }
            merged
        }
        _ => panic!("the schema of a request is not an object"),
    }
}

/// Adds the failures that any request can have: it is refused (4XX), or cannot be fulfilled now (503).
struct Failures;

impl utoipa::Modify for Failures {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let problem = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem")));
        let problem = problem.build();
        for request in operations(document) {
            for status in ["4XX", "503"] {
                let response = ResponseBuilder::new().content("application/json", problem.clone());
                let response = RefOr::T(response.build());
                request.responses.responses.insert(status.into(), response);
            }
        }
    }
}

/// Adds the least role to each request.
struct Roles;

impl utoipa::Modify for Roles {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        for (route, item) in &mut document.paths.paths {
            for (method, request) in [
                ("GET", &mut item.get),
                ("PUT", &mut item.put),
                ("POST", &mut item.post),
                ("DELETE", &mut item.delete),
            ] {
                if let (Some(request), Some(Need::Role(role) | Need::Fresh(role))) =
                    (request, roles::need(method, route))
                {
                    request.extensions = Some([("x-role", role.to_string())].into_iter().collect());
                }
            }
        }
    }
}

/// The OpenAPI document of this version, as JSON.
pub fn document() -> String {
    Document::openapi()
        .to_pretty_json()
        .expect("a document has string keys only")
        + "\n"
}
