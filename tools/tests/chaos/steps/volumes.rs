//! Commands on volumes, snapshots and backups.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use unibody_harness::each;

use super::{linger, meanwhile};
use crate::chaos::guest::{MIB, Op};
use crate::chaos::model::{Model, fill, next_tag};
use crate::chaos::site::{Outcome, TIMEOUT};
use crate::chaos::world::{Saved, World, named, text};

/// Each code, and the failure domains that it needs.
const CODES: [(&str, usize); 3] = [("2+1", 3), ("4+1", 5), ("4+2", 6)];

pub(super) fn any_volume(w: &mut World) -> Outcome<String> {
    if w.volumes.is_empty() {
        create(w)?;
    }
    Ok(w.pick(&w.names()))
}

/// A volume, and the index of one of its snapshots.
fn any_snapshot(w: &mut World) -> Outcome<(String, usize)> {
    if w.volumes.iter().all(|volume| volume.snapshots.is_empty()) {
        take_snapshot(w)?;
        overwrite(w)?;
    }
    let all = w
        .volumes
        .iter()
        .flat_map(|volume| (0..volume.snapshots.len()).map(|index| (volume.guest.name.clone(), index)));
    let (name, index) = w.pick(&all.collect::<Vec<_>>());
    let list = w.site.ask(&format!("snapshot list {name}"))?;
    let listed = named(&list["snapshots"], &w.volume(&name).snapshots[index].name);
    assert!(
        !listed.is_null() && listed["doubtful"] != true,
        "a snapshot is missing or doubtful: {list}"
    );
    Ok((name, index))
}

/// After a restored state or a salvage, snapshots may be marked as doubtful. The operator uses only the others.
pub(super) fn forget_doubtful(w: &mut World) {
    w.heal();
    for name in w.names() {
        w.until("the snapshots are listed", |w| {
            let Ok(list) = w.site.ask(&format!("snapshot list {name}")) else {
                return false;
            };
            w.volume(&name)
                .snapshots
                .retain(|snapshot| named(&list["snapshots"], &snapshot.name)["doubtful"] != true);
            true
        });
    }
}

/// A class that has so many failure domains.
fn class(w: &mut World, domains: usize) -> &'static str {
    let mut classes = vec!["ssd", "hdd"];
    classes.retain(|class| {
        let disks =
            each(&w.status["disks"]).filter(|disk| disk["class"] == *class && disk["state"] == "online");
        disks
            .map(|disk| text(&disk["domain"]))
            .collect::<BTreeSet<_>>()
            .len()
            >= domains
    });
    classes.push("any");
    w.pick(&classes)
}

pub(super) fn mirrored(w: &mut World) -> String {
    let copies = w.pick(&[2, 2, 3]).min(w.site.shape.domains());
    format!("--code off --copies {copies} --class any")
}

/// Flags for a code, if any is possible.
fn coded(w: &mut World) -> String {
    let possible = CODES.partition_point(|(_, domains)| *domains <= w.site.shape.domains());
    if possible == 0 {
        return mirrored(w);
    }
    let (code, domains) = w.pick(&CODES[..possible]);
    format!(
        "--code {code} --cold-after 1 --class {} --cold-class {}",
        class(w, domains),
        class(w, domains)
    )
}

pub(super) fn any_layout(w: &mut World) -> String {
    if w.random.one_in(2) { mirrored(w) } else { coded(w) }
}

pub(super) fn create_empty(w: &mut World, size: u64, layout: &str) -> Outcome<String> {
    let name = w.site.name("v");
    w.site
        .ask(&format!("volume create {name} --size {}M {layout}", size / MIB))?;
    w.adopt(&name, size, Model::empty());
    Ok(name)
}

fn create_with(w: &mut World, layout: fn(&mut World) -> String) -> Outcome {
    let (size, layout) = (w.random.range(4, 10) * MIB, layout(w));
    let name = create_empty(w, size, &layout)?;
    change(w, &name, Op::Write);
    Ok(())
}

