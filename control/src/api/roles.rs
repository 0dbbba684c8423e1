//! The least role for each route. What the table lacks is refused.

use unibody_state::Role::{self, Admin, Operator, Viewer};

/// The route whose handler reads the body itself.
pub(super) const UPLOAD: &str = "/v1/tasks/{name}/data";

/// Who may use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Anybody, without a credential.
    Nothing,
    /// This role.
    Role(Role),
    /// This role, and a session must have begun lately. A task never has that.
    Fresh(Role),
}

/// Each line has a method, and the paths that have it.
const TABLE: [(Need, &str); 6] = [
    (Need::Nothing, "GET / /web/{name}
         POST /v1/session /v1/session/invitation"),
    (Need::Role(Viewer), "GET /metrics /v1/openapi.json /v1/status /v1/watch /v1/live /v1/usage /v1/history /v1/events /v1/conditions
         GET /v1/settings /v1/settings/code /v1/settings/operators /v1/balance /v1/networks /v1/alerts /v1/certificate
         GET /v1/vms/{name} /v1/vms/{name}/move /v1/volumes/{name}/verify /v1/snapshots/{kind}/{name} /v1/drills/{name}
         GET /v1/backups /v1/backups/list /v1/nodes/{node}/devices /v1/tasks /v1/tasks/{name} /v1/session /v1/volumes/{name}/salvage
         DELETE /v1/session"),
    (Need::Fresh(Viewer), "PUT /v1/session/password /v1/session/totp
         DELETE /v1/session/totp"),
    (Need::Role(Operator), "GET /v1/vms/{name}/console /v1/vms/{name}/vnc /v1/vms/{name}/port/{port}
         GET /v1/volumes/{name}/changes/{since}/{snapshot} /v1/volumes/{name}/data
         PUT /v1/vms/{name} /v1/schedules/{kind}/{name} /v1/tasks/{name} /v1/tasks/{name}/data
         POST /v1/vms/{name}/start /v1/vms/{name}/stop /v1/vms/{name}/kill /v1/vms/{name}/pause /v1/vms/{name}/resume
         POST /v1/vms/{name}/reboot /v1/vms/{name}/swap /v1/vms/{name}/move /v1/vms/{name}/volumes /v1/vms/{name}/volumes/remove
         POST /v1/volumes /v1/volumes/{name}/resize /v1/volumes/{name}/mirror /v1/volumes/{name}/layout /v1/volumes/{name}/limit
         POST /v1/volumes/{name}/verify /v1/volumes/{name}/clone /v1/volumes/{name}/image /v1/nodes/{node}/command
         POST /v1/snapshots/{kind}/{name} /v1/snapshots/{kind}/{name}/{snapshot}/restore
         DELETE /v1/vms/{name} /v1/vms/{name}/move /v1/volumes/{name} /v1/volumes/{name}/with-snapshots
         DELETE /v1/snapshots/{kind}/{name}/{snapshot} /v1/tasks/{name}"),
    (Need::Role(Admin), "GET /v1/vms/{name}/arrival /v1/live/node /v1/drills/{name}/placement /v1/drills/{name}/probe
         GET /v1/backups/repositories/{name} /v1/users /v1/tokens
         PUT /v1/settings /v1/settings/code /v1/settings/operators /v1/balance /v1/drills/{name}
         PUT /v1/backups/repositories /v1/backups/schedules /v1/alerts /v1/alerts/acknowledged /v1/alerts/receivers/{name}
         POST /v1/nodes/{node}/drain /v1/nodes/{node}/maintenance /v1/nodes/{node}/memory /v1/nodes/{node}/fail-over
         POST /v1/disks/{disk}/give-up /v1/disks/{disk}/accept-older /v1/disks/{disk}/class /v1/volumes/{name}/attach
         POST /v1/volumes/{name}/salvage /v1/networks /v1/networks/{name}/edit /v1/drills/{name}/renew /v1/alerts/receivers/{name}/test
         DELETE /v1/nodes/{node} /v1/disks/{disk} /v1/networks/{name} /v1/drills/{name} /v1/backups/repositories/{name}
         DELETE /v1/alerts/receivers/{name}"),
    (Need::Fresh(Admin), "PUT /v1/users/{name} /v1/certificate
         POST /v1/users /v1/users/{name}/reset /v1/tokens /v1/certificate/renew /v1/rotate
         DELETE /v1/users/{name} /v1/tokens/{name} /v1/certificate"),
];

/// What a task may use beyond the role of its user: it reads and writes volumes and repositories for them.
const FOR_TASKS: &str = "POST /v1/volumes/{name}/attach
    GET /v1/backups/repositories/{name}";

fn has(lines: &str, method: &str, route: &str) -> bool {
    let method = if method == "HEAD" { "GET" } else { method };
    let mut lines = lines.lines().map(str::split_whitespace);
    lines.any(|mut words| words.next() == Some(method) && words.any(|path| path == route))
}

/// Who may use a route, which is a path with its placeholders.
pub(super) fn need(method: &str, route: &str) -> Option<Need> {
    TABLE
        .iter()
        .find(|(_, lines)| has(lines, method, route))
        .map(|(need, _)| *need)
}

/// Whether any task may use a route.
pub(super) fn is_for_tasks(method: &str, route: &str) -> bool {
    has(FOR_TASKS, method, route)
}
