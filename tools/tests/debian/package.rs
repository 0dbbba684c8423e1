//! The life of the package on a Debian 13 machine with systemd, an NVMe disk with sectors of 4 KiB, and a SATA disk. Its VMs are the tiny guest, under emulation within emulation.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use unibody_harness::guest::debian::Kind;
use unibody_harness::guest::{LinuxGuest, pvh};
use unibody_harness::{each, stdout};
use xtask::deb::Package;

use crate::debian::{TIMEOUT, debian, documented, retry};

/// Prints the process ids of the node, and of the VMMs.
const NODE: &str = "systemctl show --value --property MainPID unibody";
const VMMS: &str = "pgrep qemu-system";

/// The machine's own network configuration: `eth1` with the node's address, and a file that would claim every other device.
const NETWORK: [(&str, &str); 3] = [
    (
        "10-eth1.netdev",
        "[NetDev]\nName=eth1\nKind=veth\n[Peer]\nName=wire\n",
    ),
    (
        "10-eth1.network",
        "[Match]\nName=eth1\n[Network]\nAddress=10.0.0.1/24\nConfigureWithoutCarrier=yes\n",
    ),
    (
        "90-all.network",
        "[Match]\nName=!lo probe\n[Network]\nLinkLocalAddressing=no\n",
    ),
];

struct Machine(LinuxGuest);

impl Machine {
    #[track_caller]
    fn run(&mut self, line: &str) -> String {
        let line = format!("cd /srv; DISK=/dev/nvme0n1; export NEEDRESTART_SUSPEND=1; set -e; {line}");
        match self.0.must(&line, TIMEOUT) {
            Ok(output) => output.trim().to_owned(),
            Err(error) => panic!("{error:#}\n{}", self.0.must("journalctl -n 60", TIMEOUT).unwrap()),
        }
    }

    /// Waits until the last line of a VM's serial log has this word.
    #[track_caller]
    fn wait_for(&mut self, vm: &str, word: &str) {
        let line = format!(
            "timeout 30 sh -c 'until tail -n 1 /srv/{vm}.log | grep {word}; do sleep 2; done' || ! journalctl -n 40"
        );
        retry(|| self.0.must(&line, TIMEOUT));
    }
}

/// Writes a tar archive with two revisions of the package, the definitions of two VMs, and the network configuration.
fn archive(dir: &Path) -> PathBuf {
    let (files, archive) = (dir.join("files"), dir.join("files.tar"));
    for (revision, out) in [(1, files.clone()), (2, files.join("next"))] {
        let package = Package {
            source: Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/..")),
            program: &unibody_harness::program_path(),
            downloads: Default::default(),
            revision,
            compression: "none",
        };
        package.build(&out).unwrap();
    }
    pvh::build(&files).unwrap();
    // After the power button `saves` needs its volume once more. `deaf` ignores the button.
    for (name, mode, network) in [("saves", "save", "lan"), ("deaf", "hold", "default")] {
        let text = format!(
            "name = '{name}'\nmemory = '64M'\naccelerator = 'tcg'\nserial_log = '/srv/{name}.log'\n\
             [boot]\nkernel = '/srv/pvh'\ncmdline = '{mode} x'\n[[volumes]]\nname = '{name}'\n[[networks]]\nnetwork = '{network}'\nvhost = true\n"
        );
        fs::write(files.join(format!("{name}.toml")), text).unwrap();
    }
    for (name, text) in NETWORK {
        fs::write(files.join(name), text).unwrap();
    }
    stdout(
        Command::new("tar")
            .arg("-cf")
            .arg(&archive)
            .arg(".")
            .current_dir(files),
    );
    archive
}