/// Makes sure that there are two volumes.
pub(in crate::chaos) fn populate(w: &mut World) -> Outcome {
    for layout in [mirrored, coded].into_iter().skip(w.volumes.len()) {
        create_with(w, layout)?;
    }
    Ok(())
}

pub(super) fn create(w: &mut World) -> Outcome {
    create_with(w, any_layout)
}

pub(super) fn delete(w: &mut World) -> Outcome {
    any_volume(w).map(|name| w.delete(&name))
}

pub(super) fn resize(w: &mut World) -> Outcome {
    let name = any_volume(w)?;
    let size = named(&w.status["volumes"], &name)["size"].as_u64().unwrap() + w.random.range(1, 4) * MIB;
    w.site
        .ask(&format!("volume resize {name} --size {}M", size / MIB))?;
    w.stop_guest(&name);
    w.until("the guest sees the new size", |w| {
        let client = w.volume(&name).guest.export().and_then(|export| export.connect());
        client.is_some_and(|client| client.capacity() == size)
    });
    w.volume(&name).size = size;
    Ok(())
}

/// Changes a large part of a volume.
pub(super) fn change(w: &mut World, name: &str, op: Op) {
    let blocks = w.volume(name).size / 4096;
    let range = w.random.below(blocks / 3) * 4096..(blocks - w.random.below(blocks / 3)) * 4096;
    w.site.note(format!(
        "    {op:?} {range:?} of {name}, after write {}",
        next_tag()
    ));
    // A write to full disks may wait for minutes.
    let patience = if w.was_full && op != Op::Discard {
        Duration::from_secs(2)
    } else {
        TIMEOUT
    };
    if let Err(request) = w.try_io(name, op, range, patience) {
        w.judge(name, &request);
    }
}

pub(super) fn overwrite(w: &mut World) -> Outcome {
    w.names().iter().for_each(|name| change(w, name, Op::Write));
    Ok(())
}

pub(super) fn trim(w: &mut World) -> Outcome {
    let op = w.pick(&[Op::Discard, Op::Zero]);
    any_volume(w).map(|name| change(w, &name, op))
}

/// Runs a command that copies a volume while its guest works. Returns its answer, and the size and model of the copy.
fn copy(w: &mut World, name: &str, line: &str) -> Outcome<(serde_json::Value, u64, Model)> {
    let begun = next_tag();
    let answer = w.site.ask(line)?;
    let volume = w.volume(name);
    Ok((answer, volume.size, volume.guest.model().since(begun)))
}

pub(super) fn clone(w: &mut World) -> Outcome {
    let (base, name) = (any_volume(w)?, w.site.name("v"));
    let (_, size, model) = copy(w, &base, &format!("volume clone {base} {name}"))?;
    w.adopt(&name, size, model);
    Ok(())
}

pub(super) fn take_snapshot(w: &mut World) -> Outcome {
    let (volume, name) = (any_volume(w)?, w.site.name("s"));
    let (_, size, model) = copy(w, &volume, &format!("snapshot create {volume} {name}"))?;
    w.volume(&volume).snapshots.push(Saved { name, size, model });
    Ok(())
}

pub(super) fn clone_snapshot(w: &mut World) -> Outcome {
    let ((base, index), name) = (any_snapshot(w)?, w.site.name("v"));
    let snapshot = w.volume(&base).snapshots[index].clone();
    w.site.ask(&format!(
        "volume clone {base} {name} --snapshot {}",
        snapshot.name
    ))?;
    w.adopt(&name, snapshot.size, snapshot.model);
    Ok(())
}

pub(super) fn restore_snapshot(w: &mut World) -> Outcome {
    let (name, index) = any_snapshot(w)?;
    let snapshot = w.volume(&name).snapshots[index].clone();

    w.stop_guest(&name);
    let flag = w.pick(&["", "--discard"]);
    let outcome = w
        .site
        .ask(&format!("snapshot restore {name} {} {flag}", snapshot.name));
    w.look();
    let mut model = w.volume(&name).guest.model();
    match outcome {
        Ok(_) => *model = snapshot.model,
        Err(_) => model.or(&snapshot.model),
    }
    outcome.map(drop)
}

