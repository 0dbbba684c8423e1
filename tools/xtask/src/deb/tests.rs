//! Tests of what goes into the package, with small files in place of the real ones.

use std::os::unix::fs::PermissionsExt;

use super::*;

const FIRMWARE: &[u8] = b"\x7fELF....\x04\0\0\0\x04\0\0\0\x12\0\0\0Xen\0....";

fn write(path: PathBuf, bytes: impl AsRef<[u8]>, mode: u32) -> PathBuf {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, bytes).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    path
}

/// A program that prints a line. Like a download, it is not executable.
fn program(dir: &Path, line: &str) -> PathBuf {
    let text = format!("int puts(const char *); int main(void) {{ puts({line:?}); }}");
    let (source, program) = (write(dir.join("main.c"), text, 0o644), dir.join(line));
    run(Command::new("cc").arg(source).arg("-o").arg(&program)).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o644)).unwrap();
    program
}

fn is_executable(path: PathBuf) -> bool {
    path.metadata().unwrap().permissions().mode() & 0o100 != 0
}

#[test]
fn the_downloads_are_packed_unchanged_and_credited() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, root) = (dir.path(), dir.path().join("root"));
    assert_eq!(Downloads::default().install(&root).unwrap(), None);
    assert!(!root.exists());

    let program = program(dir, "cloud-hypervisor v52.0-3-gabc");
    let firmware = write(dir.join("any name"), FIRMWARE, 0o755);
    let copyright = write(root.join("usr/share/doc/unibody/copyright"), "ours\n", 0o644);
    let downloads = Downloads {
        cloud_hypervisor: Some(&program),
        firmware: Some(&firmware),
    };
    let packed = ["cloud-hypervisor", "CLOUDHV.fd"].map(|name| root.join("usr/lib/unibody").join(name));
    assert_eq!(downloads.install(&root).unwrap().as_ref(), Some(&packed[0]));
    let read = |path: PathBuf| fs::read(path).unwrap();
    assert!(packed.clone().map(read) == [program, firmware].map(read));
    assert_eq!(packed.map(is_executable), [true, false]);
    let copyright = fs::read_to_string(copyright).unwrap();
    assert!(copyright.starts_with("ours\n") && copyright.contains("v52.0-3-gabc"));
}

#[test]
fn a_wrong_download_is_refused_with_what_to_name() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let refusal = |cloud_hypervisor: Option<&Path>, firmware: Option<&Path>| {
        let downloads = Downloads {
            cloud_hypervisor,
            firmware,
        };
        format!("{:#}", downloads.check(dir).unwrap_err())
    };
    let old = program(dir, "cloud-hypervisor v48.0");
    let script = "#!/bin/sh\necho cloud-hypervisor v53.0\n";
    for (file, why) in [
        (old.clone(), "it is version 48"),
        (program(dir, "ch-remote v53.0"), "ch-remote v53.0\""),
        (write(dir.join("script"), script, 0o755), "not a compiled program"),
        (dir.join("missing"), "No such file"),
    ] {
        let said = refusal(Some(&file), None);
        assert!(said.contains(why) && said.contains("52 or later"), "{said}");
    }
    for file in [old, write(dir.join("page"), "<html>Not Found", 0o644)] {
        let said = refusal(None, Some(&file));
        assert!(
            said.contains("can not boot") && said.contains("CLOUDHV.fd"),
            "{said}"
        );
    }
}

#[test]
fn each_shipped_vmm_is_packed_and_the_operators_have_an_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (source, root) = (dir.path().join("source"), dir.path().join("root"));
    let files = FILES.iter().map(|(file, ..)| *file);
    for file in files.chain(["LICENSE", "docs/a.md", "tools/packaging/vmms/a.toml"]) {
        write(source.join(file), "", 0o644);
    }
    write(source.join("tools/packaging/vmms/a"), "", 0o755);
    // The real program writes its pages there.
    fs::create_dir_all(root.join("usr/share/man")).unwrap();
    let package = Package {
        source: &source,
        program: &program(dir.path(), "unibody 1.0.0"),
        downloads: Downloads::default(),
        revision: 1,
        compression: "none",
    };
    package.install(&root).unwrap();
    let shipped = ["a", "a.toml"].map(|name| root.join("usr/share/unibody/vmms").join(name));
    assert_eq!(shipped.map(is_executable), [true, false]);
    assert_eq!(fs::read_dir(root.join("etc/unibody/vmms")).unwrap().count(), 0);
}

#[test]
fn the_package_is_refused_only_beside_a_running_node_of_an_old_cluster() {
    let script = include_str!("../../../packaging/debian/preinst");
    // Without a format in the status, the node does not answer.
    for (pid, status, program, is_refused) in [
        ("", "", 23, false),
        ("0", "", 23, false),
        ("7", r#"{"format": 23, "disks": [{"format": 5}]}"#, 27, true),
        ("7", r#"{"format": 27, "disks": [{"format": 5}]}"#, 27, false),
        ("7", "", 23, true),
        ("7", "", 27, false),
    ] {
        let machine = format!(
            r#"systemctl() {{ echo {pid}; }}
            unibody() {{ if [ "$1" = status ]; then echo '{status}'; else echo '{{"control": {program}}}'; fi; }}"#
        );
        let ended = Command::new("sh")
            .args(["-c", &format!("{machine}\n{script}"), "preinst", "upgrade"])
            .output()
            .unwrap();
        let said = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(!ended.status.success(), is_refused, "{machine}\n{said}");
        assert_eq!(said.contains("Upgrade all nodes to 0.5.0 first"), is_refused);
    }
}
