//! A deterministic simulator of a cluster. It runs the real mirrors, stores and control state of several nodes in virtual time,
//! with a simulated consensus and network.
//!
//! A volume is striped and mirrored over the disks of all nodes. The node that owns it runs a guest. When that node
//! fails, another node attaches the volume and starts a new guest. A node that was cut off or paused may still act as an
//! owner, and its answers to its guest are checked like all others. The phases of a run are those of [`crate::sim`].
//!
//! * `profile`: the parameters that a seed draws. `world`: events and nodes. `stores`: disks. `tenants`: volumes.
//! * `link`, `connect`: requests from an owner to disks of other nodes, and the connections for them. `network`: their faults.
//! * `consensus`: the log, its leader, and leases. `agent`: how a node follows the committed state, and the owner's mirror.
//!   `renew`: the next generation of the same owner.
//! * `work`: guests. `faults`: failures and returns. `older`: disks that are replaced by older copies. `operator`: changes by an
//!   operator. `snapshots`: cuts and their checks. `oracle`: the checks at the end.
//!
//! The agent, the link and the consensus are small models that follow the rules of the real ones.
//!
//! Not simulated: damaged metadata, which the simulator of one node covers, and changes of Raft's members.

mod agent;
mod connect;
mod consensus;
mod faults;
mod link;
mod network;
mod older;
mod operator;
mod oracle;
pub mod profile;
mod renew;
mod snapshots;
mod stores;
mod tenants;
mod work;
mod world;

pub use profile::Profile;
use unibody_state::{Command, FORMAT};
use world::Cluster;

use super::common::run::{Run, guarded};

/// Runs a profile. If `trace` is true, prints the profile and every event.
pub fn run(profile: Profile, trace: bool) -> Run {
    finish(Cluster::new(profile, trace))
}

fn finish(mut cluster: Cluster) -> Run {
    if cluster.trace {
        println!("{:?}", cluster.profile);
    }
    let verdict = cluster.run();
    Run {
        verdict,
        stats: cluster.stats.clone(),
        trace: cluster.hash,
    }
}

/// Runs a seed. A panic in the code under test counts as a violation.
pub fn run_seed(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::draw(seed), trace))
}

/// Runs a seed in which owners take snapshots.
pub fn run_with_snapshots(seed: u64, trace: bool) -> Run {
    guarded(move || finish(with_snapshots(snapshots::profile(seed, 1), trace)))
}

/// Runs a seed with up to three volumes, each with its own guest: snapshots are cloned, and in every other seed there are two
/// volumes from the start.
pub fn run_with_clones(seed: u64, trace: bool) -> Run {
    guarded(move || {
        let mut cluster = with_snapshots(snapshots::profile(seed, 3), trace);
        if cluster.random.one_in(2) {
            cluster.create_volume("w");
        }
        finish(cluster)
    })
}

fn with_snapshots(profile: Profile, trace: bool) -> Cluster {
    let mut cluster = Cluster::new(profile, trace);
    cluster.commit_now(Command::UseFormat { format: FORMAT });
    cluster
}
