//! Python stands in for the VMM and for its translator. Real VMMs are in the tests of the program.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const PYTHON: &str = "/usr/bin/python3";
const TIMEOUT: Duration = Duration::from_secs(120);
/// Defines `tried`, which returns the name of a call's error.
const PRELUDE: &str = "import errno, json, os, signal, socket, sys, time
def tried(call):
    try:
        call()
    except OSError as error:
        return errno.errorcode[error.errno]
";

/// A directory that everyone can enter, with the VMM `own`.
struct Node {
    dir: TempDir,
    root: RuntimeRoot,
}

impl Node {
    fn new() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        let root = RuntimeRoot::new(dir.path().join("vms")).with_vmm_dir(dir.path().into());
        root.give_users();
        let profile = Profile::BuiltIn(crate::VmmKind::Qemu);
        if !jail::expected_gaps(&root, &profile, PYTHON.as_ref(), Accel::Tcg, false).is_empty() {
            eprintln!("SKIPPED: it needs root, Landlock and {PYTHON}");
            return None;
        }
        Some(Node { dir, root })
    }

    fn write(&self, name: &str, text: &str, mode: u32) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        path
    }

    /// Defines the VMM. The translator has the question in `vm`.
    fn define(&self, program: &Path, translator: &str, more: &str) -> Box<dyn Vmm> {
        let text = format!("#!{PYTHON} -I\n{PRELUDE}vm = json.load(sys.stdin)\n{translator}");
        let translator = self.write("translator", &text, 0o755);
        let file = format!("kind='command'\nprogram={program:?}\ntranslator={translator:?}\n{more}");
        self.write("own.toml", &file, 0o644);
        self.root.vmm(&"own".parse().unwrap()).unwrap()
    }

    /// Defines a VMM that runs this code.
    fn running(&self, code: &str, more: &str) -> Box<dyn Vmm> {
        let arguments = json!(["-Iuc", format!("{PRELUDE}{code}")]);
        let translator =
            format!("print(json.dumps({{'arguments': {arguments}, 'configuration': json.dumps(vm)}}))");
        self.define(PYTHON.as_ref(), &translator, more)
    }

    fn spec(&self) -> VmSpec {
        self.write("kernel", "", 0o600);
        let text = "name='a'\nmemory='64M'\nboot={kernel='kernel',cmdline='\"; $(x)'}";
        VmSpec::parse_in(text, self.dir.path()).unwrap()
    }

    /// The first line that the VM has printed.
    fn printed(&self, started: &Started) -> Value {
        let read = || serde_json::from_slice(&fs::read(self.root.serial_log("a")).unwrap());
        started.process.retry(TIMEOUT, read).unwrap()
    }
}

const EMULATES: &str = "features=['emulation']";

#[test]
fn a_command_is_sealed_before_it_runs_and_keeps_its_definition() {
    let Some(node) = Node::new() else { return };
    let code = "print(json.dumps({'vm': json.load(open('vmm.conf')), 'last': sys.argv[-1], 'user': os.getuid(), 'refused': [
    tried(lambda: os.symlink('../../kernel', 'uefi.vars')),
    tried(lambda: socket.socket(socket.AF_UNIX).bind('tty.sock')),
    tried(lambda: open('vmm.conf', 'w')),
    tried(lambda: open('vm.toml'))], 'mode': os.stat('.').st_mode & 0o777}))
time.sleep(600)";
    let vmm = node.running(code, &format!("{EMULATES}\narguments=['more']"));
    let started = vmm.start(&node.spec()).unwrap();
    let printed = node.printed(&started);
    let log = fs::File::options()
        .write(true)
        .open(node.root.serial_log("a"))
        .unwrap();
    log.set_len(crate::logs::ROTATE_BYTES + 1).unwrap();
    node.root.bound_logs(&node.spec());
    fs::remove_file(node.dir.path().join("own.toml")).unwrap();
    let found = crate::find(&node.root, "a").unwrap().unwrap();
    let confinement = found.status("a").unwrap().confinement.unwrap();
    assert!(found.pause("a").unwrap_err().to_string().contains("no pause"));
    let unmovable = crate::migration::check_runs(&node.root, "a").unwrap_err();
    assert!(unmovable.to_string().contains("own has no live migration"));
    assert_eq!(found.stop("a", TIMEOUT.into()).unwrap(), Stopped::Killed);

    assert_eq!(printed["refused"], json!(["EACCES"; 4].to_vec()));
    assert_eq!(log.metadata().unwrap().len(), 0, "its serial log is rotated");
    assert_eq!(printed["mode"], 0o710);
    assert_eq!(
        (&printed["user"], confinement.gaps.len()),
        (&json!(confinement.user), 0)
    );
    assert_eq!(printed["last"], "more");
    assert_eq!(printed["vm"]["kernel"], "./kernel.copy");
    assert_eq!(printed["vm"]["cmdline"], "\"; $(x)");
    assert_eq!(printed["vm"]["memory_bytes"], 64 << 20);
}

