//! Limits the device operations that a request of 4 KiB at random takes on a full disk. The counts are exact, since time is
//! virtual.

use unibody_tests::sim::meter::{Kind, Load, Meter};

#[test]
fn a_request_takes_few_device_operations_on_a_full_disk() {
    let mut meter = Meter::new(1 << 19, 1 << 20, 130_000, usize::MAX);
    // After a whole lap of the log, nearly every page that a checkpoint passes is dirty.
    meter.measure(Kind::EVEN, Load::DEEP, 100_000);
    let mut missed = Vec::new();
    // The limits are of reads, writes, blocks written, flushes, and operations in a row: on average, and at most.
    let mut check = |meter: &mut Meter, name: &'static str, kind: Kind, load: Load, limits: [f64; 6]| {
        let cost = meter.measure(kind, load, 25_000);
        let [mean, longest] = [cost.mean, cost.longest as f64].map(|time| time / Kind::STEP as f64);
        let found = [cost.reads, cost.writes, cost.blocks, cost.flushes, mean, longest];
        println!("{name}: {found:.3?}");
        // Without a cache, a commit takes one round trip.
        assert!(
            !name.starts_with("commit without a cache") || cost.messages < 1.01,
            "{cost:?}"
        );
        missed.extend(
            found
                .iter()
                .zip(limits)
                .any(|(&found, limit)| found > limit)
                .then_some(name),
        );
    };
    let (cache, none) = (Kind::EVEN, Kind::EVEN_WITHOUT_CACHE);
    for (name, kind, load, limits) in [
        ("read", cache, Load::READ, [1.0, 0.0, 0.0, 0.0, 1.0, 1.0]),
        (
            "write, depth 32",
            cache,
            Load::DEEP,
            [0.02, 1.3, 2.5, 0.02, 1.01, 2.0],
        ),
        (
            "write, depth 1",
            cache,
            Load::WRITE,
            [0.02, 2.1, 3.5, 0.03, 1.01, 2.0],
        ),
        (
            "write, 100 a second",
            cache,
            Load::SLOW,
            [0.02, 2.1, 3.5, 0.03, 1.01, 2.0],
        ),
        ("commit", cache, Load::COMMIT, [0.02, 2.1, 3.5, 1.02, 2.01, 3.0]),
        (
            "commit without a cache",
            none,
            Load::COMMIT,
            [0.02, 2.1, 3.5, 0.0, 1.01, 2.0],
        ),
    ] {
        check(&mut meter, name, kind, load, limits);
    }
    meter.snapshot();
    check(
        &mut meter,
        "write after a snapshot",
        cache,
        Load::WRITE,
        [0.02, 2.1, 3.7, 0.03, 1.01, 2.0],
    );
    check(
        &mut meter,
        "two writes after a snapshot",
        cache,
        Load::TWICE,
        [0.04, 4.2, 6.7, 0.06, 2.01, 3.0],
    );
    meter.clone_volume();
    for (name, kind, load, limits) in [
        (
            "write in a clone",
            cache,
            Load::WRITE,
            [0.02, 2.1, 3.7, 0.03, 1.01, 2.0],
        ),
        (
            "read in a clone",
            cache,
            Load::READ,
            [1.0, 0.0, 0.0, 0.0, 1.0, 1.0],
        ),
        (
            "commit in a clone",
            cache,
            Load::COMMIT,
            [0.02, 2.1, 3.7, 1.02, 2.01, 3.0],
        ),
        (
            "commit without a cache in a clone",
            none,
            Load::COMMIT,
            [0.02, 2.1, 3.7, 0.0, 1.01, 2.0],
        ),
    ] {
        check(&mut meter, name, kind, load, limits);
    }
    assert!(missed.is_empty(), "above their limits: {missed:?}");
}
