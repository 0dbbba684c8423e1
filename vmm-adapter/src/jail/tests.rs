//! A stand-in for a broken VMM tries to reach the files, sockets and taps that each test has made.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use landlock::{AccessFs, CompatLevel, Compatible, Ruleset, RulesetAttr};
use rustix::thread::{CapabilitySet, capabilities};
use tempfile::TempDir;

use super::*;
use crate::cloud_hypervisor::terminal;
use crate::lifecycle::Launch;
use crate::{Firmware, VmmKind};

const PYTHON: &str = "/usr/bin/python3";
const TIMEOUT: Duration = Duration::from_secs(120);

fn has_landlock(access: AccessFs) -> bool {
    Ruleset::default()
        .set_compatibility(CompatLevel::HardRequirement)
        .handle_access(access)
        .is_ok()
}

fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// The directory of a node. Everyone can enter it, which is the worst case.
struct Node {
    dir: TempDir,
    root: RuntimeRoot,
}

/// It ends when this is dropped.
struct StandIn {
    api: UnixStream,
    dir: VmDir,
    spec: VmSpec,
    process: Process,
}

impl Node {
    fn new(gives_users: bool) -> Option<Self> {
        let is_root = rustix::process::geteuid().is_root() && !user::lacks_free_ids();
        if !is_root || !Path::new(PYTHON).exists() || !has_landlock(AccessFs::ReadFile) {
            eprintln!("SKIPPED: it needs root, Landlock and {PYTHON}");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        set_mode(&dir, 0o755);
        for (name, mode) in [("kernel", 0o600), ("public", 0o666)] {
            fs::write(dir.path().join(name), name).unwrap();
            set_mode(dir.path().join(name), mode);
        }
        let root = RuntimeRoot::new(dir.path().join("vms"));
        if gives_users {
            root.give_users();
        }
        Some(Node { dir, root })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Answers the check of a volume at a new socket.
    fn serve(&self, name: &str) -> PathBuf {
        let path = self.path(name);
        fs::remove_file(&path).ok();
        let listener = UnixListener::bind(&path).unwrap();
        set_mode(&path, 0o600);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                stream.read_exact(&mut [0; 12]).ok();
                stream
                    .write_all([1, 5, 8, 0, 0].map(u32::to_le_bytes).as_flattened())
                    .ok();
            }
        });
        path
    }

    fn spec(&self, name: &str, more: &str) -> VmSpec {
        let text = format!(
            "name='{name}'\nmemory='64M'\naccelerator='tcg'\nserial_log='{name}.log'\n{more}\n[boot]\nkernel='kernel'"
        );
        VmSpec::parse_in(&text, self.dir.path()).unwrap()
    }

    /// Starts a stand-in with a volume of its name.
    fn start(&self, name: &str, kind: VmmKind, more: &str) -> StandIn {
        let volume = format!(
            "{more}\n[[volumes]]\nname='{name}'\nsocket={:?}",
            self.serve(name)
        );
        let (dir, spec) = (self.root.vm(name), self.spec(name, &volume));
        let launch = Launch {
            dir: &dir,
            profile: &Profile::BuiltIn(kind),
            spec: &spec,
            accel: Accel::Tcg,
            seed: None,
        };
        let mut command = Command::new(PYTHON);
        command
            .args(["-ISc", include_str!("stand_in.py")])
            .env("UNIBODY_TOKEN", "secret");
        let arguments = |jail: &Jail| {
            let log = jail
                .passed()
                .serial_log
                .filter(|_| kind == VmmKind::Qemu)
                .unwrap_or(1);
            Ok(vec![jail.dir.api_socket().display().to_string(), log.to_string()])
        };
        let needs = || {
            Ok(match kind {
                VmmKind::Qemu => crate::qemu::needs(&spec, &dir),
                VmmKind::CloudHypervisor => crate::cloud_hypervisor::needs(&spec),
            })
        };
        let mut api = None;
        let process = launch.run(command, needs, arguments, |process, _| {
            let connected = process.retry(TIMEOUT, || UnixStream::connect(dir.api_socket()));
            api = Some(connected.map_err(VmmError::io("connecting", dir.path()))?);
            seal(&dir)
        });
        StandIn {
            process: process.unwrap(),
            api: api.unwrap(),
            dir,
            spec,
        }
    }
}

impl StandIn {
    fn ask(&self, line: &str) -> String {
        writeln!(&self.api, "{line}").unwrap();
        let answer = BufReader::new(&self.api).lines().next();
        answer
            .unwrap_or_else(|| panic!("{}", crate::logs::tail(&self.dir.log(), 0)))
            .unwrap()
    }

    #[track_caller]
    fn is_refused(&self, lines: &[&str]) {
        let answers = lines.iter().map(|line| (line, self.ask(line)));
        let allowed: Vec<_> = answers
            .filter(|(_, answer)| !["EACCES", "EPERM", "ENOSYS"].contains(&&**answer))
            .collect();
        assert!(allowed.is_empty(), "{allowed:?}");
    }
}