pub(super) fn delete_snapshot(w: &mut World) -> Outcome {
    let (name, index) = any_snapshot(w)?;
    let snapshot = w.volume(&name).snapshots.remove(index);
    w.site
        .ask(&format!("snapshot delete {name} {}", snapshot.name))
        .map(drop)
}

fn set(w: &mut World, layout: fn(&mut World) -> String) -> Outcome {
    let (name, layout) = (any_volume(w)?, layout(w));
    w.site.ask(&format!("volume set {name} {layout}")).map(drop)
}

pub(super) fn set_copies(w: &mut World) -> Outcome {
    set(w, mirrored)
}

pub(super) fn set_code(w: &mut World) -> Outcome {
    set(w, coded)
}

pub(super) fn set_class(w: &mut World) -> Outcome {
    set(w, |w| {
        format!("--class {}", class(w, w.site.shape.domains().min(3)))
    })
}

/// Other steps count on two copies, so the volume gets them back.
pub(super) fn one_copy(w: &mut World) -> Outcome {
    create_with(w, mirrored)?;
    let name = w.names().pop().unwrap();
    let outcome = w.site.ask(&format!("volume set {name} --copies 1"));
    linger(w);
    let line = format!("volume set {name} --copies 2");
    w.until_with_room(&line, |w| {
        !w.names().contains(&name) || w.site.attempt(&line, &["% full", "not enough space"])
    });
    outcome.map(drop)
}

pub(super) fn verify(w: &mut World) -> Outcome {
    w.site.ask("volume verify").map(drop)
}

pub(super) fn attach_elsewhere(w: &mut World) -> Outcome {
    let (name, node) = (any_volume(w)?, w.pick(&w.site.servers()));
    w.stop_guest(&name);
    let outcome = w.site.ask(&format!("volume attach {name} --on {node}"));
    w.look();
    outcome.map(drop)
}

pub(super) fn back_up(w: &mut World) -> Outcome {
    let volume = any_volume(w)?;
    let (answer, size, model) = copy(
        w,
        &volume,
        &format!("backup create {volume} --repository {}", w.site.path("backups")),
    )?;
    let name = format!("{volume}@{}", text(&answer["backup"]["id"]));
    w.backups.push(Saved { name, size, model });
    Ok(())
}

pub(super) fn restore_backup(w: &mut World) -> Outcome {
    if w.backups.is_empty() {
        back_up(w)?;
    }
    let (backup, name, layout) = (w.backups.pop().unwrap(), w.site.name("v"), any_layout(w));
    let flags = format!(
        "--repository {} {layout} {}",
        w.site.path("backups"),
        w.socket_flag(&name)
    );
    w.site
        .ask(&format!("backup restore {} --name {name} {flags}", backup.name))?;
    w.adopt(&name, backup.size, backup.model);
    Ok(())
}

pub(super) fn import(w: &mut World) -> Outcome {
    let (name, layout, tag) = (w.site.name("v"), any_layout(w), next_tag());
    let (size, hole) = (w.random.range(4, 10) * MIB, w.random.below(4096) * 512);
    let (mut bytes, mut model) = (vec![0; size as usize], Model::empty());
    fill(&mut bytes[hole as usize..], hole, tag);
    model.written(hole..size, tag);
    fs::write(w.site.path("image.raw"), bytes).unwrap();
    w.site.ask(&format!(
        "volume create {name} --from image.raw {layout} {}",
        w.socket_flag(&name)
    ))?;
    w.adopt(&name, size, model);
    Ok(())
}

fn exported(w: &mut World, name: &str, flags: &str, size: u64) -> Outcome<Vec<u8>> {
    let outcome = w
        .site
        .ask(&format!("volume export {name} image.raw --force {flags}"));
    w.look();
    let bytes = outcome.map(|_| fs::read(w.site.path("image.raw")).unwrap())?;
    assert!(bytes.len() as u64 >= size, "the export of {name} is too short");
    Ok(bytes)
}

