//! Scheduled backups in a cluster.

use std::process::Command;

use serde_json::{Value, json};
use unibody_harness::{Cluster, Plan, each, stamps, stdout, words};

use super::cipher::Cipher;
use super::{PASSWORD, Place, found, wait};

/// The scheduled backups among these tasks that are in a state.
fn runs(tasks: &Value, state: &str) -> Vec<Value> {
    let is_run =
        |task: &&Value| task["kind"] == "scheduled-backup" && task["subject"] != "" && task["state"] == state;
    each(tasks).filter(is_run).cloned().collect()
}

#[test]
fn scheduled_backups_are_tasks_on_their_owners_side_by_side() {
    let mut cluster = Plan::with(&[]).start(2, 2);
    let (repository, password) = (cluster.str("repository"), cluster.str("password"));
    std::fs::write(&password, "secret").unwrap();
    cluster.run(
        1,
        &[
            "backup",
            "connect",
            "--repository",
            &repository,
            "--password-file",
            &password,
        ],
    );
    let mut restic = Command::new("restic");
    restic.args([
        "--no-cache",
        "-q",
        "-r",
        &repository,
        "-p",
        &password,
        "cat",
        "masterkey",
    ]);
    let cipher = Cipher::new(&serde_json::from_str(&stdout(&mut restic)).unwrap());
    let lock = format!("{repository}/locks/{}", "1".repeat(64));
    std::fs::write(
        &lock,
        cipher
            .seal_json(&json!({ "time": "", "exclusive": true }))
            .unwrap(),
    )
    .unwrap();
    let volumes = [("a", 2), ("b", 2), ("c", 2), ("d", 1)];
    for (name, node) in volumes {
        cluster.run(1, &["volume", "create", name, "--size", "1M"]);
        stamps(&cluster.attach(node, name), "--fill", "1", "1M");
    }
    for (name, _) in volumes {
        cluster.run(1, &["backup", "schedule", name, "--weekly", "1"]);
    }
    // Each run waits for the lock.
    let running = |cluster: &Cluster, expected: &str| {
        wait(expected, || {
            let mut all = runs(&cluster.json(1, &words("task list")), "running");
            all.sort_by_key(|task| task["subject"].to_string());
            let places = all
                .iter()
                .map(|task| format!("{}@{}", task["subject"], task["node"]));
            (Vec::from_iter(places).join(" ").replace('"', "") == expected).then_some(all)
        })
    };
    let first = running(&cluster, "a@n2 b@n2 d@n1");
    cluster.run(1, &["task", "cancel", first[0]["id"].as_str().unwrap()]);
    running(&cluster, "b@n2 c@n2 d@n1");
    assert!(
        cluster
            .run(1, &["status"])
            .contains("has failed: its task was cancelled")
    );
    cluster.run(1, &words("backup schedule a --off"));
    cluster.run(1, &words("backup schedule b --off"));
    let left = running(&cluster, "c@n2 d@n1");
    cluster.kill(2);
    cluster.restart(2);
    wait("the task has begun again", || {
        let task = cluster.json(1, &["task", "show", left[0]["id"].as_str().unwrap()]);
        (task["attempt"].as_u64() > Some(1)).then_some(())
    });
    cluster.wait_whole(1);
    std::fs::remove_file(lock).unwrap();
    wait("the schedules have run", || {
        let settings = cluster.json(1, &["backup", "schedule"]);
        let last = || each(&settings["schedules"]).map(|schedule| &schedule["last"]);
        assert!(last().all(|run| run["error"].is_null()), "{settings}");
        last().all(|run| run.is_object()).then_some(())
    });
    for name in ["c", "d"] {
        cluster.run(1, &["backup", "verify", name]);
    }
    for name in ["a", "b"] {
        cluster.refuses(1, &["backup", "verify", name], "no backup");
    }
}

mod slow {
    use super::*;

    #[test]
    fn all_vms_are_backed_up_at_a_local_time_or_an_interval_also_later_ones() {
        let place = Place::new();
        let node = found(&place, "n1");
        let define = |name: &str| {
            std::fs::write(place.path(name), name.repeat(1 << 20)).unwrap();
            node.run(&words(&format!(
                "volume create {name} --copies 1 --format raw --from {}",
                place.str(name)
            )));
            let definition = format!(
                "name = '{name}'\nmemory = '64M'\n[boot]\nkernel = '/kernel'\n[[volumes]]\nname = '{name}'\n"
            );
            std::fs::write(place.path("vm.toml"), definition).unwrap();
            node.run(&["vm", "define", &place.str("vm.toml")]);
        };
        define("a");
        define("x");
        std::fs::write(place.path("password"), PASSWORD).unwrap();
        let all = format!(
            "backup schedule --all --repository {} --password-file {}",
            place.str("repository"),
            place.str("password")
        );
        node.refuses(
            &words(&format!("{all} --daily 7 --at 2:00 --zone Berlin")),
            "Europe/Berlin",
        );
        assert!(!place.path("repository").exists());

        let in_india = jiff::Timestamp::now() + jiff::SignedDuration::from_mins(330);
        let at = (in_india - jiff::SignedDuration::from_hours(1)).strftime("%H:%M");
        let said = node.run(&words(&format!(
            "{all} --daily 7 --monthly 12 --at {at} --zone Asia/Kolkata --except x"
        )));
        assert!(
            said.contains(&format!(
                "at {at} Asia/Kolkata, keeping 7 daily, 12 monthly; except x"
            )),
            "{said}"
        );
        define("b");
        wait("both VMs wait for their time", || {
            let settings = node.json(&words("backup schedule"));
            (each(&settings["schedules"])
                .filter(|one| one["since"].is_u64())
                .count()
                == 2)
                .then_some(())
        });
        assert_eq!(node.json(&words("task list")), json!([]));

        assert!(
            node.run(&words("backup schedule x --weekly 4"))
                .contains("7 daily, 4 weekly, 12 monthly")
        );
        node.run(&words("backup schedule x --off"));
        node.run(&words("vm delete a"));
        node.run(&words(
            "backup schedule --all --every 1m --last 1 --daily 0 --monthly 0",
        ));
        let [_, done] = [1, 2].map(|count| {
            wait("a run", || {
                Some(runs(&node.json(&words("task list")), "done")).filter(|done| done.len() >= count)
            })
        });
        assert!(
            node.run(&words("backup schedule --all --off"))
                .contains("no schedules")
        );
        let result =
            |run: usize| node.json(&["task", "show", done[run]["id"].as_str().unwrap()])["result"].clone();
        assert_eq!([0, 1].map(|run| result(run)["read"].clone()), [1 << 20, 0]);
        let (list, first) = (node.json(&words("backup list")), result(0));
        assert!(first["backup"]["id"].is_string());
        assert!(
            each(&list).all(|kept| kept["name"] == "b" && kept["id"] != first["backup"]["id"]),
            "{list}"
        );
        node.run(&words("backup restore b --name copy"));
        node.run(&["volume", "export", "copy", &place.str("copy.raw")]);
        super::super::assert_equal(&place.str("b"), &place.str("copy.raw"));
    }
}
