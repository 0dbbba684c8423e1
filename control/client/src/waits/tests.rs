//! Explanations of made-up readings. Node `a` owns volume `v` and has disk `x`; node `b` has the disks `y` and `z`.

use serde_json::{Value, json};

use super::*;

/// A thousandth of the time between the readings.
const MS: u64 = 1000;
const SECOND: u64 = 1000 * MS;

/// The readings before and after a second in which counters have grown from zero. `a` and `b` are added to those of these nodes.
fn readings(waits: &Value, a: &Value, b: &Value) -> [Readings; 2] {
    let mut now = json!({ "errors": {}, "absent_disks": { "Y": "b" }, "nodes": {
        "a": { "clock_us": 2 * SECOND, "disks": { "X": { "name": "x" } }, "all": waits, "volumes": { "v": waits } },
        "b": { "clock_us": 2 * SECOND, "disks": { "Y": { "name": "y" }, "Z": { "name": "z" } } },
    } });
    for (node, more) in [("a", a), ("b", b)] {
        let more = more.as_object().cloned().unwrap_or_default();
        now["nodes"][node].as_object_mut().unwrap().extend(more);
    }
    let before =
        json!({ "errors": {}, "nodes": { "a": { "clock_us": SECOND }, "b": { "clock_us": SECOND } } });
    [before, now].map(|readings| serde_json::from_value(readings).unwrap())
}

fn verdict(waits: &Value, a: &Value, b: &Value) -> String {
    let [before, now] = readings(waits, a, b);
    let explanation = Interval::between(&before, &now).explain(Some(&["v".into()]));
    let sum: f64 = explanation.shares.iter().map(|share| share.percent).sum();
    assert!(sum == 0.0 || (sum - 100.0).abs() < 1e-6, "{explanation:?}");
    explanation
        .verdict
        .replace(" of the time was spent waiting for", "")
}

fn alone(waits: &Value) -> String {
    verdict(waits, &json!({}), &json!({}))
}

/// Node `a` has sent 100 requests, which took so many milliseconds in all.
fn asked(ms: u64) -> Value {
    json!({ "links": { "b": { "asked_us": ms * MS, "requests": 100 } } })
}

/// The disks of node `b` took so many of them. Its reactor was always busy, in so many turns.
fn served(ms: u64, turns: u64) -> Value {
    json!({ "links": { "a": { "served_us": ms * MS } }, "reactors": { "0": { "busy_us": SECOND, "busy_turns": turns } } })
}

#[test]
fn the_wait_for_a_remote_disk_is_divided_among_disk_link_and_reactor() {
    let waits = json!({ "served_us": SECOND, "disks": { "X": 100 * MS, "Y": 900 * MS } });
    let with = |ms, turns| verdict(&waits, &asked(900), &served(ms, turns));
    assert_eq!(with(800, 1_000_000), "80 % disk y of b");
    assert_eq!(with(100, 1_000_000), "80 % the link from a to b");
    assert_eq!(with(100, 100), "80 % a reactor of b");
}

#[test]
fn a_slow_disk_gets_no_larger_part_of_the_link_than_a_fast_one() {
    let waits = json!({ "served_us": SECOND, "disks": { "Y": 880 * MS, "Z": 120 * MS } });
    assert_eq!(verdict(&waits, &asked(1000), &served(800, 0)), "78 % disk y of b");
}

#[test]
fn the_reactor_of_a_local_disk_is_named_if_its_turns_explain_the_wait() {
    let a = json!({
        "disks": { "X": { "name": "x", "core": 3, "operations": 90 } },
        "reactors": { "0": {}, "3": { "busy_us": SECOND, "busy_turns": 100 } },
    });
    assert_eq!(
        verdict(&json!({ "disks": { "X": SECOND } }), &a, &json!({})),
        "90 % a reactor of a"
    );
}

#[test]
fn the_reactor_takes_its_part_from_the_others_and_a_limit_adds_to_them() {
    let with = |cause: &str, ms: u64| {
        alone(&json!({ "served_us": SECOND, "disks": { "X": 900 * MS }, "causes": { cause: ms * MS } }))
    };
    assert_eq!(with("reactor", 700), "70 % a reactor of a");
    assert_eq!(with("reactor", 100), "90 % disk x of a");
    assert_eq!(with("limit", 9000), "90 % the limit of volume v");
    assert_eq!(with("neighbours", 9000), "100 % disk x of a");
    assert_eq!(with("buffers", 9000), "100 % disk x of a");
    assert_eq!(
        alone(&json!({ "causes": { "buffers": SECOND } })),
        "100 % buffers"
    );
}

#[test]
fn few_samples_give_no_verdict() {
    for waits in [
        json!({}),
        json!({ "served_us": 9 * MS, "disks": { "X": 4 * MS }, "causes": { "reactor": MS } }),
    ] {
        assert_eq!(alone(&waits), "requests have hardly waited");
    }
}

#[test]
fn background_work_counts_by_its_share_of_the_queue_while_it_is_there() {
    let with = |present: u64, rebuild: u64| {
        let work =
            json!({ "present_us": present, "requests_us": 9 * present, "rebuild_us": rebuild * 9 * present });
        let waits = json!({ "served_us": SECOND, "disks": { "X": SECOND } });
        verdict(&waits, &json!({}), &json!({ "background": { "X": work } }))
    };
    assert_eq!(with(SECOND, 1), "90 % a rebuild or move that uses the same disks");
    assert_eq!(
        with(SECOND, 0),
        "90 % merges, coding or checks that use the same disks"
    );
    assert_eq!(with(SECOND / 10, 1), "91 % disk x of a");
}

#[test]
fn equal_disks_are_named_together_and_hanging_requests_count() {
    let waits = json!({ "disks": { "X": 250 * MS, "Y": 240 * MS, "Z": 210 * MS }, "causes": { "overlap": 300 * MS } });
    assert_eq!(alone(&waits), "70 % 3 disks, most of all for disk x of a (25 %)");
}

#[test]
fn a_node_without_two_readings_is_left_out_and_named() {
    let [before, now] = readings(
        &json!({ "disks": { "Y": SECOND } }),
        &asked(1000),
        &json!({ "clock_us": 5 }),
    );
    let explanation = Interval::between(&before, &now).explain(None);
    assert_eq!(
        explanation.notes,
        ["node b is left out: it has only just begun to answer"]
    );
    assert!(explanation.verdict.ends_with("the absent disk Y of b"));
}

#[test]
fn loads_are_rates() {
    let a = json!({
        "speed": 1000, "reactors": { "1": { "busy_us": SECOND / 4 } },
        "disks": { "X": { "name": "x", "operations": 7, "busy_us": SECOND / 2 } },
        "links": { "b": { "asked_us": 9 * MS, "requests": 4, "sent_bytes": 500 } },
    });
    let [before, now] = readings(&json!({ "disks": { "X": 2 * SECOND } }), &a, &served(1, 1));
    let Loads {
        disks,
        links,
        reactors,
    } = Interval::between(&before, &now).loads();
    let (disk, link) = (&disks[0], &links[0]);
    let found = [
        disk.busy_percent,
        disk.operations_per_s,
        disk.waiting,
        link.busy_percent.unwrap(),
        link.round_trip_us.unwrap(),
        reactors[0].busy_percent,
    ];
    assert_eq!(found.map(f64::round), [50.0, 7.0, 2.0, 50.0, 2000.0, 25.0]);
}
