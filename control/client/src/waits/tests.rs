//! Explanations of made-up readings. Node `a` owns volume `v` and has disk `x`; node `b` has the disks `y` and `z`.

use serde_json::{Value, json};

use super::*;

const SECOND: u64 = 1_000_000;

/// The readings after one second in which counters have grown from zero. `a` and `b` are added to those of these nodes.
fn readings(waits: &Value, a: &Value, b: &Value) -> [Readings; 2] {
    let mut now = json!({ "errors": {}, "nodes": {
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

fn verdict(waits: Value, a: Value, b: Value) -> String {
    let [before, now] = readings(&waits, &a, &b);
    let explanation = Interval::between(&before, &now).explain(Some(&["v".into()]));
    let sum: f64 = explanation.shares.iter().map(|share| share.percent).sum();
    assert!(sum == 0.0 || (sum - 100.0).abs() < 1e-6, "{explanation:?}");
    explanation
        .verdict
        .replace(" of the time was spent waiting for", "")
}

fn asked(us: u64) -> Value {
    json!({ "links": { "b": { "asked_us": us } } })
}

fn served(us: u64) -> Value {
    json!({ "links": { "a": { "served_us": us } } })
}

#[test]
fn the_wait_for_a_remote_disk_is_divided_among_disk_link_and_reactor() {
    let waits = || json!({ "served_us": 1000, "disks": { "X": 100, "Y": 900 } });
    assert_eq!(verdict(waits(), asked(900), served(800)), "80 % disk y of b");
    assert_eq!(
        verdict(waits(), asked(900), served(100)),
        "80 % the link from a to b"
    );
    let mut saturated = served(100);
    saturated["reactors"] = json!({ "3": SECOND });
    assert_eq!(verdict(waits(), asked(900), saturated), "80 % a reactor of b");
}

#[test]
fn the_reactor_takes_its_part_from_the_others_and_a_limit_adds_to_them() {
    let with = |causes| {
        verdict(
            json!({ "served_us": 1000, "disks": { "X": 900 }, "causes": causes }),
            json!({}),
            json!({}),
        )
    };
    assert_eq!(with(json!({ "reactor": 700 })), "70 % a reactor of a");
    assert_eq!(with(json!({ "reactor": 100 })), "90 % disk x of a");
    assert_eq!(with(json!({ "limit": 9000 })), "90 % the limit of volume v");
    assert_eq!(with(json!({ "neighbours": 9000 })), "100 % disk x of a");
    assert_eq!(
        verdict(json!({ "served_us": 5 }), json!({}), json!({})),
        "100 % a reactor of a"
    );
    assert_eq!(verdict(json!({}), json!({}), json!({})), "there were no requests");
}

#[test]
fn background_work_counts_by_its_share_of_the_queue_while_it_is_there() {
    let with = |present: u64, depth: u64, rebuild: u64| {
        let work = json!({ "present_us": present, "requests_us": depth * present, "rebuild_us": rebuild * depth * present });
        let waits = json!({ "served_us": SECOND, "disks": { "X": SECOND } });
        verdict(waits, json!({}), json!({ "background": { "X": work } }))
    };
    assert_eq!(
        with(SECOND, 9, 1),
        "90 % a rebuild or move that uses the same disks"
    );
    assert_eq!(
        with(SECOND, 9, 0),
        "90 % merges, coding or checks that use the same disks"
    );
    assert_eq!(with(SECOND / 10, 9, 1), "91 % disk x of a");
}

#[test]
fn equal_disks_are_named_together_and_hanging_requests_count() {
    let waits = json!({ "disks": { "X": 250, "Y": 240, "Z": 210 }, "causes": { "overlap": 300 } });
    assert_eq!(
        verdict(waits, json!({}), json!({})),
        "70 % 3 disks, most of all for disk x of a (25 %)"
    );
}

#[test]
fn a_node_without_two_readings_is_left_out_and_named() {
    let waits = json!({ "served_us": 10, "disks": { "Y": 10 } });
    let [before, now] = readings(&waits, &asked(10), &json!({ "clock_us": 5 }));
    let explanation = Interval::between(&before, &now).explain(None);
    assert_eq!(
        explanation.notes,
        ["node b is left out: it has only just begun to answer"]
    );
    assert!(
        explanation
            .verdict
            .ends_with("disk Y, which is not in service or not reported")
    );
}

#[test]
fn loads_are_rates() {
    let a = json!({
        "speed": 1000, "reactors": { "1": SECOND / 4 }, "disks": { "X": { "name": "x", "operations": 7, "busy_us": SECOND / 2 } },
        "links": { "b": { "asked_us": 900, "requests": 4, "sent_bytes": 500 } },
    });
    let [before, now] = readings(&json!({ "disks": { "X": 2 * SECOND } }), &a, &served(100));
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
    assert_eq!(found.map(f64::round), [50.0, 7.0, 2.0, 50.0, 200.0, 25.0]);
}
