//! A block without a valid copy: what shows it, what each job does with it, and what mends it.

use std::fs;

use serde_json::{Value, json};
use unibody_harness::{Cluster, bench, each, rot, wait, words};

use super::identity::{await_alert, ids, run_schedule};
use super::standby::{back_up, sites};
use super::{fill, verify};

const LOST: std::ops::Range<usize> = 0x10_5000..0x10_6000;
const ALERT: &str = "Some data is lost";

fn content(site: &Cluster, volume: &str) -> Vec<u8> {
    let file = site.str("content.raw");
    site.run_after(1, &["volume", "export", volume, &file, "--force"], "in use");
    fs::read(file).unwrap()
}

/// Corrupts the block [`LOST`] of volume `a`. Returns what that had.
fn lose_block(site: &Cluster) -> Vec<u8> {
    let before = content(site, "a");
    assert!(rot(&site.disk(1), &before[LOST]) > 0);
    before
}

fn damage(status: &Value) -> Vec<Value> {
    let damaged = each(&status["volumes"]).filter(|one| one["damage"].is_string());
    damaged.map(|one| one["name"].clone()).collect()
}

#[test]
fn backups_save_the_rest_and_a_restore_mends_the_vm() {
    let Some([mut first, second]) = sites() else {
        return;
    };
    fill(&first, "a", "2");
    let complete = run_schedule(&first, "web");
    fill(&first, "a", "3");
    let mut had = lose_block(&first);

    // The backup is the first to read the block, and does so through a temporary clone.
    let output = first
        .command(1, &words("backup create web --json"))
        .output()
        .unwrap();
    let stored: Value = serde_json::from_slice(&output.stdout).unwrap();
    let lost = json!([{ "volume": "a", "offset": LOST.start, "bytes": LOST.len() }]);
    assert_eq!((output.status.code(), &stored["lost"]), (Some(1), &lost));
    await_alert(&first, ALERT, true);
    first.kill(1);
    first.restart(1);
    first.wait_until_healthy();
    assert_eq!(damage(&first.status(1)), ["a"]);
    first.refuses(
        1,
        &["volume", "export", "a", &first.str("a.raw")],
        "from byte 1048576 on",
    );
    assert!(!fs::exists(first.str("a.raw")).unwrap());

    // Nothing has changed, and the next ones must not take the zeros for data.
    let (older, newer) = (run_schedule(&first, "web"), run_schedule(&first, "web"));
    let kept = ids(&first, "web");
    assert!(kept.contains(&complete) && !kept.contains(&older) && kept.contains(&newer));
    for how in ["--name copy", "--replace"] {
        first.refuses(1, &words(&format!("backup restore web {how}")), "is incomplete");
    }
    let salvaged = first.json(1, &words("backup restore web --only a --name saved --salvage"));
    assert_eq!(
        salvaged["lost"],
        json!([{ "volume": "saved", "offset": LOST.start, "bytes": LOST.len() }])
    );
    had[LOST].fill(0);
    assert!(content(&first, "saved") == had);
    first.run(1, &words("backup restore web --only b --name whole"));

    second.refuses(1, &words("standby sync web"), "stays at the last complete one");
    assert_eq!(second.status(1)["standbys"][0]["backup"], complete);
    verify(&second, "a", "2");

    first.run(
        1,
        &[
            "backup",
            "restore",
            &format!("web@{}", complete.as_str().unwrap()),
            "--replace",
        ],
    );
    verify(&first, "a", "2");
    await_alert(&first, ALERT, false);
    let mended = run_schedule(&first, "web");
    assert!(!ids(&first, "web").contains(&complete));
    assert_eq!(second.json(1, &words("standby sync web"))["backup"]["id"], mended);
}

#[test]
fn a_block_that_was_written_again_is_in_the_next_backup_and_a_handover_needs_all() {
    let Some([first, _second]) = sites() else { return };
    fill(&first, "a", "2");
    lose_block(&first);
    first.refuses(1, &words("standby hand-over web"), "only a complete backup");
    first.run(1, &words("standby delete web"));
    first.refuses(1, &words("backup create web"), "is incomplete");
    bench(
        &first.attach(1, "a"),
        "--fill --seed 2 --bs 64K --offset 1M --size 64K",
    );
    assert!(first.json(1, &words("backup create web"))["lost"].is_null());
    assert_eq!(damage(&first.status(1)), ["a"]);
    first.run(1, &words("volume salvage a --acknowledge"));
    await_alert(&first, ALERT, false);
    first.run(1, &words("backup restore web --only a --name copy"));
    verify(&first, "copy", "2");
}

#[test]
fn a_damaged_standby_is_not_ready_until_it_has_mended_itself() {
    let Some([first, second]) = sites() else { return };
    let (repository, away) = (first.str("repository"), first.str("away"));
    let backup = back_up(&first, "2");
    second.sync_standby("web");
    fs::rename(&repository, &away).unwrap();
    let had = lose_block(&second);
    second.run(1, &words("volume verify a --no-wait"));
    second.wait(1, "the scrub has found it", |status| {
        status["standbys"][0]["ready"] == false && damage(status) == ["a"]
    });
    second.refuses(1, &words("volume verify a"), "without a valid copy");
    fs::rename(&away, &repository).unwrap();
    second.run(1, &words("standby sync web"));
    let status = second.status(1);
    assert_eq!(
        (&status["standbys"][0]["ready"], &status["standbys"][0]["backup"]),
        (&json!(true), &backup)
    );
    assert!(damage(&status).is_empty() && content(&second, "a") == had);
}

#[test]
fn a_schedule_finds_damage_in_the_repository() {
    let cluster = Cluster::start(1, "256M");
    cluster.share_repository(&cluster);
    cluster.run(1, &words("volume create a --size 4M --copies 1"));
    fill(&cluster, "a", "1");
    cluster.run(1, &words("backup create a"));
    cluster.shell("pack=$(ls -S repository/data/*/* | head -1); chmod u+w $pack; dd if=/dev/zero of=$pack bs=1 count=64 seek=$(($(wc -c <$pack) / 2)) conv=notrunc");
    cluster.run(1, &words("backup schedule a --every 1m"));
    let run_after = |before: &Value| {
        wait("the schedule has run", || {
            let last = cluster.json(1, &words("backup schedule"))["schedules"][0]["last"].clone();
            (last != *before).then_some(last)
        })
    };
    let first = run_after(&Value::Null);
    assert!(
        first.to_string().contains("a sample of the repository"),
        "{first}"
    );

    // The volume no longer has the data, so the next run cannot mend the damage, and must not hide it.
    fill(&cluster, "a", "2");
    let second = run_after(&first);
    let is_repeated = |run: &Value| !run.to_string().contains(unibody_client::backups::MADE);
    assert!(second.to_string().contains("older ones are damaged"), "{second}");
    assert!(is_repeated(&first) && !is_repeated(&second));
    fill(&cluster, "a", "1");
    cluster.run(1, &words("backup create a"));
    cluster.run(1, &words("backup verify"));
}
