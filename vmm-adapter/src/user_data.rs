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
