//! Measures nodes that are crowded with running VMs. `benches/README.md` says what the figures mean.
//!
//! * `--only start`: many VMs start on three nodes, beside a script; `--only failover`: those of a lost node run again
//! * `--only idle`: what idle nodes cost, with and without VMs
//! * `--only overload`: guests that want 20 times the cores; `--only neighbour`: a volume while a large VM stops or moves
//!
//! `--vms N` sets the number for `start` (default 1,000, or what the memory holds), and `--runs N` that of the runs (default 3).
//! `--quick` takes small sizes, to show that the benchmark works; so each part is also a test. The environment variable `UNIBODY` can
//! name another program than the release build.

mod idle;
mod neighbour;
mod overload;
mod site;
mod starts;

use site::Bench;

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let after = |flag: &str| args.iter().skip_while(|arg| *arg != flag).nth(1);
    let number = |flag: &str| after(flag).map(|text| text.parse().expect("the flag should have a number"));
    let has = |flag: &str| args.iter().any(|arg| arg == flag);
    let parts = [
        ("start", starts::start as fn(&Bench)),
        ("failover", starts::failover),
        ("idle", idle::nodes),
        ("overload", overload::measure),
        ("neighbour", neighbour::measure),
    ];
    // Only `cargo bench` passes `--bench`. A test runner lists the parts, and names one with `--exact`.
    if has("--list") {
        return parts
            .iter()
            .filter(|_| !has("--ignored"))
            .for_each(|(name, _)| println!("{name}: test"));
    }
    let quick = has("--quick") || !has("--bench");
    let bench = Bench {
        quick,
        vms: number("--vms"),
        runs: number("--runs").unwrap_or(if quick { 1 } else { 3 }),
    };
    let only = after("--only").or(after("--exact"));
    let chosen = Vec::from_iter(
        parts
            .iter()
            .filter(|(name, _)| only.is_none_or(|only| only == name)),
    );
    assert!(!chosen.is_empty(), "there is no part {only:?}");
    if unibody_harness::can_run(unibody_vmm_adapter::VmmKind::Qemu) {
        println!("| | |\n| --- | --- |");
        chosen.iter().for_each(|(_, work)| work(&bench));
    }
}
