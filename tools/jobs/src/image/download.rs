//! Downloads an image with `curl`. For an operator, `url` checks each redirect.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use anyhow::{Result, bail, ensure};
use rustix::fs::{MemfdFlags, memfd_create};
use unibody_client::url::curl_option;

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

/// Starts `curl` with the URL on its input, where `ps` does not show it.
fn curl(children: &mut Children, options: &[&str], url: &str, is_confined: bool) -> Result<OwnedFd> {
    ensure!(
        !url.contains(char::is_control),
        "the URL has a control character: remove it"
    );
    // A long URL would not fit into a pipe.
    let input = File::from(memfd_create("url", MemfdFlags::CLOEXEC)?);
    input.write_all_at(curl_option("url", url).as_bytes(), 0)?;
    children.start(
        "curl",
        &[options, &["--config", "-"]].concat(),
        input.into(),
        is_confined,
    )
}

/// Begins a download. Returns the pipe with its bytes.
pub(super) fn fetch(
    url: &str,
    children: &mut Children,
    quarantine: Option<&Quarantine>,
    caller: &Caller,
) -> Result<OwnedFd> {
    let Some(guard) = quarantine.and_then(|quarantine| quarantine.guard.as_ref()) else {
        let first = quarantine.map_or(&[][..], |_| &IN_TASK);
        return curl(children, &[first, &QUIET].concat(), url, quarantine.is_some());
    };
    let mut url = url.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        let (name, addresses) = guard.pin(&url)?;
        let pinned = ["--connect-to", &name, "--resolve", &addresses];
        let pipe = curl(
            children,
            &[&IN_TASK[..], &QUIET, &ONE_STEP, &pinned].concat(),
            &url,
            true,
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
    bail!("the URL redirects more than {REDIRECTS_MAX} times: give the final URL")
}
