//! Translates between the names that users give to nodes and the numbers that the control state uses.

use axum::http::StatusCode;
use unibody_state::{NodeId, State};

use super::failure::Failure;
pub(super) use super::failure::name_of;

/// Finds a node by its name or number.
pub(super) fn find_node(state: &State, name: &str) -> Result<NodeId, Failure> {
    let mut nodes = state.nodes.iter();
    // Users see the decimal number in JSON. Nodes send each other the hexadecimal form.
    let number = |id: &NodeId| id.0.to_string() == name || id.to_string() == name;
    let found = nodes.clone().find(|(_, node)| node.name == name);
    let found = found.or_else(|| nodes.find(|(id, _)| number(id)));
    found.map(|(id, _)| *id).ok_or_else(|| {
        let names: Vec<_> = state.nodes.values().map(|node| node.name.as_str()).collect();
        let why = format!("there is no node {name}; there are {}", names.join(", "));
        Failure(StatusCode::NOT_FOUND, why)
    })
}

/// Like [`find_node`], for a request in which the name is optional.
pub(super) fn find_optional(state: &State, name: Option<&str>) -> Result<Option<NodeId>, Failure> {
    name.map(|name| find_node(state, name)).transpose()
}
