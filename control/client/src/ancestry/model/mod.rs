//! Runs the rules at three sites with one repository, in seeded orders of commands, without a data plane.
//!
//! The commands in `commands` call the rules as the jobs do. The oracles know what no site can: which VM each copy and backup really
//! is, and which writes it has. Each [`Bug`] is a guess that version 0.4.0 made instead of a rule.

mod commands;

use std::collections::{BTreeMap, BTreeSet};

use unibody_state::{RecoveryPoint, Tracking};

use super::{Fresh, Listed, Site, Subject, Tree, subject_of};

const NAMES: [&str; 2] = ["web", "db"];
const STEPS: usize = 120;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// A schedule forgets the backups with its VM's name.
    ForgetByName,
    /// It forgets those of its VM and site, also after a rescue.
    ForgetBySite,
    /// A standby takes the newest backup with its name.
    FollowByName,
    /// It ignores other sites until one takes a handover.
    FollowOneSite,
    /// A restore takes the newest backup of the VM.
    RestoreNewest,
    /// A forced failover leaves nothing in the repository.
    NoMarker,
    /// Nobody looks for a second copy.
    NoAlert,
}

/// What a copy or backup really is.
#[derive(Clone, Debug, Default)]
struct Truth {
    vm: u64,
    uuid: u64,
    writes: Vec<u64>,
}

#[derive(Clone, Debug)]
struct Copy {
    truth: Truth,
    tracking: Option<Tracking>,
    /// It comes from a rescue or a restore, and nobody has claimed it.
    is_practice: bool,
    /// When it began, or was last claimed.
    since: u64,
}

#[derive(Clone, Debug)]
struct Follower {
    point: RecoveryPoint,
    truth: Truth,
}

#[derive(Clone, Debug, Default)]
struct Cluster {
    /// Differs between a cluster and its rescued copy.
    number: u64,
    site: Site,
    vms: BTreeMap<String, Copy>,
    standbys: BTreeMap<String, Follower>,
}

struct World {
    bug: Option<Bug>,
    random: u64,
    /// Also numbers everything that is made.
    time: u64,
    clusters: [Cluster; 3],
    listing: Vec<Listed>,
    /// By the identity of a backup: what it has, and the cluster that has made it.
    truths: BTreeMap<String, (Truth, u64)>,
    /// For each VM, when `--force` was last used on it.
    forced: BTreeMap<u64, u64>,
    /// The VMs that were rescued or restored.
    copied: BTreeSet<u64>,
    /// The handovers from which a VM was started, as far as the repository could know.
    taken: BTreeSet<String>,
    /// What has happened at least once.
    seen: BTreeSet<&'static str>,
}

type Checked = Result<(), &'static str>;

