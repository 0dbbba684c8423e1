//! The library of jobs on a running node, without the command line.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::json;
use unibody_client::{Serving, Target};
use unibody_jobs::backup::{Access, MakeBackup, RestoreBackup};
use unibody_jobs::image::ExportVolume;
use unibody_jobs::volumes::CreateVolume;
use unibody_jobs::{Caller, Event};

use super::common::{Node, Place, serve};

/// A node, and an image `disk.raw` whose content is returned.
fn start(place: &Place) -> (Node, Target, Vec<u8>) {
    let (disk, control) = (place.disk("a.img", "256M"), place.str("control.sock"));
    let node = serve(place, &[&disk], &["--control", &control]);
    let image: Vec<_> = (0..3u32 << 20).map(|at| (at % 251) as u8).collect();
    std::fs::write(place.path("disk.raw"), &image).unwrap();
    (node, Target::Alone(control.into()), image)
}

fn import(place: &Place, name: &str) -> CreateVolume {
    CreateVolume {
        name: name.into(),
        from: Some(place.str("disk.raw")),
        mirror: Some(1),
        serving: Serving::at(Some(place.path(&format!("{name}.sock")))),
        ..CreateVolume::default()
    }
}

fn content(place: &Place, target: &Target, name: &str) -> Vec<u8> {
    let export = ExportVolume {
        name: name.into(),
        snapshot: None,
        to: place.str("export.raw"),
        format: None,
        force: false,
        far: false,
    };
    export.run(target, &Caller::default()).unwrap();
    std::fs::read(place.path("export.raw")).unwrap()
}

#[test]
fn jobs_report_their_progress() {
    let place = Place::new();
    let (_node, target, image) = start(&place);
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&events);
    let caller = Caller::new(Arc::default(), move |event| sink.lock().unwrap().push(event));
    let created = import(&place, "v").run(&target, &caller).unwrap();
    assert_eq!(
        json!(created),
        json!({ "volume": "v", "size": 3 << 20, "mirror": 1 })
    );
    let repository = Access {
        location: Some(place.str("repository")),
        password: Some("secret".into()),
        ..Access::default()
    };
    let backup = MakeBackup {
        repository,
        name: "v".into(),
        volume: false,
        full: false,
        claim: false,
    };
    assert!(!format!("{backup:?}").contains("secret"));
    backup.run(&target, &caller).unwrap();
    let restore = RestoreBackup {
        repository: Access::default(),
        backup: "v".into(),
        volume: false,
        name: Some("w".into()),
        only: None,
        mirror: None,
        layout: Default::default(),
        socket: Some(place.path("w.sock")),
        salvage: false,
        replace: false,
        force: false,
    };
    assert_eq!(restore.run(&target, &caller).unwrap().volumes, ["w"]);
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
            ended.get_or_insert_with(|| second.0.run(&second.1, &cancelling));
        }
    });
    import(&place, "a").run(&target, &caller).unwrap();
    let error = outcome.lock().unwrap().take().unwrap().unwrap_err();
    assert_eq!(error.to_string(), "interrupted");
    assert_eq!(target.volume("b").unwrap(), None);
    assert!(content(&place, &target, "a") == image);
}
