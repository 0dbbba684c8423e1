//! The least role for each route. `routes` has the table. What that lacks is refused.

use std::collections::BTreeMap;

use unibody_state::Role;

/// The routes whose handlers read their own long bodies.
pub(super) const UPLOADS: [&str; 2] = ["/v1/tasks/{name}/data", "/v1/imports/preview"];

/// Who may use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Anybody, without a credential.
    Nothing,
    /// This role.
    Role(Role),
    /// This role, or any task: it reads and writes volumes and repositories for its user.
    RoleOrTask(Role),
    /// This role, and a session must have begun lately. A task never has that.
    Fresh(Role),
}

/// Who may use each route, by its path with placeholders, and its method.
#[derive(Default)]
pub(super) struct Roles(BTreeMap<String, BTreeMap<String, Need>>);

impl Roles {
    pub(super) fn add(&mut self, method: &str, route: &str, need: Need) {
        self.0
            .entry(route.into())
            .or_default()
            .insert(method.into(), need);
    }

    pub(super) fn need(&self, method: &str, route: &str) -> Option<Need> {
        let method = if method == "HEAD" { "GET" } else { method };
        self.0.get(route)?.get(method).copied()
    }
}
