//! The simulator of one node.
//!
//! * `world`, `event`: events, messages, the control state. `work`: the guest.
//! * `process`: disks, process and power fail and return. `older`: disks that are replaced by older copies of themselves.
//! * `snapshots`: an operator who takes, deletes, restores and clones snapshots. `views`: checks what these show.
//! * `oracle`, `background`: the checks at the end. `script`: short scripts with a crash at every device write.

mod background;
mod event;
mod older;
mod oracle;
mod process;
pub mod script;
mod snapshots;
mod views;
mod work;
mod world;

use world::World;

pub use super::common::profile::Profile;
use super::common::run::{Run, guarded};

/// Runs a profile. If `trace` is true, prints the profile and every event.
pub fn run(profile: Profile, trace: bool) -> Run {
    if trace {
        println!("{profile:?}");
    }
    let mut world = World::new(profile, trace);
    let verdict = world.run();
    Run {
        verdict,
        stats: world.stats.clone(),
        trace: world.hash,
    }
}

/// Runs a seed. A panic in the code under test counts as a violation.
pub fn run_seed(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::draw(seed), trace))
}

/// Runs a seed with snapshots, restores and clones.
pub fn run_with_snapshots(seed: u64, trace: bool) -> Run {
    guarded(move || run(snapshots::profile(seed), trace))
}
