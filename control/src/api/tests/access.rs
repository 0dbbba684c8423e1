//! Users, named tokens and roles.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};
use unibody_state::{Attempt, Command, NetworkKind, Secret, TaskOrder, TaskStep, fixtures};

use super::node::Node;
use crate::access::{SESSION_SECONDS, passwords};
use crate::api::document;
use crate::clock::now;

const PASSWORD: &str = "correct horse battery";

impl Node {
    fn by(&self, token: &str, line: &str, body: Value) -> (u16, Value) {
        self.ask_with(token, line, &[], &body)
    }

    fn status_for(&self, token: &str, line: &str) -> u16 {
        self.by(token, line, Value::Null).0
    }

    /// A named token that is called as its role.
    fn token_of(&self, role: &str) -> String {
        self.wait("the node has a lease", |_| self.cluster.since_lease().is_some());
        text(
            self.send("POST", "/v1/tokens", &json!({ "name": role, "role": role })),
            "token",
        )
    }

    /// The session of a new user, who is called as their role.
    fn session_of(&self, role: &str) -> String {
        self.wait("the node has a lease", |_| self.cluster.since_lease().is_some());
        let invitation = text(
            self.send("POST", "/v1/users", &json!({ "name": role, "role": role })),
            "invitation",
        );
        let accept = |password| {
            self.by(
                "",
                "POST /v1/session/invitation",
                json!({ "invitation": invitation, "password": password }),
            )
        };
        assert_eq!(accept("short").0, 400);
        let session = text(accept(PASSWORD), "token");
        assert_eq!(accept("another long password").0, 401);
        session
    }

    fn log_in(&self, name: &str, password: &str, code: Option<String>) -> (u16, Value) {
        self.by(
            "",
            "POST /v1/session",
            json!({ "name": name, "password": password, "code": code }),
        )
    }

    /// Sends the head of a request without TLS.
    fn open(&self, line: &str, headers: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream
            .write_all(format!("{line} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n\r\n").as_bytes())
            .unwrap();
        stream
    }

    fn plain(&self, line: &str, headers: &str) -> String {
        std::io::read_to_string(self.open(line, headers)).unwrap()
    }

    fn wait_for_event(&self, user: &str, text: &str) {
        self.wait(text, |_| {
            self.cluster
                .view()
                .state
                .events
                .values()
                .any(|event| event.user == user && event.text.starts_with(text))
        });
    }
}

fn text((status, answer): (u16, Value), key: &str) -> String {
    answer[key]
        .as_str()
        .unwrap_or_else(|| panic!("{status} {answer}"))
        .into()
}

/// The rules of the manual, stated apart from the table of roles: 0 is anybody, 3 an admin.
fn least_role(method: &str, path: &str) -> usize {
    let parts: Vec<_> = path.split('/').skip(2).collect();
    match (method, &parts[..]) {
        ("POST", ["session", ..]) => 0,
        (_, ["session", ..]) => 1,
        ("GET", ["standbys"]) => 1,
        (_, ["files" | "imports", ..] | ["vms", _, "spec"]) => 2,
        (
            _,
            ["users" | "tokens" | "standbys", ..]
            | ["backups", "repositories", ..]
            | ["live", _]
            | [
                ..,
                "attach" | "restoring" | "arrival" | "forecast" | "placement" | "probe",
            ],
        ) => 3,
        (
            _,
            [
                _,
                _,
                "console" | "vnc" | "port" | "data" | "changes" | "command",
                ..,
            ],
        ) => 2,
        ("GET", _) => 1,
        (_, ["volumes", _, "salvage"]) => 3,
        (_, ["vms" | "volumes" | "snapshots" | "schedules" | "tasks", ..]) => 2,
        _ => 3,
    }
}

#[test]
fn every_route_admits_exactly_its_roles() {
    let node = Node::start();
    let tokens = [
        String::new(),
        node.token_of("viewer"),
        node.token_of("operator"),
        node.token_of("admin"),
    ];
    let document: Value = serde_json::from_str(&document()).unwrap();
    let routed = crate::api::routes::ROUTES
        .iter()
        .map(|(_, path, _)| path)
        .filter(|word| word.starts_with("/v1/"));
    assert!(routed.count() > 80);
    for (path, item) in document["paths"].as_object().unwrap() {
        for method in ["GET", "PUT", "POST", "DELETE"] {
            let (line, is_known) = (
                format!("{method} {}", path.replace(['{', '}'], "")),
                item.get(method.to_lowercase()).is_some(),
            );
            for (role, token) in tokens
                .iter()
                .enumerate()
                .filter(|(role, _)| is_known || *role == 3)
            {
                let expected = match role {
                    _ if !is_known => Some(405),
                    _ if role >= least_role(method, path) => None,
                    0 => Some(401),
                    _ => Some(403),
                };
                assert_eq!(
                    Some(node.status_for(token, &line)).filter(|status| [401, 403, 405].contains(status)),
                    expected,
                    "role {role}: {line}"
                );
            }
        }
    }
}

