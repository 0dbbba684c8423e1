//! Downloads an image with `curl`. For an operator, `url` checks each redirect.

use std::os::fd::OwnedFd;
use std::process::Stdio;

use anyhow::{Result, bail};

use super::children::{Children, failure};
use super::quarantine::Quarantine;
use crate::caller::Caller;

const QUIET: [&str; 7] = [
    "--fail",
    "--location",
    "--silent",
    "--show-error",
    "--globoff",
    "--proto",
    "=http,https",
];
/// A task reads no `.curlrc`, and does not keep its turn for ever if a server stalls.
const IN_TASK: [&str; 7] = [
    "--disable",
    "--noproxy",
    "*",
    "--connect-timeout",
    "30",
    "--speed-time",
    "600",
];
/// At a redirect `curl` writes nothing, names the new URL in its last message, and exits with [`REDIRECTED`].
const ONE_STEP: [&str; 4] = ["--max-redirs", "0", "--write-out", "%{stderr}%{redirect_url}"];
const REDIRECTED: i32 = 47;
const REDIRECTS_MAX: usize = 5;

/// Begins a download. Returns the pipe with its bytes.
pub(super) fn fetch(
    url: &str,
    children: &mut Children,
    quarantine: Option<&Quarantine>,
    caller: &Caller,
) -> Result<OwnedFd> {
    let Some(guard) = quarantine.and_then(|quarantine| quarantine.guard.as_ref()) else {
        let first = quarantine.map_or(&[][..], |_| &IN_TASK);
        return children.run("curl", &[first, &QUIET, &["--", url]].concat(), Stdio::null());
    };
    let mut url = url.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        let (name, addresses) = guard.pin(&url)?;
        let pinned = ["--connect-to", &name, "--resolve", &addresses, "--", &url];
        let pipe = children.run(
            "curl",
            &[&IN_TASK[..], &QUIET, &ONE_STEP, &pinned].concat(),
            Stdio::null(),
        )?;
        caller.await_input(&pipe)?;
        if rustix::io::ioctl_fionread(&pipe)? > 0 {
            return Ok(pipe);
        }
        let (status, said) = children.wait_for_last()?;
        match status.code() {
            Some(0) => return Ok(pipe),
            Some(REDIRECTED) => url = said.lines().last().unwrap_or_default().to_owned(),
            _ => bail!(failure(
                "curl",
                status,
                &said.replace("server.invalid", "the server")
            )),
        }
    }
    bail!("the URL redirects more than {REDIRECTS_MAX} times: give the one at which it ends")
}