pub(super) fn export(w: &mut World) -> Outcome {
    let name = any_volume(w)?;
    w.stop_guest(&name);
    let size = w.volume(&name).size;
    let bytes = exported(w, &name, "", size)?;
    w.volume(&name)
        .guest
        .model()
        .read(0, &bytes)
        .expect("wrong bytes in the export");
    Ok(())
}

pub(super) fn export_snapshot(w: &mut World) -> Outcome {
    let (volume, index) = any_snapshot(w)?;
    let Saved { name, size, .. } = w.volume(&volume).snapshots[index].clone();
    let bytes = exported(w, &volume, &format!("--snapshot {name}"), size)?;
    w.volume(&volume).snapshots[index]
        .model
        .read(0, &bytes)
        .expect("wrong bytes in the snapshot");
    Ok(())
}

/// The guests rest until all is coded that can be.
pub(super) fn go_cold(w: &mut World) -> Outcome {
    w.stop_guests();
    let mut due = Some(std::time::Instant::now() + Duration::from_secs(30));
    w.until_with_room("the coding comes to rest", |w| {
        // A restored state that finds columns on the disks takes their code, with the default of an hour until data is cold.
        if due.take_if(|due| *due < std::time::Instant::now()).is_some() {
            for volume in each(&w.status["volumes"]).filter(|volume| {
                volume["layout"]["code"] != "off" && volume["coded"]["regions_waiting"].as_u64() > Some(0)
            }) {
                w.site
                    .ask(&format!("volume set {} --cold-after 1", text(&volume["name"])))
                    .ok();
            }
        }
        let mut all = each(&w.status["volumes"]).map(|volume| &volume["coded"]);
        all.all(|coded| coded.is_null() || coded["is_surveyed"] == true && coded["regions_waiting"] == 0)
    });
    Ok(())
}

/// A guest writes until the disks are full. Its discard must make room again.
pub(super) fn fill_disks(w: &mut World) -> Outcome {
    let (size, layout) = (
        w.site.disks.len() as u64 * w.site.shape.disk_mib() * MIB,
        any_layout(w),
    );
    let name = create_empty(w, size, &layout)?;
    w.volume(&name).size = 2 * MIB;
    w.was_full = true;
    // A coded volume alone would take minutes.
    let ballast = create_empty(w, size, "--copies 2 --class any")?;
    let mut at = 0;
    while !w.is_fuller_than(70) && w.try_io(&ballast, Op::Write, at..at + size / 32, TIMEOUT).is_ok() {
        at += size / 32;
        w.look();
    }
    // Without a model it is deleted after this step.
    w.volumes.pop();
    let (_, last) = w
        .try_io(&name, Op::Write, 0..size, Duration::from_secs(8))
        .unwrap_err();
    w.site
        .note(format!("    {name} has taken {} MiB", last.start / MIB));
    w.volume(&name).size = last.end.max(2 * MIB);
    // No other step may take a snapshot of it.
    let filler = w.volumes.pop().unwrap();
    meanwhile(w);
    w.volumes.push(filler);
    w.until("all disks report", |w| w.has_all_disks());
    w.check();
    let goal = w.taken().saturating_sub(last.start / 2);
    if w.is_fuller_than(85) {
        discard_until(w, std::slice::from_ref(&name), |w| w.taken() <= goal);
    }
    w.delete(&name);
    Ok(())
}

/// Discards whole volumes. A trim may leave coded data while a copy is away, and the manual says to repeat it.
fn discard_until(w: &mut World, names: &[String], is_free: impl Fn(&mut World) -> bool) {
    w.until("discards free the space", |w| {
        w.site.note(format!(
            "    discard {names:?}, with {} KiB taken",
            w.taken() / 1024
        ));
        names.iter().for_each(|name| w.io(name, Op::Discard));
        w.watch(Duration::from_secs(20), &is_free)
    });
}