#[test]
fn an_operator_reaches_no_node_no_closed_network_and_no_backup() {
    let node = Node::start();
    let operator = node.token_of("operator");
    let ask = |line: &str, body| node.by(&operator, line, body).0;
    assert_eq!(
        ["vmms", "restart", "status"]
            .map(|command| ask("POST /v1/nodes/n1/command", json!({ "command": command }))),
        [200, 403, 403]
    );
    for work in [
        json!({ "forget-backup": {} }),
        json!({ "connect-repository": { "location": "/etc" } }),
        json!({ "drill": { "kind": "disk" } }),
        json!({ "add-disk": { "node": "n1", "path": "/d" } }),
    ] {
        assert_eq!(ask("PUT /v1/tasks/t", work), 403);
    }
    assert_eq!(
        ask(
            "PUT /v1/tasks/t",
            json!({ "restore": { "repository": "/etc", "backup": "m" } })
        ),
        409
    );
    assert_eq!(ask("GET /v1/backups/list?repository=/etc", Value::Null), 409);

    let kind = NetworkKind::Bridge {
        interface: "eth9".into(),
        exceptions: Default::default(),
        vlan: None,
    };
    node.propose(Command::CreateNetwork {
        name: "lan".into(),
        kind,
        random: 5,
    });
    let define = |text: &str| ask("PUT /v1/vms/m", json!({ "definition": text }));
    assert_eq!(
        ["m 1 tap=t0", "m 1 net=lan", "m 1 net=default"].map(define),
        [403, 403, 204]
    );
    assert_eq!(
        ask(
            "PUT /v1/tasks/t",
            json!({ "create-vm": { "name": "o", "definition": "o 1 tap=t0" } })
        ),
        403
    );
    let import = |network: &str| {
        let (from, networks) = (
            json!({ "upload": { "file": "a.ova", "size": 1 } }),
            json!({ "*": network }),
        );
        ask(
            "PUT /v1/tasks/i",
            json!({ "import-vm": { "from": from, "choices": { "networks": networks } } }),
        )
    };
    assert_eq!(
        ["lan", "none"].map(|network| import(network) == 403),
        [true, false]
    );
    let bound = "m 1 net=lan address=192.0.2.5";
    node.done("PUT", "/v1/vms/m", &json!({ "definition": bound }));
    assert_eq!(
        [
            bound,
            "m 1 net=lan",
            &format!("{bound} address=192.0.2.1"),
            &format!("{bound} net=lan")
        ]
        .map(define),
        [204, 403, 403, 403]
    );
    node.done("PUT", "/v1/vms/m", &json!({ "definition": "m 1 tap=t0" }));
    node.done(
        "PUT",
        "/v1/settings/operators",
        &json!({ "import_hosts": [], "networks": ["lan"] }),
    );
    assert_eq!(
        ["m 2 tap=t0 net=lan", "m 2 tap=t1", "m 2", "m 2 tap=t0"].map(define),
        [204, 403, 204, 403]
    );
    node.done("DELETE", "/v1/networks/lan", &Value::Null);
    assert_eq!(node.get("/v1/settings/operators")["networks"], json!([]));
}

