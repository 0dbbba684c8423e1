//! Rot, and the backups of VMs: renames, restores over them, and a second site. The VMs are never started.

use std::fs;

use unibody_harness::rot;

use super::volumes::{any_layout, any_volume, change, create_empty, mirrored};
use crate::chaos::guest::{MIB, Op};
use crate::chaos::model::{Model, ZEROS, fill, next_tag};
use crate::chaos::site::{Outcome, Shape, Site, TIMEOUT};
use crate::chaos::world::{World, named, text};

const BLOCK: u64 = 4096;

/// Gives a volume a VM while `work` runs, which may rename that.
fn with_vm(w: &mut World, volume: &str, work: impl FnOnce(&mut World, &mut String) -> Outcome) -> Outcome {
    let mut vm = w.site.name("vm");
    let definition = format!(
        "name = '{vm}'\nmemory = '64M'\n[boot]\nkernel = '/dev/unibody-guest'\n[[volumes]]\nname = '{volume}'\n"
    );
    fs::write(w.site.path("vm.toml"), definition).unwrap();
    w.site.require("vm define vm.toml");
    let outcome = work(w, &mut vm);
    w.look();
    w.order(&format!("vm delete {vm}"), |status| {
        named(&status["vms"], &vm).is_null()
    });
    outcome
}

fn rename(w: &mut World, vm: &mut String) {
    let new = w.site.name("vm");
    w.order(&format!("vm rename {vm} {new}"), |status| {
        !named(&status["vms"], &new).is_null()
    });
    *vm = new;
}

/// Backs up a VM or a volume while its guest runs. Returns the backup's identity and model.
fn back_up(w: &mut World, name: &str, volume: &str) -> Outcome<(String, Model)> {
    let begun = next_tag();
    let answer = w.site.ask(&format!(
        "backup create {name} --repository {}",
        w.site.path("backups")
    ))?;
    Ok((
        text(&answer["backup"]["id"]),
        w.volume(volume).guest.model().since(begun),
    ))
}

/// Restores a backup over a VM. The volume has the backup then, or after a refusal what it had.
fn restore_over(w: &mut World, (vm, volume): (&str, &str), (id, model): (String, Model)) -> Outcome {
    w.stop_guest(volume);
    let outcome = w.site.ask(&format!(
        "backup restore {vm}@{id} --replace --repository {}",
        w.site.path("backups")
    ));
    w.look();
    assert!(
        named(&w.status["vms"], vm)["restoring"].is_null(),
        "the restore was not undone"
    );
    let mut present = w.volume(volume).guest.model();
    match outcome {
        Ok(_) => *present = model,
        Err(_) => present.or(&model),
    }
    outcome.map(drop)
}

/// Any volume goes back to the backup that its VM had under another name.
pub(super) fn replace(w: &mut World) -> Outcome {
    let volume = any_volume(w)?;
    with_vm(w, &volume, |w, vm| {
        let backup = back_up(w, vm, &volume)?;
        rename(w, vm);
        for op in [Op::Write, Op::Discard] {
            change(w, &volume, op);
        }
        restore_over(w, (vm, &volume), backup)
    })
}

/// Writes a MiB of a volume. Returns the place and the bytes of one of its blocks.
fn fresh_block(w: &mut World, name: &str) -> Outcome<(u64, Vec<u8>)> {
    let size = w.volume(name).size;
    let start = w.random.below(size / MIB) * MIB;
    w.try_io(name, Op::Write, start..start + MIB, TIMEOUT)
        .map_err(|_| "the disks are full")?;
    let (at, mut bytes) = (
        start + w.random.below(MIB / BLOCK) * BLOCK,
        vec![0; BLOCK as usize],
    );
    fill(&mut bytes, at, w.volume(name).guest.model().only(at));
    Ok((at, bytes))
}

/// One copy of a block rots, in a mirror or a stripe. Nothing is lost.
pub(super) fn rot_one_copy(w: &mut World) -> Outcome {
    let layout = any_layout(w);
    let name = create_empty(w, 4 * MIB, &layout)?;
    let (_, block) = fresh_block(w, &name)?;
    std::thread::sleep(std::time::Duration::from_millis(w.random.below(2) * 4000));
    let rotten = w.site.disks.iter().find(|disk| rot(&disk.path, &block) > 0);
    assert!(rotten.is_some() || w.site.is_encrypted);
    w.io(&name, Op::Read);
    w.look();
    assert!(named(&w.status["volumes"], &name)["damage"].is_null());
    // With a failure in a later step it would be two.
    w.delete(&name);
    Ok(())
}