fn install(machine: &mut Machine) {
    machine.run("tar -xmf /dev/vdb; install -m 644 *.net* /etc/systemd/network; networkctl reload");
    assert!(machine.run(&documented("apt install")).contains("unibody setup"));
    machine.run("zgrep ssh /usr/share/man/man1/unibody-vm-create.1.gz");
    machine.run("zgrep maintainers /usr/share/doc/unibody/changelog.Debian.gz");
    machine.run("bash -ec '. /usr/share/bash-completion/completions/unibody; complete -p unibody'");
    machine.run("grep -F '[advise]' /sys/kernel/mm/transparent_hugepage/shmem_enabled");
    machine.run("perl -e 'do q(/etc/needrestart/conf.d/unibody.conf); exit !grep { q(unibody.service) =~ $_ } keys %{$nrconf{override_rc}}'");
    machine.run("echo UNIBODY_SHUTDOWN_TIMEOUT=40 >>/etc/unibody/environment");
    retry(|| machine.0.must("ip address show eth1 | grep 10.0.0.1", TIMEOUT));
    for command in [
        "unibody disk format",
        "unibody node init",
        "systemctl enable",
        "unibody status",
    ] {
        machine.run(&documented(command));
    }
    machine.run("unibody node token; unibody disk format /dev/sda; unibody disk add /dev/sda");
    let found = machine.run("unibody doctor || true");
    for line in [
        "WARNING  kvm",
        "ok       huge-pages",
        "ok       service",
        "ok       records",
    ] {
        assert!(found.contains(line), "{found}");
    }
    let first = "cd /sys/fs/cgroup/unibody.service; cat cpu.weight memory.min memory.swap.max | xargs";
    assert_eq!(machine.run(first), format!("1000 {} 0", 256 << 20));
}

fn start_vms(machine: &mut Machine) {
    retry(|| {
        machine.0.must(
            "unibody disk list | grep -c online | grep 2 && unibody network list | grep default",
            TIMEOUT,
        )
    });
    machine.run(&documented("unibody network create"));
    for (vm, class) in [("saves", "nvme"), ("deaf", "hdd")] {
        machine.run(&format!(
            "unibody volume create {vm} --size 16M --copies 1 --class {class}; unibody vm start {vm}.toml"
        ));
        machine.wait_for(vm, "wrote");
        let scope = format!("grep . /sys/fs/cgroup/machine.slice/unibody-vm-{vm}-*.scope/cgroup.procs");
        retry(|| machine.0.must(&scope, TIMEOUT));
        let bounds = format!("cat /sys/fs/cgroup/machine.slice/unibody-vm-{vm}-*.scope/$bound.max");
        let bounds = machine.run(&format!("for bound in memory pids; do {bounds}; done | xargs"));
        assert_eq!(bounds, format!("{} 520", (72u64 << 20) + (2 << 30)));
    }
    let disks: serde_json::Value = serde_json::from_str(&machine.run("unibody status --json")).unwrap();
    assert!(
        each(&disks["disks"]).all(|disk| disk["replicas"].as_u64() > Some(0)),
        "{disks}"
    );
    machine.run(&format!(
        "for pid in $({VMMS}); do ls -l /proc/$pid/fd | grep vhost-net; done"
    ));
    // The BIOS takes a larger queue than the tiny guest.
    machine.run("! journalctl -u unibody | grep 'front end refused'");
    let scores = format!("for pid in $({NODE}; {VMMS}); do cat /proc/$pid/oom_score_adj; done | xargs");
    assert_eq!(machine.run(&scores), "-900 0 0");
}

/// The tiny guest has no network driver, so a namespace on the bridge of its tap sends in its place. The other end of `eth1`
/// answers only in VLAN 10.
fn check_vlan(machine: &mut Machine) {
    let bridge = machine.run("basename $(readlink /sys/class/net/ubv*/master)");
    machine.run(&format!("ls -d /sys/class/net/{bridge}/brif/ubt*"));
    for (space, device, address) in [
        (
            "far",
            "link wire name port netns far type vlan id 10",
            "192.0.2.1/24",
        ),
        (
            "near",
            &format!("probe up master {bridge} type veth peer name port netns near"),
            "192.0.2.2/24",
        ),
    ] {
        machine.run(&format!(
            "ip netns add {space}; ip link add {device}; ip -n {space} address add {address} dev port; ip -n {space} link set port up"
        ));
    }
    retry(|| machine.0.must("ip netns exec near ping -c 1 192.0.2.1", TIMEOUT));
    let devices = machine.run("networkctl list --no-legend 'ub*'");
    assert!(
        devices.contains("unmanaged") && !devices.contains("configur"),
        "{devices}"
    );
}

