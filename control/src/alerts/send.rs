//! Delivers a message by `curl`, which speaks SMTP too.
//!
//! Secrets reach it on its standard input. A password is never sent without verified TLS, and no redirect is followed.

use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::Stdio;

use data_encoding::HEXLOWER;
use ring::hmac;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::io::AsyncWriteExt;
use unibody_client::url::curl_option;
use unibody_state::{Channel, Mail, MailTls};

use super::bodies::{json, letter};
use super::plan::Message;

/// Time for a delivery.
const TIMEOUT_SECONDS: &str = "20";
/// Longest error, in characters.
const LINE_MAX: usize = 200;

fn security(mail: &Mail) -> String {
    let host = mail
        .server
        .parse::<axum::http::Uri>()
        .ok()
        .and_then(|url| url.host().map(str::to_owned));
    // Traffic to a mail relay on this machine cannot be intercepted, and the relay's certificate is usually self-signed.
    let is_local = host.is_some_and(|host| {
        host == "localhost"
            || host
                .trim_matches(['[', ']'])
                .parse()
                .is_ok_and(|address: std::net::IpAddr| address.is_loopback())
    });
    match (mail.user.as_ref().zip(mail.password.as_ref()), mail.tls) {
        (Some((user, password)), _) => curl_option("user", &format!("{user}:{}", password.0)) + "ssl-reqd\n",
        _ if mail.certificate.is_some() => "ssl-reqd\n".into(),
        (_, Some(MailTls::Off)) => String::new(),
        _ if is_local => "ssl\ninsecure\n".into(),
        (_, None) => "ssl-reqd\n".into(),
        (_, Some(MailTls::Unverified)) => "ssl-reqd\ninsecure\n".into(),
    }
}

/// A file and its path. A file in memory works when the system's disk is full, which is when an alert is needed.
fn memory_file() -> io::Result<(std::fs::File, String)> {
    let file = memfd_create("alert", MemfdFlags::CLOEXEC)?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    Ok((file.into(), path))
}

/// The configuration of `curl`, and the body that it reads from `file`.
fn request(channel: &Channel, message: &Message, file: &str, now: u64) -> (String, String) {
    match channel {
        Channel::Heartbeat(url) => (curl_option("url", &url.0), String::new()),
        Channel::Mail(mail) => {
            // curl sends the URL's path as its EHLO name. Without a path it would send the name of the uploaded file.
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            let url = format!("{}/{host}", mail.server.trim_end_matches('/'));
            (
                [
                    curl_option("url", &url),
                    curl_option("mail-from", &mail.from),
                    curl_option("mail-rcpt", &mail.to),
                    curl_option("upload-file", file),
                    security(mail),
                    // For the replies of the server.
                    "verbose\n".into(),
                ]
                .concat(),
                letter(mail, message, now),
            )
        }
        Channel::Webhook(hook) => {
            let body = json(hook, message, now).to_string();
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
    let ((mut file, path), (mut trusted, trusted_path)) = (memory_file()?, memory_file()?);
    let (mut configuration, body) = request(channel, message, &path, now);
    if let Channel::Mail(Mail {
        certificate: Some(pem),
        ..
    }) = channel
    {
        trusted.write_all(pem.as_bytes())?;
        configuration += &curl_option("cacert", &trusted_path);
    }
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
    let line = |text: &str| String::from_iter(text.chars().filter(|c| !c.is_control()).take(LINE_MAX));
    match said
        .lines()
        .find_map(|line| line.strip_prefix("curl: (")?.split_once(") "))
    {
        _ if output.status.success() && code.starts_with('2') => Ok(()),
        Some(("60", why)) if matches!(channel, Channel::Mail(_)) => {
            Err(line(why) + ": give the server's certificate, or accept any")
        }
        Some(("64", why)) if matches!(channel, Channel::Mail(Mail { user: None, .. })) => {
            Err(line(why) + ": enable it on the server, or send unencrypted with --tls off")
        }
        Some((_, why)) => {
            let refusal = said
                .lines()
                .filter_map(|line| line.strip_prefix("< "))
                .rfind(|reply| reply.starts_with(['4', '5']));
            Err(line(&refusal.map_or(why.to_owned(), |reply| {
                format!("{why}; the server says: {reply}")
            })))
        }
        None => Err(format!("the server has answered with the status {code}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mail_leaves_the_machine_without_starttls_only_on_request() {
        for (server, tls, options) in [
            ("smtp://mail.example.com", None, "ssl-reqd\n"),
            (
                "smtp://mail.example.com",
                Some("unverified"),
                "ssl-reqd\ninsecure\n",
            ),
            ("smtp://mail.example.com", Some("off"), ""),
            ("smtp://127.0.0.1:25", None, "ssl\ninsecure\n"),
        ] {
            let mail =
                json!({ "to": "a@example.com", "from": "b@example.com", "server": server, "tls": tls });
            assert_eq!(security(&serde_json::from_value(mail).unwrap()), options);
        }
    }
}
