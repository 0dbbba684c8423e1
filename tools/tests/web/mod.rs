//! The web console in a real browser, its demo, and alerts.

mod alerts;
mod certificates;
mod office;

use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use unibody_harness::{Owned, Place, each, program, program_path, wait_within};

/// Runs `tools/web/tests`. `cargo xtask test --due` has installed their tools.
#[test]
fn the_page_works_in_chromium() {
    let mut npm = Command::new("npm");
    npm.arg("test")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/web"))
        .env("UNIBODY", program_path());
    assert!(npm.status().expect("npm should be installed").success());
}

#[test]
fn the_link_of_the_demo_logs_in_and_shows_the_load() {
    /// The demo ends its nodes only if it is not killed.
    struct Demo(Owned);
    impl Drop for Demo {
        fn drop(&mut self) {
            self.0.terminate(Duration::from_secs(60));
        }
    }
    let place = Place::new();
    let demo = program()
        .args(["demo", "--web", "--dir", &place.str("demo")])
        .stdout(Stdio::piped())
        .spawn();
    let (demo, mut lines) = Owned::new(demo.unwrap()).with_lines();
    let (_demo, link) = (
        Demo(demo),
        lines
            .find(|line| line.contains("http://"))
            .expect("the demo should print a link"),
    );
    let (page, session) = link.trim().split_once("#/session/").unwrap();
    let get = |path: &str| {
        let request = ureq::get(format!("{page}{path}")).config().proxy(None).build();
        request
            .header("authorization", format!("Bearer {session}"))
            .call()
            .unwrap()
            .body_mut()
            .read_to_string()
            .unwrap()
    };
    let json = |path| serde_json::from_str::<Value>(&get(path)).unwrap();
    assert!(get("").contains("app.js"));
    assert_eq!(each(&json("v1/live")["vms"]).count(), 3);
    wait_within(Duration::from_secs(120), "the load is in the history", || {
        std::thread::sleep(Duration::from_secs(1));
        let is_recorded = each(&json("v1/history?of=cluster&seconds=600")["samples"])
            .any(|sample| sample["writes"] != 0 && sample["stored"] != 0);
        (is_recorded
            && json("v1/live")["loads"]["volume/data"].is_object()
            && json("v1/history?of=node/n3&seconds=600")["samples"][0].is_object())
        .then_some(())
    });
}

/// `cargo xtask test --due` installs the generator.
#[test]
fn a_generated_client_uploads_creates_changes_and_deletes() {
    let Ok(programs) = std::env::var("UNIBODY_PYTHON_TOOLS") else {
        return unibody_harness::skip(
            "UNIBODY_PYTHON_TOOLS must name a directory with openapi-python-client and its python",
        );
    };
    let (cluster, tools) = (
        unibody_harness::Cluster::start(2, "256M"),
        env!("CARGO_MANIFEST_DIR"),
    );
    let token = cluster.run(1, &["token", "create", "a", "--role=admin"]);
    cluster.shell(&format!(
        "PATH='{programs}':$PATH; echo '{{post_hooks: [], content_type_overrides: {{application/x-ndjson: application/octet-stream}}}}' >config.yml
        openapi-python-client generate --path '{tools}/../docs/formats/openapi.json' --config config.yml --meta none --output-path generated --fail-on-warning >&2
        PYTHONPATH=. python '{tools}/tests/web/client.py' {} {token}", cluster.address(1)));
}
