//! The token with which a new node joins.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use unibody_dataplane::wire::handshake::{HandshakeError, Refusal};

use super::connection::{Channel, HANDSHAKE_MAX, Message, block_on, now};
use super::keyring::Keyring;
use super::secret::{ClusterSecret, hex};
use super::tls::Tls;

/// How long a join token lasts by default.
pub const JOIN_TOKEN_HOURS: u64 = 24;
/// How long a new node tries to reach the cluster, and its pause between two rounds.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);

/// What lets a new node get the cluster's secrets, and the addresses of some nodes.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    key: [u8; 32],
    /// Its end, seconds since 1970.
    pub until: u64,
    /// Addresses of nodes, `host:port`.
    pub seeds: Vec<String>,
}

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "JoinToken({:?})", self.seeds)
    }
}

impl std::fmt::Display for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "unibody-{}{:010x}-{}",
            hex(&self.key),
            self.until,
            self.seeds.join(",")
        )
    }
}

impl std::str::FromStr for JoinToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (digits, seeds) = text.trim().strip_prefix("unibody-")?.split_once('-')?;
            let (key, until) = digits.split_at_checked(64)?;
            let until = u64::from_str_radix(until, 16)
                .ok()
                .filter(|_| until.len() == 10)?;
            let seeds = seeds
                .split(',')
                .map(|seed| seed.contains(':').then(|| seed.to_owned()))
                .collect::<Option<_>>()?;
            Some(JoinToken {
                key: blake3::Hash::from_hex(key).ok()?.into(),
                until,
                seeds,
            })
        };
        parse().ok_or_else(|| {
            "this is not a join token: copy the whole line that `unibody node token` prints".into()
        })
    }
}

impl JoinToken {
    /// A token for so many hours.
    pub fn new(keyring: &Keyring, hours: u64, seeds: Vec<String>) -> Self {
        Self::lasting(keyring, hours * 3600, seeds)
    }

    /// The same for so many seconds.
    pub fn lasting(keyring: &Keyring, seconds: u64, seeds: Vec<String>) -> Self {
        let until = now() + seconds;
        JoinToken {
            key: keyring.secret().join_key(until),
            until,
            seeds,
        }
    }

    /// Gets the secrets from one of the nodes. Blocks. The error says what to do.
    pub(crate) fn redeem(&self) -> Result<Keyring, String> {
        let (tls, end, mut told) = (
            Tls::new(&crate::random::draw()),
            Instant::now() + PATIENCE,
            BTreeSet::new(),
        );
        loop {
            let mut refusal = None;
            for seed in &self.seeds {
                match block_on(HANDSHAKE_MAX, self.ask(&tls, seed)) {
                    Ok(secrets) => return Ok(Keyring::new(secrets)),
                    Err(HandshakeError::Refused(Refusal::Expired)) => {
                        refusal = Some(format!(
                            "the token has expired by the clock of the node at {seed}"
                        ))
                    }
                    Err(HandshakeError::Refused(Refusal::Token) | HandshakeError::WrongToken) => {
                        refusal = Some(format!(
                            "the token does not belong to the cluster of the node at {seed}, or is older than its last rotation"
                        ));
                    }
                    Err(error) => {
                        let why = format!("node {seed} could not be reached: {error}");
                        if told.insert(why.clone()) {
                            tracing::warn!("the cluster has not admitted this node yet: {why}");
                        }
                    }
                }
            }
            if let Some(why) = refusal {
                return Err(format!(
                    "{why}: run `unibody node token` on that node to get the right one"
                ));
            }
            if Instant::now() >= end {
                return Err(format!(
                    "no node of the cluster can be reached to join it: {}",
                    Vec::from_iter(told).join("; ")
                ));
            }
            std::thread::sleep(PAUSE);
        }
    }

    async fn ask(&self, tls: &Tls, seed: &str) -> Result<Vec<ClusterSecret>, HandshakeError> {
        let mut channel = Channel::dial(tls, TcpStream::connect(seed).await?).await?;
        channel
            .send(&Message::Join {
                until: self.until,
                proof: channel.prove(&self.key),
            })
            .await?;
        match channel.receive().await? {
            Message::Secrets { secrets, proof }
                if channel.is_proven(&self.key, &proof) && !secrets.is_empty() =>
            {
                Ok(secrets)
            }
            _ => Err(HandshakeError::WrongToken),
        }
    }
}
