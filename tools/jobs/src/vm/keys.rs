//! Reads public ssh keys: lines as in `authorized_keys`, the form of RFC 4716, and the public part of PuTTY's files.
//!
//! No message quotes a file, which may hold a private key.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use data_encoding::BASE64;
use unibody_client::text::read_file;

/// The types of keys, each with the number of fields that follow the type in its encoding.
const TYPES: [(&str, usize); 8] = [
    ("ssh-ed25519", 1),
    ("ssh-rsa", 2),
    ("ssh-dss", 4),
    ("ecdsa-sha2-nistp256", 2),
    ("ecdsa-sha2-nistp384", 2),
    ("ecdsa-sha2-nistp521", 2),
    ("sk-ssh-ed25519@openssh.com", 2),
    ("sk-ecdsa-sha2-nistp256@openssh.com", 3),
];
/// The beginnings of the options of `authorized_keys` that take no value.
const FLAGS: &str = "no- restrict cert-authority verify-required touch-required pty agent-forwarding port-forwarding x11-forwarding user-rc";

/// The type of an encoded key, if the key is complete.
fn type_of(encoded: &str) -> Option<&'static str> {
    let bytes = BASE64.decode(encoded.as_bytes()).ok()?;
    let (mut rest, mut fields) = (&bytes[..], Vec::new());
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk()?;
        let (field, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        fields.push(field);
        rest = after;
    }
    let fits = |(name, count): &(&str, usize)| fields.len() == count + 1 && fields[0] == name.as_bytes();
    TYPES.into_iter().find(fits).map(|(name, _)| name)
}

/// Checks a line of `authorized_keys`.
pub fn check(line: &str) -> Result<(), &'static str> {
    let words: Vec<_> = line.split_ascii_whitespace().collect();
    let is_type = |word: &&str| TYPES.iter().any(|(name, _)| name == word);
    let Some(at) = words.iter().position(is_type) else {
        return Err(match words.first() {
            Some(word) if word.contains("-cert-") => "is a certificate: give the public key itself",
            Some(word) if type_of(word).is_some() => "lacks the type of the key, such as ssh-ed25519",
            _ => "is not a public key: one looks like `ssh-ed25519 AAAA... me@desk`",
        });
    };
    if words.get(at + 1).and_then(|encoded| type_of(encoded)) != Some(words[at]) {
        return Err("has a key that is cut short or damaged: copy it again, as one line");
    }
    let first = words[0].to_ascii_lowercase();
    let is_options = first.contains("=\"") || FLAGS.split(' ').any(|flag| first.starts_with(flag));
    match at == 0 || is_options {
        true => Ok(()),
        false => Err("has something before the key that is not an option of authorized_keys: remove it"),
    }
}

/// The keys in a text, as lines of `authorized_keys`. An error has the number of its line.
fn parse(text: &str) -> Result<Vec<String>, (usize, &'static str)> {
    let text = text.replace("\r\n", "\n");
    let mut lines = (1..).zip(text.split(['\n', '\r']).map(str::trim));
    let mut keys = Vec::new();
    let whole = |number, encoded: String| match type_of(&encoded) {
        Some(kind) => Ok(format!("{kind} {encoded}")),
        None => Err((number, "begins a key that is cut short or damaged: copy it again")),
    };
    while let Some((number, line)) = lines.next() {
        if line.starts_with("PuTTY-User-Key-File-") {
            let public = lines.map(|(_, line)| line);
            let public = public
                .skip_while(|line| !line.starts_with("Public-Lines:"))
                .skip(1);
            keys.push(whole(
                number,
                public.take_while(|line| !line.contains(':')).collect(),
            )?);
            break;
        } else if line.contains("BEGIN SSH2 PUBLIC KEY") {
            let (mut encoded, mut continues) = (String::new(), false);
            for (_, line) in lines.by_ref().take_while(|(_, line)| !line.starts_with("----")) {
                if !continues && !line.contains(':') {
                    encoded += line;
                }
                continues = line.ends_with('\\');
            }
            keys.push(whole(number, encoded)?);
        } else if line.starts_with("-----BEGIN") && line.contains("PUBLIC KEY") {
            return Err((
                number,
                "begins a key for OpenSSL: convert it with `ssh-keygen -i -m PKCS8 -f FILE`",
            ));
        } else if !line.is_empty() && !line.starts_with('#') {
            check(line).map_err(|why| (number, why))?;
            keys.push(line.to_owned());
        }
    }
    Ok(keys)
}