#[test]
fn a_viewer_reads_no_secret() {
    let node = Node::start();
    let definition = json!({ "spec": { "vcpus": 2, "boot": { "cmdline": "secret" }, "cloud_init": { "user_data": "secret" } } });
    let mut vm = unibody_state::fixtures::create_vm("m", &definition.to_string(), 1, &[]);
    if let Command::CreateVm { vm, .. } = &mut vm {
        vm.run = false;
    }
    node.propose(vm);
    node.done(
        "PUT",
        "/v1/alerts/receivers/chat",
        &json!({ "webhook": { "url": "http://me:secret@127.0.0.1:1/secret", "secret": "secret" } }),
    );
    let file = json!({ "upload": { "file": "a.raw", "size": 1 } });
    let work = json!({ "create-vm": { "name": "o", "definition": "o 1 secret", "image": file, "password": "typed" } });
    node.done("PUT", "/v1/tasks/t", &work);
    assert!(
        !node.cluster.view().state.tasks["t"]
            .order
            .work
            .0
            .contains("typed")
    );
    node.wait_for_event("", "begin the task \"Create VM o\"");
    let viewer = node.token_of("viewer");
    for path in [
        "vms/m",
        "alerts",
        "tasks",
        "tasks/t",
        "live",
        "events",
        "certificate",
    ] {
        let (status, answer) = node.by(&viewer, &format!("GET /v1/{path}"), Value::Null);
        assert!(
            status == 200
                && !answer.to_string().contains("secret")
                && !answer.to_string().contains("PRIVATE"),
            "{answer}"
        );
    }
    assert_eq!(
        node.by(&node.token_of("operator"), "GET /v1/vms/m", Value::Null)
            .1["definition"],
        definition
    );
}

#[test]
fn a_session_follows_its_user_and_ends_with_its_streams() {
    let node = Node::start();
    let (first, second) = (
        node.session_of("admin"),
        text(node.log_in("admin", PASSWORD, None), "token"),
    );
    let old = super::api(&node).keys.get().session(
        "admin",
        &node.cluster.view().state.access.users["admin"],
        None,
        now() + SESSION_SECONDS - 301,
    );
    assert_eq!(
        [
            node.status_for(&old, "GET /v1/users"),
            node.status_for(&old, "DELETE /v1/certificate"),
            node.status_for(&first, "DELETE /v1/certificate")
        ],
        [200, 428, 204]
    );
    node.done("PUT", "/v1/users/admin", &json!({ "role": "viewer" }));
    assert_eq!(node.status_for(&first, "GET /v1/users"), 403);

    let mut stream = node.open(
        "GET /v1/watch",
        &format!("host: localhost:1\r\nauthorization: Bearer {first}"),
    );
    stream.read_exact(&mut [0; 9]).unwrap();
    assert_eq!(node.status_for(&first, "DELETE /v1/session"), 204);
    assert!(std::io::read_to_string(stream).unwrap().starts_with("200"));
    assert_eq!(
        [&first, &second].map(|token| node.status_for(token, "GET /v1/session")),
        [401, 200]
    );

    let third = text(
        node.by(
            &second,
            "PUT /v1/session/password",
            json!({ "password": "a newer password" }),
        ),
        "token",
    );
    assert_eq!(
        [&second, &third].map(|token| node.status_for(token, "GET /v1/session")),
        [401, 200]
    );
    assert_eq!(
        node.log_in("admin", PASSWORD, None),
        node.log_in("nobody", PASSWORD, None)
    );
    assert!((0..20).any(|_| node.log_in("admin", PASSWORD, None).0 == 429));
    node.wait_for_event("admin", "log in");
}

#[test]
fn a_logout_leaves_no_earlier_session_of_the_browser() {
    let node = Node::start();
    let log_in_over = |token: &str| {
        let login = json!({ "name": "admin", "password": PASSWORD });
        text(node.by(token, "POST /v1/session", login), "token")
    };
    let (of_another_browser, of_another_user) = (node.session_of("admin"), node.session_of("viewer"));
    let first = log_in_over(&of_another_user);
    let second = log_in_over(&first);
    assert_eq!(node.status_for(&second, "DELETE /v1/session"), 204);
    assert_eq!(
        [&of_another_user, &first, &second, &of_another_browser]
            .map(|token| node.status_for(token, "GET /v1/session")),
        [401, 401, 401, 200]
    );
    assert_eq!(node.status_for(&log_in_over(&second), "GET /v1/session"), 200);
}