fn check_limit(machine: &mut Machine) {
    let file = "/sys/fs/cgroup/machine.slice/unibody-vm-deaf-*.scope/cpu.max";
    // Without a limit, systemd may remove the file.
    let lines = [
        format!("grep -x '50000 100000' {file}"),
        format!("! grep -s '^[0-9]' {file}"),
    ];
    for (cpu, line) in ["0.5", "0"].into_iter().zip(lines) {
        machine.run(&format!("unibody vm limit deaf --cpu {cpu}"));
        retry(|| machine.0.must(&line, TIMEOUT));
    }
}

/// Has the OOM killer end one more process, and checks the names of all its victims. Returns the kernel's lines about them.
fn kill_for_memory(machine: &mut Machine, victims: &str) -> String {
    let killed = "dmesg | grep -o 'Killed process [0-9]* (....'";
    machine.run("echo f >/proc/sysrq-trigger");
    let enough = format!("test $({killed} | wc -l) -ge {}", victims.split(' ').count());
    retry(|| machine.0.must(&enough, TIMEOUT));
    let names = machine.run(&format!("{killed} | cut -d '(' -f 2 | xargs"));
    assert_eq!(names, victims, "{}", machine.run("dmesg | tail -n 100"));
    machine.run(killed)
}

/// First a program takes all memory. Then the kernel has to choose among the node and the VMMs, of which the node is the largest.
/// It may choose either VMM, so the other one is its next victim.
fn run_out_of_memory(machine: &mut Machine) {
    let (node, vmms) = (machine.run(NODE), machine.run(VMMS));
    machine.run(": >saves.log; : >deaf.log");
    // In a scope, because systemd would stop the service of these commands.
    machine.run("! systemd-run --scope tail /dev/zero");
    let killed = kill_for_memory(machine, "tail qemu");
    let spared = vmms.lines().find(|pid| !killed.contains(&format!(" {pid} ")));
    machine.run(&format!("echo 1000 >/proc/{}/oom_score_adj", spared.unwrap()));
    kill_for_memory(machine, "tail qemu qemu");
    machine.wait_for("saves", "verified");
    machine.wait_for("deaf", "wrote");
    retry(|| {
        machine.0.must(
            "grep -c . /sys/fs/cgroup/machine.slice/*.scope/cgroup.procs | grep -c :1 | grep 2",
            TIMEOUT,
        )
    });
    assert_eq!(machine.run(NODE), node);
    machine.run(": >saves.log");
}

/// As the nightly update of Ubuntu does it.
fn update_a_library(machine: &mut Machine) {
    let node = machine.run(NODE);
    let said = machine.run(
        "unset NEEDRESTART_SUSPEND; NEEDRESTART_MODE=a apt-get install -y --reinstall /opt/libgcc-s1*.deb",
    );
    let (_, deferred) = said
        .split_once("being deferred")
        .unwrap_or_else(|| panic!("{said}"));
    assert!(deferred.contains("unibody.service"), "{said}");
    assert_eq!(machine.run(NODE), node);
}

fn upgrade_and_restart(machine: &mut Machine) {
    let (node, vmms) = (machine.run(NODE), machine.run(VMMS));
    assert_eq!(vmms.lines().count(), 2);
    machine.run("dpkg -i next/*.deb; dpkg-query -W unibody | grep -- '-2$'");
    assert_eq!(machine.run(NODE), node, "an upgrade must restart nothing");
    machine.run("systemctl stop unibody; systemctl start unibody");
    assert_ne!(machine.run(NODE), node);
    retry(|| {
        machine
            .0
            .must("unibody vm list | grep -c running | grep 2", TIMEOUT)
    });
    assert_eq!(
        machine.run(VMMS),
        vmms,
        "a stop of the service must leave VMs alone"
    );
}

