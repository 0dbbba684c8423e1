//! Finds out whether AppArmor keeps `swtpm` from its state. Ubuntu's profile lets it write only where libvirt keeps that.

use std::path::Path;

const PROFILE: &str = "etc/apparmor.d/usr.bin.swtpm";
const LOCAL: &str = "etc/apparmor.d/local/usr.bin.swtpm";
/// For the directory with the state, and for the connection to QEMU.
const RULES: [&str; 2] = [
    "/dev/shm/unibody-tpm-*/{,**} rwk,",
    "unix (send, receive) type=stream addr=none,",
];

/// What to do if the machine with this `root` enforces a profile that lacks the rules.
pub(super) fn obstacle(root: &Path) -> Option<String> {
    let read = |path| std::fs::read_to_string(root.join(path));
    let is_enforced = match read("sys/kernel/security/apparmor/profiles") {
        Ok(loaded) => (loaded.lines()).any(|line| line.trim_start_matches("/usr/bin/") == "swtpm (enforce)"),
        // Only root can read which are loaded.
        Err(_) => {
            read("sys/module/apparmor/parameters/enabled").is_ok_and(|is| is.trim() == "Y")
                && root.join(PROFILE).exists()
        }
    };
    let rules = [PROFILE, LOCAL]
        .map(|path| read(path).unwrap_or_default())
        .join("\n");
    let has = |rule: &&str| rules.lines().any(|line| line.trim_start().starts_with(rule));
    let lacking = Vec::from_iter(RULES.into_iter().filter(|rule| !has(rule)));
    (is_enforced && !lacking.is_empty()).then(|| {
        let lacking = lacking.join("` and `");
        format!(
            "AppArmor confines swtpm, so that no VM with a TPM starts: add `{lacking}` to /{LOCAL}, each as a line, and run `apparmor_parser -r /{PROFILE}`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_enforced_profile_is_an_obstacle_until_the_advice_is_followed() {
        let root = tempfile::tempdir().unwrap();
        let after = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            obstacle(root.path())
        };
        let loaded = "sys/kernel/security/apparmor/profiles";
        // As on Debian, which has no profile.
        assert_eq!(after("sys/module/apparmor/parameters/enabled", "Y\n"), None);
        assert!(after(PROFILE, "profile swtpm /usr/bin/swtpm {\n  /tmp/** rwk,\n}\n").is_some());
        assert_eq!(after(loaded, "swtpm (complain)\nman_filter (enforce)\n"), None);
        let advice = after(loaded, "swtpm (enforce)\n").unwrap();
        let lines = Vec::from_iter(advice.split('`').filter(|part| part.ends_with(',')));
        assert!(after(LOCAL, &format!("# {}\n{}\n", lines[0], lines[1])).is_some());
        assert_eq!(after(LOCAL, &lines.join("\n")), None);
    }
}
