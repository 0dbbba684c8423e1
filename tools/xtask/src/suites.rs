//! The table of suites. Tests are named by [selectors](crate::select), and belong to the suite with the longest one that matches.

use crate::needs::Need;

/// This selector matches the tests in all modules named `slow`, and wins over the others.
pub(crate) const IN_SLOW_MODULE: &str = "::slow::";

/// What a suite does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    Tests,
    /// Format, lints, licences and rustdoc.
    Lints,
    /// The README's demos.
    Demo,
}

/// How a suite uses the processors. A node that is starved of CPU loses its lease, so this decides what may run beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// It runs alone.
    All,
    /// Emulated guests or a browser, which leave half of the cores to their nodes.
    Guests,
    /// One emulated machine, with its nodes inside.
    Machine,
    /// Simulators, which have no timeout, and run at the lowest priority.
    Seeds,
}

/// Checks that pass or fail together.
#[derive(Debug)]
pub(crate) struct Suite {
    pub(crate) name: &'static str,
    /// About how long it takes on two cores of an AMD EPYC, without building the tests. Split a suite that needs more than 25.
    pub(crate) minutes: u32,
    pub(crate) work: Work,
    pub(crate) load: Load,
    pub(crate) tests: &'static [&'static str],
    /// Tests of other suites that it runs again, with more seeds or cases.
    pub(crate) again: &'static [&'static str],
    /// The beginnings of the paths whose change makes it due. See [`Suite::depends_on`].
    pub(crate) sources: &'static [&'static str],
    pub(crate) needs: &'static [Need],
    pub(crate) environment: &'static [(&'static str, &'static str)],
}

/// Among the sources of a suite, this stands for all paths that are [code](is_code).
const CODE: &str = "*";
/// The sources of every suite.
const BUILD: &[&str] = &["Cargo.lock", "Cargo.toml", ".cargo/", ".config/"];

const SUITE: Suite = Suite {
    name: "",
    minutes: 0,
    work: Work::Tests,
    load: Load::All,
    tests: &[],
    again: &[],
    sources: &[CODE],
    needs: &[Need::Packages],
    environment: &[],
};
const SLOW: Suite = Suite {
    environment: &[("UNIBODY_FULL", "1")],
    ..SUITE
};
const SEEDS: Suite = Suite {
    load: Load::Seeds,
    sources: &[
        "dataplane/src/",
        "control/state/",
        "tests/src/",
        "tests/tests/sim/",
    ],
    needs: &[],
    ..SLOW
};
const NESTED: Suite = Suite {
    load: Load::Machine,
    sources: &[
        "vmm-adapter/src/cloud_hypervisor/",
        "vmm-adapter/src/command/",
        "vmm-adapter/src/jail/",
        "vmm-adapter/src/migration.rs",
        "vmm-adapter/src/mover/",
        "dataplane/src/frontend/device/",
        "tools/tests/cluster/drills.rs",
        "tools/tests/cluster/linux_life.rs",
        "tools/tests/cluster/moves.rs",
    ],
    needs: &[Need::CloudHypervisor, Need::Packages, Need::Debian("server")],
    ..SUITE
};
const NESTED_FIRECRACKER: Suite = Suite {
    sources: &[
        "vmm-adapter/src/command/",
        "vmm-adapter/src/jail/",
        "dataplane/src/frontend/device/",
        "tools/jobs/src/drill/",
        "tools/packaging/vmms/",
        "tools/tests/vms/named.rs",
    ],
    needs: &[
        Need::CloudHypervisor,
        Need::Firecracker,
        Need::Packages,
        Need::Debian("server"),
    ],
    ..NESTED
};
const NESTED_DEBIAN: Suite = Suite {
    needs: &[
        Need::CloudHypervisor,
        Need::Packages,
        Need::Debian("server"),
        Need::Debian("cloud"),
    ],
    ..NESTED
};

