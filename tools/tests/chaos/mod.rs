//! An operator draws commands and failures while guests check every byte: see `docs/developing/chaos.md`.

mod guest;
mod model;
mod site;
mod steps;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use site::{Shape, Site};
use steps::{STEPS, Step};
use unibody_harness::each;
use unibody_tests::sim::common::random::Random;
use world::{World, named};

/// The seeds that run side by side by default, with the number of steps and those to draw from. A node by itself has time for all.
const USUAL: [(u64, usize, &str); 2] = [
    (6, 40, ""),
    (1, 4, "older_machine+destroy_node+maintenance+freeze"),
];

/// Seeds take these in turn.
const SHAPES: [Shape; 6] = [
    shape(true, 1, &["ssd"; 4]),
    shape(false, 3, &["ssd"]),
    shape(false, 1, &["ssd"; 3]),
    shape(false, 2, &["ssd"; 2]),
    shape(true, 1, &["ssd", "ssd", "ssd", "hdd", "hdd", "hdd"]),
    shape(false, 4, &["ssd", "hdd"]),
];

const fn shape(is_alone: bool, servers: usize, disks: &'static [&'static str]) -> Shape {
    Shape {
        is_alone,
        servers,
        disks,
    }
}

#[test]
fn every_byte_is_right_and_all_space_returns() {
    let failures: Vec<String> = match std::env::var("UNIBODY_CHAOS") {
        Ok(settings) => soak(&settings),
        Err(_) => {
            let runs = USUAL.map(|(seed, steps, only)| std::thread::spawn(move || run(seed, steps, only)));
            runs.into_iter()
                .filter_map(|run| run.join().unwrap().err())
                .collect()
        }
    };
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs one seed after the other until the time is over. Returns the failures.
fn soak(settings: &str) -> Vec<String> {
    const USE: &str = "UNIBODY_CHAOS takes seed=N,steps=N,minutes=N,only=STEP+STEP";
    let (mut first, mut steps, mut minutes, mut only) = (0, 60, 0, "");
    for setting in settings.split(',') {
        match setting.split_once('=').expect(USE) {
            ("seed", value) => first = value.parse().expect(USE),
            ("steps", value) => steps = value.parse().expect(USE),
            ("minutes", value) => minutes = value.parse().expect(USE),
            ("only", value) => only = value,
            _ => panic!("{USE}"),
        }
    }
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    let seeds = (first..).take_while(|seed| *seed == first || Instant::now() < end);
    seeds.filter_map(|seed| run(seed, steps, only).err()).collect()
}

fn run(seed: u64, steps: usize, only: &str) -> Result<(), String> {
    let shape = SHAPES[seed as usize % SHAPES.len()];
    let mut random = Random::new(seed);
    let mut site = Site::new(shape, random.one_in(4));
    site.has_own_network = site::enter_own_network();
    let mut w = World::new(site, Random::new(random.draw()));
    let find = |name| {
        STEPS
            .iter()
            .find(|step| step.name == name)
            .unwrap_or_else(|| panic!("there is no step {name}"))
    };
    let mut all: Vec<&Step> = only.split_terminator('+').map(find).collect();
    if all.is_empty() {
        all.extend(STEPS);
    }
    all.retain(|step| (step.fits)(shape));
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        begin(&mut w);
        // No step comes again before all have come.
        let mut deck = Vec::new();
        for number in (1..=steps).filter(|_| !all.is_empty()) {
            if deck.is_empty() {
                deck.clone_from(&all);
            }
            let step = deck.remove(random.below(deck.len() as u64) as usize);
            // What timing changes in one step does not change the draws of the next.
            w.random = Random::new(random.draw());
            w.site.note(format!("step {number}: {}", step.name));
            take(&mut w, step);
        }
        end(&mut w);
    }));
    let settings = format!("UNIBODY_CHAOS=seed={seed},steps={steps},only={only}");
    let settings = settings.trim_end_matches(",only=");

    let Err(panic) = outcome else {
        eprintln!("{settings} has passed");
        return Ok(());
    };
    eprintln!("--- {settings}: {shape:?}\n{}", w.site.abandon());
    let why = panic.downcast_ref::<String>().map_or("see above", String::as_str);
    Err(format!("`{settings} cargo only chaos::every` has failed: {why}"))
}

fn begin(w: &mut World) {
    for _ in 0..w.site.shape.servers {
        w.site.add_server();
        w.heal();
    }
    if w.site.shape.servers == 2 {
        w.site.join("witness");
        w.heal();
    }
}

/// Takes one step from a healthy state to the next.
fn take(w: &mut World, step: &Step) {
    w.was_full = w.is_fuller_than(90);
    while w.volumes.len() > 4 {
        let name = w.pick(&w.names());
        w.delete(&name);
    }
    // A command may be refused, but not for ever while all is healthy and there is room.
    let mut attempt = |w: &mut World| {
        let outcome = steps::populate(w).and_then(|()| {
            // A busy machine can make a replica stale at any time, which would turn one failure into two.
            w.heal();
            w.start_guests();
            (step.run)(w)
        });
        w.heal();
        outcome.is_ok()
    };
    if !attempt(w) {
        w.until_with_room(&format!("{} is accepted", step.name), &mut attempt);
    }
    w.check();
}

/// Gives all space back: first by discards, then by deleting the volumes.
fn end(w: &mut World) {
    w.site.note("the end");
    for name in w.names() {
        if named(&w.status["volumes"], &name)["past"]["base"].is_string() {
            w.delete(&name);
        }
    }
    w.heal();
    for name in w.names() {
        w.until("the snapshots are deleted", |w| {
            let delete = |snapshot: &serde_json::Value| {
                w.site
                    .ask(&format!(
                        "snapshot delete {name} {}",
                        world::text(&snapshot["name"])
                    ))
                    .is_ok()
            };
            let list = w.site.ask(&format!("snapshot list {name}"));
            list.is_ok_and(|list| each(&list["snapshots"]).all(delete))
        });
    }
    w.until("deleted snapshots and clones are freed", |w| {
        each(&w.status["volumes"]).all(|volume| volume["past"].is_null())
    });
    w.check();
    let is_empty = |w: &mut World| w.taken() == 0 && w.has_all_disks();
    w.names().iter().for_each(|name| w.io(name, guest::Op::Discard));
    w.until("one discard frees all space", is_empty);
    w.check();
    for name in w.names() {
        w.io(&name, guest::Op::Write);
        w.delete(&name);
    }
    w.until("all space is free", |w| {
        is_empty(w) && each(&w.status["volumes"]).len() == 0
    });
    w.site.note("all space is free");
}
