//! The library of jobs on a running node, without the command line.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use unibody_client::Target;
use unibody_jobs::{Caller, Event, Job};

use super::common::{Node, Place, serve};

/// A node, and an image `disk.raw` whose content is returned.
fn start(place: &Place) -> (Node, Target, Vec<u8>) {
    let (disk, control) = (place.disk("a.img", "256M"), place.str("control.sock"));
    let node = serve(place, &[&disk], &["--control", &control]);
    let image: Vec<_> = (0..3u32 << 20).map(|at| (at % 251) as u8).collect();
    std::fs::write(place.path("disk.raw"), &image).unwrap();
    (node, Target::Alone(control.into()), image)
}

fn run(job: Value, target: &Target, caller: &Caller) -> anyhow::Result<Value> {
    serde_json::from_value::<Job>(job).unwrap().run(target, caller)
}

fn import(place: &Place, name: &str) -> Value {
    let serving = json!({ "socket": place.path(&format!("{name}.sock")) });
    json!({ "create-volume": { "name": name, "from": place.path("disk.raw"), "mirror": 1, "serving": serving } })
}

fn content(place: &Place, target: &Target, name: &str) -> Vec<u8> {
    let export = json!({ "export-volume": { "name": name, "to": place.path("export.raw") } });
    run(export, target, &Caller::default()).unwrap();
    std::fs::read(place.path("export.raw")).unwrap()
}

#[test]
fn jobs_run_from_their_json_and_report_their_progress() {
    let place = Place::new();
    let (_node, target, image) = start(&place);
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&events);
    let caller = Caller::new(Arc::default(), move |event| sink.lock().unwrap().push(event));
    let created = run(import(&place, "v"), &target, &caller).unwrap();
    assert_eq!(created, json!({ "volume": "v", "size": 3 << 20, "mirror": 1 }));
    let repository = json!({ "location": place.path("repository"), "password": "secret" });
    let backup = json!({ "make-backup": { "name": "v", "repository": repository } });
    run(backup, &target, &caller).unwrap();
    let restore = json!({ "restore-backup": { "backup": "v", "name": "w", "socket": place.path("w.sock") } });
    assert_eq!(run(restore, &target, &caller).unwrap()["volumes"], json!(["w"]));
    assert!(content(&place, &target, "w") == image);
    let events = events.lock().unwrap();
    let complete = events.iter().filter_map(|event| match event {
        Event::Progress { what, done, total } if done == total => Some(what),
        _ => None,
    });
    assert_eq!(complete.collect::<Vec<_>>(), ["import", "backup", "w"]);
}

#[test]
fn a_cancelled_job_cleans_up_and_leaves_another_one_running() {
    let place = Place::new();
    let (_node, target, image) = start(&place);
    let cancel = Arc::<AtomicBool>::default();
    let cancelling = Caller::new(Arc::clone(&cancel), move |event| {
        cancel.fetch_or(matches!(event, Event::Progress { .. }), Ordering::Relaxed);
    });
    // The cancelled job runs while the other one is in the middle of its import.
    let (outcome, second) = (Arc::new(Mutex::new(None)), (import(&place, "b"), target.clone()));
    let ended = Arc::clone(&outcome);
    let caller = Caller::new(Arc::default(), move |event| {
        if let Event::Progress { .. } = event {
            let mut ended = ended.lock().unwrap();
            ended.get_or_insert_with(|| run(second.0.clone(), &second.1, &cancelling));
        }
    });
    run(import(&place, "a"), &target, &caller).unwrap();
    let error = outcome.lock().unwrap().take().unwrap().unwrap_err();
    assert_eq!(error.to_string(), "interrupted");
    assert_eq!(target.volume("b").unwrap(), None);
    assert!(content(&place, &target, "a") == image);
}