#[test]
fn a_broken_vmm_reaches_no_other_vm() {
    for kind in VmmKind::ALL {
        let Some(node) = Node::new(true) else { return };
        let (a, b) = (node.start("a", kind, ""), node.start("b", kind, ""));
        assert_eq!(a.ask("connect('a.vol')"), "None");
        assert_eq!(a.ask("open('kernel.copy').read()"), "kernel");
        a.is_refused(&[
            &format!("connect({:?})", node.path("b")),
            &format!("connect({:?})", b.dir.api_socket()),
            "connect('../b/b.vol')",
            &format!("connect('/proc/{}/cwd/api.sock')", b.process.pid),
            &format!("open('/proc/{}/mem')", b.process.pid),
            &format!("os.kill({}, 0)", b.process.pid),
            // Landlock does not cover these, so they show what the user alone does.
            "os.stat('../b/api.sock')",
            "os.chmod('a.vol', 0o666)",
            "os.setuid(0)",
        ]);
        assert_ne!(a.ask("os.getuid()"), b.ask("os.getuid()"));
        if has_landlock(AccessFs::ResolveUnix) {
            set_mode(node.serve("open"), 0o666);
            a.is_refused(&[&format!("connect({:?})", node.path("open"))]);
        }
    }
}

#[test]
fn a_broken_vmm_gets_no_file_no_connection_and_no_secret() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    for (kind, gives_users) in VmmKind::ALL
        .into_iter()
        .flat_map(|kind| [(kind, true), (kind, false)])
    {
        let Some(node) = Node::new(gives_users) else {
            return;
        };
        let a = node.start("a", kind, "");
        let gaps = a.dir.require_running().unwrap().confinement.gaps;
        assert_eq!(gaps.is_empty(), gives_users, "{gaps:?}");
        let own = a.dir.seen_by(a.dir.user().unwrap());
        let fallocate = |mode| {
            format!(
                "call({}, os.memfd_create('m'), {mode}, ctypes.c_long(0), ctypes.c_long(4096))",
                libc::SYS_fallocate
            )
        };
        a.is_refused(&[
            &format!("open({:?})", node.path("public")),
            &format!("open({:?}, 'a')", node.path("public")),
            &format!("os.listdir({:?})", node.dir.path()),
            &format!("open({:?})", own.path().join("vm.toml")),
            &format!("open({:?}, 'a')", own.path().join("state")),
            &format!("open('/proc/{}/cmdline')", std::process::id()),
            &format!(
                "socket.socket().connect(('127.0.0.1', {}))",
                server.local_addr().unwrap().port()
            ),
            "socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)",
            &format!("call({}, 0, 0)", libc::SYS_io_uring_setup),
            "os.fork() or os._exit(0)",
            &fallocate(0),
            &fallocate(libc::FALLOC_FL_KEEP_SIZE),
        ]);
        assert_eq!(
            a.ask(&fallocate(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE)),
            "None"
        );
        assert_eq!(
            a.ask("[name for name in os.environ if name.startswith(('UNIBODY', 'CARGO'))]"),
            "[]"
        );
    }
}

#[test]
fn a_broken_vmm_can_not_lead_the_node_to_another_file() {
    let Some(node) = Node::new(true) else { return };
    let [a, b] = ["a", "b"].map(|name| node.start(name, VmmKind::CloudHypervisor, ""));
    a.is_refused(&[
        "os.symlink('../b/api.sock', 'vnc.sock')",
        "os.symlink('../../kernel', 'uefi.vars')",
        "os.link('api.sock', 'tty.log')",
        "os.rename('api.sock', 'tty.sock')",
        "os.unlink('state')",
        "os.chmod('.', 0o777)",
    ]);
    let open = |path: &str| terminal::open(path, a.dir.user().unwrap());
    open(&a.ask("terminal()")).unwrap();
    let file = format!("/dev/pts/../..{}", node.path("kernel").display());
    for refused in [open(&b.ask("terminal()")), terminal::open(&file, None)] {
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("not a terminal of this VM")
        );
    }
}

#[test]
fn a_vmm_reaches_a_volume_only_while_it_has_it() {
    let Some(node) = Node::new(true) else { return };
    let [a, b] = ["a", "b"].map(|name| node.start(name, VmmKind::Qemu, ""));
    let new = node.serve("a");
    node.root.renew_sockets("a").unwrap();
    let inode = std::os::unix::fs::MetadataExt::ino(&new.metadata().unwrap());
    assert_eq!(
        a.ask("connect('a.vol') or os.stat('a.vol').st_ino"),
        inode.to_string()
    );

    let kept = format!(
        "connect('/proc/self/fd/{}')",
        a.ask("os.open('a.vol', os.O_PATH)")
    );
    sockets::revoke(&a.dir, "a").unwrap();
    node.root.renew_sockets("a").unwrap();
    assert_eq!(a.ask("connect('a.vol')"), "ENOENT");
    a.is_refused(&[&kept]);
    let added = sockets::add(&b.dir, &a.spec.volumes[0], |seen| {
        Ok(b.ask(&format!("connect({:?})", seen.socket)))
    });
    assert_eq!(added.unwrap(), "None");
    a.is_refused(&[&kept]);
}