/// The first is `cargo xtask test`.
pub(crate) const SUITES: &[Suite] = &[
    // It needs neither root nor further packages.
    Suite {
        name: "basic",
        minutes: 4,
        tests: &[
            "unibody-client",
            "unibody-control",
            "unibody-dataplane ",
            "unibody-harness",
            "unibody-jobs",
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
        ],
        sources: &[""],
        needs: &[],
        environment: &[("UNIBODY_SEEDS", "50")],
        ..SUITE
    },
    Suite {
        name: "lints",
        minutes: 4,
        work: Work::Lints,
        sources: &[CODE, "tools/xtask/", "docs/formats/openapi.json"],
        needs: &[Need::PageTools],
        ..SUITE
    },
    // What takes most CPU time among the tests of the sans-I/O cores.
    Suite {
        name: "cores",
        minutes: 3,
        tests: &[
            "unibody-control raft::store::faults::",
            "unibody-control raft::tests::links::",
            "unibody-dataplane store::tests::crash::",
            "unibody-state",
            "unibody-tests::sim cluster_",
            "unibody-tests::sim model::",
            "unibody-tests::sim node_",
            "unibody-tests::sim rebuilds::",
        ],
        needs: &[],
        environment: &[("UNIBODY_SEEDS", "50")],
        ..SUITE
    },
    // The empty selector takes all tests that no other suite has.
    Suite {
        name: "nodes",
        minutes: 5,
        tests: &[
            "",
            "unibody-control disks::format::tests::a_file_system_is_refused",
            "unibody-dataplane shard::tests::cost::",
            "unibody-control vms::host::tests::a_machine_says",
            "unibody-jobs image::children::",
            "unibody-vmm-adapter command::",
            "unibody-vmm-adapter jail::",
            "unibody-vmm-adapter profile::tests::only_root",
        ],
        again: &[
            "unibody-tests::sim cluster::no_seed_finds_a_violation_and",
            "unibody-tests::sim node::no_seed_finds_a_violation_and",
        ],
        sources: &[CODE, "docs/using/backup.md"],
        needs: &[Need::Packages, Need::Minio],
        ..SUITE
    },
    Suite {
        name: "clusters",
        minutes: 7,
        tests: &[
            "unibody-tools::program chaos::",
            "unibody-tools::program cluster::",
            "unibody-tools::program vms::",
            "unibody-tools::program web::",
        ],
        needs: &[Need::Packages, Need::ClientGenerator],
        ..SUITE
    },
    Suite {
        name: "guests",
        minutes: 6,
        tests: &[
            "unibody-tools::program cluster::guest::",
            "unibody-tools::program guest::",
            "unibody-tools::program vms::boot::",
            "unibody-tools::program vms::disks::",
            "unibody-tools::program web::the_page",
        ],
        load: Load::Guests,
        needs: &[Need::Packages, Need::PageTools],
        ..SUITE
    },
    // All other suites build with the features for tests.
    Suite {
        name: "shipped",
        minutes: 5,
        work: Work::Demo,
        ..SUITE
    },
    Suite {
        name: "seeds-node",
        minutes: 13,
        tests: &["unibody-dataplane store::tests::crash::crashes_and_closes_over_many_boots"],
        again: &[
            "unibody-tests::sim node",
            "unibody-tests::sim salvage::",
            "unibody-tests::sim cables::",
        ],
        ..SEEDS
    },
    Suite {
        name: "seeds-cluster",
        minutes: 6,
        again: &["unibody-tests::sim cluster"],
        ..SEEDS
    },
    Suite {
        name: "slow-nodes",
        minutes: 8,
        tests: &[IN_SLOW_MODULE],
        again: &["unibody-tools::program vms::moves::one_guest"],
        sources: &[
            "dataplane/src/",
            "control/src/",
            "control/state/",
            "tools/jobs/src/backup/",
            "tools/jobs/src/drill/",
            "tools/tests/cluster/",
            "tools/tests/node/",
            "tools/tests/web/",
        ],
        ..SLOW
    },
    Suite {
        name: "linux",
        minutes: 6,
        tests: &[
            "unibody-tools::program cluster::disaster::linux::",
            "unibody-tools::program cluster::drills::a_guest_whose_memory",
            "unibody-tools::program cluster::drills::moves_under_qemu",
            "unibody-tools::program cluster::guest::a_coded",
            "unibody-tools::program cluster::linux_life::",
            "unibody-tools::program cluster::moves::",
            "unibody-tools::program cluster::vmm_drills::",
            "unibody-tools::program guest::each_replica",
            "unibody-tools::program guest::file_systems::",
        ],
        load: Load::Guests,
        sources: &[
            "dataplane/src/frontend/",
            "dataplane/src/mirror/",
            "tools/jobs/src/drill/moves.rs",
            "tools/jobs/src/drill/vmms/",
            "control/src/vms/",
            "vmm-adapter/",
        ],
        ..SLOW
    },
    Suite {
        name: "page",
        minutes: 6,
        tests: &["unibody-tools::program web::office::"],
        again: &["unibody-tools::program web::the_page"],
        sources: &[
            "tools/web/",
            "control/src/api/",
            "control/src/access/",
            "control/client/",
        ],
        load: Load::Guests,
        needs: &[Need::Packages, Need::PageTools],
        ..SLOW
    },
    Suite {
        name: "debian",
        minutes: 7,
        tests: &[
            "unibody-tools::program debian::",
            "unibody-tools::program vms::boot::the_debian_installer",
        ],
        sources: &[
            "vmm-adapter/",
            "control/src/vms/",
            "control/src/network/",
            "control/client/src/definition.rs",
            "tools/jobs/src/vm/addresses.rs",
            "tools/jobs/src/vm/create.rs",
            "tools/jobs/src/vm/user_data.rs",
            "docs/using/first-vm.md",
            "tools/tests/cluster/",
        ],
        load: Load::Guests,
        needs: &[Need::Packages, Need::Debian("cloud"), Need::Debian("server")],
        ..SLOW
    },
    Suite {
        name: "foreign",
        minutes: 9,
        tests: &[
            "unibody-tools::program debian::agent::",
            "unibody-tools::program debian::foreign::",
            "unibody-tools::program debian::guest_files::",
        ],
        sources: &[
            "vmm-adapter/",
            "control/src/vms/",
            "control/client/src/definition.rs",
            "control/client/src/variables.rs",
            "tools/jobs/src/guest_files/",
            "tools/jobs/src/image/",
            "tools/jobs/src/nbd/",
            "tools/jobs/src/vm/",
            "tools/jobs/src/worker/",
        ],
        load: Load::Guests,
        needs: &[
            Need::Packages,
            Need::PageTools,
            Need::Libguestfs,
            Need::Debian("foreign"),
        ],
        ..SLOW
    },
    // Its node runs in an emulated machine.
    Suite {
        name: "package",
        minutes: 8,
        tests: &["unibody-tools::program debian::package::"],
        sources: &[
            "tools/packaging/",
            "tools/xtask/src/deb.rs",
            "tools/xtask/src/deb/",
            "tools/src/daemon/",
            "tools/src/commands/setup.rs",
            "control/src/network/",
            "control/src/rescue/",
            "vmm-adapter/src/jail/",
            "docs/using/first-vm.md",
        ],
        load: Load::Machine,
        needs: &[Need::Packages, Need::Debian("server")],
        ..SLOW
    },
    Suite {
        name: "upgrades",
        minutes: 3,
        tests: &["unibody-tools::program cluster::upgrade::"],
        sources: &[
            "control/src/agent/",
            "control/src/rescue/",
            "tools/jobs/src/backup/",
            "control/golden/",
            "control/state/",
            "control/src/duties/",
            "tools/src/daemon/",
            "tools/xtask/src/install.rs",
            "control/client/",
            "control/src/cluster/",
            "control/src/raft/",
            "control/src/trust/",
            "control/src/volumes/backups",
            "dataplane/src/store/",
            "dataplane/src/wire/",
            "vmm-adapter/src/migration.rs",
            "vmm-adapter/src/mover/",
            "vmm-adapter/src/qemu/",
        ],
        needs: &[Need::Packages, Need::LastRelease],
        ..SLOW
    },
    Suite {
        name: "benches",
        minutes: 5,
        tests: &["unibody-benches::bench/"],
        sources: &["benches/", "tests/harness/", "vmm-adapter/src/qemu/"],
        load: Load::Guests,
        ..SLOW
    },
    Suite {
        name: "nested-debian",
        minutes: 13,
        tests: &["unibody-tools::program nested::debian_runs"],
        ..NESTED_DEBIAN
    },
    Suite {
        name: "nested-swap",
        minutes: 14,
        tests: &["unibody-tools::program nested::debian_swaps"],
        ..NESTED_DEBIAN
    },
    Suite {
        name: "nested-moves",
        minutes: 8,
        tests: &["unibody-tools::program nested::linux_moves"],
        ..NESTED
    },
    Suite {
        name: "nested-vhost-net",
        minutes: 8,
        tests: &["unibody-tools::program nested::vhost_net"],
        ..NESTED
    },
    Suite {
        name: "nested-failover",
        minutes: 9,
        tests: &["unibody-tools::program nested::linux_gives"],
        ..NESTED
    },
    Suite {
        name: "nested-firecracker",
        minutes: 15,
        tests: &["unibody-tools::program nested::firecracker::boots"],
        ..NESTED_FIRECRACKER
    },
    Suite {
        name: "nested-vmms",
        minutes: 25,
        tests: &["unibody-tools::program nested::firecracker::is_compared"],
        ..NESTED_FIRECRACKER
    },
    Suite {
        name: "nested-drill",
        minutes: 7,
        tests: &["unibody-tools::program nested::"],
        ..NESTED
    },
];