#[test]
fn tokens_end_with_the_rights_of_their_maker() {
    let node = Node::start();
    let of_nobody = node.token_of("viewer");
    for (method, path, body) in [
        ("PUT", "/v1/users/admin", json!({ "role": "operator" })),
        ("POST", "/v1/users/admin/reset", Value::Null),
        ("DELETE", "/v1/users/admin", Value::Null),
    ] {
        let make = |by: &str, name| {
            text(
                node.by(by, "POST /v1/tokens", json!({ "name": name, "role": "admin" })),
                "token",
            )
        };
        let first = make(&node.session_of("admin"), "first");
        let second = make(&first, "second");
        assert_eq!(node.get("/v1/tokens/second")["maker"], "admin");
        node.done("PUT", "/v1/users/admin", &json!({ "role": "admin" }));
        let statuses =
            || [&first, &second, &of_nobody].map(|token| node.status_for(token, "GET /v1/session"));
        assert_eq!(statuses(), [200; 3]);
        node.send(method, path, &body);
        assert_eq!(statuses(), [401, 401, 200], "{method}");
        node.send("DELETE", "/v1/users/admin", &Value::Null);
    }
}

#[test]
fn a_one_time_code_counts_once() {
    let node = Node::start();
    let (session, key, step) = (node.session_of("viewer"), Secret("A".repeat(32)), now() / 30);
    let turn_on = |step| {
        node.by(
            &session,
            "PUT /v1/session/totp",
            json!({ "key": key, "code": passwords::code(&key, step) }),
        )
        .0
    };
    assert_eq!([turn_on(1), turn_on(step)], [400, 204]);
    // The question for the code is no failure, so nobody has to wait after it.
    for _ in 0..8 {
        assert_eq!(node.log_in("viewer", PASSWORD, None).0, 428);
    }
    let statuses = [Some(step), Some(step + 1), Some(step + 1)].map(|step| {
        node.log_in(
            "viewer",
            PASSWORD,
            step.and_then(|step| passwords::code(&key, step)),
        )
        .0
    });
    assert_eq!(statuses, [401, 200, 401]);
}

#[test]
fn nobody_keeps_a_request_out_of_the_events() {
    let node = Node::start();
    let as_a_node = [
        ("x-unibody-passed-on", "1"),
        ("x-unibody-node", ""),
        ("upgrade", "tcp"),
    ];
    for (user, token) in [("", node.token.clone()), ("token:admin", node.token_of("admin"))] {
        node.ask_with(
            &token,
            "POST /v1/nodes/n1/command",
            &as_a_node[..2],
            &json!({ "command": "disk-fail", "disk": "d" }),
        );
        node.ask_with(&token, "GET /v1/vms/m/console", &as_a_node, &Value::Null);
        node.by(
            &token,
            "POST /v1/nodes/n9/command",
            json!({ "command": "restart", "act": { "do": "status" } }),
        );
        node.status_for(&token, "GET /v1/backups/repositories/r");
        for text in [
            "act on node n1 (command disk-fail",
            "open the console",
            "act on node n9 (command restart",
            "read the secrets",
        ] {
            node.wait_for_event(user, text);
        }
    }
    let operator = node.token_of("operator");
    let flood = |_| {
        node.plain(
            "DELETE /v1/session",
            &format!("host: localhost:1\r\nauthorization: Bearer {operator}"),
        )
    };
    (0..1100).map(flood).for_each(drop);
    node.status_for(&operator, "DELETE /v1/vms/last");
    node.wait_for_event("token:operator", "delete VM last");
    node.wait_for_event("token:admin", "open the console");
    assert!(
        node.cluster
            .view()
            .state
            .events
            .values()
            .all(|event| event.kind != "dropped")
    );
}

#[test]
fn changes_that_a_role_forbids_are_recorded_up_to_a_limit() {
    let node = Node::start();
    let (viewer, operator) = (node.token_of("viewer"), node.token_of("operator"));
    assert_eq!(node.status_for(&viewer, "GET /v1/users"), 403);
    for _ in 0..15 {
        assert_eq!(node.status_for(&viewer, "DELETE /v1/vms/m"), 403);
    }
    assert_eq!(node.status_for(&operator, "DELETE /v1/nodes/n1"), 403);
    node.wait_for_event("token:operator", "remove node n1");
    let view = node.cluster.view();
    let events: Vec<_> = view
        .state
        .events
        .values()
        .filter(|event| event.user == "token:viewer")
        .collect();
    assert_eq!(events.len(), 10);
    assert_eq!(
        events[0].text,
        format!(
            "delete VM m, asked from {}: refused to the role viewer",
            events[0].subject
        )
    );
    assert!(events[9].text.contains("not recorded"), "{events:?}");
}

