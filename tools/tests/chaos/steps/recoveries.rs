//! Losses, each with its recovery from the manual.

use std::time::Duration;

use unibody_harness::{Signal, each};

use super::disks::{any_disk, bring_back, identity, replace, take_out, two_disks, until_forgotten};
use super::nodes::{any_server, end, remove};
use super::volumes::{change, forget_doubtful, go_cold, overwrite, trim};
use super::{linger, meanwhile};
use crate::chaos::guest::Op;
use crate::chaos::model::next_tag;
use crate::chaos::site::{Disk, Outcome};
use crate::chaos::world::{World, is_served, named};

/// The node crashes, and starts without the disk.
fn destroy(w: &mut World, disk: &Disk) {
    w.site.signal(&disk.node, Signal::KILL);
    w.site.files(&format!("rm {}", disk.path));
    w.site.start(&disk.node);
}

pub(super) fn destroy_disk(w: &mut World) -> Outcome {
    let disk = any_disk(w);
    let id = identity(w, &disk);
    destroy(w, &disk);
    meanwhile(w);
    replace(w, &disk, &id, "");
    until_forgotten(w, &disk, &id);
    Ok(())
}

/// Volumes with two copies may lose data. The operator reads what is left, and deletes them.
pub(super) fn destroy_two_disks(w: &mut World) -> Outcome {
    let disks = two_disks(w).map(|disk| (identity(w, &disk), disk));
    let mut at_risk = w.names();
    at_risk.retain(|name| {
        let volume = named(&w.status["volumes"], name);
        volume["mirror"] == 2 || volume["layout"]["survives"] == 1 || volume["past"]["base"].is_string()
    });
    at_risk.iter().for_each(|name| w.stop_guest(name));
    disks.iter().for_each(|(_, disk)| destroy(w, disk));
    disks.iter().for_each(|(id, disk)| replace(w, disk, id, "--lost"));
    check_served(w, &at_risk);
    at_risk.iter().for_each(|name| w.delete(name));
    disks.iter().for_each(|(id, disk)| until_forgotten(w, disk, id));
    Ok(())
}

/// A disk is destroyed while another is out. A salvage may lose only the writes since that one left.
pub(super) fn salvage(w: &mut World) -> Outcome {
    let [stale, dead] = two_disks(w);
    let id = identity(w, &dead);
    w.stop_guests();
    let left = next_tag();
    take_out(w, &stale, "");
    overwrite(w)?;
    destroy(w, &dead);
    bring_back(w, &stale);
    let gives_up_first = w.random.one_in(2);
    if gives_up_first {
        replace(w, &dead, &id, "--lost");
    }
    w.until("only the destroyed disk is away", |w| {
        let mut others = w.site.disks.iter().filter(|disk| disk.path != dead.path);
        others.all(|disk| named(&w.status["disks"], &disk.path)["state"] == "online")
    });
    w.until("all volumes are salvaged", |w| {
        let mut names = w.names();
        names.retain(|name| {
            let volume = named(&w.status["volumes"], name);
            !is_served(volume) || !volume["unreadable"].is_null() || !volume["damage"].is_null()
        });
        for name in &names {
            w.site
                .attempt(&format!("volume salvage {name} --yes"), &["nothing to salvage"]);
        }
        names.is_empty()
    });
    for name in w.names() {
        if named(&w.status["volumes"], &name)["mirror"] == 2 {
            let mut model = w.volume(&name).guest.model();
            *model = model.since(left);
        }
    }
    w.check();
    if !gives_up_first {
        replace(w, &dead, &id, "");
    }
    until_forgotten(w, &dead, &id);
    forget_doubtful(w);
    Ok(())
}

/// Reads those volumes that are served within some seconds. Returns the ones without an error.
fn check_served(w: &mut World, names: &[String]) -> Vec<String> {
    w.until("a node answers", |_| true);
    w.watch(Duration::from_secs(5), |w| {
        each(&w.status["volumes"]).all(is_served)
    });
    let mut names = names.to_vec();
    names.retain(|name| {
        let volume = named(&w.status["volumes"], name).clone();
        is_served(&volume)
            && volume["socket"].is_string()
            && w.check_remains(name, volume["size"].as_u64().unwrap())
    });
    names
}

