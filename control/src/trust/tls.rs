//! TLS 1.3 between nodes: X25519, AES-128-GCM and raw Ed25519 keys at both ends (RFC 7250), without resumption.
//!
//! TLS only proves that a peer has the key that it shows. Whether that key counts is decided afterwards, when the peer has named
//! its node.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, KeyLog, NamedGroup,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use unibody_client::tls::{PKCS8_PREFIX, provider};

use super::secret::hex;

/// What precedes the 32 bytes of a public Ed25519 key (RFC 8410).
const PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// A key that was shown, as the control state has it.
pub(super) fn public_key(shown: &[u8]) -> Option<String> {
    shown.strip_prefix(PUBLIC_PREFIX).map(hex)
}

/// Checks the signature of the handshake, for any key.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

/// The methods that both verifiers have.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("nodes speak only TLS 1.3".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature_with_raw_key(message, &key[..].into(), signed, &self.0)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    signatures!();

    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for AnyKey {
    signatures!();

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }
}

/// The traffic secrets of one connection, which a reactor needs to change its keys. rustls tells them only to a key log.
#[derive(Default)]
pub(super) struct Traffic {
    pub(super) dialer: OnceLock<[u8; 32]>,
    pub(super) listener: OnceLock<[u8; 32]>,
}

impl std::fmt::Debug for Traffic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Traffic")
    }
}

impl KeyLog for Traffic {
    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        match (label, secret.try_into()) {
            ("CLIENT_TRAFFIC_SECRET_0", Ok(secret)) => _ = self.dialer.set(secret),
            ("SERVER_TRAFFIC_SECRET_0", Ok(secret)) => _ = self.listener.set(secret),
            _ => {}
        }
    }
}

/// The settings of a node with one key.
pub(super) struct Tls {
    pub(super) public: String,
    pub(super) client: ClientConfig,
    pub(super) server: ServerConfig,
}

impl Tls {
    /// `seed` is a random text.
    pub(super) fn new(seed: &str) -> Self {
        let mut provider = CryptoProvider::clone(&provider());
        provider
            .cipher_suites
            .retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
        provider
            .kx_groups
            .retain(|group| group.name() == NamedGroup::X25519);
        let (verifier, provider) = (
            Arc::new(AnyKey(provider.signature_verification_algorithms)),
            Arc::new(provider),
        );
        let private = [
            PKCS8_PREFIX,
            &blake3::derive_key("unibody 2026-12 key of a node", seed.as_bytes()),
        ]
        .concat();
        let private = provider
            .key_provider
            .load_private_key(PrivatePkcs8KeyDer::from(private).into())
            .expect("any 32 bytes are an Ed25519 key");
        let shown = private.public_key().expect("ring knows the public key").to_vec();
        let public = public_key(&shown).expect("the key is one of Ed25519");
        let key = Arc::new(CertifiedKey::new(vec![shown.into()], private));
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&key))));
        (client.resumption, client.enable_secret_extraction) = (Resumption::disabled(), true);
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(key)));
        (server.send_tls13_tickets, server.enable_secret_extraction) = (0, true);
        Tls {
            public,
            client,
            server,
        }
    }

    pub(super) fn connector(&self, traffic: &Arc<Traffic>) -> TlsConnector {
        let mut config = self.client.clone();
        config.key_log = Arc::clone(traffic) as _;
        Arc::new(config).into()
    }

    pub(super) fn acceptor(&self, traffic: &Arc<Traffic>) -> TlsAcceptor {
        let mut config = self.server.clone();
        config.key_log = Arc::clone(traffic) as _;
        Arc::new(config).into()
    }
}
