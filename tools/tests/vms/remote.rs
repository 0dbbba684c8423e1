//! Reaching and watching VMs by way of another node than theirs.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use unibody_harness::{Owned, program, skip, stamps, stdout};
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, wait};

fn has(program: &str) -> bool {
    let is_there = Command::new(program).arg("-V").output().is_ok();
    if !is_there {
        skip(format!("it needs {program}"));
    }
    is_there
}

/// Defines the VM `web` with more keys, which go before and after the usual ones.
fn define(cluster: &Cluster, before: &str, after: &str) {
    cluster.create_volume("web");
    let file = cluster.definition("web", "64M");
    let usual = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("vmm = 'qemu'\n{before}\n{usual}{after}")).unwrap();
    cluster.run(1, &["vm", "define", &file]);
}

/// The metrics of a node, read by curl over TLS. curl tries again if the node answers that it is busy.
fn metrics(cluster: &Cluster, node: usize) -> String {
    let certificate = cluster.str("cluster.pem");
    std::fs::write(&certificate, cluster.run(1, &["node", "certificate"])).unwrap();
    stdout(
        Command::new("curl")
            .args(["--retry", "60", "--retry-delay", "1"])
            .args(["--fail", "--noproxy", "*", "--cacert", &certificate])
            .args(["--oauth2-bearer", &cluster.token(&["--for-api"])])
            .arg(format!("https://{}/metrics", cluster.address(node))),
    )
}

fn top(cluster: &Cluster) -> Value {
    cluster.json(1, &["top", "--interval", "1"])
}

#[test]
fn other_local_users_get_neither_the_screen_nor_the_log_nor_the_command_line() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    define(&cluster, "display = true", "");
    let log = cluster.str("web.serial");
    std::fs::File::create(&log)
        .unwrap()
        .set_permissions(std::fs::Permissions::from_mode(0o644))
        .unwrap();
    cluster.start_vm(1, "web").unwrap();
    assert_eq!(cluster.guest_says("web"), "wrote");
    assert_eq!(std::fs::metadata(log).unwrap().mode() & 0o777, 0o640);
    let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", cluster.vmm(1, "web").unwrap().pid));
    assert!(!arguments.unwrap().contains("live web"));

    if !rustix::process::geteuid().is_root() {
        return skip("only root can be another user");
    }
    let (_vnc, mut lines) = Owned::spawn(
        cluster
            .command(1, &["vm", "vnc", "web", "--port", "0"])
            .env_remove("SUDO_UID"),
    );
    let read = format!("head -c 3 </dev/tcp/{}", lines.next().unwrap().replace(':', "/"));
    let greeting = |user| {
        stdout(
            Command::new("bash")
                .args(["-c", &read])
                .current_dir("/")
                .uid(user),
        )
    };
    assert_eq!([0, 65534].map(greeting), ["RFB", ""]);
}