#[test]
fn browsers_get_the_page_and_no_credential_travels_in_the_clear() {
    let node = Node::start();
    let has = |line, headers: &str, expected: &str| {
        let answer = node.plain(line, headers);
        assert!(answer.contains(expected), "{answer}");
    };
    has("GET /", "host: n1:7400", "location: https://n1:7400/");
    has("GET /", "host: localhost:1", "script-src 'self';");
    has("GET /web/app.js", "host: localhost:1", "text/javascript");
    has(
        "GET /web/app.js",
        &format!("if-none-match: \"{}\"", blake3::hash(b"code")),
        "304 Not Modified",
    );
    has(
        "POST /v1/session",
        "host: n1:7400",
        "not accepted over plain HTTP",
    );
    has(
        "GET /v1/status",
        &format!("authorization: Bearer {}", node.token_of("admin")),
        "not accepted over plain HTTP",
    );
    has(
        "OPTIONS /v1/live",
        "origin: https://alias\r\naccess-control-request-method: GET",
        "access-control-allow-origin: *",
    );
    has(
        "POST /v1/session",
        "host: localhost:1\r\norigin: https://other\r\nsec-fetch-site: cross-site",
        "403 Forbidden",
    );
    assert_eq!(node.log_in("a", &"x".repeat(4096), None).0, 413);
}

#[test]
fn one_user_cannot_take_all_connections() {
    let node = Node::start();
    let viewer = node.token_of("viewer");
    let waiting = || {
        node.open(
            "GET /v1/events?after=999999&wait=60",
            &format!("host: localhost:1\r\nauthorization: Bearer {viewer}"),
        )
    };
    let open = std::cell::RefCell::new(Vec::from_iter((0..47).map(|_| waiting())));
    node.wait("the viewer is refused", |_| {
        open.borrow_mut().push(waiting());
        node.status_for(&viewer, "GET /v1/session") == 429
    });
    assert_eq!(node.status_for(&node.token_of("admin"), "GET /v1/session"), 200);
}

#[test]
fn a_task_deletes_only_its_own_volumes_and_nobody_else_copies_them() {
    let node = Node::start();
    node.wait("the node has a lease", |_| node.cluster.since_lease().is_some());
    let attempt = |number| Attempt {
        task: "t".into(),
        number,
    };
    let (me, disk) = (node.cluster.identity().node, node.first_disk().0);
    let create = |name| fixtures::create_volume(name, vec![vec![disk]]);
    node.propose(
        attempt(0).step(
            0,
            TaskStep::Submit(
                TaskOrder {
                    time: now(),
                    ..fixtures::task_order(1)
                }
                .into(),
                me,
            ),
        ),
    );
    node.propose(attempt(0).bind(now(), create("own")));
    node.propose(create("other"));
    for (path, body) in [
        ("volumes/own/clone", json!({ "names": ["c"] })),
        ("volumes/own/image", json!({})),
        ("volumes/own/attach", json!({})),
        ("snapshots/any/own", json!({ "name": "s" })),
    ] {
        assert!(
            text(node.send("POST", &format!("/v1/{path}"), &body), "error").contains("still being made"),
            "{path}"
        );
    }
    let mut state = (*node.cluster.view().state).clone();
    state.apply_all([TaskStep::Receive(0, 1, me), TaskStep::Begin(me)].map(|step| attempt(0).step(0, step)));
    let may_delete = |(number, name)| {
        super::api(&node)
            .within(attempt(number))
            .check_maker(&state, name, true)
            .is_ok()
    };
    assert_eq!(
        [(1, "own"), (1, "other"), (0, "own")].map(may_delete),
        [true, false, false]
    );
}

#[test]
fn a_user_can_neither_forge_nor_cut_an_event() {
    let node = Node::start();
    let (viewer, operator) = (node.token_of("viewer"), node.token_of("operator"));
    node.done("PUT", "/v1/vms/m", &json!({ "definition": "m 1" }));
    assert_eq!(
        node.ask_with(&viewer, "GET /v1/certificate", &[("upgrade", "x")], &Value::Null)
            .0,
        200
    );
    let forged = format!("{:500}", "m), asked from 192.0.2.1: refused");
    assert_eq!(
        node.by(&operator, "DELETE /v1/vms/m", json!({ "name": forged }))
            .0,
        204
    );
    node.wait_for_event("token:operator", "delete VM m");
    let view = node.cluster.view();
    let events = Vec::from_iter(view.state.events.values().filter(|event| !event.user.is_empty()));
    assert!(
        events.len() == 1 && events[0].text.ends_with(": done") && !events[0].text.contains("m)"),
        "{events:?}"
    );
}
