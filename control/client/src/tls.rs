//! The certificates of the API.
//!
//! The key of the cluster's certificate authority is derived from the API token. Every node and every holder of the
//! token therefore computes the same authority, and nothing has to be stored or distributed. Each start of a node
//! draws a new key, and certifies it with that authority. Other tokens end with the public key of the authority.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SignatureScheme};

/// The name that is in the certificate of every node. Clients that ask for it can use any address.
const NAME: &str = "unibody";
/// The first byte that a client of TLS sends. No request of HTTP begins with it.
pub const FIRST_BYTE: u8 = 22;
/// What precedes the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410).
pub const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The cryptography of all TLS.
#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, but is much smaller than AWS-LC"
)]
pub fn provider() -> Arc<CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}

fn key(seed: &[u8; 32]) -> KeyPair {
    KeyPair::from_pkcs8_der_and_sign_algo(&[PKCS8_PREFIX, seed].concat().into(), &rcgen::PKCS_ED25519)
        .expect("any 32 bytes are an Ed25519 key")
}

/// A certificate that is always valid, so that a wrong clock locks nobody out. Invalid `hosts` are left out.
fn parameters(subject: &str, mut hosts: Vec<String>) -> CertificateParams {
    hosts.retain(|host| ServerName::try_from(host.as_str()).is_ok());
    let mut parameters = CertificateParams::new(hosts).expect("valid names are ASCII");
    parameters.distinguished_name.push(DnType::CommonName, subject);
    parameters.not_before = rcgen::date_time_ymd(1970, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(9999, 1, 1);
    parameters
}

/// Users keep copies of this certificate: its key and its subject must never change.
fn authority(token: &str) -> CertifiedIssuer<'static, KeyPair> {
    let seed = blake3::derive_key("unibody 2026-12 certificate authority", token.as_bytes());
    let mut parameters = parameters("Unibody cluster", Vec::new());
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    CertifiedIssuer::self_signed(parameters, key(&seed)).expect("the parameters are constant")
}

/// The certificate of the cluster that has this API token, as PEM. It is not secret.
pub fn certificate(token: &str) -> String {
    authority(token).pem()
}

/// The public key of the cluster's authority, as other tokens than the API token have it after their last dot.
pub fn public_key(token: &str) -> String {
    authority(token)
        .key()
        .public_key_raw()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// The public key in a token.
pub(crate) fn key_in(token: &str) -> Option<[u8; 32]> {
    blake3::Hash::from_hex(token.rsplit_once('.')?.1)
        .ok()
        .map(Into::into)
}

/// Chooses a certificate for a browser, by the name that it asks for.
pub type ForBrowsers = Box<dyn Fn(Option<&str>) -> Option<Arc<CertifiedKey>> + Send + Sync>;

/// Browsers do not accept Ed25519, so they get another certificate. So does a client that asks for an unknown name.
struct Chooser {
    hosts: Vec<String>,
    own: Arc<CertifiedKey>,
    for_browsers: ForBrowsers,
}

impl std::fmt::Debug for Chooser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Chooser")
    }
}

impl ResolvesServerCert for Chooser {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name();
        let is_served = hello.signature_schemes().contains(&SignatureScheme::ED25519)
            && name.is_none_or(|name| self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name)));
        (!is_served)
            .then(|| (self.for_browsers)(name))
            .flatten()
            .or_else(|| Some(Arc::clone(&self.own)))
    }
}

/// Reads certificates and their key from PEM. The error says what is wrong with them.
pub fn certified_key(chain: &str, key: &str) -> Result<CertifiedKey, String> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .ok()
        .filter(|chain| !chain.is_empty());
    let chain = chain.ok_or("the certificate is not PEM: it must have a line -----BEGIN CERTIFICATE-----")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| "the key is not PEM, or has a passphrase: `openssl pkey -in FILE` converts it")?;
    CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            "the key does not belong to the certificate: give the one with which that was requested"
                .into()
        }
rustls::Error::General(_) => "the key is of a kind that browsers or nodes do not support, such as P-521: get a certificate for RSA with 2048 to 4096 bits, P-256 or P-384".into(),
        other => format!("the certificate or its key can not be used: {other}"),
    })
}

/// The settings of a node that is known as `hosts`.
pub fn server(token: &str, mut hosts: Vec<String>, for_browsers: ForBrowsers) -> Arc<ServerConfig> {
    hosts.extend([NAME, "localhost", "127.0.0.1", "::1"].map(String::from));
    hosts.sort();
    hosts.dedup();
    let mut parameters = parameters("Unibody node", hosts.clone());
    parameters.use_authority_key_identifier_extension = true;
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let mut seed = [0; 32];
    (provider().secure_random.fill(&mut seed)).expect("the system has random numbers");
    let key = key(&seed);
    let certificate = parameters
        .signed_by(&key, &authority(token))
        .expect("the names were checked");
    let own = certified_key(&certificate.pem(), &key.serialize_pem())
        .expect("the certificate was made for this key")
        .into();
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Chooser {
            hosts,
            own,
            for_browsers,
        }));
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// The settings of a client that accepts only the nodes of the cluster with this token.
pub fn client(token: &str) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots
        .add(authority(token).der().clone())
        .expect("the certificate is well-formed");
    if let Some(key) = key_in(token) {
        // All authorities have the same subject, so only the key is replaced. It is the last part of SubjectPublicKeyInfo.
        let info = &mut roots.roots[0].subject_public_key_info;
        *info = [&info[..info.len() - key.len()], &key].concat().into();
    }
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.3")
        .with_root_certificates(roots)
        .with_no_client_auth();
    Arc::new(config)
}

/// The name that a [`client`] asks for.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from(NAME).expect("the name is valid")
}