#[test]
fn a_command_with_a_power_button_gets_sigterm() {
    let Some(node) = Node::new() else { return };
    let code = "signal.signal(signal.SIGTERM, lambda *_: sys.exit())\nprint(1)\ntime.sleep(600)";
    let vmm = node.running(code, "features=['emulation', 'shutdown']");
    node.printed(&vmm.start(&node.spec()).unwrap());
    assert_eq!(vmm.stop("a", TIMEOUT.into()).unwrap(), Stopped::Graceful);
}

#[test]
fn a_translator_is_confined_and_its_failures_have_reasons() {
    let Some(node) = Node::new() else { return };
    let (public, granted) = (node.write("public", "", 0o666), node.write("granted", "", 0o666));
    let attempts = format!(
        "sys.exit(' '.join(map(str, [os.getuid() > 0, tried(lambda: open({granted:?})), tried(lambda: open({granted:?}, 'w')), \
         tried(lambda: open({public:?})), tried(socket.socket), tried(lambda: os.fork() or os._exit(0))])))"
    );
    for (translator, expected) in [
        (&*attempts, "says: True None EACCES EACCES ENOSYS ENOSYS"),
        ("sys.exit('too\\x1b many vCPUs')", "says: too many vCPUs"),
        ("sys.exit(3)", "ended with exit status: 3"),
        ("print('--flag')", "has not printed JSON"),
        (
            "print(json.dumps({'arguments': [], 'program': '/bin/sh'}))",
            "unknown field `program`",
        ),
        ("print(' ' * (2 << 20))", "has printed more than"),
    ] {
        let vmm = node.define(
            PYTHON.as_ref(),
            translator,
            &format!("{EMULATES}\nreads=[{granted:?}]"),
        );
        vmm.check(&node.spec()).expect("a check runs no translator");
        for error in [
            vmm.rehearse(&node.spec()).unwrap_err(),
            vmm.start(&node.spec()).unwrap_err(),
        ] {
            assert!(error.to_string().contains(expected), "{error}");
        }
        assert!(node.root.running("a").unwrap().is_none());
    }
    let vmm = node.define(PYTHON.as_ref(), "", EMULATES);
    node.write("translator", &format!("#!{PYTHON}\r\n"), 0o755);
    assert!(
        vmm.start(&node.spec())
            .unwrap_err()
            .to_string()
            .contains("without CRLF")
    );
}

#[test]
fn a_defined_vmm_runs_confined_or_not_at_all() {
    let Some(node) = Node::new() else { return };
    let answer = "print('{\"arguments\": []}')";
    for (text, mode, expected) in [("#!/bin/sh", 0o755, "is a script"), ("", 0o700, "is private")] {
        let program = node.write("program", text, mode);
        let command = node.define(&program, answer, EMULATES);
        node.write("own.toml", &format!("kind='qemu'\nprogram={program:?}"), 0o644);
        for vmm in [command, node.root.vmm(&"own".parse().unwrap()).unwrap()] {
            let spec = node.spec();
            for error in [
                vmm.probe().unwrap_err(),
                vmm.check(&spec).unwrap_err(),
                vmm.start(&spec).unwrap_err(),
            ] {
                assert!(error.to_string().contains(expected), "{error}");
            }
            // The jail refuses it too, whatever its adapter has checked.
            let dir = node.root.vm("a");
            node.root.create("a").unwrap();
            let built = Jail::build(&dir, vmm.profile(), Needs::default(), &spec, Accel::Tcg, &program);
            assert!(built.is_err_and(|error| error.to_string().contains(expected)));
        }
    }
    let replaceable = node.define(&node.write("program", "", 0o757), answer, EMULATES);
    assert!(
        replaceable
            .start(&node.spec())
            .unwrap_err()
            .to_string()
            .contains("chmod go-w")
    );
    node.define(PYTHON.as_ref(), answer, EMULATES);
    let alone = RuntimeRoot::new(node.root.path()).with_vmm_dir(node.dir.path().into());
    let error = alone
        .vmm(&"own".parse().unwrap())
        .unwrap()
        .start(&node.spec())
        .unwrap_err();
    assert!(error.to_string().contains("serve its volumes"), "{error}");
}

#[test]
fn a_command_that_exits_without_its_disk_has_not_started() {
    let Some(node) = Node::new() else { return };
    let socket = node.dir.path().join("v.sock");
    let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || {
        use std::io::{Read, Write};
        for mut stream in listener.incoming().flatten() {
            stream.read_exact(&mut [0; 12]).ok();
            stream
                .write_all([1, 5, 8, 0, 0].map(u32::to_le_bytes).as_flattened())
                .ok();
        }
    });
    let mut spec = node.spec();
    spec.volumes.push(crate::VolumeSpec {
        socket,
        ..crate::VolumeSpec::new("v")
    });
    // It outlasts the time in which a VMM settles.
    let vmm = node.running("time.sleep(2)\nsys.exit('no such device')", EMULATES);
    let error = vmm.start(&spec).unwrap_err().to_string();
    assert!(error.ends_with("vmm.log:\nno such device"), "{error}");
    let error = node
        .running("print('it has panicked')", EMULATES)
        .start(&spec)
        .unwrap_err()
        .to_string();
    assert!(error.ends_with("tty.log:\nit has panicked"), "{error}");
}
