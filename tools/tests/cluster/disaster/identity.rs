//! A backup is of one VM and one branch, through renames, forced failovers and rescues. The model in `unibody_client::ancestry` has
//! the rules in all orders; these tests show that the commands follow them.

use std::fs;

use serde_json::Value;
use unibody_harness::{Cluster, each, wait, words};

use super::standby::{back_up, sites, stop};
use super::{fill, verify};

pub(super) fn ids(site: &Cluster, name: &str) -> Vec<Value> {
    each(&site.json(1, &["backup", "list", name]))
        .map(|one| one["id"].clone())
        .collect()
}

/// Runs a schedule that keeps one backup, and ends it. Returns that backup.
pub(super) fn run_schedule(site: &Cluster, name: &str) -> Value {
    site.run(1, &["backup", "schedule", name, "--every=7d", "--last=1"]);
    let run = wait("the schedule has run", || {
        let last = site.json(1, &words("backup schedule"))["schedules"][0]["last"].clone();
        last.is_object().then_some(last)
    });
    assert!(run["error"].is_null(), "{run}");
    site.run(1, &["backup", "schedule", name, "--off"]);
    ids(site, name).pop().unwrap()
}

pub(super) fn await_alert(site: &Cluster, title: &str, is_raised: bool) {
    wait(title, || {
        (site.run(1, &words("alert list")).contains(title) == is_raised).then_some(())
    });
}

#[test]
fn a_renamed_vm_keeps_its_backups_and_its_standby() {
    let Some([first, second]) = sites() else { return };
    let (by_hand, scheduled) = (ids(&first, "web").remove(0), run_schedule(&first, "web"));
    first.run(1, &words("vm rename web shop"));
    first.run(
        1,
        &words("vm create next --disk-size 4M --copies 1 --memory 64M --network none --no-start"),
    );
    first.run(1, &words("vm rename next web"));
    first.refuses(1, &words("backup restore web --replace"), "of another VM");
    let successors = run_schedule(&first, "web");
    assert_eq!(ids(&first, "shop"), [by_hand.clone(), scheduled.clone()]);
    let owners = each(&first.json(1, &words("backup list")))
        .map(|one| one["belongs_to"].clone())
        .collect::<Vec<_>>();
    assert_eq!(owners, ["shop", "shop", "web"]);
    assert_eq!(
        second.json(1, &words("standby sync web"))["backup"]["id"],
        scheduled
    );
    second.refuses(1, &words("standby follow web --replace"), "of another VM");

    fill(&first, "a", "2");
    let renamed = run_schedule(&first, "shop");
    assert_eq!(ids(&first, "shop"), [by_hand, renamed.clone()]);
    assert_eq!(ids(&first, "web").last(), Some(&successors));
    second.wait(1, "the standby is renamed", |status| {
        status["standbys"][0]["name"] == "shop" && status["standbys"][0]["backup"] == renamed
    });
    verify(&second, "a", "2");

    // The VM that was handed over is not half deleted, and a forced start closes its handover.
    first.run(1, &words("standby hand-over shop"));
    first.refuses(1, &words("vm delete shop --volumes --snapshots"), "is a standby");
    let token = first.json(1, &words("token create otto --role operator"))["token"].clone();
    let mut operator = unibody_harness::program();
    operator.args(["vm", "delete", "shop", "--api", &first.address(1)]);
    let refusal = operator
        .env("UNIBODY_TOKEN", token.as_str().unwrap())
        .output()
        .unwrap()
        .stderr;
    assert!(String::from_utf8_lossy(&refusal).contains("only an admin"));
    assert!(first.run(1, &words("vm status shop")).contains("as a standby"));
    first.run(1, &words("standby fail-over shop --force"));
    stop(&first, "shop");
    let marker = format!("shop@{}", ids(&first, "shop").pop().unwrap().as_str().unwrap());
    first.refuses(1, &["backup", "delete", &marker], "second copy");
    second.refuses(
        1,
        &words("standby fail-over shop"),
        "another site has taken it over",
    );
}

#[test]
fn both_sites_notice_a_second_copy_and_no_command_takes_its_data() {
    const ALERT: &str = "Also in use at another site: web";
    let Some([first, second]) = sites() else { return };
    let (repository, away) = (first.str("repository"), first.str("away"));
    fs::rename(&repository, &away).unwrap();
    second.run(1, &words("standby fail-over web --force"));
    stop(&second, "web");
    await_alert(&second, "do not know of a forced failover", true);
    fs::rename(&away, &repository).unwrap();
    await_alert(&second, "do not know of a forced failover", false);

    // A new site follows before the second has made a backup.
    let third = Cluster::start(1, "256M");
    first.share_repository(&third);
    third.run(1, &words("standby follow web"));
    let real = back_up(&second, "2");
    // Only a later backup shows that the first site goes on, and the times of backups are whole seconds.
    crate::cluster::pause(1.0);
    let outdated = back_up(&first, "3");
    await_alert(&first, ALERT, true);
    first.refuses(1, &words("standby hand-over web"), "another site has run web");
    assert_eq!(third.json(1, &words("standby sync web"))["backup"]["id"], real);
    third.refuses(1, &words("backup restore web --name copy"), "at several places");

    fill(&second, "a", "4");
    second.refuses(1, &words("standby follow web --replace"), "backup claim web");
    let named = format!("web@{}", outdated.as_str().unwrap());
    second.refuses(1, &["backup", "restore", &named, "--replace"], "--force");
    assert_eq!(
        second.json(1, &words("backup restore web --replace"))["backup"]["id"],
        real
    );
    verify(&second, "a", "2");
    second.run(1, &words("backup create web"));
    await_alert(&second, ALERT, true);
    first.run(1, &words("standby follow web --replace"));
    [&first, &second]
        .into_iter()
        .for_each(|site| await_alert(site, ALERT, false));

    // A forced failover takes the newest backup that is in reach.
    back_up(&second, "5");
    third.run(1, &words("standby fail-over web --force"));
    stop(&third, "web");
    verify(&third, "a", "5");
}

#[test]
fn a_rescued_cluster_counts_as_a_copy_until_it_is_claimed() {
    const ALERT: &str = "perhaps only a copy: web";
    let Some([mut first, second]) = sites() else {
        return;
    };
    let (key, original) = (first.export_key(), run_schedule(&first, "web"));
    first.run(1, &words("cluster shutdown --power-off"));
    assert!(first.wait_end(1).success());
    first.lose(&[1]);
    first.rescue(&[(1, &["--key", &key, "--yes"])]);
    first.come_back(&[1]);
    fill(&first, "a", "2");
    let copied = run_schedule(&first, "web");
    assert_eq!(ids(&first, "web")[1..], [original.clone(), copied]);
    await_alert(&first, ALERT, true);
    assert_eq!(
        second.json(1, &words("standby sync web"))["backup"]["id"],
        original
    );
    first.refuses(1, &words("standby hand-over web"), "backup claim web");
    first.refuses(
        1,
        &words("backup claim"),
        "web: no other branch has a later backup",
    );

    first.run(1, &words("backup claim --force"));
    await_alert(&first, ALERT, false);
    let last = run_schedule(&first, "web");
    assert!(!ids(&first, "web").contains(&original));
    assert_eq!(second.json(1, &words("standby sync web"))["backup"]["id"], last);
    verify(&second, "a", "2");
}
