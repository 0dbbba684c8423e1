//! What a node adds to a definition, and what cloud-init gets when a VM that has run is changed or copied.

use unibody_harness::words;
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, KEY, can_run};

/// Starts a VM, and returns its seed disk.
fn seed(cluster: &Cluster, name: &str) -> String {
    cluster.run(1, &["vm", "start", name]);
    let disk = std::fs::read(cluster.runtime(1).path().join(name).join("seed.img")).unwrap();
    cluster.run(1, &["vm", "kill", name]);
    String::from_utf8_lossy(&disk).into_owned()
}

#[test]
fn user_data_runs_once_and_a_replaced_key_is_revoked() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(1, "256M");
    let run = |line: &str| cluster.run(1, &words(line));
    let [file, script, ben, password] =
        ["db.toml", "script", "ben.pub", "password"].map(|name| cluster.str(name));
    let text = format!(
        "name = 'db'\nmemory = '32M'\nvmm = 'qemu'\nvolumes = [{{ name = 'db' }}]\n\
         boot = {{ kernel = '/dev/unibody-guest', cmdline = 'live db' }}\n\
         [cloud_init]\ninstance = 'i'\nssh_keys = ['{KEY}']\nuser_data = \"#!/bin/sh\\nmkfs\""
    );
    std::fs::write(&file, text).unwrap();
    std::fs::write(&script, "#!/bin/sh\nmkfs").unwrap();
    std::fs::write(&ben, KEY.replace("HR4f", "HR4g")).unwrap();
    std::fs::write(&password, "a-long-password").unwrap();
    // Whether the script runs, and whether the host keys are replaced.
    let effects = |name| {
        let seed = seed(&cluster, name);
        (seed.contains("mkfs"), !seed.contains("ssh_deletekeys"))
    };
    run("volume create db --size 4M --copies 1");
    run(&format!("vm define {file}"));
    run("vm set db --hostname early");
    assert_eq!(effects("db"), (true, true));

    let repository = format!(
        "--repository {} --password-file {password}",
        cluster.str("repository")
    );
    run(&format!("backup create db {repository}"));
    run(&format!("backup restore db --name old {repository}"));
    assert_eq!(effects("old"), (false, false));
    run("vm clone db twin");
    assert_eq!(effects("twin"), (false, true));
    run("vm delete db --volumes --snapshots");
    run(&format!("backup restore db {repository}"));
    run("vm set db --hostname late");
    assert_eq!(effects("db"), (false, false));

    run(&format!("vm set db --user-data {script}"));
    assert_eq!(effects("db"), (true, false));
    run(&format!("vm set db --ssh-key {ben}"));
    let seed = seed(&cluster, "db");
    assert!(seed.contains("cloud-boothook") && seed.contains("GhscHR4f") && !seed.contains("mkfs"));
}

#[test]
fn a_definition_with_uefi_gets_a_volume_for_its_variables() {
    let cluster = Cluster::start(1, "256M");
    cluster.run(1, &words("volume create db --size 4M --copies 1"));
    let file = cluster.str("db.toml");
    let text = "name = 'db'\nmemory = '32M'\nvolumes = [{ name = 'db' }]\nboot.uefi = true";
    std::fs::write(&file, text).unwrap();
    for _ in 0..2 {
        cluster.run(1, &["vm", "define", &file]);
        let defined = cluster.json(1, &words("vm status db"));
        assert_eq!(defined["volumes"], serde_json::json!(["db", "db.uefi"]));
    }
}
