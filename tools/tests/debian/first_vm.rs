//! Three machines become a cluster, a cloud image becomes a VM, and the VM survives the loss of its node.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use unibody_harness::guest::debian::Kind;
use unibody_harness::net::{Net, address};
use unibody_harness::{Owned, each};
use unibody_vmm_adapter::{RuntimeRoot, find};

use crate::debian::{SSH_OPTIONS, TIMEOUT, debian, documented, retry};

const PASSWORD: &str = "a test's password";

/// The machines `1`, `2` and `3`, with the nodes `n1`, `n2` and `n3`.
struct Machines {
    nodes: Vec<Owned>,
    net: Net,
    home: tempfile::TempDir,
}

impl Machines {
    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.path(name)).unwrap_or_default()).into_owned()
    }

    /// A simple shell command on a machine.
    fn shell(&self, machine: usize, line: &str) -> Command {
        let program = unibody_harness::program_path();
        let programs = program.parent().unwrap().display();
        let mut command = Command::new("ip");
        command
            .args([
                "netns",
                "exec",
                &self.net.space(machine),
                "sh",
                "-c",
                &format!("exec {line}"),
            ])
            .env("PATH", format!("{programs}:/usr/sbin:/usr/bin:/sbin:/bin"))
            .env("HOME", self.home.path())
            .env("UNIBODY_NODE", format!("n{machine}"))
            .env_remove("UNIBODY_API")
            .env("DISK", format!("disk{machine}"))
            .current_dir(&self.home)
            .stdin(Stdio::null());
        command
    }

    fn run(&self, machine: usize, line: &str) -> Result<String> {
        let output = self
            .shell(machine, &format!("timeout {} {line}", TIMEOUT.as_secs()))
            .output()?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn status(&self, machine: usize) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.run(machine, "unibody status --json")?,
        )?)
    }

    /// The wizard sets up the first two nodes, and the commands for scripts set up the third.
    fn create_cluster(&mut self) {
        let mut token = String::new();
        for machine in 1..=3 {
            File::create(self.path(&format!("disk{machine}")))
                .unwrap()
                .set_len(4 << 30)
                .unwrap();
            if machine < 3 {
                let answers = format!(
                    "{token}\nn{machine}\n{}\ndisk{machine}\nerase\n\nyes\n",
                    address(machine)
                );
                fs::write(self.path("answers"), answers).unwrap();
                let setup = format!("{} --dir n{machine} <answers", documented("unibody setup"));
                token = self
                    .run(machine, &setup)
                    .unwrap()
                    .rsplit(' ')
                    .next()
                    .unwrap()
                    .to_owned();
            } else {
                self.run(machine, &documented("unibody disk format")).unwrap();
                let join = documented("unibody node join").replace("$TOKEN", &token);
                self.run(machine, &format!("{join} --dir n3 --name n3")).unwrap();
            }
            let run = format!("unibody node run --dir n{machine} >n{machine}.log 2>&1");
            self.nodes
                .push(Owned::new(self.shell(machine, &run).spawn().unwrap()));
            retry(|| {
                let status = self.status(machine)?;
                ensure!(count(&status["disks"], "state", "online") == machine, "{status}");
                ensure!(count(&status["networks"], "name", "default") == 1, "{status}");
                ensure!(
                    machine < 3 || count(&status["nodes"], "role", "voter") == 2,
                    "{status}"
                );
                Ok(())
            });
        }
    }

    /// The machine on which the VM runs, as `asked` sees it.
    fn place(&self, asked: usize) -> Result<usize> {
        let vm = &self.status(asked)?["vms"][0];
        let node = vm["node"].as_str().filter(|_| vm["state"] == "running");
        Ok(node.with_context(|| vm.to_string())?[1..].parse()?)
    }

    /// Runs a command in the guest, as soon as that is possible.
    fn ssh(&self, machine: usize, command: &str) -> String {
        let line = format!("{} -- {SSH_OPTIONS} '{command}'", documented("unibody vm ssh"));
        retry(|| self.run(machine, &line))
    }

    /// On the console, waits for each text and types the keys that go with it. Then ends the console.
    fn converse(&self, machine: usize, dialogue: &[(&str, &str)]) {
        fs::write(self.path("console"), "").unwrap();
        let line = format!("{} >console 2>&1", documented("unibody vm console"));
        let mut console = self.shell(machine, &line).stdin(Stdio::piped()).spawn().unwrap();
        let mut keys = console.stdin.take().unwrap();
        let mut console = Owned::new(console);
        for (text, typed) in dialogue {
            retry(|| {
                assert!(console.is_alive(), "the console has ended");
                let screen = self.read("console");
                assert!(!screen.contains("Login incorrect"));
                ensure!(screen.contains(text), "the console lacks {text:?}");
                Ok(())
            });
            keys.write_all(typed.as_bytes()).unwrap();
        }
        keys.write_all(b"\x1d").unwrap();
        assert!(console.wait(TIMEOUT).is_some(), "Ctrl-] should end the console");
    }

    /// Kills a node and its VM.
    fn kill(&mut self, machine: usize) {
        self.nodes[machine - 1].kill();
        let root = RuntimeRoot::new(self.path(&format!("n{machine}/vms")));
        if let Ok(Some(vmm)) = find(&root, "web1") {
            vmm.kill("web1").ok();
        }
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        (1..=self.nodes.len()).for_each(|machine| self.kill(machine));
        if std::thread::panicking() {
            for log in ["n1.log", "n2.log", "n3.log", "console"] {
                eprintln!("--- {log}:\n{}", self.read(log));
            }
        }
    }
}

