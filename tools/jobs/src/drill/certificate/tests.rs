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
        (|_, _, _| {}, 0, "Everything holds"),
        (|_, plan, _| plan.is_idle = true, 0, "Everything holds"),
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
            |found, plan, _| (found.rebuild.as_mut().unwrap().copied_s, plan.is_idle) = (10.1, true),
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
            "Everything holds",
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
    certificate.curve = vec![Point::new(2.0, &Tally::default(), Duration::from_secs(1), 0, 0)];
    certificate.judge(&plan, &expected);
    let page = crate::drill::page::render(&certificate);
    assert!(
        page.contains("&lt;script&gt;&quot;&amp;") && !page.contains("<script") && !page.contains("NaN"),
        "{page}"
    );
}
