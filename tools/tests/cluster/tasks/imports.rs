//! What an operator can import, and what not.

use std::fs::File;

use serde_json::json;
use unibody_client::tasks::Work;
use unibody_harness::{Plan, wait};

use super::User;
use super::mocks::Mock;

#[test]
fn an_operator_uploads_images_and_exports_the_same_bytes() {
    let cluster = Plan::with(&[]).start(2, 2);
    let user = User::new(&cluster, "operator");
    user.disk("a.raw", 10);
    user.disk("b.iso", 3);
    // Its scratch volume has to grow.
    user.disk("large.raw", 70);
    user.shell(
        "qemu-img convert -O qcow2 a.raw a.qcow2; xz -k0 a.qcow2; gzip -k1 large.raw b.iso
        qemu-img convert -O vpc -o force_size=on a.raw a.vhd; qemu-img convert -O vhdx -o block_size=1M a.raw a.vhdx
        qemu-img convert -O vmdk -o subformat=streamOptimized a.raw a.vmdk; qemu-img convert -O vmdk b.iso b.vmdk
        head -c -70000 b.vmdk > cut.vmdk; head -c -100 a.qcow2.xz > cut.qcow2.xz
        gzip b.vmdk; tar -cf two.ova a.vmdk b.vmdk.gz",
    );
    user.refuses("volume create v --from cut.vmdk", "incomplete");
    user.refuses("volume create v --from cut.qcow2.xz", "Unexpected end of input");
    user.refuses("volume create v --from two.ova", "several disks");
    let same = ["a.raw", "a.qcow2", "a.vhd", "a.vhdx", "two.ova#1"].map(|from| (from, "a.raw"));
    for (from, original) in same
        .into_iter()
        .chain([("two.ova#2", "b.iso"), ("large.raw.gz", "large.raw")])
    {
        user.run(&format!("volume create v --from {from}"));
        user.compare("v", original);
        assert_eq!(user.volumes(), ["v"]);
        cluster.run_after(1, &["volume", "delete", "v"], "is in use");
    }

    let mut piped = user.command("image create disc --from - --format raw");
    unibody_harness::run(piped.stdin(File::open(cluster.str("b.iso")).unwrap())).unwrap();
    // The files after the first begin within a sector of the upload.
    let create =
        "vm create m --image a.qcow2.xz --iso b.iso --iso disc --iso b.iso.gz --network none --no-start";
    assert_eq!(user.json(create), json!({ "vm": "m" }));
    for cdrom in ["m.iso1", "m.iso2", "m.iso3"] {
        user.compare(cdrom, "b.iso");
    }
    // At this size an export asks where the holes are.
    user.run("volume resize m --size 2G");
    user.run("snapshot create m s");
    user.at(&cluster.address(2))
        .run("volume export m m.qcow2 --snapshot s");
    user.shell("qemu-img compare m.qcow2 a.raw");
    assert_eq!(user.volumes(), ["disc", "m", "m.iso1", "m.iso2", "m.iso3"]);
}

#[test]
fn an_operator_imports_only_from_opened_hosts_and_fills_no_disk() {
    let cluster = Plan {
        disk: "256M",
        ..Plan::with(&[])
    }
    .start(1, 1);
    let (user, admin) = (User::new(&cluster, "operator"), User::new(&cluster, "admin"));
    user.disk("a.raw", 2);
    user.shell("qemu-img convert -O qcow2 a.raw a.qcow2");
    no_source_is_a_path(&user, &cluster.str("a.raw"));

    let [open, closed] = [0; 2].map(|stalls| Mock::files(cluster.str(""), stalls));
    let import = |name: &str, url: String| format!("volume create {name} --copies 1 --from {url}");
    user.refuses(&import("v", open.url("a.raw")), "no public address");
    admin.run(&format!("cluster set --operator-import-hosts {}", open.address));
    user.refuses(&import("v", closed.url("a.raw")), "no public address");
    user.refuses(
        &import("v", open.url(&format!("at/{}/a.raw", closed.address))),
        "no public address",
    );
    assert_eq!((open.connections(), closed.connections()), (1, 0));
    user.refuses(
        &import("v", open.url("to/to/to/to/to/to/a.raw")),
        "more than 5 times",
    );
    user.refuses(&import("v", open.url("missing.raw?key=hidden")), "404");
    user.refuses(
        &(import("v", open.url("a.raw?key=hidden")) + " --format qcow2"),
        "not a qcow2",
    );
    assert!(!user.run("task list --json").contains("hidden"));
    user.run(&import("v", open.url("to/to/to/to/to/a.qcow2")));
    user.compare("v", "a.raw");
    admin.run(&import("w", closed.url("to/a.raw")));
    user.compare("w", "a.raw");

    user.refuses(&import("x", open.url("endless.raw")), "85 % full");
    assert_eq!(user.volumes(), ["v", "w"]);
}

#[test]
fn no_process_of_a_task_shows_its_url() {
    let cluster = Plan::with(&[]).start(1, 1);
    for role in ["operator", "admin"] {
        let (user, server) = (User::new(&cluster, role), Mock::silent());
        cluster.run(1, &["cluster", "set", "--operator-import-hosts", &server.address]);
        let url = server.url("a.raw?key=hidden");
        let id = user.run(&format!("volume create {role} --copies 1 --detach --from {url}"));
        wait("curl has connected", || (server.connections() > 0).then_some(()));
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let mut lines =
            processes.filter_map(|process| std::fs::read_to_string(process.path().join("cmdline")).ok());
        assert_eq!(lines.find(|line| line.contains(&url)), None);
        user.client().cancel_task(&id).unwrap();
        user.task(role, |task| task.state.has_ended());
    }
}

/// The command line would upload the file, so this uses the API.
fn no_source_is_a_path(user: &User, path: &str) {
    let client = user.client();
    let descriptor =
        format!("# Disk DescriptorFile\ncreateType=\"monolithicFlat\"\nRW 8 FLAT \"{path}\" 0\n");
    let upload = |file| json!({ "upload": { "file": file, "size": descriptor.len() } });
    let sources = [
        (json!({ "url": path }), "http"),
        (json!({ "url": "-" }), "http"),
        (json!({ "url": format!("file://{path}") }), "http"),
        (json!({ "image": path }), "no image"),
        (upload(path), "begins like vmdk"),
        (upload("a.vmdk"), "describes other files"),
    ];
    for (number, (source, why)) in sources.into_iter().enumerate() {
        let name = format!("m{number}");
        let definition = format!("name = '{name}'\nmemory = '64M'\n[[volumes]]\nname = '{name}'\n");
        let work =
            json!({ "create-vm": { "name": name, "definition": definition, "image": source, "mirror": 1 } });
        let work: Work = serde_json::from_value(work).unwrap();
        if let Err(error) = client.submit_task(&name, &work) {
            assert!(error.to_string().contains(why), "{source}: {error}");
            continue;
        }
        if !work.uploads().is_empty() {
            client.upload(&name, 0, descriptor.as_bytes()).unwrap();
        }
        user.refuses(&format!("task follow {name}"), why);
    }
}
