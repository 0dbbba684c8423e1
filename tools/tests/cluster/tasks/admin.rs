//! Backups, drills, disks and settings: what an admin does from afar, and an operator cannot.

use std::path::Path;

use serde_json::{Value, json};
use unibody_harness::net::Net;
use unibody_harness::{Plan, each, stdout, words};

use super::User;

#[test]
fn an_operator_restores_backups_and_gains_no_rights_by_it() {
    let cluster = Plan::with(&[]).start(1, 1);
    let (user, admin) = (User::new(&cluster, "operator"), User::new(&cluster, "admin"));
    user.disk("a.raw", 3);
    user.shell("echo secret > password");
    user.run("volume create m --from a.raw --copies 1");
    admin.define("m", &format!("[boot]\nkernel = '{}'", cluster.str("a.raw")));
    user.refuses("vm clone m c", "kernel");
    let work = serde_json::from_value(json!({ "clone-vm": { "name": "m", "clones": ["c"] } })).unwrap();
    user.client().submit_task("clone", &work).unwrap();
    user.refuses("task follow clone", "kernel");
    admin.define("m", &format!("serial_log = '{}'", cluster.str("serial")));

    admin.run("backup connect --repository repository --password-file password");
    user.refuses(
        "backup create m --repository other --password-file password",
        "admin",
    );
    user.refuses("backup restore m --repository other", "other");
    assert!(!Path::new(&cluster.str("other")).exists());
    assert!(user.run("backup create m").ends_with("/repository"));
    let backups = user.json("backup list");
    assert_eq!(backups, cluster.json(1, &["backup", "list"]));
    user.refuses("backup delete m@latest", "admin");

    user.run("vm clone m c");
    user.run("vm delete m");
    user.run("volume delete m --snapshots");
    user.refuses("backup restore m", "serial_log");
    assert!(!user.volumes().contains(&"m".to_owned()));
    // A time is that of the user's zone.
    let time = jiff::Timestamp::from_second(backups[0]["time"].as_i64().unwrap() + 11 * 3600).unwrap();
    let mut restore = user.command(&format!(
        "backup restore m@{} --name r",
        time.strftime("%FT%H:%M")
    ));
    assert!(stdout(restore.env("TZ", "FAR-11")).contains("and verified"));
    user.compare("r", "a.raw");
    for copy in ["c", "r"] {
        assert!(!user.run(&format!("vm show {copy} --toml")).contains("serial_log"));
    }
    assert_eq!(user.json("backup verify")["backups"], 1);
    let listed = admin.json("backup list");
    assert_eq!(
        (&backups[0]["belongs_to"], &listed[0]["belongs_to"]),
        (&"m".into(), &().into())
    );
    assert_eq!(admin.json("backup delete m@latest")["forgotten"], listed);
    assert!(admin.run("backup schedule r --daily 2").contains("LAST RUN"));
}

#[test]
fn an_operator_restores_the_macs_of_a_vm_and_chooses_none() {
    let cluster = Plan::with(&[]).start(1, 1);
    let (user, admin) = (User::new(&cluster, "operator"), User::new(&cluster, "admin"));
    user.shell("echo secret > password");
    admin.run("backup connect --repository repository --password-file password");
    user.run("volume create m --size 1M --copies 1");
    user.define("m", "[[networks]]\nnetwork = 'default'");
    let mac_of = |vm| user.client().vm(vm).unwrap().summary.nics.remove(0).mac.unwrap();
    let mac = mac_of("m");
    user.run("backup create m");
    user.run("vm delete m");
    user.run("volume delete m --snapshots");

    user.run("backup restore m");
    assert_eq!(mac_of("m"), mac);
    user.run("backup restore m --name other");
    assert_ne!(mac_of("other"), mac);
    let changed = user.run("vm show m --toml").replace(&mac, "02:00:00:00:00:01");
    std::fs::write(cluster.str("m.toml"), changed).unwrap();
    user.refuses("vm define m.toml", "only an admin");
}

