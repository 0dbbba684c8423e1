//! The tier of each test, and the phase in which it runs. The lists have [selectors](crate::select).

use crate::select::filter;

/// How much `cargo xtask test` does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd)]
pub(crate) enum Tier {
    /// What needs neither root nor further packages.
    Basic,
    /// The part of [`Tier::Ci`] that unpublished changes can affect.
    Quick,
    /// What [`Tier::Ci`] adds to [`Tier::Basic`].
    Rest,
    Ci,
    Full,
    Soak,
}

/// The test binaries of [`BASIC`]. A selection of packages would compile the dependencies again.
const BASIC_TARGETS: &str = "--lib --bin unibody --bin xtask --test program --test sim --test docs";

/// The first tier, but for [`NOT_BASIC`].
const BASIC: &[&str] = &[
    "unibody-client",
    "unibody-control",
    "unibody-dataplane ",
    "unibody-harness",
    "unibody-jobs",
    "unibody-state",
    "unibody-tests",
    "unibody-tools::bin/unibody",
    "unibody-tools::program cluster::a_node_is_replaced",
    "unibody-tools::program cluster::all_nodes_are_killed_at_once",
    "unibody-tools::program cluster::nodes_are_killed_at_random",
    "unibody-tools::program corpora::",
    "unibody-tools::program node::a_node_keeps_its_data",
    "unibody-tools::program node::a_volume_",
    "unibody-tools::program node::commands_report",
    "unibody-tools::program node::errors_say",
    "unibody-tools::program node::lost::",
    "unibody-tools::program node::older::",
    "unibody-tools::program node::released::",
    "unibody-tools::program node::replicas::",
    "unibody-tools::program node::restart::",
    "unibody-vmm-adapter",
    "xtask",
];

/// These need root or a package, or take long.
const NOT_BASIC: &[&str] = &[
    "unibody-control disks::format::tests::a_file_system_is_refused",
    "unibody-dataplane shard::tests::cost::",
    "unibody-dataplane store::tests::crash::crashes_and_closes_over_many_boots",
    "unibody-control vms::host::tests::a_machine_says",
    "unibody-jobs image::children::",
    "unibody-vmm-adapter jail::",
];

/// The tests whose range of seeds is much shorter in the first tier.
const RANGES: &str = "(binary_id(=unibody-tests::sim) & test(/seeds_replay$/))";

/// The slowest tests, which CI has no time for.
const FULL_ONLY: &[&str] = &[
    "unibody-benches::bench/",
    "unibody-dataplane store::tests::crash::crashes_and_closes_over_many_boots",
    "unibody-tools::program cluster::coded::a_guest_moves",
    "unibody-tools::program cluster::coded::columns_are_balanced",
    "unibody-tools::program cluster::disaster::linux::",
    "unibody-tools::program cluster::disaster::standby::a_planned_failover",
    "unibody-tools::program cluster::disaster::standby::a_standby_follows",
    "unibody-tools::program cluster::disaster::the_",
    "unibody-tools::program cluster::drills::a_drill_",
    "unibody-tools::program cluster::drills::a_guest_whose_memory",
    "unibody-tools::program cluster::drills::moves_under_qemu",
    "unibody-tools::program cluster::drills::real_failures",
    "unibody-tools::program cluster::drills::the_certificate",
    "unibody-tools::program cluster::guest::a_coded",
    "unibody-tools::program cluster::linux_life::",
    "unibody-tools::program cluster::moves::",
    "unibody-tools::program cluster::room::data_goes",
    "unibody-tools::program cluster::security::guests_keep",
    "unibody-tools::program cluster::sick::a_leader_that_refuses",
    "unibody-tools::program cluster::sick::a_node_that_gets_no_large",
    "unibody-tools::program cluster::sick::a_node_that_loses_many",
    "unibody-tools::program cluster::upgrade::",
    "unibody-tools::program cluster::upkeep::",
    "unibody-tools::program cluster::vm::the_old_process",
    "unibody-tools::program debian::",
    "unibody-tools::program guest::each_replica",
    "unibody-tools::program guest::file_systems::",
    "unibody-tools::program node::backup::schedules::all_vms",
    "unibody-tools::program node::coded::more_is_written",
    "unibody-tools::program node::coded::one_trim_frees_the_stripes_of_a_clone",
    "unibody-tools::program node::coded::snapshots_clones_and_backups",
    "unibody-tools::program node::disks::a_disk_that_hangs_forever",
    "unibody-tools::program node::disks::a_hanging_disk_does_not_block_discards",
    "unibody-tools::program node::images::full_images",
    "unibody-tools::program vms::balance::",
    "unibody-tools::program vms::boot::the_debian_installer",
    "unibody-tools::program vms::chores::a_backup_that_lacks",
    "unibody-tools::program vms::chores::a_restore_that_would_fill",
    "unibody-tools::program vms::hosting::a_vm_without_ha",
    "unibody-tools::program web::alerts::a_node_without",
];

/// These use all the CPU that they get, and have no lease or timeout.
const COMPUTING: &[&str] = &[
    "unibody-control raft::tests::links::",
    "unibody-dataplane mirror::",
    "unibody-dataplane shard::tests::cost::",
    "unibody-dataplane store::",
    "unibody-dataplane stripe::",
    "unibody-state",
    "unibody-tests",
    "unibody-tools::program corpora::",
];

/// These keep a core busy with an emulated guest or a browser, which would starve the nodes of other tests.
const GUESTS: &[&str] = &[
    "unibody-benches::bench/density",
    "unibody-benches::bench/volumes moves",
    "unibody-tools::program cluster::disaster::linux::",
    "unibody-tools::program cluster::drills::a_guest_whose_memory",
    "unibody-tools::program cluster::drills::moves_under_qemu",
    "unibody-tools::program cluster::guest::",
    "unibody-tools::program cluster::linux_life::",
    "unibody-tools::program cluster::moves::",
    "unibody-tools::program debian::",
    "unibody-tools::program guest::",
    "unibody-tools::program vms::boot::",
    "unibody-tools::program web::the_page",
];

pub(crate) const LISTS: &[&[&str]] = &[BASIC, NOT_BASIC, FULL_ONLY, COMPUTING, GUESTS];

impl Tier {
    /// The flags that select its test binaries.
    pub(crate) fn targets(self) -> &'static str {
        match self {
            Tier::Basic => BASIC_TARGETS,
            _ => "--tests",
        }
    }

    /// Its tests, as a filter of nextest.
    pub(crate) fn filter(self) -> String {
        let basic = format!("({} - {})", filter(BASIC), filter(NOT_BASIC));
        let ci = format!("(not {})", filter(FULL_ONLY));
        match self {
            Tier::Basic => basic,
            Tier::Rest => format!("(({ci} - {basic}) | {RANGES})"),
            Tier::Quick | Tier::Ci => ci,
            Tier::Full | Tier::Soak => "all()".into(),
        }
    }
}

/// A name, a filter, and the number of tests that run at once.
pub(crate) type Phase = (&'static str, String, usize);

/// The phases of the tests that compute, of nodes, and of guests.
pub(crate) fn phases(cores: usize) -> [Phase; 3] {
    let (computing, guests) = (filter(COMPUTING), filter(GUESTS));
    // These wait more than they work. All share one disk, and one user's limit on locked memory.
    let nodes = format!("(not ({computing} | {guests}))");
    [
        ("tests that compute", computing, cores),
        ("tests of nodes and clusters", nodes, (2 * cores).min(8)),
        ("tests with guests or a browser", guests, (cores / 2).clamp(1, 4)),
    ]
}
