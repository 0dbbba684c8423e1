//! Generates the OpenAPI document (`docs/formats/openapi.json`) from the handlers and from the types of their requests
//! and answers. Limits come from the constants that the code validates against. The failures that any request can have
//! are added to each request.

use std::collections::BTreeMap;

use axum::http::{Method, StatusCode};
use unibody_client::vm_control::SECONDS_MAX;
use unibody_dataplane::frontend::QUEUES_MAX;
use unibody_dataplane::geometry::{UNIT_MAX, UNIT_MIN, WIDTH_MAX};
use unibody_dataplane::ids::BLOCK;
use unibody_state::{ALERT_DELAYS, MIRROR_MAX, MTUS, NAME_BYTES_MAX, VLANS, VM_TIMEOUTS, VOLUME_BYTES_MAX};
use utoipa::Number;
use utoipa::openapi::path::Operation;
use utoipa::openapi::schema::{
    AdditionalProperties, KnownFormat, Object, OneOfBuilder, Schema, SchemaFormat, Type,
};
use utoipa::openapi::{ContentBuilder, OpenApi, Ref, RefOr, ResponseBuilder};

use super::roles::{Need, Roles};

/// Adds what utoipa cannot derive.
pub(super) fn complete(document: &mut OpenApi, roles: &Roles) {
    for step in [
        rename_tags,
        add_token,
        add_limits,
        allow_nulls,
        close_variants,
        describe_bytes,
        suit_generators,
        describe_responses,
        add_failures,
    ] {
        step(document);
    }
    for (method, route, request) in operations(document) {
        if let Some(Need::Role(role) | Need::RoleOrTask(role) | Need::Fresh(role)) =
            roles.need(method.as_str(), route)
        {
            request.extensions = Some([("x-role", role.to_string())].into_iter().collect());
        }
    }
}

/// Replaces the generated tags, which are the modules of the handlers, by those of the first release. Client generators
/// name classes after tags, so a tag must not change when a handler moves.
fn rename_tags(document: &mut OpenApi) {
    for tag in operations(document)
        .filter_map(|(.., request)| request.tags.as_mut())
        .flatten()
    {
        let released = match tag.as_str() {
            "status" | "watch" => "show",
            "volumes" | "vms" | "vm_spec" | "nodes" => "act",
            "vm_process" => "machine",
            _ => continue,
        };
        released.clone_into(tag);
    }
}

fn schemas(document: &mut OpenApi) -> &mut BTreeMap<String, RefOr<Schema>> {
    let components = document.components.as_mut();
    &mut components.expect("the document has schemas").schemas
}

/// All operations, each with its method and path.
pub(super) fn operations(document: &mut OpenApi) -> impl Iterator<Item = (Method, &str, &mut Operation)> {
    document.paths.paths.iter_mut().flat_map(|(path, item)| {
        let methods = [Method::GET, Method::PUT, Method::POST, Method::DELETE].into_iter();
        methods
            .zip([&mut item.get, &mut item.put, &mut item.post, &mut item.delete])
            .filter_map(|(method, request)| Some((method, path.as_str(), request.as_mut()?)))
    })
}

/// Avoids two forms for which openapi-python-client leaves a route or a type out: an object as a default, and an unnamed object
/// within a variant.
fn suit_generators(document: &mut OpenApi) {
    let mut named = BTreeMap::new();
    for (name, schema) in schemas(document) {
        match schema {
            RefOr::T(Schema::Object(object)) => {
                for property in object.properties.values_mut() {
                    let default = match property {
                        RefOr::T(Schema::OneOf(property)) => &mut property.default,
                        RefOr::Ref(property) => &mut property.default,
                        _ => continue,
                    };
                    default.take_if(|default| default.is_object());
                }
            }
            RefOr::T(Schema::OneOf(variants)) => {
                for variant in &mut variants.items {
                    let RefOr::T(Schema::Object(variant)) = variant else {
                        continue;
                    };
                    for (key, inner) in &mut variant.properties {
                        if matches!(inner, RefOr::T(Schema::Object(inner)) if !inner.properties.is_empty()) {
                            let name = format!("{name}_{key}");
                            named.insert(
                                name.clone(),
                                std::mem::replace(inner, Ref::from_schema_name(name).into()),
                            );
                        }
                    }
                }
            }
            _ => {}
        }
    }
    schemas(document).extend(named);
}

/// Declares how a request carries the API token.
fn add_token(document: &mut OpenApi) {
    use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
    if let Some(components) = &mut document.components {
        let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
        components.add_security_scheme("token", bearer);
    }
}

/// The pattern of a volume's version.
pub(super) const VERSION_PATTERN: &str = "^[0-9A-Fa-f]{16}$";

/// Adds the limits that the code enforces for numbers and names.
fn add_limits(document: &mut OpenApi) {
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
    for name in ["version", "since"] {
        set("Survey", name, &|property| {
            property.pattern = Some(VERSION_PATTERN.into())
        });
    }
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
    let range = |range: std::ops::RangeInclusive<u16>| within((*range.start()).into(), (*range.end()).into());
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
    for request in ["Swap", "VmReboot", "VmStop", "VolumeOff"] {
        set(request, "seconds", &within(0, SECONDS_MAX));
    }
    for request in ["Swap", "VmReboot"] {
        set(request, "wait", &within(0, SECONDS_MAX));
    }
}

/// Removed nodes, disks, volumes and VMs are `null` in the stream of changes. utoipa cannot derive that for the values
/// of a map, so it is added here.
fn allow_nulls(document: &mut OpenApi) {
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

/// States that a request with variants is refused if it has fields of another variant. utoipa supports this only for a
/// whole body. For nested variants it produces a schema that no value satisfies.
fn close_variants(document: &mut OpenApi) {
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

/// Gives a schema to each body of raw bytes. Generators of clients leave out a body without one.
fn describe_bytes(document: &mut OpenApi) {
    let mut bytes = Object::with_type(Type::String);
    bytes.format = Some(SchemaFormat::KnownFormat(KnownFormat::Binary));
    for (.., request) in operations(document) {
        let answer = match request.responses.responses.get_mut("200") {
            Some(RefOr::T(answer)) => answer.content.get_mut("application/octet-stream"),
            _ => None,
        };
        let body = match &mut request.request_body {
            Some(RefOr::T(body)) => body.content.get_mut("application/octet-stream"),
            _ => None,
        };
        for content in answer.into_iter().chain(body) {
            if let RefOr::T(content) = content {
                content.schema = Some(bytes.clone().into());
            }
        }
    }
}

/// OpenAPI 3.1 requires a description of each response, and utoipa leaves out an empty one.
fn describe_responses(document: &mut OpenApi) {
    for (status, response) in operations(document).flat_map(|(.., request)| &mut request.responses.responses)
    {
        if let RefOr::T(response) = response
            && response.description.is_empty()
        {
            let reason = status
                .parse()
                .ok()
                .and_then(|code: StatusCode| code.canonical_reason());
            response.description = reason.expect("handlers declare standard status codes").into();
        }
    }
}

/// Adds the failures that any request can have.
fn add_failures(document: &mut OpenApi) {
    let problem = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem")));
    let problem = problem.build();
    for (.., request) in operations(document) {
        for (status, meaning) in [
            ("4XX", "The request is refused."),
            ("503", "The request cannot be fulfilled now."),
        ] {
            let response = ResponseBuilder::new()
                .description(meaning)
                .content("application/json", problem.clone());
            let response = RefOr::T(response.build());
            request.responses.responses.insert(status.into(), response);
        }
    }
}