/// Reads the public keys in a file. If `path` is a private key, reads `path.pub` instead.
pub fn read(path: &Path) -> Result<Vec<String>> {
    let (mut path, mut text) = (path.to_owned(), read_file(path)?);
    let first = text.trim_start().lines().next().unwrap_or_default();
    if first.starts_with("-----BEGIN") && first.contains("PRIVATE KEY") {
        let private = path.display().to_string();
        path.as_mut_os_string().push(".pub");
        text = read_file(&path).with_context(|| {
            format!("{private} is a private key, and `ssh-keygen -y -f {private}` prints the public one")
        })?;
    }
    let keys = parse(&text).map_err(|(line, why)| anyhow!("line {line} of {} {why}", path.display()))?;
    if keys.is_empty() {
        bail!("{} has no key", path.display());
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::work::Random;

    const ENCODED: &str = "AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";

    fn forms() -> [String; 4] {
        let (start, end) = ENCODED.split_at(40);
        [
            format!("# the team\n\n  ssh-ed25519 {ENCODED} \n"),
            format!("ssh-ed25519 {ENCODED}"),
            format!(
                "---- BEGIN SSH2 PUBLIC KEY ----\nComment: \"a\\\nb\"\n{start}\n{end}\n---- END SSH2 PUBLIC KEY ----\n"
            ),
            format!(
                "PuTTY-User-Key-File-3: ssh-ed25519\nComment: a\nPublic-Lines: 2\n{start}\n{end}\nPrivate-Lines: 1\nAAAA\n"
            ),
        ]
    }

    #[test]
    fn every_form_gives_the_same_key() {
        let key = format!("ssh-ed25519 {ENCODED}");
        for form in forms() {
            for end in ["\n", "\r\n", "\r"] {
                assert_eq!(parse(&form.replace('\n', end)), Ok(vec![key.clone()]), "{form}");
            }
        }
        let limited = format!("from=\"10.0.0.1\",command=\"echo a\" {key} Jörg's desk");
        assert_eq!(parse(&format!("{key}\n{limited}")), Ok(vec![key, limited]));
    }

    #[test]
    fn what_is_no_key_is_refused_with_its_line() {
        for (line, words) in [
            ("Not Found".to_owned(), "not a public key"),
            ("256 SHA256:abc me (ED25519)".into(), "not a public key"),
            (format!("ssh-ed25519 {}", &ENCODED[..40]), "cut short"),
            (format!("ssh-ed25519 {}", &ENCODED[..20]), "cut short"),
            (format!("ssh-rsa {ENCODED}"), "damaged"),
            (format!("{ENCODED} me"), "lacks the type"),
            (format!("host.example ssh-ed25519 {ENCODED}"), "not an option"),
            ("ssh-ed25519-cert-v01@openssh.com AAAA".into(), "certificate"),
            ("-----BEGIN PUBLIC KEY-----".into(), "ssh-keygen -i"),
        ] {
            let error = parse(&format!("# one\n{line}\n")).unwrap_err();
            assert!(error.0 == 2 && error.1.contains(words), "{line}: {error:?}");
        }
    }

    #[test]
    fn whatever_is_made_of_a_damaged_file_is_a_key() {
        let (mut random, forms) = (Random::new(1), forms());
        for round in 0..20_000 {
            let mut text = forms[round % forms.len()].clone();
            let from = random.below(text.len() as u64) as usize;
            let to = text.len().min(from + random.below(6) as usize);
            text.replace_range(
                from..to,
                ["", "\n", " ", "é", ":", "////"][random.below(6) as usize],
            );
            for key in parse(&text).unwrap_or_default() {
                assert_eq!(check(&key), Ok(()), "{text}");
            }
        }
    }

    #[test]
    fn the_path_of_a_private_key_selects_its_pub_file() {
        let dir = tempfile::tempdir().unwrap();
        let (private, public) = (dir.path().join("id"), dir.path().join("id.pub"));
        std::fs::write(&private, "-----BEGIN OPENSSH PRIVATE KEY-----\nsecret\n").unwrap();
        assert!(read(&private).unwrap_err().to_string().contains("ssh-keygen -y"));
        let key = format!("ssh-ed25519 {ENCODED} me");
        std::fs::write(&public, format!("\u{feff}{key}\n")).unwrap();
        for path in [&private, &public] {
            assert_eq!(read(path).unwrap(), [key.as_str()]);
        }
    }
}