#[test]
fn the_screen_and_the_load_of_a_vm_are_seen_from_another_node() {
    if !can_run(VmmKind::Qemu) || !has("curl") {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    define(&cluster, "display = true", "");
    cluster.refuses(1, &["vm", "vnc", "web"], "does not run");
    cluster.run(1, &["vm", "start", "web", "--on", "n2"]);
    let vnc = ["vm", "vnc", "web", "--port", "0", "--node-dir", &cluster.home(1)];
    let (_vnc, mut lines) = Owned::spawn(program().args(vnc));
    let local = lines.next().unwrap();
    for mut viewer in [(); 2].map(|()| TcpStream::connect(&local).unwrap()) {
        viewer.set_read_timeout(Some(Duration::from_secs(90))).unwrap();
        let (mut version, mut security) = ([0; 12], [0; 2]);
        viewer.read_exact(&mut version).unwrap();
        viewer.write_all(&version).unwrap();
        viewer.read_exact(&mut security).unwrap();
        assert_eq!((&version, security), (b"RFB 003.008\n", [1, 1]));
    }

    let vm = wait("top shows the VM", || top(&cluster)["vms"].get(0).cloned());
    assert!(
        vm["name"] == "web" && vm["node"] == "n2" && vm["memory"].as_u64() > Some(1 << 20),
        "{vm}"
    );
    let metrics = metrics(&cluster, 2);
    assert!(metrics.contains("unibody_vm_cpu_seconds_total{vm=\"web\"} "));
    assert!(metrics.contains("unibody_vm_volume_info{vm=\"web\",volume=\"web\"} 1\n"));
}

#[test]
fn the_requests_of_a_volume_are_counted_exactly() {
    if !has("curl") {
        return;
    }
    let mut cluster = Cluster::start(2, "256M");
    cluster.create_volume("v");
    cluster.run(1, &["volume", "attach", "v", "--on", "n2"]);
    let socket = cluster.str("n2/volumes/v.sock");
    let counts = || {
        let text = metrics(&cluster, 2);
        ["writes", "written_bytes", "reads", "read_bytes", "write_seconds"].map(|name| {
            let name = format!("unibody_volume_{name}_total{{volume=\"v\"}} ");
            text.lines()
                .find_map(|line| line.strip_prefix(&name)?.parse::<f64>().ok())
                .unwrap()
        })
    };
    assert_eq!(counts(), [0.0; 5]);
    for (mode, size) in [("--fill", "4M"), ("--verify-only", "1M")] {
        stamps(&socket, mode, "1", size);
    }
    let [counts @ .., seconds] = counts();
    assert_eq!(counts, [64, 4 << 20, 16, 1 << 20].map(f64::from));
    assert!(seconds > 0.0);

    let volume = wait("top shows the reads", || {
        let _load = Owned::new(cluster.begin(1, &["bench", &socket, "--rw", "randread", "--bs", "4K"]));
        // The list is empty if n2 answers late.
        let volume = top(&cluster)["volumes"].get(0).cloned();
        volume.filter(|volume| volume["read_iops"].as_f64() > Some(0.0))
    });
    assert!(volume["node"] == "n2" && volume["write_iops"] == 0.0, "{volume}");
    cluster.kill(2);
    assert!(
        cluster
            .run(1, &["top", "--interval", "1"])
            .contains("node n2 is left out")
    );
}

#[test]
fn ssh_gets_the_user_of_the_definition_and_connects_by_way_of_the_node() {
    if !has("ssh") {
        return;
    }
    let cluster = Cluster::start(2, "256M");
    define(
        &cluster,
        "",
        "[cloud_init]\ninstance = 'i-1'\nhostname = 'web'\nuser = 'anna'\n",
    );
    let (token, api) = (cluster.token(&["--for-api"]), cluster.address(2));
    let settings = cluster.run(1, &["vm", "ssh", "web", "--", "-F", "none", "-G"]);
    assert!(
        settings.contains("user anna\n") && settings.contains("hostkeyalias web.i-1.unibody\n"),
        "{settings}"
    );
    assert!(!settings.contains(&token));
    for node in [["--api", &api], ["--node-dir", &cluster.str("n1")]] {
        let mut ssh = program();
        ssh.args(["vm", "ssh", "web"])
            .args(node)
            .args(["--", "-F", "none", "true"]);
        let output = ssh
            .env("UNIBODY_TOKEN", &token)
            .env("UNIBODY_API", "not an address")
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(255) && errors.contains("VM web does not run"),
            "{errors}"
        );
    }
}

#[test]
fn the_program_speaks_without_tls_only_to_a_local_http_address() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut first = [0];
            client.read_exact(&mut first).unwrap();
            let status = if first == *b"D" { 204 } else { 400 };
            let answer = format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            client.write_all(answer.as_bytes()).unwrap();
            client.read_to_end(&mut Vec::new()).ok();
        }
    });
    for (scheme, succeeds, says) in [
        ("http://", true, ""),
        ("", false, "does not speak TLS"),
        ("https://", false, "does not speak TLS"),
    ] {
        let mut command = program();
        command.args(["token", "delete", "old", "--api", &format!("{scheme}{address}")]);
        let output = command.env("UNIBODY_TOKEN", "token").output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() == succeeds && errors.contains(says),
            "{errors}"
        );
    }
}
