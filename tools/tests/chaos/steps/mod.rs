//! What the operator draws from.

mod backups;
mod disks;
mod machines;
mod nodes;
mod recoveries;
mod volumes;

use unibody_harness::each;
pub(super) use volumes::populate;

use super::site::{Outcome, Shape};
use super::world::{World, is_served};

pub(super) struct Step {
    pub(super) name: &'static str,
    /// An error is a refusal. The step must leave nothing broken then.
    pub(super) run: fn(&mut World) -> Outcome,
    pub(super) fits: fn(Shape) -> bool,
    when: When,
}

#[derive(PartialEq)]
enum When {
    /// Also in the middle of another step, for example while a node is down.
    Always,
    /// Only when everything is healthy.
    Healthy,
}

macro_rules! steps {
    ($($module:ident::$name:ident, $when:ident, $fits:ident;)*) => {
        &[$(Step { name: stringify!($name), run: $module::$name, fits: $fits, when: When::$when }),*]
    };
}

pub(super) const STEPS: &[Step] = steps! {
    volumes::create, Always, any;
    volumes::delete, Always, any;
    volumes::resize, Always, any;
    volumes::overwrite, Always, any;
    volumes::trim, Always, any;
    volumes::clone, Always, any;
    volumes::take_snapshot, Always, any;
    volumes::clone_snapshot, Always, any;
    volumes::export_snapshot, Always, any;
    volumes::restore_snapshot, Always, any;
    volumes::delete_snapshot, Always, any;
    volumes::set_copies, Always, any;
    volumes::set_code, Always, any;
    volumes::set_class, Always, any;
    volumes::attach_elsewhere, Always, several_nodes;
    volumes::back_up, Always, any;
    volumes::restore_backup, Always, any;
    volumes::import, Always, any;
    volumes::export, Always, any;
    volumes::one_copy, Healthy, any;
    volumes::verify, Healthy, any;
    volumes::go_cold, Healthy, any;
    volumes::fill_disks, Healthy, any;
    backups::replace, Healthy, cluster;
    backups::rot_one_copy, Healthy, any;
    backups::lose_block, Healthy, any;
    backups::second_site, Healthy, cluster;
    disks::fail_disk, Healthy, any;
    disks::fail_two_disks, Healthy, any;
    disks::break_disk, Healthy, any;
    disks::add_disk, Healthy, any;
    disks::set_disk_class, Healthy, any;
    disks::replace_disk, Healthy, any;
    nodes::restart, Healthy, any;
    nodes::restart_in_place, Healthy, cluster;
    nodes::kill_all, Always, any;
    nodes::kill_two, Healthy, several_nodes;
    nodes::node_down, Healthy, several_nodes;
    nodes::freeze, Healthy, several_nodes;
    nodes::maintenance, Healthy, several_nodes;
    nodes::drain_and_keep, Healthy, several_nodes;
    nodes::replace_node, Healthy, several_nodes;
    machines::slow_system_disk, Healthy, cluster;
    machines::slow_links, Healthy, several_nodes;
    machines::wrong_clock, Healthy, any;
    recoveries::destroy_disk, Healthy, any;
    recoveries::destroy_two_disks, Healthy, any;
    recoveries::salvage, Healthy, any;
    recoveries::destroy_node, Healthy, several_nodes;
    recoveries::older_image, Healthy, any;
    recoveries::older_machine, Healthy, any;
    recoveries::lose_directory, Healthy, several_nodes;
    recoveries::restore_directory, Healthy, one_node;
    recoveries::restore_outdated_directory, Healthy, one_node;
};

fn any(_: Shape) -> bool {
    true
}

fn cluster(shape: Shape) -> bool {
    !shape.is_alone
}

fn one_node(shape: Shape) -> bool {
    shape.servers == 1
}

fn several_nodes(shape: Shape) -> bool {
    shape.servers > 1
}

fn until_served(w: &mut World) {
    w.until("all volumes are served", |w| {
        w.volumes.iter().all(|volume| volume.guest.export().is_some())
            && each(&w.status["volumes"]).all(is_served)
    });
}

/// Takes further steps in the middle of one, and reads everything. They may be refused.
fn meanwhile(w: &mut World) {
    let fit = STEPS
        .iter()
        .filter(|step| step.when == When::Always && (step.fits)(w.site.shape));
    let fit: Vec<_> = fit.collect();
    until_served(w);
    for step in [w.pick(&fit), w.pick(&fit)] {
        w.site.note(format!("  meanwhile: {}", step.name));
        w.start_guests();
        (step.run)(w).ok();
    }
    w.check();
    w.start_guests();
}

/// Lets the guests work for up to a second.
fn linger(w: &mut World) {
    w.start_guests();
    std::thread::sleep(std::time::Duration::from_millis(w.random.below(1000)));
}
