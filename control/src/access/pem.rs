//! Reads certificates and keys in the forms in which people have them. `openssl` opens the binary and the encrypted ones.

use std::io::Write;
use std::process::{Command, Stdio};

use data_encoding::{BASE64, BASE64_MIME};

/// Most certificates of one file.
const CERTIFICATES_MAX: usize = 32;
/// The ways of `openssl` to turn a file into PEM. Older PKCS #12 files, as Windows has long written them, need `-legacy`.
const CONVERSIONS: [&str; 7] = [
    "pkcs12 -nodes -passin env:PASSPHRASE",
    "pkcs12 -nodes -legacy -passin env:PASSPHRASE",
    "pkcs7 -print_certs -inform DER",
    "x509 -inform DER -passin env:PASSPHRASE",
    "pkey -inform DER -passin env:PASSPHRASE",
    "pkcs8 -inform DER -passin env:PASSPHRASE",
    "pkey -inform PEM -passin env:PASSPHRASE",
];

/// What some files have.
#[derive(Default)]
pub(crate) struct Contents {
    /// As DER.
    pub(crate) certificates: Vec<Vec<u8>>,
    /// The last one, as PEM without a passphrase.
    pub(crate) key: Option<String>,
}

fn block(label: &str, der: &[u8]) -> String {
    format!(
        "-----BEGIN {label}-----\n{}-----END {label}-----\n",
        BASE64_MIME.encode(der).replace('\r', "")
    )
}

fn base64(text: &str) -> Option<Vec<u8>> {
    BASE64
        .decode(text.replace(char::is_whitespace, "").as_bytes())
        .ok()
}

fn convert(file: &[u8], passphrase: &str) -> Result<String, String> {
    for arguments in CONVERSIONS {
        let mut command = Command::new("openssl");
        command
            .args(arguments.split(' '))
            .env("PASSPHRASE", passphrase)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let output = command.spawn().and_then(|mut child| {
            // Write errors are ignored: `openssl` may refuse the file before it has read all of it.
            child.stdin.take().map(|mut input| input.write_all(file));
            child.wait_with_output()
        });
        let output = output.map_err(|error| {
            format!("this form needs the program openssl on the node ({error}): install it, or give PEM")
        })?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
    }
    let cause = if passphrase.is_empty() {
        "needs a passphrase"
    } else {
        "has another passphrase"
    };
    Err(format!(
        "the file {cause}, or is no certificate or key in PEM, DER, PKCS #7 or PKCS #12"
    ))
}

impl Contents {
    /// Adds a file: its text, or the Base64 of its bytes. This may block.
    pub(crate) fn add(&mut self, file: &str, passphrase: &str) -> Result<(), String> {
        let bytes = base64(file).unwrap_or_else(|| file.into());
        // Files that were joined can each have their own encoding.
        let text = String::from_iter(
            bytes
                .iter()
                .filter(|byte| (1..128).contains(*byte))
                .map(|&byte| char::from(byte)),
        );
        match text.contains("-----BEGIN ") || bytes.is_empty() {
            true => self.add_pem(&text, Some(passphrase)),
            false => self.add_pem(&convert(&bytes, passphrase)?, None),
        }
    }

    /// Without a passphrase the text comes from `openssl`, and is not converted again.
    fn add_pem(&mut self, text: &str, passphrase: Option<&str>) -> Result<(), String> {
        let damaged =
            || "a part between -----BEGIN and -----END is damaged or cut off: copy the file again".to_owned();
        if text.matches("BEGIN ").count() > CERTIFICATES_MAX {
            return Err(format!(
                "the file has more than {CERTIFICATES_MAX} certificates: give only your own, with its intermediate ones"
            ));
        }
        if text.matches("-----BEGIN ").count() != text.matches("-----END ").count() {
            return Err(damaged());
        }
        for part in text.split("-----BEGIN ").skip(1) {
            let (label, rest) = part.split_once("-----").ok_or_else(damaged)?;
            let (body, _) = rest.split_once("-----END ").ok_or_else(damaged)?;
            // A key that is encrypted in the old way has headers.
            let whole = || {
                body.contains("ENCRYPTED")
                    .then(|| format!("-----BEGIN {label}-----{body}-----END {label}-----\n").into_bytes())
            };
            let bytes = base64(body).or_else(whole).ok_or_else(damaged)?;
            match label {
                "EC PARAMETERS" | "DH PARAMETERS" | "PUBLIC KEY" | "X509 CRL" => {}
                _ if label.ends_with("REQUEST") => {
                    return Err(
                        "this is the request for a certificate: give what the authority has sent back".into(),
                    );
                }
                "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" if !body.contains(':') => {
                    self.key = Some(block(label, &bytes))
                }
                "CERTIFICATE" if self.certificates.contains(&bytes) => {}
                // Windows gives this label to PKCS #7, too.
                "CERTIFICATE" if x509_parser::parse_x509_certificate(&bytes).is_ok() => {
                    self.certificates.push(bytes)
                }
                _ => self.add_pem(&convert(&bytes, passphrase.ok_or_else(damaged)?)?, None)?,
            }
        }
        Ok(())
    }

    /// The certificates as PEM: the one with this index, then each one's issuer, then the others.
    pub(crate) fn chain(&self, first: usize) -> String {
        let parsed = self
            .certificates
            .iter()
            .filter_map(|der| Some((der, x509_parser::parse_x509_certificate(der).ok()?.1)));
        let (mut left, mut next, mut chain) = (Vec::from_iter(parsed), first, String::new());
        while next < left.len() {
            let (der, certificate) = left.remove(next);
            chain += &block("CERTIFICATE", der);
            next = left
                .iter()
                .position(|(_, other)| other.subject() == certificate.issuer())
                .unwrap_or(0);
        }
        chain
    }
}