pub(super) fn destroy_node(w: &mut World) -> Outcome {
    let node = any_server(w);
    let ids: Vec<_> = w
        .site
        .disks_of(&node)
        .iter()
        .map(|disk| identity(w, disk))
        .collect();
    w.site.signal(&node, Signal::KILL);
    meanwhile(w);
    w.site.add_server();
    for id in ids {
        w.order(&format!("disk remove {id}"), |status| {
            each(&status["disks"]).all(|disk| disk["uuid"] != id)
        });
    }
    remove(w, &node);
    Ok(())
}

/// Copies a file or directory of a running node, as a snapshot of its machine does. Returns the copy.
fn photograph(w: &mut World, node: &str, path: &str) -> String {
    let copy = w.site.name("copy");
    w.site.signal(node, Signal::STOP);
    // The kernel completes the writes that the node has submitted.
    std::thread::sleep(Duration::from_millis(200));
    w.site.files(&format!("cp -a {path} {copy}"));
    w.site.signal(node, Signal::CONT);
    copy
}

/// A disk goes back to before some changes. Returns its node, which is down.
fn set_back(w: &mut World) -> Outcome<String> {
    let disk = any_disk(w);
    let image = photograph(w, &disk.node, &disk.path);
    trim(w)?;
    overwrite(w)?;
    go_cold(w)?;
    w.heal();
    end(w, &disk.node);
    w.site.files(&format!("mv {image} {}", disk.path));
    Ok(disk.node)
}

pub(super) fn older_image(w: &mut World) -> Outcome {
    let node = set_back(w)?;
    w.site.start(&node);
    w.check();
    Ok(())
}

/// The node has also lost its record of how far the disk had got.
pub(super) fn older_machine(w: &mut World) -> Outcome {
    let node = set_back(w)?;
    if w.site.shape.servers == 1 {
        w.site.files(&format!("rm {node}/positions.json"));
        w.site.start(&node);
    } else {
        join_anew(w, &node);
    }
    w.check();
    Ok(())
}

fn join_anew(w: &mut World, old: &str) {
    w.site.files(&format!("rm -r {old}"));
    let new = w.site.name("n");
    for disk in w.site.disks.iter_mut().filter(|disk| disk.node == old) {
        disk.node.clone_from(&new);
    }
    w.site.join(&new);
    remove(w, old);
}

pub(super) fn lose_directory(w: &mut World) -> Outcome {
    let node = any_server(w);
    end(w, &node);
    meanwhile(w);
    join_anew(w, &node);
    Ok(())
}

/// Restarts a node with another directory. Returns the one that it had.
fn swap_directory(w: &mut World, node: &str, other: &str) -> String {
    let former = w.site.name("copy");
    w.stop_guests();
    end(w, node);
    w.site.files(&format!("mv {node} {former}"));
    w.site.files(&format!("mv {other} {node}"));
    w.site.start(node);
    former
}

/// Only guests have worked since the backup, so everything must come back by itself.
pub(super) fn restore_directory(w: &mut World) -> Outcome {
    let node = any_server(w);
    go_cold(w)?;
    let backup = photograph(w, &node, &node);
    overwrite(w)?;
    linger(w);
    swap_directory(w, &node, &backup);
    forget_doubtful(w);
    Ok(())
}

/// The backup has missed commands. Each volume is right or held back, and the newer directory brings all back.
pub(super) fn restore_outdated_directory(w: &mut World) -> Outcome {
    let node = any_server(w);
    let backup = photograph(w, &node, &node);
    meanwhile(w);
    meanwhile(w);
    overwrite(w)?;
    let newer = swap_directory(w, &node, &backup);
    for name in check_served(w, &w.names()) {
        let size = w.volume(&name).size;
        if named(&w.status["volumes"], &name)["size"] == size {
            change(w, &name, Op::Write);
        }
    }
    swap_directory(w, &node, &newer);
    forget_doubtful(w);
    Ok(())
}
