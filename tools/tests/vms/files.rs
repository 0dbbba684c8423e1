//! Specifications of VMs in the encodings that editors write.

use crate::vms::common::{Cluster, vm};

const GOOD: &str =
    "# web server\r\nname = \"web1\"\r\n\r\nvcpus = 2\r\nmemory = \"64M\"\r\n[boot]\r\nkernel = \"/k\"\r\n";

#[test]
fn what_is_wrong_with_a_file_is_said_with_its_name_and_line() {
    let cluster = Cluster::start(1, "256M");
    let file = cluster.str("vm.toml");
    for (from, to, says) in [
        ("vcpus = 2", "vcpu = 2", &["line 4", "unknown field `vcpu`"][..]),
        ("vcpus = 2", "vcpus = 0", &["line 4: vcpus: 0"]),
        (
            "vcpus = 2",
            "vcpus = 2\r\nvcpus = 3",
            &["line 5", "duplicate key"],
        ),
        ("name = \"web1\"", "", &["missing field `name`"]),
        (
            "name = \"web1\"",
            "name = \"web 1\"",
            &["line 2: name: \"web 1\""],
        ),
        ("kernel", "kernel = [\"/k\"] #", &["line 7"]),
        ("\"/k\"", "\"k\"", &["line 7: boot.kernel: k is relative"]),
        (GOOD, "", &["missing field `name`"]),
    ] {
        std::fs::write(&file, GOOD.replacen(from, to, 1)).unwrap();
        let said = cluster.fails(1, &["vm", "define", &file]);
        assert!(
            said.contains("vm.toml") && says.iter().all(|says| said.contains(says)),
            "{from} -> {to}: {said}"
        );
    }
    assert_eq!(cluster.status(1)["vms"].as_array().unwrap().len(), 0);
    std::fs::write(&file, b"name = \"gr\xf6\xdfe\"").unwrap();
    let said = cluster.fails(1, &["vm", "define", &file]);
    assert!(
        said.contains("vm.toml") && said.contains("save it as UTF-8"),
        "{said}"
    );

    // UTF-16, which Notepad calls Unicode.
    let marked = format!("\u{feff}{GOOD}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [marked.into_bytes(), utf16] {
        std::fs::write(&file, bytes).unwrap();
        cluster.run(1, &["vm", "define", &file, "--vmm", "qemu"]);
        assert_eq!(vm(&cluster.status(1), "web1")["memory"], 64 << 20);
        let detail = cluster.json(1, &["vm", "status", "web1"]);
        assert_eq!(detail["definition"]["vmm"], "qemu", "{detail}");
        cluster.run(1, &["vm", "delete", "web1"]);
    }
}

#[test]
fn a_word_is_never_taken_for_a_file_when_a_vm_has_that_name() {
    let cluster = Cluster::start(1, "256M");
    // Relative to the directory in which the command runs.
    let here = cluster.str("here");
    std::fs::create_dir(&here).unwrap();
    std::fs::write(format!("{here}/web1"), GOOD).unwrap();
    std::fs::write(format!("{here}/web2"), "").unwrap();
    let says = |word: &str| {
        let mut start = cluster.command(1, &["vm", "start", word, "--vmm", "qemu"]);
        start.args(["--node-dir", &cluster.home(1)]).current_dir(&here);
        start.env_remove("UNIBODY_NODE");
        String::from_utf8(start.output().unwrap().stderr).unwrap()
    };
    assert!(
        says("web2").contains("missing field `name`"),
        "there is only the file"
    );
    cluster.run(1, &["vm", "define", &format!("{here}/web1")]);
    let said = says("web1");
    assert!(said.contains("--vmm needs the file"), "{said}");
    assert!(said.contains("./web1"), "{said}");
}

#[test]
fn the_file_of_a_node_takes_sizes_with_units() {
    let mut cluster = Cluster::start(1, "256M");
    cluster.kill(1);
    let file = cluster.str("n1/node.json");
    let mut config: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    (config["memory"], config["cache_bytes"]) = ("1.5 GB".into(), "16MiB".into());
    std::fs::write(&file, config.to_string()).unwrap();
    cluster.restart(1);
    cluster.wait(1, "the node has that memory", |status| {
        status["nodes"][0]["memory_free"] == 1536 << 20
    });
}
