//! Commands on disks, and failures that pass.

use unibody_harness::each;

use super::{linger, meanwhile};
use crate::chaos::site::{Disk, Outcome};
use crate::chaos::world::{World, named, text};

pub(super) fn any_disk(w: &mut World) -> Disk {
    w.pick(&w.site.disks.clone())
}

pub(super) fn two_disks(w: &mut World) -> [Disk; 2] {
    let (first, mut others) = (any_disk(w), w.site.disks.clone());
    others.retain(|disk| disk.path != first.path);
    [first, w.pick(&others)]
}

/// The identity of a disk in service.
pub(super) fn identity(w: &World, disk: &Disk) -> String {
    text(&named(&w.status["disks"], &disk.path)["uuid"])
}

fn on(w: &World, disk: &Disk) -> String {
    if w.site.shape.is_alone {
        String::new()
    } else {
        format!("--on {}", disk.node)
    }
}

pub(super) fn take_out(w: &mut World, disk: &Disk, flag: &str) {
    let line = format!("disk fail {} {flag} {}", disk.path, on(w, disk));
    w.order(&line, |status| {
        named(&status["disks"], &disk.path)["state"] == "failed"
    });
}

pub(super) fn bring_back(w: &mut World, disk: &Disk) {
    let line = format!("disk return {} {}", disk.path, on(w, disk));
    w.order(&line, |status| {
        named(&status["disks"], &disk.path)["state"] == "online"
    });
}

pub(super) fn fail_disk(w: &mut World) -> Outcome {
    let disk = any_disk(w);
    take_out(w, &disk, "");
    meanwhile(w);
    bring_back(w, &disk);
    Ok(())
}

/// The disk that has missed more returns first.
pub(super) fn fail_two_disks(w: &mut World) -> Outcome {
    let disks = two_disks(w);
    for disk in &disks {
        take_out(w, disk, "--force");
        linger(w);
    }
    for disk in &disks {
        bring_back(w, disk);
        linger(w);
    }
    Ok(())
}

pub(super) fn break_disk(w: &mut World) -> Outcome {
    let disk = any_disk(w);
    let faults = w.pick(&[
        "read-errors",
        "write-errors",
        "flush-errors",
        "stuck",
        "cached power-loss",
    ]);
    let (line, on) = (format!("disk fault {}", disk.path), on(w, &disk));
    let outcome = faults.split(' ').try_for_each(|fault| {
        w.site.ask(&format!("{line} {fault} {on}"))?;
        super::volumes::overwrite(w)
    });
    w.check();
    w.order(&format!("{line} none {on}"), |status| {
        named(&status["disks"], &disk.path)["state"] == "failed"
    });
    bring_back(w, &disk);
    outcome
}

fn add(w: &mut World, node: &str, class: &str) {
    let disk = w.site.format(node, class);
    let line = format!("disk add {} {}", disk.spec, on(w, &disk));
    w.order(&line, |status| !named(&status["disks"], &disk.path).is_null());
}

pub(super) fn add_disk(w: &mut World) -> Outcome {
    let (node, class) = (w.pick(&w.site.servers()), w.pick(&["ssd", "hdd"]));
    add(w, &node, class);
    meanwhile(w);
    Ok(())
}

pub(super) fn set_disk_class(w: &mut World) -> Outcome {
    let disk = any_disk(w);
    let (id, class) = (
        identity(w, &disk),
        text(&named(&w.status["disks"], &disk.path)["class"]),
    );
    w.site.require(&format!("disk set {id} --class nvme"));
    meanwhile(w);
    w.site.require(&format!("disk set {id} --class {class}"));
    Ok(())
}

/// Begins to replace a disk by a new one.
pub(super) fn replace(w: &mut World, disk: &Disk, id: &str, flag: &str) {
    let class = if disk.spec.contains("class=hdd") {
        "hdd"
    } else {
        "ssd"
    };
    w.site.disks.retain(|other| other.path != disk.path);
    w.site.has_lost_disk = true;
    if w.site.shape.is_alone {
        let new = w.site.format(&disk.node, class);
        return w
            .site
            .require(&format!("disk replace {} {} {flag}", disk.path, new.spec));
    }
    add(w, &disk.node, class);
    w.order(&format!("disk remove {id} {flag}"), |status| {
        each(&status["disks"]).all(|disk| disk["uuid"] != id)
    });
}

/// Waits until a replaced disk has left the list. A failed one takes a second `disk remove`.
pub(super) fn until_forgotten(w: &mut World, old: &Disk, id: &str) {
    // A node by itself lists it until its next start.
    if w.site.shape.is_alone {
        return;
    }
    w.until_with_room("the old disk is forgotten", |w| {
        let disk = each(&w.status["disks"]).find(|disk| disk["uuid"] == id);
        if disk.is_some_and(|disk| disk["state"] != "online" && disk["replicas"] == 0) {
            w.site.attempt(&format!("disk remove {id}"), &[]);
        }
        disk.is_none()
    });
    // A node that has started without the disk knows only its path.
    w.order(&format!("disk remove {}", old.path), |status| {
        named(&status["disks"], &old.path).is_null()
    });
}

/// A cluster drains the old disk.
pub(super) fn replace_disk(w: &mut World) -> Outcome {
    let disk = any_disk(w);
    let id = identity(w, &disk);
    if w.site.shape.is_alone {
        take_out(w, &disk, "");
    }
    replace(w, &disk, &id, "");
    meanwhile(w);
    until_forgotten(w, &disk, &id);
    Ok(())
}
