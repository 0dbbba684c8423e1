//! The verdicts of a certificate.

use unibody_client::drills::NewDrill;

use super::*;

/// The measurements of a drill in which everything just holds.
fn good() -> (Certificate, Plan, Expected) {
    let phase = |name, p99_us| Phase {
        name,
        count: 2_000,
        writes: 1_000,
        requests: Requests {
            p99_us,
            ..Requests::default()
        },
        seconds: 1.0,
    };
    let hashed = |when| Hashed {
        volume: String::new(),
        when,
        result: HashStatus {
            bytes: 1,
            ..HashStatus::default()
        },
    };
    let bound = Some(Bound {
        seconds: 9.0,
        by: "a disk".into(),
    });
    let certificate = Certificate {
        phases: vec![
            phase("before", 100.0),
            phase("copying", 149.0),
            phase("after", 100.0),
        ],
        hashes: vec![hashed("before"), hashed("after")],
        rebuild: Some(Rebuild {
            noticed_s: 1.0,
            decided_s: 1.0,
            copied_s: 10.0,
            bytes: 1 << 30,
            bound,
        }),
        is_restored: true,
        ..Certificate::default()
    };
    let plan = Plan {
        kind: Kind::Disk,
        is_demo: false,
        new: NewDrill {
            size: 4096,
            mirror: 2,
            disks: Vec::new(),
            volumes: Vec::new(),
            accept_one_copy: false,
            layout: Default::default(),
        },
        work: Default::default(),
        here: String::new(),
        victim: String::new(),
        victim_node: String::new(),
        phase: Duration::ZERO,
        back: None,
        is_idle: false,
        judges_times: true,
    };
    let mut expected = Expected::new(4096);
    (expected.checked, expected.longest_pause) = (1, Duration::from_millis(9_999));
    (certificate, plan, expected)
}

#[test]
fn each_fault_fails_its_row_and_what_proves_too_little_is_not_certified() {
    type Change = fn(&mut Certificate, &mut Plan, &mut Expected);
    let cases: [(Change, u8, &str); 15] = [
        (|_, _, _| {}, 0, "holds. Not judged: speed."),
        (|_, plan, _| plan.is_idle = true, 0, "holds. Not judged: latency."),
        (
            |_, _, expected| expected.first_wrong = Some("a block".into()),
            1,
            ": acknowledged writes.",
        ),
        (|found, _, _| found.guest_errors = 1, 1, ": acknowledged writes."),
        (|_, _, expected| expected.errors = 1, 1, ": acknowledged writes."),
        (
            |found, _, _| found.hashes[0].result.regions_differing = 1,
            1,
            ": replicas.",
        ),
        (
            |found, _, _| found.broken = Some("copying".into()),
            1,
            ": redundancy.",
        ),
        (
            |found, plan, _| (found.rebuild.as_mut().unwrap().copied_s, plan.is_idle) = (11.3, true),
            1,
            ": speed.",
        ),
        (
            |found, _, _| found.phases[1].requests.p99_us = 150.0,
            1,
            ": latency.",
        ),
        (
            |found, plan, _| (found.phases[1].requests.p99_us, plan.judges_times) = (150.0, false),
            0,
            "holds. Not judged: speed, latency, longest pause.",
        ),
        (
            |_, _, expected| expected.longest_pause = Duration::from_secs(10),
            1,
            ": longest pause.",
        ),
        (
            |found, _, _| found.phases[2].writes = 999,
            3,
            ": acknowledged writes.",
        ),
        (|_, _, expected| expected.checked = 0, 3, ": acknowledged writes."),
        (|found, _, _| found.hashes[1].result.bytes = 0, 3, ": replicas."),
        (
            |found, _, _| found.interrupted = Some("a signal".into()),
            3,
            "interrupted: a signal",
        ),
    ];
    for (change, status, words) in cases {
        let (mut certificate, mut plan, mut expected) = good();
        change(&mut certificate, &mut plan, &mut expected);
        certificate.judge(&plan, &expected);
        assert!(
            certificate.status() == status && certificate.summary().contains(words),
            "{}",
            certificate.text()
        );
        assert_eq!(certificate.holds, status == 0);
    }
}

#[test]
fn names_stay_text_in_the_page() {
    let (mut certificate, plan, expected) = good();
    let name = "<script>\"&";
    (certificate.title, certificate.disks, certificate.interrupted) =
        (name.into(), vec![name.into()], Some(name.into()));
    certificate.steps.push(Mark {
        at: 1.0,
        what: name.into(),
    });
    certificate.shares = vec![DiskShare {
        disk: name.into(),
        read: 1,
        written: 3,
    }];
    certificate.curve = vec![Point::new(2.0, &Tally::default(), Duration::from_secs(1), 0, 0)];
    certificate.judge(&plan, &expected);
    assert!(
        certificate
            .text()
            .contains(&format!("{}{} ", "r".repeat(8), "w".repeat(22)))
    );
    let page = crate::drill::page::render(&certificate);
    assert!(
        page.contains("&lt;script&gt;&quot;&amp;") && !page.contains("<script") && !page.contains("NaN"),
        "{page}"
    );
}

#[test]
fn the_forecast_has_the_wait_and_the_pace_that_the_drill_has_shown() {
    use unibody_client::drills::DrillForecast;
    use unibody_state::planner::forecast::{self, Traffic};

    let tib = |name: &str, tib: u64| std::collections::BTreeMap::from([(name.to_owned(), tib << 40)]);
    let mut real = DrillForecast {
        wait_seconds: 50,
        out_after_seconds: 1_800,
        traffic: Traffic {
            written: tib("a", 1),
            owned: tib("n1", 1),
            ..Traffic::default()
        },
    };
    let rates = crate::drill::bound::Rates {
        parts: forecast::Rates {
            write: [("a".into(), f64::from(1 << 30))].into(),
            ..Default::default()
        },
        ..Default::default()
    };
    let text = |real: &DrillForecast, copied_s, is_idle| {
        let (certificate, plan, _) = good();
        let rebuild = Rebuild {
            copied_s,
            ..certificate.rebuild.unwrap()
        };
        Forecast::new(real, &Plan { is_idle, ..plan }, &rebuild, &rates).text("it")
    };
    assert_eq!(
        text(&real, 10.0, true),
        "it holds 1 TiB; after a wait of 50 s (30 min if its node is down) it is rebuilt in about 20 min without busy guests, limited by disk a"
    );
    assert!(
        text(&real, 18.0, true).ends_with("5.1 h without busy guests, limited by the reactors of node n1")
    );
    assert!(text(&real, 90.0, false).ends_with("12 h beside this load, limited by the latency of guests"));
    (real.wait_seconds, real.traffic.stranded) = (1_800, 1 << 40);
    let text = text(&real, 10.0, true);
    assert!(
        text.starts_with("it holds 2 TiB; after a wait of 30 min (--out-after) it")
            && text.contains("; 1 TiB of it has no")
    );
}