fn require(holds: bool, what: &'static str) -> Checked {
    holds.then_some(()).ok_or(what)
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut world = World {
            bug,
            random: seed,
            time: 1,
            clusters: Default::default(),
            listing: Vec::new(),
            truths: BTreeMap::new(),
            forced: BTreeMap::new(),
            copied: BTreeSet::new(),
            taken: BTreeSet::new(),
            seen: BTreeSet::new(),
        };
        (0..3).for_each(|at| world.rebuild(at));
        world
    }

    /// SplitMix64.
    fn below(&mut self, end: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ self.random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb) >> 33) as usize % end
    }

    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// What a job learns of its cluster.
    fn site(&self, at: usize) -> Site {
        let subject = |(name, copy): (&String, &Copy)| Subject {
            name: name.clone(),
            vm: true,
            number: 0,
            id: match &copy.tracking {
                Some(known) => known.ancestry.subject.clone(),
                None => subject_of(name, true, Some(&copy.truth.uuid.to_string()), 0),
            },
            tracking: copy.tracking.clone(),
        };
        Site {
            subjects: self.clusters[at].vms.iter().map(subject).collect(),
            ..self.clusters[at].site.clone()
        }
    }

    fn fresh(&mut self, at: usize) -> Fresh {
        let time = self.tick();
        self.clusters[at].site.fresh(time.into(), time)
    }

    fn truth(&self, backup: &Listed) -> &Truth {
        &self.truths[&backup.id].0
    }

    /// The VM with a name, unless it is a standby.
    fn live(&self, at: usize, name: &str) -> Option<&Copy> {
        let cluster = &self.clusters[at];
        cluster
            .vms
            .get(name)
            .filter(|_| !cluster.standbys.contains_key(name))
    }

    fn step(&mut self) -> Checked {
        let (at, name, other) = (self.below(3), NAMES[self.below(2)], self.below(3));
        match self.below(100) {
            0..5 => self.create(at, name, other == 0),
            5..7 => self.clone_vm(at, name),
            7..11 => self.rename(at, name),
            11..13 => self.delete(at, name),
            13 => self.rebuild(at),
            14 => self.rescue(at, other),
            15..40 => return self.scheduled(at, name),
            40..60 => return self.sync(at, name).map(drop),
            60..66 => self.hand_over(at, name),
            66..76 => return self.fail_over(at, name, other == 0),
            76..79 => return self.take_back(at, name),
            79..82 => return self.force(at, name, other != 0),
            82..84 => self.claim(at, name),
            84..87 => return self.follow_instead(at, name),
            87..93 => return self.restore(at, name, other == 0),
            _ => return self.poll(at),
        }
        Ok(())
    }

    /// Each VM is claimed at one site, and deleted at the others. Then no alert is left, and its standbys follow that copy.
    fn heal(&mut self) -> Checked {
        (0..3).try_for_each(|at| self.poll(at))?;
        let (mut kept, places) = (
            BTreeMap::new(),
            (0..3).flat_map(|at| NAMES.map(|name| (at, name))),
        );
        for (at, name) in places.clone() {
            if let Some(copy) = self.live(at, name).filter(|copy| copy.tracking.is_some())
                && *kept.entry(copy.truth.vm).or_insert((at, name)) != (at, name)
            {
                self.delete(at, name);
            }
        }
        kept.values().for_each(|&(at, name)| self.claim(at, name));
        (0..3).try_for_each(|at| self.poll(at))?;
        for &(at, name) in kept.values() {
            let Copy { truth, tracking, .. } = &self.clusters[at].vms[name];
            let tree = Tree::of(&self.listing, &tracking.as_ref().unwrap().ancestry.subject);
            let is_shared = tree.0.iter().any(|one| self.truth(one).vm != truth.vm);
            let is_found = tree
                .current()
                .is_ok_and(|head| self.truth(head).writes == truth.writes);
            require(is_found || is_shared, "a new site cannot restore a claimed VM")?;
        }
        for (at, name) in places {
            let findings = self
                .live(at, name)
                .and_then(|copy| copy.tracking.as_ref()?.findings.get(""));
            require(
                findings.is_none_or(|found| found.rival.is_none()),
                "an alert outlasts a claim",
            )?;
            let followed = self.clusters[at]
                .standbys
                .get(name)
                .map(|standby| standby.truth.vm);
            if let Some(&(maker, its_name)) = followed.and_then(|vm| kept.get(&vm)) {
                let (_, now) = self.sync(at, name)?.ok_or("a standby is stuck")?;
                let real = &self.clusters[maker].vms[its_name].truth;
                require(
                    self.clusters[at].standbys[&now].truth.writes == real.writes,
                    "a standby is stuck",
                )?;
            }
        }
        Ok(())
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<BTreeSet<&'static str>, &'static str> {
    let mut world = World::new(seed, bug);
    world.create(0, NAMES[0], true);
    let outcome = (0..STEPS)
        .try_for_each(|_| world.step())
        .and_then(|()| world.heal());
    if outcome.is_err() && bug.is_none() {
        world.clusters.iter().for_each(|cluster| println!("{cluster:?}"));
        world
            .listing
            .iter()
            .for_each(|one| println!("{one:?} {:?}", world.truths[&one.id]));
    }
    outcome.map(|()| world.seen)
}

#[test]
fn no_unforced_command_starts_a_second_copy_or_loses_a_backup() {
    let seeds = std::env::var("UNIBODY_MODEL_SEEDS").map_or(2000, |text| text.parse().unwrap());
    let seen = (0..seeds).flat_map(|seed| run(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
    assert_eq!(
        Vec::from_iter(BTreeSet::from_iter(seen)),
        [
            "a failover is repeated after its marker",
            "a handover is taken back",
            "a marker is written late",
            "a restore needs a choice",
            "a rival is given up",
            "a second copy is noticed",
            "a standby is renamed",
            "a taken handover is refused",
            "an earlier branch expires",
            "an earlier name expires",
        ]
    );
}

#[test]
fn each_planted_bug_is_found() {
    for (bug, violation) in [
        (Bug::ForgetByName, "a backup of another VM is forgotten"),
        (Bug::ForgetBySite, "a copy forgets a backup of the original"),
        (Bug::FollowByName, "a standby becomes another VM"),
        (Bug::FollowOneSite, "a standby is stuck"),
        (Bug::RestoreNewest, "another branch is restored over a VM"),
        (Bug::NoMarker, "a handover starts a second copy"),
        (Bug::NoAlert, "a second copy is not noticed"),
    ] {
        assert!(
            (0..2000).any(|seed| run(seed, Some(bug)) == Err(violation)),
            "{bug:?}"
        );
    }
}