#[test]
fn logs_are_appended_to_and_bounded() {
    let may_limit_others = capabilities(None)
        .unwrap()
        .effective
        .contains(CapabilitySet::SYS_RESOURCE);
    for kind in VmmKind::ALL {
        let Some(node) = Node::new(may_limit_others) else {
            return;
        };
        let serial = node.path("a.log");
        fs::write(&serial, "before ").unwrap();
        let a = node.start("a", kind, "");
        a.ask("os.write(log, b'after')");
        node.root.bound_logs(&a.spec);
        assert_eq!(fs::read_to_string(&serial).unwrap(), "before after");
        let limit = logs::BYTES_MAX
            + if kind == VmmKind::Qemu {
                4096
            } else {
                a.spec.memory.0
            };
        for (fd, path) in [("log", serial), ("2", a.dir.log())] {
            assert_eq!(
                a.ask(&format!("os.ftruncate({fd}, {limit}) or os.write({fd}, b'x')")),
                "EFBIG"
            );
            a.ask(&format!(
                "os.ftruncate({fd}, {}) or os.write({fd}, b'old')",
                logs::ROTATE_BYTES
            ));
            node.root.bound_logs(&a.spec);
            a.ask(&format!("os.write({fd}, b'new')"));
            assert!(fs::read(&path).unwrap() == b"new");
            assert!(
                fs::read(path.with_added_extension("old"))
                    .unwrap()
                    .ends_with(b"old")
            );
        }
    }
}

#[test]
fn a_vmm_opens_only_its_own_tap() {
    let Some(node) = Node::new(true) else { return };
    // SAFETY: this gives the thread its own mounts and network, and touches no memory and no descriptor.
    if unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) } != 0 {
        return eprintln!("SKIPPED: it needs namespaces");
    }
    let shell = |line: &str| Command::new("sh").args(["-ec", line]).status().unwrap().success();
    // The device is as udev makes it, and the taps are as a node makes them.
    if !shell(
        "mount --make-rprivate /; mount -t tmpfs none /dev/net; mknod -m 666 /dev/net/tun c 10 200
         for tap in a b c; do ip tuntap add dev tap$tap mode tap user 0; done",
    ) {
        return eprintln!("SKIPPED: it needs iproute2 and taps");
    }
    let a = node.start(
        "a",
        VmmKind::CloudHypervisor,
        "[[networks]]\ntap='tapa'\nmtu=1400",
    );
    assert_eq!(a.ask("tap('tapa')"), "None");
    assert!(shell("ip link show dev tapa | grep -q ',UP.* mtu 1400'"));
    a.is_refused(&["tap('tapc')", "tap('new')"]);
    let b = node.start("b", VmmKind::Qemu, "[[networks]]\ntap='tapb'");
    assert_eq!(tap::open("tapb").unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    b.is_refused(&["tap('tapa')"]);
}

#[test]
fn what_can_not_be_confined_has_its_reason() {
    let Some(node) = Node::new(true) else { return };
    node.root.create("a").unwrap();
    let (dir, spec, program) = (node.root.vm("a"), node.spec("a", ""), node.path("vmm"));
    for (text, mode, reason) in [
        ("#!/bin/sh", 0o755, "is a script"),
        ("", 0o744, "is private"),
        ("", 0o755, "no Landlock"),
    ] {
        fs::write(&program, text).unwrap();
        set_mode(&program, mode);
        let (profile, needs) = (Profile::BuiltIn(VmmKind::Qemu), crate::qemu::needs(&spec, &dir));
        let jail = Jail::build(&dir, &profile, needs, &spec, Accel::Tcg, &program).unwrap();
        assert!(jail.confinement.gaps.concat().contains(reason), "{reason}");
    }
}

#[test]
fn qemu_runs_its_guest_in_a_sealed_directory() {
    let Some(node) = Node::new(true) else { return };
    let qemu = VmmKind::Qemu.adapter(node.root.clone());
    if qemu.probe().is_err() {
        return eprintln!("SKIPPED: it needs QEMU");
    }
    let mut spec = node.spec("a", "display=true\n[cloud_init]\ninstance='i'");
    // A firmware that only halts.
    fs::write(node.path("kernel"), [0xf4; 64 << 10]).unwrap();
    spec.boot.firmware = Some(Firmware {
        qemu: spec.boot.kernel.take(),
        cloud_hypervisor: None,
    });
    qemu.start(&spec).unwrap();
    let status = qemu.status("a");
    qemu.kill("a").unwrap();
    assert_eq!(status.unwrap().confinement.unwrap().gaps, [""; 0]);
    assert_eq!(
        node.path("vms/a").metadata().unwrap().permissions().mode() & 0o777,
        0o710
    );
}