/// All copies of a block rot. A backup saves the rest, and the one before mends the volume.
pub(super) fn lose_block(w: &mut World) -> Outcome {
    if w.site.is_encrypted {
        return Ok(());
    }
    let layout = mirrored(w);
    let name = create_empty(w, 4 * MIB, &layout)?;
    change(w, &name, Op::Write);
    let outcome = match w.site.shape.is_alone {
        true => back_up(w, &name, &name).and_then(|_| save_the_rest(w, &name, &name)),
        false => with_vm(w, &name, |w, vm| {
            let complete = back_up(w, vm, &name)?;
            save_the_rest(w, vm, &name)?;
            restore_over(w, (vm, &name), complete)?;
            assert!(named(&w.status["volumes"], &name)["damage"].is_null());
            Ok(())
        }),
    };
    if outcome.is_err() || w.site.shape.is_alone {
        w.delete(&name);
    }
    outcome
}

fn save_the_rest(w: &mut World, subject: &str, name: &str) -> Outcome {
    let (at, block) = fresh_block(w, name)?;
    assert!(
        w.site
            .disks
            .iter()
            .map(|disk| rot(&disk.path, &block))
            .sum::<usize>()
            >= 2
    );
    let repository = w.site.path("backups");
    let stored = w
        .site
        .ask_with(&format!("backup create {subject} --repository {repository}"), 1)?;
    assert_eq!(
        stored["lost"],
        serde_json::json!([{ "volume": name, "offset": at, "bytes": BLOCK }])
    );
    w.until("the damage shows", |w| {
        named(&w.status["volumes"], name)["damage"].is_string()
    });
    let copy = w.site.name("v");
    let line = format!(
        "backup restore {subject} --repository {repository} --only {name} --name {copy} {}",
        w.socket_flag(&copy)
    );
    w.site.ask(&line).unwrap_err();
    w.site.ask(&format!("{line} --salvage"))?;
    let mut model = w.volume(name).guest.model().clone();
    model.written(at..at + BLOCK, ZEROS);
    w.adopt(&copy, 4 * MIB, model);
    Ok(())
}

/// A second site follows any volume through a rename, and mends its copy after rot.
pub(super) fn second_site(w: &mut World) -> Outcome {
    const SHAPE: Shape = Shape {
        is_alone: false,
        servers: 1,
        disks: &["ssd"],
    };
    let (volume, mut second) = (any_volume(w)?, Site::new(SHAPE, false));
    second.add_server();
    let export = format!("volume export {volume} image.raw --force");
    let check = |(_, mut model): (String, Model)| {
        second.require(&export);
        let bytes = fs::read(second.path("image.raw")).unwrap();
        model.read(0, &bytes).expect("wrong bytes in the standby");
        bytes
    };
    with_vm(w, &volume, |w, vm| {
        let (backup, followed) = (back_up(w, vm, &volume)?, vm.clone());
        second.require(&format!("backup connect --repository {}", w.site.path("backups")));
        second.require(&format!("standby follow {vm} --copies 1"));
        check(backup);
        change(w, &volume, Op::Discard);
        let (at, block) = fresh_block(w, &volume)?;
        rename(w, vm);
        let backup = back_up(w, vm, &volume)?;
        // An automatic update may have renamed the standby.
        if second.ask(&format!("standby sync {followed}")).is_err() {
            second.require(&format!("standby sync {vm}"));
        }
        let bytes = check(backup.clone());
        assert!(bytes[at as usize..].starts_with(&block) && rot(&second.disks[0].path, &block) > 0);
        second.ask(&export).unwrap_err();
        let is_mended = || {
            second
                .ask(&format!("standby sync {vm}"))
                .and_then(|_| second.ask(&export))
        };
        unibody_harness::retry(TIMEOUT, TIMEOUT / 200, is_mended).unwrap();
        check(backup);
        Ok(())
    })
}
