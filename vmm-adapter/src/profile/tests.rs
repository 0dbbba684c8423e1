use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

const GOOD: &str = "# A build of my own\nkind = 'qemu'\nprogram = '/opt/q'\n";

#[test]
fn each_mistake_has_its_line() {
    let command = "\nkind = 'command'\nprogram = '/p'\n";
    for (text, expected) in [
        (GOOD.replace("qemu", "xen"), "line 2: kind: \"xen\" is unknown"),
        (
            GOOD.replace("/opt", "opt"),
            "line 3: program: \"opt/q\" is relative",
        ),
        (GOOD.replace("'/opt/q'", "/opt/q"), "line 3: "),
        (format!("{GOOD}args = []"), "line 4: unknown field `args`"),
        (format!("{GOOD}arguments = '-v'"), "line 4: invalid type"),
        (format!("{GOOD}arguments = [\"\\u0000\"]"), "line 4: arguments"),
        (format!("{GOOD}reads = [\n'/a',\n'~/b']"), "line 6: reads"),
        (format!("{GOOD}translator = '/t'"), "line 4: translator: only"),
        (format!("{GOOD}features = ['pause']"), "line 4: features: only"),
        (command.into(), "line 2: kind: command needs a `translator`"),
        (
            format!("{command}translator = '/t'\nfeatures = ['move']"),
            "line 5: features: move needs an adapter",
        ),
        (String::new(), "line 1: missing field `kind`"),
    ] {
        let error = VmmFile::parse(&text).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
    let from_windows = format!("\u{feff}{}", GOOD.replace('\n', "\r\n"));
    assert_eq!(VmmFile::parse(&from_windows), Ok(VmmFile::parse(GOOD).unwrap()));
}

#[test]
fn only_root_defines_a_vmm_and_a_bad_file_stops_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &[u8], mode| {
        fs::write(dir.path().join(name), text).unwrap();
        fs::set_permissions(dir.path().join(name), PermissionsExt::from_mode(mode)).unwrap();
    };
    let outcome = |name: &str| {
        let mut all = Profile::all(dir.path()).into_iter();
        let (_, found) = all.find(|(has, _)| has == name).expect(name);
        found.map_or_else(
            |error| error.to_string(),
            |vmm| format!("is {}", vmm.kind().unwrap()),
        )
    };
    fs::set_permissions(&dir, PermissionsExt::from_mode(0o755)).unwrap();
    for name in [
        "good.toml",
        "qemu.toml",
        "my vmm.toml",
        "good.toml~",
        ".#good.toml",
    ] {
        write(name, GOOD.as_bytes(), 0o644);
    }
    assert_eq!(Profile::all(dir.path()).len(), 5);
    assert_eq!(outcome("qemu"), "is qemu");
    assert!(outcome("qemu.toml").ends_with("rename it") && outcome("my vmm.toml").ends_with("rename it"));
    if !rustix::process::geteuid().is_root() {
        return assert!(outcome("good").contains("only root"));
    }
    write("open.toml", GOOD.as_bytes(), 0o664);
    write("theirs.toml", GOOD.as_bytes(), 0o644);
    write("long.toml", &[b'#'; 1 << 17], 0o644);
    write("wide.toml", b"\xff\xfek\0", 0o644);
    write("wrong.toml", b"\nkind", 0o644);
    let is_theirs = std::os::unix::fs::chown(dir.path().join("theirs.toml"), Some(1), None).is_ok();
    for (name, expected) in [
        ("good", "is qemu"),
        ("open", "only root"),
        ("theirs", if is_theirs { "only root" } else { "is qemu" }),
        ("long", "64 KiB"),
        ("wide", "UTF-8"),
        ("wrong", "wrong.toml: line 2"),
    ] {
        assert!(outcome(name).contains(expected), "{}", outcome(name));
    }
    fs::set_permissions(&dir, PermissionsExt::from_mode(0o777)).unwrap();
    assert!(outcome("good").contains("only root"));
}