/// `deaf` keeps the node waiting long after `saves` has ended. If the node started `saves` again, its log would end otherwise.
fn reboot(mut machine: Machine) {
    machine.run(
        "cd /run/systemd/system; mkdir unibody.service.d; \
         printf '[Service]\\nExecStopPost=mv /srv/saves.log /srv/before.log\\n' >unibody.service.d/log.conf; systemctl daemon-reload",
    );
    machine.0.end("systemctl reboot", TIMEOUT).unwrap();
}

fn check_reboot(machine: &mut Machine) {
    let log = machine.run("cat before.log");
    let journal = machine.run("journalctl --boot -1 -n 60 -u 'unibody*'");
    assert!(
        log.ends_with("OK stopped") && !log.contains("verified"),
        "{log}\n{journal}"
    );
    machine.wait_for("saves", "verified");
    machine.run("unibody vm kill deaf");
}

fn purge_and_install_again(machine: &mut Machine) {
    // A cluster of one node has no fence, so the test adds its table.
    machine.run("nft add table bridge unibody_fence_0; dpkg --purge unibody; test ! -e /usr/bin/unibody; test ! -e /etc/unibody");
    machine.run("tail -n 1 saves.log | grep stopped; ! pgrep 'qemu-system|unibody|dnsmasq'");
    machine.run("! nft list tables | grep fence");
    machine.run("dpkg -i next/*.deb; systemctl start unibody");
    machine.wait_for("saves", "verified");
}

/// A restart of the service is no boot: it neither ends the shutdown nor keeps the machine on.
fn power_off(mut machine: Machine) {
    machine.run("unibody cluster recovery-key >key; unibody cluster shutdown; tail -n 1 saves.log | grep stopped; systemctl enable unibody");
    machine.run("systemctl restart unibody; sleep 10; unibody status | grep 'Power may be cut'");
    machine
        .0
        .end("unibody cluster shutdown --power-off", TIMEOUT)
        .unwrap();
}

/// The rescue finds both disks and its address by itself.
fn rescue(machine: &mut Machine) {
    machine.run("systemctl stop unibody; pkill -9 qemu-system; rm -r /var/lib/unibody saves.log");
    machine.run("unibody setup </dev/null 2>&1 | grep 'answer .rescue'");
    machine.run("unibody cluster rescue --key key --yes; systemctl enable --now unibody");
    machine.wait_for("saves", "verified");
}

#[test]
fn the_package_is_installed_upgraded_rebooted_and_purged() {
    let Some(debian) = debian(Kind::Server) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let files = archive(dir.path());
    let disks = [
        (
            "nvme",
            "nvme,serial=1,logical_block_size=4096,physical_block_size=4096",
        ),
        ("sata", "ide-hd,bus=ide.0"),
    ];
    let disks = disks.map(|(id, device)| {
        let path = dir.path().join(id);
        File::create(&path).unwrap().set_len(512 << 20).unwrap();
        let drive = format!("if=none,id={id},cache=unsafe,format=raw,file={}", path.display());
        [
            "-drive".into(),
            drive,
            "-device".into(),
            format!("{device},drive={id}"),
        ]
    });
    let boot = || {
        Machine(
            debian
                .boot(dir.path(), &[&files], |qemu| _ = qemu.args(disks.as_flattened()))
                .unwrap(),
        )
    };
    let mut machine = boot();
    install(&mut machine);
    start_vms(&mut machine);
    check_vlan(&mut machine);
    check_limit(&mut machine);
    run_out_of_memory(&mut machine);
    update_a_library(&mut machine);
    upgrade_and_restart(&mut machine);
    reboot(machine);
    let mut machine = boot();
    check_reboot(&mut machine);
    purge_and_install_again(&mut machine);
    power_off(machine);
    let mut machine = boot();
    machine.wait_for("saves", "verified");
    rescue(&mut machine);

    // With its default answers the wizard finds the address, and enables the service.
    machine.run("unibody vm kill saves; systemctl disable --now unibody; rm -r /var/lib/unibody");
    machine.run("printf '\\n\\n\\n\\n\\nyes\\n' | unibody setup; systemctl is-enabled unibody");
    machine.run("unibody node list | grep 10.0.0.1:7400");
}