fn count(list: &Value, field: &str, value: &str) -> usize {
    each(list).filter(|item| item[field] == value).count()
}

#[test]
fn a_vm_from_a_cloud_image_survives_the_loss_of_its_node() {
    let (Some(debian), Some(net)) = (debian(Kind::Cloud), Net::new(3)) else {
        return;
    };
    let mut machines = Machines {
        nodes: Vec::new(),
        net,
        home: tempfile::tempdir().unwrap(),
    };
    machines.create_cluster();
    // The kernel of the test's machine may lack WireGuard. `wireguard.rs` has Debian's.
    machines
        .run(1, "unibody network set default --plain-tunnel on")
        .unwrap();
    std::os::unix::fs::symlink(
        debian.image(),
        machines.path("debian-12-genericcloud-amd64.qcow2"),
    )
    .unwrap();
    fs::write(machines.path("password"), PASSWORD).unwrap();
    fs::create_dir(machines.path(".ssh")).unwrap();
    machines
        .run(1, "ssh-keygen -t ed25519 -N '' -f .ssh/id_ed25519")
        .unwrap();
    let create =
        documented("unibody vm create").replace("20G --cpus 2 --memory 2G", "2G --cpus 1 --memory 512M");
    machines
        .run(1, &format!("{create} password --accelerator tcg"))
        .unwrap();

    let first = retry(|| machines.place(1));
    let other = first % 3 + 1;
    machines.converse(
        other,
        &[
            ("GRUB loads Linux", ""),
            ("web1 login:", "vm\r"),
            ("Password:", &format!("{PASSWORD}\r")),
            // The files of the first boot, such as the host key, have to survive too.
            ("vm@web1:~$", "sudo whoami >typed; sync; echo done $((6 * 7))\r"),
            ("done 42", ""),
        ],
    );
    let size: u64 = machines
        .ssh(other, "df -m --output=size / | tail -n 1")
        .parse()
        .unwrap();
    assert!(
        size > 1800,
        "the file system should have grown from 1.5 GiB: {size} MiB"
    );
    let lease = machines.ssh(other, "cat /run/systemd/netif/links/2");
    assert!(lease.contains("\nDOMAINS=vm.internal"), "{lease}");
    let ip = retry(|| {
        let status = machines.status(other)?;
        ensure!(status["volumes"][0]["state"] == "healthy", "{status}");
        Ok(status["vms"][0]["nics"][0]["address"]
            .as_str()
            .unwrap()
            .to_owned())
    });
    let shown = machines.run(other, &documented("unibody vm status")).unwrap();
    assert!(shown.contains(&format!("n{first}")), "{shown}");
    let look = "cat typed note; hostname -I; md5sum data";
    let write = "dd if=/dev/urandom of=data bs=1M count=8 conv=fsync";
    let before = machines.ssh(other, &format!("{} && {write} && {look}", documented("echo")));
    assert!(
        before.starts_with(&format!("root\nstill here\n{ip} ")),
        "{before}"
    );

    machines.kill(first);
    machines.run(first, "ip link set eth0 down").unwrap();
    let second = retry(|| {
        let place = machines.place(other)?;
        ensure!(place != first, "the VM has not moved");
        Ok(place)
    });
    let third = (1..=3)
        .find(|machine| ![first, second].contains(machine))
        .unwrap();
    machines.converse(third, &[("web1 login:", "")]);
    assert_eq!(machines.ssh(third, look), before);
    let events = machines.run(third, &documented("unibody events")).unwrap();
    let is_move = |line: &str| line.contains("web1") && line.contains(&format!("n{second}"));
    assert!(events.lines().any(is_move), "{events}");

    let repository = machines.path("backups");
    for beginning in [
        "head -c",
        "unibody backup create",
        "unibody backup schedule",
        "unibody cluster recovery-key",
    ] {
        let line = documented(beginning).replace("/mnt/nas/backups", repository.to_str().unwrap());
        machines.run(third, &line).unwrap();
    }
    assert!(
        machines
            .run(third, "unibody backup list web1")
            .unwrap()
            .contains("web1@")
    );
    assert_eq!(machines.run(third, "stat -c %a recovery-key").unwrap(), "600");
}
