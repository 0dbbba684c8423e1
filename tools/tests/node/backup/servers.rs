//! Repositories on real servers for SFTP and S3, on the loopback.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use unibody_harness::{Owned, skip, stdout};

use super::{Scene, wait};
use crate::node::common::program;

#[test]
fn a_repository_is_reached_by_sftp_only_on_the_known_server() {
    let mut scene = Scene::new();
    let [key, host, hosts] = ["key", "host", "hosts"].map(|name| scene.place.str(name));
    for file in [&key, &host] {
        stdout(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", file]));
    }
    let mut server = Command::new("rclone");
    server.args([
        "serve",
        "sftp",
        &scene.place.str(""),
        "--addr",
        "127.0.0.1:0",
        "-vv",
        "--dir-cache-time=200ms",
        "--config",
        "",
    ]);
    server.args(["--key", &host, "--authorized-keys", &format!("{key}.pub")]);
    let mut server = server.stderr(Stdio::piped()).spawn().unwrap();
    let (log, _server) = (server.stderr.take().unwrap(), Owned::new(server));
    let mut log = BufReader::new(log).lines().map_while(Result::ok);
    let port = log
        .find_map(|line| Some(line.split_once("listening on 127.0.0.1:")?.1.to_owned()))
        .unwrap();
    let (sender, lines) = std::sync::mpsc::channel();
    std::thread::spawn(move || log.try_for_each(|line| sender.send(line)));
    let trust = |file: &str| {
        let public = std::fs::read_to_string(format!("{file}.pub")).unwrap();
        std::fs::write(&hosts, format!("[127.0.0.1]:{port} {public}")).unwrap();
    };
    scene.repository = format!("sftp://me@127.0.0.1:{port}/repository");
    let first = scene.with(&[
        "backup",
        "create",
        "v",
        "--sftp-key",
        &key,
        "--known-hosts",
        &hosts,
    ]);
    trust(&key);
    scene.node.refuses(&first, "key mismatch");
    trust(&host);
    scene.node.run(&first);
    // The node has copies.
    for file in [&key, &hosts] {
        std::fs::remove_file(file).unwrap();
    }
    // A file that a killed run has left is no part of the repository, and goes with the next prune.
    let partial = ["repository/index", "repository/uploads"]
        .map(|dir| scene.place.path(dir).join("1".repeat(64) + "-unibody-0"));
    partial
        .iter()
        .for_each(|file| std::fs::write(file, "torn").unwrap());
    forget_one_and_restore(&scene);
    assert!(!partial.iter().any(|file| file.exists()));
    let written: Vec<_> = lines
        .try_iter()
        .filter(|line| line.contains("OpenFile: flags=") && line.contains("O_CREATE"))
        .collect();
    // From version 1.75.2 on, rclone would put a partial pack in `data` itself.
    assert!(
        written.len() > 5
            && written
                .iter()
                .all(|line| line.contains("-unibody-") && !line.contains("/data/")),
        "{written:#?}"
    );
    let remote = std::mem::replace(&mut scene.repository, scene.place.str("repository"));
    scene.restic(&["check", "--read-data"]);
    scene.repository = remote;
    check_read_back(&scene);
}

/// SFTP flushes nothing, so a backup expires only after a later one was read back.
fn check_read_back(scene: &Scene) {
    let packs = || {
        stdout(
            Command::new("find")
                .arg(scene.place.path("repository/data"))
                .args(["-type", "f"]),
        )
    };
    let run = |seed| {
        scene.write_bytes(0, 1 << 20, seed);
        // A new schedule is due at once.
        scene.node.run(&["backup", "schedule", "v", "--weekly", "1"]);
        let error = super::last_run(&scene.node)["error"].to_string();
        scene.node.run(&["backup", "schedule", "v", "--off"]);
        let list = scene.node.json(&["backup", "list"]);
        (
            error,
            Vec::from_iter(
                unibody_harness::each(&list)
                    .filter(|backup| backup["scheduled"] == true)
                    .map(|backup| backup["id"].clone()),
            ),
        )
    };
    run(7);
    let (_, two) = run(8);
    let before = packs();
    let (error, next) = run(9);
    assert_eq!(
        (&*error, two.len(), next.len(), &next[0]),
        ("null", 2, 2, &two[1])
    );

    // After a loss of power, the last files have their size and not their data.
    for pack in packs().lines().filter(|pack| !before.contains(pack)) {
        let mut bytes = std::fs::read(pack).unwrap();
        if let Some(data) = bytes.get_mut(4096..8192) {
            data.fill(0);
            std::fs::write(pack, bytes).unwrap();
        }
    }
    let (error, last) = run(10);
    assert!(
        error.contains("has not kept") && last.starts_with(&next),
        "{error}"
    );
}

#[test]
fn a_repository_is_reached_by_s3_in_the_region_of_its_server() {
    let minio = std::env::var_os("UNIBODY_MINIO").unwrap_or_else(|| "minio".into());
    let mut scene = Scene::new();
    let address = unibody_harness::free_address();
    let mut server = Command::new(minio);
    server.args([
        "server",
        "--quiet",
        "--address",
        &address,
        "--console-address",
        "127.0.0.1:0",
    ]);
    server.args([
        "--certs-dir",
        &scene.place.str("certificates"),
        &scene.place.str("s3"),
    ]);
    server.envs([
        ("MINIO_ROOT_USER", "tester"),
        ("MINIO_ROOT_PASSWORD", "open-sesame"),
        ("MINIO_SITE_REGION", "eu-attic-1"),
        ("MINIO_BROWSER", "off"),
        ("MINIO_UPDATE", "off"),
        // It then accepts a directory on the root file system.
        ("MINIO_CI_CD", "on"),
    ]);
    let Ok(_server) = server
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(Owned::new)
    else {
        return skip("it needs minio on the PATH or in UNIBODY_MINIO");
    };
    wait("the server is ready", || {
        let mut curl = Command::new("curl");
        curl.args([
            "-sf",
            "--noproxy",
            "*",
            &format!("http://{address}/minio/health/cluster"),
        ]);
        curl.status().unwrap().success().then_some(())
    });
    scene.repository = format!("s3:http://{address}/backups/first");
    let with_keys = |mut command: Command, secret: &str| {
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command.envs([("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", secret)]);
        command
    };
    let run = |secret| {
        let mut command = with_keys(program(), secret);
        command.args(scene.with(&[
            "backup",
            "create",
            "v",
            "--control",
            &scene.place.str("state/control.sock"),
        ]));
        command.output().unwrap()
    };
    let refused = run("a-wrong-secret");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("SignatureDoesNotMatch"),
        "{refused:?}"
    );
    let stored = run("open-sesame");
    assert!(stored.status.success(), "{stored:?}");
    // The node has the keys.
    forget_one_and_restore(&scene);
    let restic = scene.restic_command(&["check", "--read-data"]);
    stdout(&mut with_keys(restic, "open-sesame"));
}

fn forget_one_and_restore(scene: &Scene) {
    let first = scene.node.json(&["backup", "list"])[0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    scene.write(0, 7);
    scene.back_up();
    scene.node.run(&["backup", "delete", &format!("v@{first}")]);
    scene.restore(&scene.node, "v", "new", "model");
}
