//! Two sites with one repository. The test writes the disks of the VM while that is stopped.

use std::fs;
use std::process::Command;

use serde_json::Value;
use unibody_harness::{Cluster, bench, can_run, each, stdout, wait, words};
use unibody_vmm_adapter::{VmmKind, guest};

use super::{fill, verify};
use crate::client::Client;

const MIB: u64 = 1 << 20;

/// The first site has the VM `web`. Its guest uses the disk `web`, and `a` and `b` have 4 MiB of seed 1. The second site follows.
pub(super) fn sites() -> Option<[Cluster; 2]> {
    let [first, second] =
        can_run(VmmKind::Qemu).then(|| [1, 1].map(|nodes| Cluster::start(nodes, "256M")))?;
    first.share_repository(&second);
    let mut text = format!(
        "name = 'web'\nmemory = '64M'\n[boot]\nkernel = '{}'\ncmdline = 'live web'\n",
        guest::BUILT_IN
    );
    for name in ["web", "a", "b"] {
        first.run(1, &["volume", "create", name, "--size=32M", "--copies=1"]);
        text += &format!("[[volumes]]\nname = '{name}'\n");
    }
    fs::write(first.str("web.toml"), text).unwrap();
    first.run(1, &["vm", "define", &first.str("web.toml")]);
    second.refuses(
        1,
        &words("standby follow web"),
        "run `unibody backup create web` there",
    );
    back_up(&first, "1");
    assert_eq!(second.json(1, &words("standby follow web"))["written"], 8 * MIB);
    Some([first, second])
}

/// Fills both disks and backs the VM up. Returns the backup.
pub(super) fn back_up(site: &Cluster, seed: &str) -> Value {
    fill(site, "a", seed);
    fill(site, "b", seed);
    site.json(1, &words("backup create web"))["backup"]["id"].clone()
}

pub(super) fn stop(site: &Cluster, vm: &str) {
    let has_state = |state: &str| {
        site.wait(1, state, |status| {
            each(&status["vms"]).any(|one| one["name"] == vm && one["state"] == state)
        })
    };
    has_state("running");
    site.run(1, &["vm", "stop", vm, "--timeout", "0"]);
    has_state("stopped");
}

/// Applies the newest backup. Returns the MiB that were fetched, read and written for it, also by an automatic round.
fn sync(site: &Cluster) -> [u64; 3] {
    site.sync_standby("web").map(|bytes| bytes / MIB)
}

#[test]
fn a_standby_has_one_instant_although_its_round_is_broken_off() {
    let Some([first, mut second]) = sites() else {
        return;
    };
    // The round writes `a`, and is then slowed down in `b`.
    second.run(1, &words("volume limit b --bandwidth 1M"));
    bench(&first.attach(1, "b"), "--fill --bs 64K");
    back_up(&first, "2");
    second.run(1, &words("standby sync web --detach"));
    wait("the first disk has its new snapshot", || {
        let all = second.json(1, &words("snapshot list a")).to_string();
        (all.matches("forever").count() == 2).then_some(())
    });
    second.kill(1);
    let repository = first.str("repository");
    fs::rename(&repository, first.str("away")).unwrap();
    second.restart(1);
    wait("the node is ready", || {
        second.try_run(1, &words("volume limit b --bandwidth 0")).ok()
    });
    verify(&second, "a", "2");
    second.refuses(1, &words("standby fail-over web"), "--force");
    second.run(1, &words("standby fail-over web --force"));
    stop(&second, "web");
    verify(&second, "a", "1");
    verify(&second, "b", "1");

    // The first site returns with writes that no backup has.
    fs::rename(first.str("away"), &repository).unwrap();
    fill(&first, "b", "3");
    fill(&second, "a", "4");
    second.run(1, &words("standby hand-over web"));
    first.refuses(1, &words("standby follow web"), "--replace");
    first.run(1, &words("vm set web --protect on"));
    first.refuses(1, &words("standby follow web --replace"), "is protected");
    first.run(1, &words("vm set web --protect off"));
    first.run(1, &words("standby follow web --replace"));
    first.run(1, &words("standby fail-over web"));
    stop(&first, "web");
    verify(&first, "a", "4");
    verify(&first, "b", "1");
    let snapshots = first.run(1, &words("snapshot list b"));
    let kept = snapshots
        .split_whitespace()
        .find(|word| word.starts_with("before-standby"))
        .unwrap();
    first.run(1, &["volume", "clone", "b", "lost", "--snapshot", kept]);
    verify(&first, "lost", "3");
}

mod slow {
    use super::*;

