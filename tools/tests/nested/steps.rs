//! In the machine: what happens to the guest, step by step.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::nested::node::{
    Console, Load, Node, check_files, has_lost_disk, json, output, ssh, unibody, wait,
};

/// Where the manual says to put the firmware, and where Debian's package has it.
pub(crate) const FIRMWARE: [&str; 2] = [
    "/usr/local/share/cloud-hypervisor/CLOUDHV.fd",
    "/usr/share/cloudhv-efi-x86-64/CLOUDHV.fd",
];
const CLOUD_HYPERVISOR: &str = "cloud-hypervisor";
/// The number of kills of the node, and of orderly restarts.
const RESTARTS: u32 = 20;
const PASSWORD: &str = "nested";
const DATA: &str = "/dev/disk/by-id/virtio-data";
/// Prints the machine's UUID, and the name, PCI address and serial number or MAC of each disk and interface.
const IDENTITY: &str = "cat /sys/class/dmi/id/product_uuid
for device in /sys/block/vd* /sys/class/net/e*; do
    path=$(readlink $device)
    path=${path%/virtio*}
    case $device in */net/*) name=address ;; *) name=serial ;; esac
    echo ${device##*/} ${path##*/} $(cat $device/$name)
done";

fn move_firmware(from: &str, to: &str) -> Result<()> {
    fs::create_dir_all(Path::new(to).parent().context("no directory")?)?;
    fs::copy(from, to)?;
    println!("the firmware is at {to}");
    Ok(fs::remove_file(from)?)
}

/// Makes the firmware's timer tick every 100 ms instead of every 10. Its handler ends by writing CR8, and QEMU 7.2 to 11.1 abort if
/// the next tick is pending by then. Linux uses no periodic timer.
fn slow_firmware_timer() -> Result<()> {
    Ok(fs::write(
        "/sys/module/kvm/parameters/min_timer_period_us",
        "100000",
    )?)
}

/// Creates the VM without naming a VMM or a firmware.
fn create() -> Result<()> {
    output(Command::new("ssh-keygen").args(["-t", "ed25519", "-N", "", "-f", "key"]))?;
    fs::write("password", PASSWORD)?;
    let login = "--ssh-key key.pub --password password";
    unibody(&format!(
        "vm create web --image debian --disk-size 2G --memory 512M --copies 1 {login}"
    ))
    .map(drop)
}

/// Waits until a guest that has just been started takes commands, and checks how it has booted.
fn booted(console: &mut Console, vmm: &str) -> Result<()> {
    wait("a login prompt", || {
        let screen = console.screen()?;
        // The console shows earlier boots, too. Each has had a load.
        let boot = screen.rsplit_once("GRUB loads Linux").map(|(_, boot)| boot);
        let is_up = boot.is_some_and(|boot| boot.contains("web login:") && !boot.contains("round "));
        Ok(is_up.then_some(()))
    })?;
    let ask = "test -d /sys/firmware/efi && echo UEFI || echo BIOS";
    let firmware = wait("ssh", || Ok(ssh(ask).ok())).or_else(|_| ssh(ask))?;
    ensure!(
        (firmware == "UEFI") == (vmm == CLOUD_HYPERVISOR),
        "{vmm} has {firmware}"
    );
    let process = &json("vm status web")?["process"];
    ensure!(
        process["vmm"] == vmm
            && process["status"]["accel"] == "kvm"
            && process["status"]["confinement"]["gaps"] == serde_json::json!([]),
        "{process}"
    );
    println!("Debian has booted under {vmm} by {firmware}, and ssh works");
    Ok(())
}

fn log_in(console: &mut Console) -> Result<()> {
    for (typed, answer) in [
        ("vm", "Password:"),
        (PASSWORD, "vm@web:~$"),
        ("echo $((6 * 7)) >typed; echo done $(cat typed)", "done 42"),
    ] {
        console.type_line(typed)?;
        console.expect(answer)?;
    }
    ensure!(ssh("cat typed")? == "42");
    println!("a login on the console works");
    Ok(())
}

/// Returns what the guest has then.
fn add_volume() -> Result<String> {
    unibody("volume create data --size 128M --copies 1")?;
    unibody("vm add-volume web data")?;
    let work = include_str!("work.py");
    ssh(&format!(
        "until test -e {DATA}; do sleep 0.2; done; mkfs.ext4 -q {DATA}; mount {DATA} /mnt\n\
         cat >/srv/work.py <<'END'\n{work}END\nsync"
    ))?;
    let identity = ssh(IDENTITY)?;
    println!(
        "a volume is added; the guest has {}",
        identity.replace('\n', "; ")
    );
    Ok(identity)
}

fn restart_node(node: &mut Node, console: &mut Console) -> Result<()> {
    let mut load = Load::start()?;
    load.progress()?;
    for (signal, name) in [(Signal::KILL, "kill"), (Signal::TERM, "orderly restart")] {
        for count in 1..=RESTARTS {
            node.restart(signal, || {
                std::thread::sleep(Duration::from_millis(200) * (count % 4));
                Ok(())
            })?;
            let round = load.progress()?;
            println!("{name} {count} of the node: the load goes on, round {round}");
            if count % 10 == 0 {
                console.expect(&format!("round {round}."))?;
                console.type_line(&format!("echo {name} {count}: $(cat typed)"))?;
                console.expect(&format!("{name} {count}: 42"))?;
                println!("the same `vm console` shows the load, and its shell answers");
            }
        }
    }
    println!("{} rounds without an I/O error or a wrong byte", load.stop()?);
    Ok(())
}

/// Checks that the guest has taken what the definition and the network give it.
fn check_first_boot(identity: &str) -> Result<()> {
    let uuid = identity.lines().next().unwrap_or_default();
    let definition = unibody("vm show web --toml")?;
    ensure!(
        definition.contains(&format!("uuid = \"{uuid}\"")),
        "{uuid}\n{definition}"
    );
    let lease = ssh("cat /run/systemd/netif/links/2")?;
    ensure!(lease.contains("\nDOMAINS=vm.internal"), "{lease}");
    println!("the guest has the UUID of its definition, and the domain of its network");
    Ok(())
}

fn check_identity(before: &str) -> Result<()> {
    let now = ssh(IDENTITY)?;
    ensure!(now == before, "the guest has\n{now}\nand had\n{before}");
    println!("the UUID, the names of disks and interface, and their PCI addresses are the same");
    Ok(())
}

/// Runs a command for which the guest has to obey its power button.
fn shut_down(command: &str) -> Result<()> {
    let answer = json(&format!("{command} --timeout 200"))?;
    ensure!(answer["killed"] == false, "the guest did not shut down: {answer}");
    Ok(())
}

/// Mounts the added volume, which replays its journal, and checks it. Returns the last round of the load.
fn recover() -> Result<u64> {
    ssh(&format!(
        "mount {DATA} /mnt; umount /mnt; e2fsck -fn {DATA}; mount {DATA} /mnt"
    ))?;
    check_files()
}

fn snapshot_and_restore(console: &mut Console) -> Result<()> {
    let mut load = Load::start()?;
    let before = load.progress()?;
    unibody("snapshot create web busy")?;
    let after = load.progress()?;
    let last = load.stop()?;
    shut_down("vm stop web")?;
    unibody("snapshot restore web busy")?;
    move_firmware(FIRMWARE[0], FIRMWARE[1])?;
    unibody("vm start web")?;
    *console = Console::open()?;
    booted(console, CLOUD_HYPERVISOR)?;
    let found = recover()?;
    ensure!(
        (before..after).contains(&found),
        "round {found} is not in {before}..{after}"
    );
    println!(
        "a snapshot from between the rounds {before} and {after} is restored: round {found}, not {last}"
    );
    Ok(())
}

fn swap(console: &mut Console, to: &str) -> Result<()> {
    let mut load = Load::start()?;
    load.progress()?;
    let last = load.stop()?;
    shut_down(&format!("vm swap web --vmm {to}"))?;
    booted(console, to)?;
    ensure!(recover()? == last, "the files of round {last} are missing");
    println!("after the swap to {to} all files of round {last} are right");
    Ok(())
}

/// The node stays away until Cloud Hypervisor gives up.
fn lose_disks(node: &mut Node, console: &mut Console) -> Result<()> {
    let mut load = Load::start()?;
    let before = load.progress()?;
    console.expect(&format!("round {before}."))?;
    node.restart(Signal::KILL, || {
        wait(
            "Cloud Hypervisor to give up",
            || Ok(has_lost_disk().then_some(())),
        )
    })?;
    let event = wait("an event", || {
        std::thread::sleep(Duration::from_secs(1));
        let events = unibody("events")?;
        let event = events.lines().find(|line| line.contains("has lost its disk"));
        Ok(event.map(str::to_owned))
    })?;
    println!("the node was away for a minute: {event}");
    booted(console, CLOUD_HYPERVISOR)?;
    let found = recover()?;
    ensure!(
        found >= before,
        "round {before} was durable, and the last is {found}"
    );
    println!("all files of round {found} are right");
    Ok(())
}

/// Boots the guest for the first time, and adds a volume. Also returns what the guest has then.
fn begin() -> Result<(Node, Console, String)> {
    move_firmware("CLOUDHV.fd", FIRMWARE[0])?;
    slow_firmware_timer()?;
    let node = Node::start()?;
    create()?;
    let mut console = Console::open()?;
    booted(&mut console, CLOUD_HYPERVISOR)?;
    log_in(&mut console)?;
    Ok((node, console, add_volume()?))
}

pub(crate) fn restart_and_restore() -> Result<()> {
    let (mut node, mut console, identity) = begin()?;
    restart_node(&mut node, &mut console)?;
    check_first_boot(&identity)?;
    snapshot_and_restore(&mut console)?;
    check_identity(&identity)
}

pub(crate) fn swap_and_lose_disks() -> Result<()> {
    let (mut node, mut console, identity) = begin()?;
    swap(&mut console, "qemu")?;
    swap(&mut console, CLOUD_HYPERVISOR)?;
    check_identity(&identity)?;
    lose_disks(&mut node, &mut console)?;
    check_identity(&identity)
}