#[test]
fn an_admin_runs_a_drill_adds_a_disk_and_changes_settings() {
    let cluster = Plan::with(&[]).start(3, 3);
    let admin = User::new(&cluster, "admin");
    let output = admin
        .command("drill disk --size 64M --runtime 1 --timing report --html first.html")
        .output()
        .unwrap();
    let id = admin.client().tasks().unwrap().pop().unwrap().id;
    let result = &admin.json(&format!("task show {id} --html second.html"))["result"];
    admin.shell("grep -q '<svg' first.html; cmp first.html second.html");
    assert_eq!(result["certificate"]["interrupted"], Value::Null);
    // On a busy machine there may be too few requests for a verdict.
    assert!(
        result["status"] != 1 && result["status"] == output.status.code().unwrap(),
        "{output:?}"
    );
    assert_eq!(
        String::from_utf8_lossy(&output.stdout).trim(),
        result["text"].as_str().unwrap().trim()
    );
    assert_eq!(
        String::from_utf8_lossy(&output.stderr).matches(" s] ").count(),
        each(&result["certificate"]["steps"]).count()
    );

    admin.shell("yes | head -c 1M > used.img");
    let add = |file| {
        format!(
            "disk add {} --format-first --size 128M --on n2",
            cluster.str(file)
        )
    };
    admin.refuses(&add("used.img"), "was not formatted");
    admin.run(&add("new.img"));
    cluster.wait(1, "n2 has the disk", |status| {
        each(&status["disks"]).filter(|disk| disk["node"] == "n2").count() == 2
    });

    let invitation = admin.run("user create ada --role viewer");
    let certificates = admin.json("certificate show");
    assert!(
        invitation.contains("/#/invitation/")
            && invitation.contains(certificates["nodes"]["fingerprint"].as_str().unwrap())
    );
    for (line, answer) in [
        ("user set ada --role operator", ""),
        ("user list", "operator"),
        ("user delete ada", ""),
        ("token list", "never"),
        ("certificate authority", "BEGIN CERTIFICATE"),
        ("cluster set --operator-import-hosts a,b:80", "hosts: a,b:80"),
        ("cluster set --operator-import-hosts=", "hosts: none"),
        ("cluster set --alert-delay 3600", ""),
        ("alert list", "delay: 3600 s"),
        ("history node/n1 --json", "samples"),
        ("events", "token:admin"),
    ] {
        assert!(admin.run(line).contains(answer), "{line}");
    }
    admin.refuses("alert create it --mail it@example.com", "--server");
}

#[test]
fn with_the_api_token_another_machine_uses_tasks_only_for_what_needs_a_node() {
    let Some(net) = Net::new(2) else { return };
    let cluster = Plan::on(net).start(1, 1);
    let token = cluster.token(&["--for-api"]);
    let far = |line: &str| {
        let mut command = cluster.command(2, &words(line));
        command
            .env("UNIBODY_API", cluster.address(1))
            .env("UNIBODY_TOKEN", &token);
        stdout(
            command
                .env("RESTIC_PASSWORD", "secret")
                .current_dir(cluster.str("")),
        )
    };
    let data = "data".repeat(1024);
    std::fs::write(cluster.str("a.raw"), &data).unwrap();
    far("image create i --from a.raw --copies 1");
    far("vm create m --image i --iso i --network none --no-start");
    assert_eq!(far("volume export m -"), data);
    far("backup create m --repository repository");
    far("backup verify");
    std::fs::rename(cluster.str("repository"), cluster.str("copy")).unwrap();
    assert!(far("backup list --repository copy").contains("m@"));
    let tasks = cluster.json(1, &["task", "list"]);
    let kinds: Vec<_> = each(&tasks).map(|task| &task["kind"]).collect();
    assert_eq!(kinds, ["import", "connect-repository", "backup"]);
}
