//! Tells a command's "later" from its "no". Tests repeat a command only after the former.

use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::wait::retry;

const TIMEOUT: Duration = Duration::from_secs(180);

/// Whether the output of a failed command with `--json` says that nothing was changed and a node was late, or has one of the
/// `awaited` texts.
pub fn is_temporary(output: &str, awaited: &[&str]) -> bool {
    let problem: Value = serde_json::from_str(output.lines().last().unwrap_or_default()).unwrap_or_default();
    matches!(problem["code"].as_str(), Some("node-late" | "no-majority"))
        || awaited.iter().any(|text| output.contains(text))
}

/// Runs a command with `--json`, and again while its refusal [`is_temporary`]. Returns its output.
///
/// # Errors
/// The message of any other refusal, or of the last one after three minutes.
pub fn when_accepted(command: &mut Command, awaited: &[&str]) -> Result<String, String> {
    command.arg("--json").stdin(Stdio::null());
    retry(TIMEOUT, Duration::from_millis(100), || {
        let output = command.output().unwrap();
        let [out, errors] =
            [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        match output.status.success() {
            true => Ok(Ok(out)),
            false if is_temporary(&out, awaited) => Err(errors),
            false => Ok(Err(errors)),
        }
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_late_nodes_missing_majorities_and_awaited_refusals_are_temporary() {
        for (output, expected) in [
            (r#"{"error":"x","code":"node-late"}"#, true),
            (r#"{"error":"x","code":"no-majority"}"#, true),
            (r#"{"error":"v is in use"}"#, true),
            (r#"{"error":"x","code":"undecided"}"#, false),
            (r#"{"error":"node-late"}"#, false),
            ("", false),
        ] {
            assert_eq!(is_temporary(output, &["in use"]), expected, "{output}");
        }
    }
}
