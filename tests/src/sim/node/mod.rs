//! The simulator of one node.
//!
//! * `world`, `event`: events, messages, the control state. `work`: the guest.
//! * `process`: disks, process and power fail and return. `older`: disks that are replaced by older copies of themselves.
//! * `snapshots`: an operator who takes, deletes, restores and clones snapshots. `views`: checks what these show.
//! * `coded`: coded volumes.
//! * `restored`: the control state is replaced by a backup.
//! * `oracle`, `background`: the checks at the end. `script`: short scripts with a crash at every device write.

mod background;
mod coded;
mod event;
mod full;
mod older;
mod oracle;
mod process;
mod restored;
pub mod script;
mod snapshots;
mod views;
mod work;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::ids::{DiskUuid, PowerId};
use unibody_dataplane::mirror::{Mirror, RequestId};
use unibody_dataplane::replica::{Reply, Span};
use unibody_dataplane::store::{Position, Store};
use unibody_state::State;

use self::event::Event;
use self::script::Crash;
use self::snapshots::Snapshots;
use self::work::Guest;
pub use super::common::profile::Profile;
use crate::checker::Checker;
use crate::sim::common::disk::{Image, VirtualDisk};
use crate::sim::common::events::Events;
use crate::sim::common::load::Load;
use crate::sim::common::random::Random;
use crate::sim::common::run::{Run, Stats, guarded};

/// A disk and its store.
struct Node {
    disk: VirtualDisk,
    uuid: DiskUuid,
    power: PowerId,
    store: Option<Store>,
    /// Counts how often the disk was opened or closed.
    boot: u64,
    /// Counts the connections between the mirror and the disk.
    line: u64,
    /// Whether the mirror considers it up.
    up: bool,
    /// Whether it is disconnected. Its answers are dropped until the store has answered all requests.
    cut: bool,
    /// Whether it has stopped answering I/O.
    stuck: bool,
    /// Whether it was replaced by an empty disk.
    gone: bool,
    /// Number of its records that were damaged.
    rotten: u64,
    /// Whether so many of its slots were quarantined for that, that the rest cannot hold the guest's data.
    worn_out: bool,
    tags: BTreeMap<u64, (u64, RequestId)>,
    reads: BTreeMap<u64, Span>,
    last_in: u64,
    last_out: u64,
    batched: bool,
    failed: bool,
    /// The latest position that was recorded for the disk.
    position: Position,
    /// An image of the disk.
    image: Option<Image>,
    /// It was replaced by that image, and is not in sync yet.
    replaced: bool,
    /// The position of the older copy, if the disk was not opened because it is one.
    older: Option<Position>,
}

/// A simulated node.
struct World {
    random: Random,
    profile: Profile,
    /// Virtual time, microseconds.
    now: u64,
    /// The time that the checker uses. It increases with every event that the checker has to order.
    clock: u64,
    events: Events<Event>,
    /// The hash of all events so far.
    hash: u64,
    trace: bool,
    control: State,
    /// Set if the control state is restored from time to time.
    backups: Option<restored::Backups>,
    nodes: Vec<Node>,
    /// The volume of the guest, and its owner. See also [`World::as_base`].
    name: String,
    mirror: Option<Mirror>,
    snapshots: Snapshots,
    /// The version of the last stripe of each volume.
    newest_stripes: BTreeMap<unibody_dataplane::ids::VolumeId, unibody_dataplane::ids::Version>,
    owner: u64,
    tag: u64,
    load: Load,
    guest: Guest,
    checker: Checker,
    /// Whether faults happen.
    faulty: bool,
    /// The guest and the operator have made room on disks that were too small.
    has_made_room: bool,
    /// Whether some disk may have lost completed writes.
    power_was_lost: bool,
    /// When the positions of the disks are recorded next, if the profile delays that.
    record_at: u64,
    attached: bool,
    failed: bool,
    /// The step of a clean restart: 1 detaching, 2 closing, 0 no restart.
    restarting: u8,
    /// The mirror needs no tick before this time, unless there is other work for it.
    rests: Option<u64>,
    /// The answer to a request of the oracle.
    oracle_reply: Option<Reply>,
    /// The only disk with integrity faults, if the profile confines them to one.
    victim: usize,
    /// The oracle has made the replicas diverge.
    expects_divergence: bool,
    /// Number of weak blocks that it has so far.
    weak: u64,
    /// Bad blocks that the owner's reads have found after all faults had ended: disk, chunk, extent, block.
    met: BTreeSet<(usize, u32, u16, u8)>,
    /// Number of I/Os that have changed or flushed a disk, and at which of them the run crashes.
    points: u64,
    crash: Option<Crash>,
    /// Statistics.
    stats: Stats,
}

/// Runs a profile. If `trace` is true, prints the profile and every event.
pub fn run(profile: Profile, trace: bool) -> Run {
    run_with(profile, |_| {}, trace)
}

fn run_with(profile: Profile, prepare: fn(&mut World), trace: bool) -> Run {
    if trace {
        println!("{profile:?}");
    }
    let mut world = World::new(profile, trace);
    prepare(&mut world);
    let verdict = world.run();
    Run {
        verdict,
        stats: world.stats.clone(),
        trace: world.hash,
    }
}

/// Runs a seed. A panic in the code under test counts as a violation.
pub fn run_seed(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::paced(seed, Profile::draw), trace))
}

/// Runs a seed in which the control state is restored from backups.
pub fn run_restored(seed: u64, trace: bool) -> Run {
    guarded(move || {
        run_with(
            Profile::paced(seed, restored::profile),
            |world| world.backups = Some(Default::default()),
            trace,
        )
    })
}

/// Runs a seed in which each kill destroys the control state, which is rescued from a ledger.
pub fn run_rescued(seed: u64, trace: bool) -> Run {
    guarded(move || {
        run_with(
            Profile::paced(seed, restored::profile),
            |world| world.backups = Some(restored::Backups::as_ledgers()),
            trace,
        )
    })
}

/// Runs a seed with snapshots, restores and clones.
pub fn run_with_snapshots(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::paced(seed, snapshots::profile), trace))
}

/// The same with many discards, whose records stay for a while, as in the product.
pub fn run_with_discards(seed: u64, trace: bool) -> Run {
    run_discarding(Profile::paced(seed, snapshots::profile), trace)
}

/// The same with coded volumes.
pub fn run_coded_with_discards(seed: u64, trace: bool) -> Run {
    let profile = Profile::paced(seed, |seed| {
        let mut profiles = (seed..).step_by(17).map(coded::profile);
        let profile = profiles.find(|profile| profile.snapshots != 0);
        profile.expect("some profiles should have snapshots")
    });
    run_discarding(profile, trace)
}

fn run_discarding(mut profile: Profile, trace: bool) -> Run {
    profile.keep_zeros_ms = [20, 200, 1_000, 5_000][profile.seed as usize % 4];
    profile.mix = (30, 10, 30);
    guarded(move || run(profile, trace))
}

/// Runs a seed with coded volumes.
pub fn run_coded(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::paced(seed, coded::profile), trace))
}

/// The same with many discards in a clone of the first snapshot, which has little data.
pub fn run_coded_clone(seed: u64, trace: bool) -> Run {
    let profile = Profile::paced(seed, coded::profile_of_clone);
    guarded(move || run_with(profile, |world| world.snapshots.clones_early = true, trace))
}

/// Runs a seed with disks that are too small: mostly with a code, else with snapshots or plain.
pub fn run_full(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::paced(seed, full::profile), trace))
}
