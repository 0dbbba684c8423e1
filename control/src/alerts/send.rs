//! Delivers a message by `curl`, which speaks SMTP too.
//!
//! Secrets reach it on its standard input. TLS is verified, a password is never sent without it, and no redirect is followed.

use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::Stdio;

use data_encoding::{BASE64_MIME, HEXLOWER};
use ring::hmac;
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use unibody_client::url::curl_option;
use unibody_state::{Channel, Mail};

use super::plan::Message;

/// Time for a delivery.
const TIMEOUT_SECONDS: &str = "20";
/// Longest subject of a mail, and longest error, in characters.
const LINE_MAX: usize = 200;

fn letter(mail: &Mail, message: &Message, now: u64) -> String {
    let subject: String = message
        .subject
        .chars()
        .map(|c| if c == ' ' || c.is_ascii_graphic() { c } else { '?' })
        .take(LINE_MAX)
        .collect();
    let date = chrono::DateTime::from_timestamp(now.cast_signed(), 0)
        .unwrap_or_default()
        .to_rfc2822();
    let (from, to, body) = (
        &mail.from,
        &mail.to,
        BASE64_MIME.encode(message.text.replace('\n', "\r\n").as_bytes()),
    );
    format!(
        "From: Unibody <{from}>\r\nTo: <{to}>\r\nSubject: [Unibody] {subject}\r\nDate: {date}\r\nMessage-ID: <{:x}.{from}>\r\n\
         Auto-Submitted: auto-generated\r\nMIME-Version: 1.0\r\nContent-Type: text/plain; charset=utf-8\r\n\
         Content-Transfer-Encoding: base64\r\n\r\n{body}",
        crate::random::random()
    )
}

/// The configuration of `curl`, and the body that it reads from `file`.
fn request(channel: &Channel, message: &Message, file: &str, now: u64) -> (String, String) {
    match channel {
        Channel::Heartbeat(url) => (curl_option("url", &url.0), String::new()),
        Channel::Mail(mail) => {
            // The path is the name with which curl greets. Without one it would take that of the file.
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            let url = format!("{}/{host}", mail.server.trim_end_matches('/'));
            let login = mail.user.as_ref().zip(mail.password.as_ref());
            let security = login.map_or("ssl\n".into(), |(user, password)| {
                curl_option("user", &format!("{user}:{}", password.0)) + "ssl-reqd\n"
            });
            (
                [
                    curl_option("url", &url),
                    curl_option("mail-from", &mail.from),
                    curl_option("mail-rcpt", &mail.to),
                    curl_option("upload-file", file),
                    security,
                ]
                .concat(),
                letter(mail, message, now),
            )
        }
        Channel::Webhook(hook) => {
            let body = json!({ "subject": message.subject, "text": message.text, "time": now, "open": message.open, "ended": message.ended }).to_string();
            let mut lines = vec![
                curl_option("url", &hook.url.0),
                curl_option("data-binary", &format!("@{file}")),
                curl_option("header", "content-type: application/json"),
            ];
            if let Some(secret) = &hook.secret {
                let tag = hmac::sign(
                    &hmac::Key::new(hmac::HMAC_SHA256, secret.0.as_bytes()),
                    body.as_bytes(),
                );
                lines.push(curl_option(
                    "header",
                    &format!("x-unibody-signature: sha256={}", HEXLOWER.encode(tag.as_ref())),
                ));
            }
            (lines.concat(), body)
        }
    }
}

async fn curl(channel: &Channel, message: &Message, now: u64) -> io::Result<std::process::Output> {
    // A file in memory works when the system's disk is full, which is when an alert is needed.
    let mut file = std::fs::File::from(memfd_create("alert", MemfdFlags::CLOEXEC)?);
    let (configuration, body) = request(
        channel,
        message,
        &format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()),
        now,
    );
    file.write_all(body.as_bytes())?;
    let mut command = tokio::process::Command::new("curl");
    command.args([
        "--disable",
        "--silent",
        "--show-error",
        "--globoff",
        "--max-time",
        TIMEOUT_SECONDS,
    ]);
    command.args([
        "--output",
        "/dev/null",
        "--write-out",
        "%{response_code}",
        "--config",
        "-",
    ]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(configuration.as_bytes()).await?;
    }
    child.wait_with_output().await
}

/// The error is one line without secrets.
pub(crate) async fn deliver(channel: &Channel, message: &Message, now: u64) -> Result<(), String> {
    let output = curl(channel, message, now)
        .await
        .map_err(|error| format!("curl can not be run ({error}): install it"))?;
    let (code, said) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    match said
        .lines()
        .find_map(|line| line.strip_prefix("curl: (")?.split_once(") "))
    {
        _ if output.status.success() && code.starts_with('2') => Ok(()),
        Some((_, why)) => Err(why.chars().filter(|c| !c.is_control()).take(LINE_MAX).collect()),
        None => Err(format!("the server has answered with the status {code}")),
    }
}
