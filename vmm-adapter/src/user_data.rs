//! Tells the kinds of user data apart, as cloud-init does.

/// The beginnings by which cloud-init, and cloudbase-init under Windows, know what to do with a text.
const FIRST_LINES: [&str; 10] = [
    "#!",
    "#cloud-config",
    "#cloud-boothook",
    "#include",
    "#part-handler",
    "#upstart-job",
    "## template: jinja",
    "#ps1",
    "rem cmd",
    "<powershell>",
];

/// Whether a text is a MIME message: it begins with headers, of which one names its type.
pub(crate) fn is_mime(text: &str) -> bool {
    let is_header = |line: &&str| {
        let is_name = |name: &str| name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-');
        line.starts_with("From ")
            || line.starts_with([' ', '\t'])
            || line.split_once(':').is_some_and(|(name, _)| is_name(name))
    };
    let mut headers = text.trim_start().lines().take_while(is_header);
    headers.any(|line| line.to_ascii_lowercase().starts_with("content-type:"))
}

/// The keys of a `#cloud-config` that count at each boot, and not only at the first.
const OF_EACH_BOOT: [&str; 5] = [
    "bootcmd",
    "growpart",
    "manage_etc_hosts",
    "preserve_hostname",
    "resize_rootfs",
];

/// What a guest keeps of user data that has run. A command that mentions the instance may take a new one for a first boot.
pub(crate) fn of_each_boot(text: &str) -> Option<String> {
    let lines = Vec::from_iter(text.trim_start().strip_prefix("#cloud-config")?.lines());
    let is_key =
        |line: &str| line.starts_with(|first: char| first.is_alphanumeric() || "\"'".contains(first));
    let entries = lines
        .chunk_by(|_, next| !is_key(next))
        .map(|entry| entry.join("\n") + "\n");
    let kept = String::from_iter(entries.filter(|entry| {
        let key = entry
            .split_once(':')
            .map(|(key, _)| key.trim_matches(['"', '\'', ' ']));
        key.is_some_and(|key| OF_EACH_BOOT.contains(&key)) && !entry.to_lowercase().contains("instance")
    }));
    (!kept.is_empty()).then(|| format!("#cloud-config\n{kept}"))
}

/// Checks that a guest would act on a text.
///
/// # Errors
/// The guest would ignore it. The text says what to do.
pub fn check_user_data(text: &str) -> Result<(), String> {
    let start = text.trim_start().to_ascii_lowercase();
    if is_mime(text) || FIRST_LINES.iter().any(|line| start.starts_with(line)) {
        return Ok(());
    }
    let problem = match start.is_empty() {
        true => "it is empty",
        false => "cloud-init would ignore it",
    };
    Err(format!(
        "{problem}: the first line of user data is `#cloud-config`, or that of a script such as `#!/bin/sh`, or a MIME header"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_settings_of_each_boot_outlast_the_first() {
        let text = "#cloud-config\r\nbootcmd:\r\n- nft -f /rules\r\nruncmd:\r\n- mkfs /dev/vdb\r\n\"growpart\":\r\n  mode: 'off'\r\n";
        let kept = "#cloud-config\nbootcmd:\n- nft -f /rules\n\"growpart\":\n  mode: 'off'\n";
        assert_eq!(of_each_boot(text).as_deref(), Some(kept));
        for text in [
            "#cloud-config\nbootcmd:\n- cloud-init-per instance format mkfs /dev/vdb",
            "#cloud-config\nwrite_files:\n- content: |\n    bootcmd: [a]",
            "#!/bin/sh\nbootcmd: [a]",
        ] {
            assert_eq!(of_each_boot(text), None);
        }
    }
}
