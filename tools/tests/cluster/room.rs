//! Work that does not fit: into chunk tables, into a class of disks, or into the default code.

use std::fs::File;
use std::io::Read;

use unibody_client::api::NewVolume;
use unibody_client::{Client, Serving, Target};
use unibody_harness::{Cluster, Plan, each, program, stamps, words};

/// One node with these disks, each a failure domain: their sizes and classes. It has a repository for backups.
fn node_with(disks: &[(&str, &str)]) -> Cluster {
    let cluster = Plan::with(&[]).start(1, 0);
    for (n, (size, class)) in disks.iter().enumerate() {
        let path = cluster.new_disk(&format!("d{n}"), size);
        cluster.run(1, &["disk", "add", &format!("{path},domain=d{n},class={class}")]);
    }
    std::fs::write(cluster.str("password"), "open sesame").unwrap();
    says(
        &cluster,
        "backup connect --repository ./repository --password-file password",
        true,
        "",
    );
    cluster
}

/// Runs a command in the directory of the cluster, and checks its outcome and what it tells the operator.
#[track_caller]
fn says(cluster: &Cluster, line: &str, succeeds: bool, text: &str) {
    let output = cluster
        .command(1, &words(line))
        .current_dir(cluster.str(""))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() == succeeds && said.contains(text),
        "{line} does not say {text:?}: {said}"
    );
}

#[test]
fn concurrent_requests_do_not_overfill_a_chunk_table() {
    let cluster = node_with(&[("16M", "ssd")]);
    cluster.run(1, &words("volume create v --size 1G --copies 1"));
    stamps(&cluster.attach(1, "v"), "--fill", "1", "1M");
    cluster.run(1, &words("snapshot create v s"));
    let (target, names) = (
        Target::Cluster(Client::new(&cluster.address(1), &cluster.token(&["--for-api"]))),
        Vec::from_iter((0..24).map(|n| format!("w{n}"))),
    );
    let create = |name: &String| {
        target
            .create_volume(&NewVolume::new(name, 1 << 30, 1), &Serving::default())
            .is_ok()
    };
    let clone = |name: &String| {
        target
            .clone_volume("v", vec![name.clone()], Some("s"), None)
            .is_ok()
    };
    let fitting = names.iter().take_while(|name| create(name)).count();
    assert!((1..names.len()).contains(&fitting), "{fitting}");
    for make in [&create as &(dyn Fn(&String) -> bool + Sync), &clone] {
        names
            .iter()
            .for_each(|name| drop(target.delete_volume(name, false)));
        std::thread::scope(|scope| {
            names
                .iter()
                .for_each(|name| drop(scope.spawn(move || make(name))))
        });
        assert_eq!(each(&cluster.status(1)["volumes"]).len(), 1 + fitting);
    }
    says(&cluster, "backup create v", false, "chunk table");
}

/// Writes a raw image with so many MiB of data that cannot be compressed, and then of zeros.
fn image(cluster: &Cluster, name: &str, data: u64, zeros: u64) {
    let random = File::open("/dev/urandom").unwrap().take(data << 20);
    let mut bytes = random.chain(std::io::repeat(0).take(zeros << 20));
    std::io::copy(&mut bytes, &mut File::create(cluster.str(name)).unwrap()).unwrap();
}

#[test]
fn work_goes_on_while_the_default_code_or_class_is_impossible() {
    let cluster = node_with(&["ssd", "ssd", "hdd", "hdd", "hdd", "hdd"].map(|class| ("16M", class)));
    cluster.run(1, &words("cluster set --code 4+2"));
    for disk in ["d0", "d1"] {
        cluster.run(1, &["disk", "fail", &cluster.str(disk)]);
    }
    says(
        &cluster,
        "volume create away --size 4M --copies 2",
        true,
        "in another class",
    );
    stamps(&cluster.attach(1, "away"), "--fill", "1", "1M");
    cluster.wait(1, "the client is gone", |status| {
        status["volumes"][0]["counters"]["connected"] == 0
    });
    cluster.run(1, &words("volume delete away"));
    for disk in ["d0", "d1", "d2", "d3"] {
        cluster.run(1, &["disk", "remove", &cluster.str(disk)]);
    }
    let notice = "has 2 copies, because the default code 4+2";
    says(&cluster, "volume create v --size 4M", true, notice);
    stamps(&cluster.attach(1, "v"), "--fill", "1", "1M");
    says(&cluster, "volume clone v c", true, "");
    says(&cluster, "backup create c", true, "");
    says(&cluster, "backup restore c --name r", true, notice);
    stamps(&cluster.attach(1, "r"), "--verify-only", "1", "1M");
    says(
        &cluster,
        "vm create m --disk-size 4M --uefi --no-start --password=password",
        true,
        notice,
    );
    says(
        &cluster,
        "volume create x --size 4M --code 4+2",
        false,
        "6 failure domains",
    );
    assert!(
        cluster
            .run(1, &["status"])
            .contains("the default code is impossible")
    );
}

mod slow {
    use super::*;

    #[test]
    fn data_goes_to_a_class_with_room_or_is_refused_before_the_copy() {
        let cluster = node_with(&[("8M", "ssd"), ("8M", "ssd"), ("64M", "hdd"), ("64M", "hdd")]);
        image(&cluster, "thin.raw", 1, 70);
        image(&cluster, "some.raw", 8, 0);
        image(&cluster, "huge.raw", 70, 0);
        says(
            &cluster,
            "volume create thin --from thin.raw",
            true,
            "on disks of class ssd",
        );
        says(
            &cluster,
            "volume create v --from some.raw",
            true,
            "so it gets class hdd",
        );
        says(&cluster, "backup create v", true, "");
        says(
            &cluster,
            "backup restore v --name restored",
            true,
            "so it gets class hdd",
        );
        let token = cluster.run(1, &words("token create t --role admin"));
        let far = |line: &str| {
            let mut command = program();
            command.args(words(line)).current_dir(cluster.str(""));
            command
                .env("UNIBODY_API", cluster.address(1))
                .env("UNIBODY_TOKEN", token.trim());
            String::from_utf8(command.output().unwrap().stderr).unwrap()
        };
        let said = far("volume create uploaded --from some.raw") + &far("volume create x --from huge.raw");
        assert!(
            said.contains("so it gets class hdd") && said.contains("the upload has 70"),
            "{said}"
        );
        for line in [
            "volume create x --from huge.raw",
            "vm create x --image some.raw --class ssd --no-start --password=password",
            "backup restore v --name x --class ssd",
        ] {
            says(&cluster, line, false, "not enough space: volume x gets at least");
        }
        let mut stream = cluster.command(1, &words("volume create x --from - --format raw --size 70M"));
        let said = stream
            .stdin(File::open(cluster.str("huge.raw")).unwrap())
            .output()
            .unwrap()
            .stderr;
        assert!(String::from_utf8_lossy(&said).contains("became full"));
        assert_eq!(each(&cluster.status(1)["volumes"]).len(), 4);
    }
}
