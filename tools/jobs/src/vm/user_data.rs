//! Reads user data for cloud-init: as text, or in base64 or packed with gzip, as the tools of clouds write it.

use std::io::{Seek, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use data_encoding::BASE64;
use unibody_client::text;
use unibody_vmm_adapter::{USER_DATA_MAX, check_user_data};

use crate::caller::Caller;

const GZIP: [u8; 2] = [0x1f, 0x8b];

fn unpack(packed: &[u8]) -> Result<Vec<u8>> {
    let mut file = tempfile::tempfile()?;
    file.write_all(packed)?;
    file.rewind()?;
    let mut gzip = Command::new("gzip");
    gzip.arg("-dc")
        .stdin(file)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut gzip = gzip
        .spawn()
        .context("it is packed, and gzip can not be started")?;
    // When the pipe is closed early, gzip ends.
    let bytes = text::read_bytes(gzip.stdout.take().context("gzip has no output")?);
    let (status, bytes) = (gzip.wait()?, bytes?);
    ensure!(status.success(), "it is packed with gzip, and damaged");
    Ok(bytes)
}

fn decode(mut bytes: Vec<u8>) -> Result<String> {
    let letters: Vec<u8> = bytes
        .iter()
        .copied()
        .filter(|c| !c.is_ascii_whitespace())
        .collect();
    // No user data is valid base64 as it is: it has a `#`, a `:` or the like.
    if let Ok(decoded) = BASE64.decode(&letters)
        && (decoded.starts_with(&GZIP) || str::from_utf8(&decoded).is_ok())
    {
        bytes = decoded;
    }
    if bytes.starts_with(&GZIP) {
        bytes = unpack(&bytes)?;
    }
    let text = text::decode(bytes).map_err(anyhow::Error::msg)?;
    // The guest's kernel runs a script only if `#!` comes first, and takes a carriage return for a part of the path.
    let text = match text.trim_start() {
        script
            if (script.starts_with("#!") || script.starts_with("#cloud-boothook"))
                && script.split('\n').next().is_some_and(|line| line.ends_with('\r')) =>
        {
            script.replace("\r\n", "\n")
        }
        text => text.to_owned(),
    };
    check_user_data(&text).map_err(anyhow::Error::msg)?;
    ensure!(
        text.len() <= USER_DATA_MAX,
        "it has more than {} KiB: put it on a web server, and give a file with `#include` and its URL",
        USER_DATA_MAX >> 10
    );
    Ok(text)
}

/// Reads and checks a file.
pub fn read(path: &Path, caller: &Caller) -> Result<String> {
    let bytes = std::fs::File::open(path).and_then(text::read_bytes);
    let text = bytes.map_err(anyhow::Error::from).and_then(decode);
    let text = text.with_context(|| format!("--user-data {}", path.display()))?;
    check(&text, &format!("--user-data {}", path.display()), caller)?;
    Ok(text)
}

/// Refuses a `#cloud-config` that is no valid YAML.
pub(crate) fn check(text: &str, name: &str, caller: &Caller) -> Result<()> {
    yaml_error(text).map_or(Ok(()), |why| {
        let why = format!("{name} is not valid YAML ({why}), so cloud-init would probably ignore all of it");
        caller.doubt(&why, "correct it")
    })
}

/// What is wrong with the syntax of a `#cloud-config`. The parser of cloud-init takes a little more than YAML 1.2 allows.
fn yaml_error(text: &str) -> Option<String> {
    let mut events = text
        .starts_with("#cloud-config")
        .then(|| saphyr_parser::Parser::new_from_str(text))?;
    let error = events.find_map(Result::err)?;
    Some(format!("line {}: {}", error.marker().line(), error.info()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = "#!/bin/sh\necho größe\n";

    fn pack(bytes: &[u8]) -> Vec<u8> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Command::new("gzip")
            .arg("-c")
            .arg(file.path())
            .output()
            .unwrap()
            .stdout
    }

    #[test]
    fn every_form_gives_the_same_script() {
        let packed = pack(SCRIPT.as_bytes());
        for form in [
            SCRIPT.into(),
            format!("\u{feff}\r\n{}", SCRIPT.replace('\n', "\r\n")).into_bytes(),
            (BASE64.encode(SCRIPT.as_bytes()) + "\n").into_bytes(),
            BASE64.encode(&packed).into_bytes(),
            packed,
        ] {
            assert_eq!(decode(form).unwrap(), SCRIPT);
        }
    }

    #[test]
    fn broken_yaml_is_found_with_its_line() {
        assert_eq!(yaml_error("#cloud-config\r\nruncmd:\r\n- [ls, /]\r\n"), None);
        assert_eq!(yaml_error("#!/bin/sh\na: b: c\n"), None);
        let error = yaml_error("#cloud-config\na: 1\nb: c: d\n").unwrap();
        assert!(error.starts_with("line 3:"), "{error}");
        let is_taken =
            |force| check("#cloud-config\n- [a\n", "it", &Caller::default().forcing(force)).is_ok();
        assert_eq!([false, true].map(is_taken), [false, true]);
    }

    #[test]
    fn what_a_guest_would_ignore_is_refused() {
        let packed = pack(SCRIPT.as_bytes());
        for (form, words) in [
            (&b""[..], "empty"),
            (b"password: x\n", "#cloud-config"),
            (b"# cloud-config\n", "#cloud-config"),
            (b"---\n#cloud-config\n", "#cloud-config"),
            (b"apt update\n", "#!/bin/sh"),
            (&packed[..packed.len() - 4], "damaged"),
            (SCRIPT.repeat(2_000).as_bytes(), "#include"),
            (&pack(&vec![b' '; 8 << 20]), "MiB"),
        ] {
            let error = format!("{:#}", decode(form.to_vec()).unwrap_err());
            assert!(error.contains(words), "{words}: {error}");
        }
    }
}