    #[test]
    fn a_standby_follows_takes_over_and_hands_back() {
        let Some([first, second]) = sites() else { return };
        first.run(1, &words("volume resize b --size 48M"));
        bench(
            &first.attach(1, "b"),
            "--fill --seed 2 --bs 64K --offset 40M --size 2M",
        );
        let mut client = Client::connect(first.attach(1, "a").as_ref(), 1, 4096).unwrap();
        client.discard(MIB, MIB, 0);
        client.finish(1).unwrap();
        drop(client);
        first.run(1, &words("backup create web"));
        assert_eq!(sync(&second), [2, 0, 2]);
        second.run(1, &words("standby test web"));
        stop(&second, "web-test");
        for disk in ["a", "b"] {
            let [one, other] = [&first, &second].map(|site| site.str(&format!("{disk}.raw")));
            first.run(1, &["volume", "export", disk, &one]);
            second.run(1, &["volume", "export", &format!("web-test.{disk}"), &other]);
            stdout(Command::new("cmp").args([one, other]));
        }
        fill(&second, "web-test.a", "9");

        let backup = back_up(&first, "3");
        second.wait(1, "it follows by itself", |status| {
            status["standbys"][0]["backup"] == backup
        });
        second.refuses(1, &words("standby fail-over web"), "standby hand-over web");
        second.refuses(1, &words("volume delete a --snapshots"), "belongs to the standby");
        second.run(1, &words("standby follow web --lag-max 1s"));
        wait("the lag is an alert", || {
            second
                .run(1, &words("alert list"))
                .contains("Standbys are behind")
                .then_some(())
        });

        first.run(1, &words("standby hand-over web"));
        first.run(1, &words("standby delete web"));
        second.refuses(1, &words("standby fail-over web"), "may still run");
        fill(&first, "a", "4");
        first.run(1, &words("standby hand-over web"));
        first.refuses(1, &words("vm start web"), "is a standby");
        first.refuses(1, &words("standby fail-over web"), "may still run");
        second.run(1, &words("standby fail-over web"));
        stop(&second, "web");
        for (volume, seed) in [("a", "4"), ("b", "3"), ("web-test.a", "9")] {
            verify(&second, volume, seed);
        }

        // The first backup has what the guest has written.
        second.run(1, &words("backup create web"));
        sync(&first);
        fill(&second, "b", "5");
        second.run(1, &words("standby hand-over web"));
        assert_eq!(sync(&first), [4, 0, 4]);
        first.run(1, &words("standby fail-over web"));
        stop(&first, "web");
        verify(&first, "a", "4");
        verify(&first, "b", "5");
        sync(&second);
        second.refuses(1, &words("standby delete web"), "another site has taken it over");
        second.refuses(1, &words("standby follow web --replace"), "no third site");
        second.run(1, &words("vm delete web"));
        second.run(1, &words("standby delete web"));
        assert!(!second.run(1, &words("snapshot list a")).contains("standby"));
    }

    #[test]
    fn a_planned_failover_works_on_full_disks_and_reports_what_goes_wrong() {
        let Some([first, second]) = sites() else { return };
        second.run(1, &words("volume limit b --bandwidth 1M"));
        bench(&first.attach(1, "b"), "--fill --bs 64K");
        let backup = back_up(&first, "2");
        second.wait(1, "a round is open", |status| {
            status["standbys"][0]["task"].is_string()
        });
        second.run(1, &words("cluster rotate"));
        wait("the new secret is in use", || {
            second.try_run(1, &words("volume limit b --bandwidth 0")).ok()
        });
        assert_eq!(second.json(1, &words("standby sync web"))["backup"]["id"], backup);

        // This guest ignores the power button, and the second site will lack its kernel.
        let (file, kernel) = (first.str("web.toml"), first.str("kernel"));
        fs::create_dir(&kernel).unwrap();
        unibody_harness::guest::pvh::build(kernel.as_ref()).unwrap();
        let text = fs::read_to_string(&file).unwrap().replace("live web", "hold web");
        fs::write(&file, text.replace(guest::BUILT_IN, &format!("{kernel}/pvh"))).unwrap();
        first.run(1, &["vm", "define", &file, "--force"]);
        fill(&first, "a", "3");
        first.start_vm(1, "web").unwrap();

        second.run(1, &words("volume create filler --size 1G --copies 1"));
        let filler = second.attach(1, "filler");
        bench(&filler, "--fill --bs 1M --size 800M");
        for at in (800..).step_by(4) {
            let disk = &second.status(1)["disks"][0];
            if disk["free"].as_u64().unwrap() * 11 < disk["capacity"].as_u64().unwrap() {
                break;
            }
            bench(&filler, &format!("--fill --bs 1M --offset {at}M --size 4M"));
        }
        first.refuses(1, &words("standby hand-over web --timeout 1"), "% full");
        assert_eq!(first.status(1)["vms"][0]["state"], "running");
        assert_eq!(
            first.json(1, &words("standby hand-over web --timeout 1 --force"))["killed"],
            true
        );
        second.refuses(1, &words("standby sync web"), "% full");
        fs::rename(&kernel, first.str("away")).unwrap();
        second.refuses(1, &words("standby fail-over web"), "The cluster keeps trying");
        fs::rename(first.str("away"), &kernel).unwrap();
        stop(&second, "web");
        verify(&second, "a", "3");
    }
}