/// These tests use all the CPU that they get, so a suite runs them before its others.
pub(crate) const COMPUTING: &[&str] = &[
    "unibody-control raft::tests::links::",
    "unibody-dataplane mirror::",
    "unibody-dataplane shard::tests::cost::",
    "unibody-dataplane store::",
    "unibody-dataplane stripe::",
    "unibody-state",
    "unibody-tests",
    "unibody-tools::program corpora::",
];

/// Whether a file can change what the program or its tests do.
pub(crate) fn is_code(path: &str) -> bool {
    !path.ends_with(".md")
        && !["docs/", ".ci/", "tools/xtask/"]
            .iter()
            .any(|dir| path.starts_with(dir))
}

impl Suite {
    /// Whether any change of the code makes it due.
    pub(crate) fn is_routine(&self) -> bool {
        self.sources.iter().any(|source| ["", CODE].contains(source))
    }

    pub(crate) fn is_nested(&self) -> bool {
        self.needs.contains(&Need::CloudHypervisor)
    }

    /// Whether a change of this file makes it due. The harness and the folders of its tests count without being listed.
    pub(crate) fn depends_on(&self, path: &str) -> bool {
        let is_listed = |source: &&str| match *source {
            CODE => is_code(path),
            "" => true,
            _ => path == *source || path.starts_with(source) && !path.ends_with(".md"),
        };
        let mut folders = self
            .tests
            .iter()
            .chain(self.again)
            .filter_map(|test| test.strip_prefix("unibody-tools::program ")?.split("::").next());
        self.sources.iter().chain(BUILD).any(is_listed)
            || folders.any(|folder| {
                path.starts_with(&format!("tools/tests/{folder}/")) || path.starts_with("tests/harness/")
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_suite_is_short_and_its_sources_exist() {
        for suite in SUITES {
            assert!((1..=25).contains(&suite.minutes), "{}", suite.name);
            for source in suite.sources.iter().filter(|source| **source != CODE) {
                assert!(crate::step::source().join(source).exists(), "{source}");
            }
        }
    }

    #[test]
    fn a_change_makes_the_suites_of_its_path_due() {
        let due = |path| {
            Vec::from_iter(
                SUITES
                    .iter()
                    .filter(|suite| suite.depends_on(path))
                    .map(|suite| suite.name),
            )
            .join(" ")
        };
        assert_eq!(due("benches/README.md"), "basic");
        assert_eq!(due("docs/using/first-vm.md"), "basic debian package");
        for (path, slow) in [
            ("a/new/file.rs", ""),
            ("tools/jobs/src/backup/store.rs", " slow-nodes upgrades"),
            ("tools/tests/guest/mod.rs", " linux"),
            (
                "dataplane/src/mirror/resync/sync.rs",
                " seeds-node seeds-cluster slow-nodes linux",
            ),
        ] {
            assert_eq!(
                due(path),
                format!("basic lints cores nodes clusters guests shipped{slow}")
            );
        }
        assert!(SUITES.iter().all(|suite| suite.depends_on("Cargo.lock")));
    }
}
