//! `unibody certificate`: the certificates that nodes show to browsers.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::access::{CertificateSummary, NewCertificate};
use unibody_client::text::{decode, read_bytes, read_file};
use unibody_jobs::local_time;
use unibody_state::Secret;

use crate::flags::node::NodeArgs;
use crate::output::{self, Out};

const NONE_YET: &str =
    "the cluster has no certificate for browsers yet: all nodes need this version, see `unibody status`";

#[derive(Args)]
pub(crate) struct CertificateArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: CertificateCommand,
}

#[derive(Subcommand)]
enum CertificateCommand {
    /// Show the names, expiry dates and fingerprints of the certificates.
    Show,
    /// Print the cluster's web authority as PEM, to be installed as trusted.
    Authority,
    /// Install your own certificate on all nodes. It is served for its names.
    Set {
        /// A file with the certificate and any intermediate ones: PEM, DER, PKCS #7 (.p7b) or PKCS #12 (.pfx, .p12).
        chain: PathBuf,
        /// A file with its private key, unless the first file has that.
        key: Option<PathBuf>,
        /// A file whose first line is the passphrase of the key or the PKCS #12 file.
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// Delete your own certificate.
    Delete,
    /// Create a new web authority for the current nodes. Users have to install it again.
    Renew,
}

/// A certificate or a key as the API takes it: as text, or else in Base64.
pub(super) fn read(path: &Path) -> Result<String> {
    let bytes = std::fs::File::open(path)
        .and_then(read_bytes)
        .with_context(|| format!("{} can not be read", path.display()))?;
    let text = decode(bytes.clone()).ok().filter(|text| text.is_ascii());
    Ok(text.unwrap_or_else(|| data_encoding::BASE64.encode(&bytes)))
}

pub(crate) fn run(args: CertificateArgs, out: Out) -> Result<()> {
    let client = args.node.cluster()?;
    match args.command {
        CertificateCommand::Show => {}
        CertificateCommand::Authority => {
            let authority = client.certificates()?.authority.context(NONE_YET)?;
            return out.done(authority.pem.trim_end(), &json!(authority));
        }
        CertificateCommand::Set {
            chain,
            key,
            passphrase_file,
        } => {
            let passphrase = passphrase_file.as_deref().map(read_file).transpose()?;
            client.set_certificate(Some(&NewCertificate {
                chain: read(&chain)?,
                key: Secret(key.as_deref().map(read).transpose()?.unwrap_or_default()),
                passphrase: passphrase.map(|text| Secret(text.lines().next().unwrap_or_default().into())),
            }))?;
        }
        CertificateCommand::Delete => client.set_certificate(None)?,
        CertificateCommand::Renew => {
            client.renew_authority()?;
            output::warn([
                "browsers do not trust the new authority yet: `unibody certificate authority` prints it",
            ]);
        }
    }
    let all = client.certificates()?;
    let text = |(what, found): (&str, &Option<CertificateSummary>)| {
        let CertificateSummary {
            names,
            until,
            fingerprint,
            ..
        } = found.as_ref()?;
        Some(format!(
            "{what}: until {}, for {}\n  SHA-256 {fingerprint}",
            local_time(*until),
            names.join(", ")
        ))
    };
    let kinds = [
        ("authority", &all.authority),
        ("nodes", &all.nodes),
        ("own", &all.own),
    ];
    let text = kinds.into_iter().filter_map(text).collect::<Vec<_>>().join("\n");
    out.done(if text.is_empty() { NONE_YET } else { &text }, &json!(all))
}
