//! The handshake of version 1: both ends of a new connection prove that they know the cluster's token, before anything else is
//! accepted.
//!
//! There are three fixed-size messages. The dialer sends its purpose and a nonce (`Hello`), the listener replies with
//! its own nonce and its proof (`Answer`), and the dialer sends its proof (`Proof`). A proof is a BLAKE3 hash, keyed by
//! the token, over the prover's role and every byte of the first two messages: nonces, nodes, incarnations, purpose,
//! versions and parameters. It is therefore invalid on another connection, in the other direction, or after tampering.
//! Either end may send a `Refusal` with a reason. A refusal is not authenticated, and only ends the attempt.
//!
//! Invariants:
//! * The handshake reads at most [`Handshake::wants`] bytes at a time and buffers at most [`MESSAGE_MAX`]. It never
//!   reads past its last message: later bytes belong to the protocol of the connection's purpose.
//! * Until the peer is authenticated, its bytes affect only the handshake.
//! * Each nonce is used for only one proof. The caller must supply fresh random nonces.
//!
//! Deliberately absent: sockets, time and randomness, which the driver provides. Version 1 encrypts nothing, and a process that knows
//! the token can claim to be any node. It is used only with older programs: the control plane has the handshake of version 2.

mod outcome;

use std::fmt;

pub use outcome::{Counts, CountsNow, HandshakeError, Refusal, reason};

pub use crate::ids::NodeId;

/// Lowest version of this handshake.
pub const VERSION_MIN: u16 = 1;
/// Highest version of this handshake.
pub const VERSION_MAX: u16 = 1;

/// The version that continues with TLS after the head of the dialer.
pub const VERSION_TLS: u16 = 2;
/// The first bytes of a handshake, by which a listener distinguishes it from other protocols.
pub const MAGIC: [u8; 8] = *b"UniBodyW";
/// Bytes with which each message begins.
pub const HEAD: usize = 16;
const IDENTITY: usize = 8 + 8 + 16 + 32 + PARAMS;
const PROOF: usize = 32;
/// Bytes of a purpose's own parameters.
pub const PARAMS: usize = 32;
/// Longest message, bytes.
pub const MESSAGE_MAX: usize = HEAD + IDENTITY + PROOF;

const HELLO: u8 = 1;
const ANSWER: u8 = 2;
const PROVE: u8 = 3;
const REFUSAL: u8 = 4;

/// A random id for one run of a node's process. While it is unchanged, the process still has all its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Incarnation(pub u128);

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Purpose {
    /// The control plane.
    Control = 1,
    /// Requests to replicas.
    Data = 2,
}

impl Purpose {
    fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Purpose::Control),
            2 => Some(Purpose::Data),
            _ => None,
        }
    }
}

/// The secret that all nodes of a cluster share. It must not be guessable (32 random bytes): with a listener's proof
/// anybody who can dial it can try tokens offline.
#[derive(Clone)]
pub struct Token([u8; 32]);

impl Token {
    /// Derives the token from the secret that the operator provided.
    pub fn new(secret: &[u8]) -> Self {
        Token(blake3::derive_key(
            "unibody 2026-01 cluster token, wire handshake",
            secret,
        ))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// A secret of this connection alone, known to both ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SessionKey(pub [u8; 32]);

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKey(..)")
    }
}

/// The local end's identity and secrets.
#[derive(Clone, Debug)]
pub struct Local {
    /// This node.
    pub node: NodeId,
    /// This process.
    pub incarnation: Incarnation,
    /// The cluster's secret.
    pub token: Token,
    /// Random bytes, never used before.
    pub nonce: [u8; 32],
}

/// Parameters of a purpose, which defines their meaning. The proofs cover them.
pub type Params = [u8; PARAMS];

/// The authenticated other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its node.
    pub node: NodeId,
    /// Its process.
    pub incarnation: Incarnation,
    /// What the connection is for.
    pub purpose: Purpose,
    /// The negotiated protocol version.
    pub version: u16,
    /// Its parameters.
    pub params: Params,
    /// The connection's secret.
    pub key: SessionKey,
    /// Set for a link that is encrypted.
    pub secrets: Option<super::record::Secrets>,
}

/// The state of one end.
#[derive(Debug)]
enum State {
    /// The dialer has sent its hello.
    AwaitAnswer {
        purpose: Purpose,
        expect: Option<NodeId>,
    },
    /// The listener has not received a hello yet.
    AwaitHello {
        serves: Vec<(Purpose, Params)>,
    },
    /// The listener has sent its answer.
    AwaitProof {
        peer: Peer,
        proof: blake3::Hash,
    },
    /// The handshake has succeeded. Later bytes belong to the purpose's protocol.
    Done(Peer),
    Failed,
}

/// One end of a handshake, as a sans-I/O state machine.
///
/// Send [`Handshake::output`], read exactly [`Handshake::wants`] bytes, and pass them to [`Handshake::input`]. Repeat
/// until `wants` returns zero. Then send the remaining output, and get the peer from [`Handshake::finish`]. Send the
/// output after an error too: it may tell the other end the reason.
#[derive(Debug)]
pub struct Handshake {
    local: Local,
    state: State,
    /// The bytes received of the present message.
    message: [u8; MESSAGE_MAX],
    have: usize,
    output: Vec<u8>,
    /// Both first messages as sent, without the proof.
    transcript: [u8; 2 * (HEAD + IDENTITY)],
}

impl Handshake {
    /// Starts the dialer's side. If `expect` is set, any other node is refused.
    pub fn dial(local: Local, purpose: Purpose, params: Params, expect: Option<NodeId>) -> Self {
        let mut handshake = Self::new(local, State::AwaitAnswer { purpose, expect });
        let hello = handshake.identity(HELLO, purpose as u8, VERSION_MIN, VERSION_MAX, &params);
        handshake.transcript[..hello.len()].copy_from_slice(&hello);
        handshake.output.extend_from_slice(&hello);
        handshake
    }

    /// Starts the listener's side. `serves` lists the accepted purposes, each with the parameters to send.
    pub fn listen(local: Local, serves: &[(Purpose, Params)]) -> Self {
        let serves = serves.to_vec();
        Self::new(local, State::AwaitHello { serves })
    }

    fn new(local: Local, state: State) -> Self {
        Handshake {
            local,
            state,
            message: [0; MESSAGE_MAX],
            have: 0,
            output: Vec::with_capacity(MESSAGE_MAX),
            transcript: [0; 2 * (HEAD + IDENTITY)],
        }
    }

    /// Refuses the peer because there are too many connections. Send [`Handshake::output`], then close the socket.
    pub fn refuse_busy(&mut self) {
        self.refuse(Refusal::Busy);
        self.state = State::Failed;
    }

    /// Takes all pending output.
    pub fn output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// The number of bytes to read next, or zero if the handshake has ended.
    pub fn wants(&self) -> usize {
        match self.state {
            State::Done(_) | State::Failed => 0,
            _ if self.have < HEAD => HEAD - self.have,
            _ => HEAD + self.body() - self.have,
        }
    }

    /// The body length for the received header, or zero if that message is not expected now.
    fn body(&self) -> usize {
        match (&self.state, self.message[8]) {
            (State::AwaitAnswer { .. }, ANSWER) => IDENTITY + PROOF,
            (State::AwaitHello { .. }, HELLO) => IDENTITY,
            (State::AwaitProof { .. }, PROVE) => PROOF,
            _ => 0,
        }
    }

    /// Processes bytes from the peer. Pass at most `wants()` bytes.
    ///
    /// # Errors
    /// The handshake has failed. Send the pending output, then close the socket.
    pub fn input(&mut self, bytes: &[u8]) -> Result<(), HandshakeError> {
        assert!(
            bytes.len() <= self.wants(),
            "the input should not exceed `wants()`"
        );
        self.message[self.have..self.have + bytes.len()].copy_from_slice(bytes);
        let head_was_there = self.have >= HEAD;
        self.have += bytes.len();
        let result = if self.have < HEAD {
            Ok(())
        } else {
            let head = if head_was_there { Ok(()) } else { self.head() };
            match head {
                Ok(()) if self.have == HEAD + self.body() => self.take_message(),
                head => head,
            }
        };
        if let Err(error) = &result {
            if let Some(reason) = reason(error) {
                self.refuse(reason);
            }
            self.state = State::Failed;
        }
        result
    }

    /// The authenticated peer, if the handshake has succeeded.
    pub fn finish(self) -> Option<Peer> {
        match self.state {
            State::Done(peer) => Some(peer),
            _ => None,
        }
    }

    /// Validates a message's header before waiting for its body.
    fn head(&self) -> Result<(), HandshakeError> {
        let head = &self.message[..HEAD];
        if head[..8] != MAGIC {
            return Err(HandshakeError::Malformed("foreign magic"));
        }
        let (kind, code) = (head[8], head[9]);
        let (min, max) = (u16_at(head, 10), u16_at(head, 12));
        match (&self.state, kind) {
            (_, REFUSAL) => match Refusal::from_code(code) {
                Some(Refusal::Version) => Err(HandshakeError::WrongVersion { min, max }),
                Some(reason) => Err(HandshakeError::Refused(reason)),
                None => Err(HandshakeError::Malformed("unknown refusal")),
            },
            (State::AwaitHello { serves }, HELLO) => {
                // Check the version first, because a newer version may define the other fields differently.
                if min > max {
                    return Err(HandshakeError::Malformed("versions"));
                }
                if max < VERSION_MIN || min > VERSION_MAX {
                    return Err(HandshakeError::WrongVersion { min, max });
                }
                if serves.iter().all(|(purpose, _)| *purpose as u8 != code) {
                    return Err(HandshakeError::WrongPurpose { code });
                }
                Ok(())
            }
            (State::AwaitAnswer { purpose, .. }, ANSWER) => {
                if min != max {
                    return Err(HandshakeError::Malformed("version"));
                }
                if !(VERSION_MIN..=VERSION_MAX).contains(&min) {
                    return Err(HandshakeError::WrongVersion { min, max });
                }
                if code != *purpose as u8 {
                    return Err(HandshakeError::WrongPurpose { code });
                }
                Ok(())
            }
            (State::AwaitProof { peer, .. }, PROVE) => {
                if head[..HEAD] != self::head(PROVE, peer.purpose as u8, 0, 0) {
                    return Err(HandshakeError::Malformed("proof"));
                }
                Ok(())
            }
            _ => Err(HandshakeError::Malformed("unexpected message")),
        }
    }

    fn take_message(&mut self) -> Result<(), HandshakeError> {
        self.have = 0;
        match std::mem::replace(&mut self.state, State::Failed) {
            State::AwaitHello { serves } => self.take_hello(&serves),
            State::AwaitAnswer { purpose, expect } => self.take_answer(purpose, expect),
            State::AwaitProof { peer, proof } => {
                // `blake3::Hash` compares in constant time.
                if proof != self.proof_at(HEAD) {
                    return Err(HandshakeError::WrongToken);
                }
                self.state = State::Done(peer);
                Ok(())
            }
            State::Done(_) | State::Failed => unreachable!("no input is accepted in this state"),
        }
    }

    fn take_hello(&mut self, serves: &[(Purpose, Params)]) -> Result<(), HandshakeError> {
        let hello = &self.message[..HEAD + IDENTITY];
        let purpose = Purpose::from_code(hello[9]).ok_or(HandshakeError::Malformed("purpose"))?;
        let (_, params) = serves
            .iter()
            .find(|(served, _)| *served == purpose)
            .ok_or(HandshakeError::WrongPurpose { code: hello[9] })?;
        let version = u16_at(hello, 12).min(VERSION_MAX);
        self.transcript[..hello.len()].copy_from_slice(hello);
        let answer = self.identity(ANSWER, purpose as u8, version, version, params);
        self.transcript[HEAD + IDENTITY..].copy_from_slice(&answer);
        self.not_myself()?;
        self.output.extend_from_slice(&answer);
        let own = self.prove(b"listener");
        self.output.extend_from_slice(own.as_bytes());
        self.state = State::AwaitProof {
            peer: self.peer(purpose, version),
            proof: self.prove(b"dialer"),
        };
        Ok(())
    }

    fn take_answer(&mut self, purpose: Purpose, expect: Option<NodeId>) -> Result<(), HandshakeError> {
        self.transcript[HEAD + IDENTITY..].copy_from_slice(&self.message[..HEAD + IDENTITY]);
        if self.prove(b"listener") != self.proof_at(HEAD + IDENTITY) {
            return Err(HandshakeError::WrongToken);
        }
        self.not_myself()?;
        let peer = self.peer(purpose, u16_at(&self.message, 10));
        if let Some(wanted) = expect.filter(|wanted| *wanted != peer.node) {
            let found = peer.node;
            return Err(HandshakeError::WrongNode { wanted, found });
        }
        let own = self.prove(b"dialer");
        self.output.extend_from_slice(&head(PROVE, purpose as u8, 0, 0));
        self.output.extend_from_slice(own.as_bytes());
        self.state = State::Done(peer);
        Ok(())
    }

    fn not_myself(&self) -> Result<(), HandshakeError> {
        if incarnation_at(&self.message) == self.local.incarnation {
            return Err(HandshakeError::Itself);
        }
        Ok(())
    }

    /// The sender of the current message. Use it only after its proof was verified.
    fn peer(&self, purpose: Purpose, version: u16) -> Peer {
        Peer {
            node: NodeId(u64_at(&self.message, HEAD)),
            incarnation: incarnation_at(&self.message),
            purpose,
            version,
            params: array_at(&self.message, HEAD + 64),
            key: SessionKey(*self.prove(b"session").as_bytes()),
            secrets: None,
        }
    }

    fn prove(&self, role: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.local.token.0);
        // The length prefix ensures that no encoded role is a prefix of another.
        hasher.update(&[role.len() as u8]);
        hasher.update(role);
        hasher.update(&self.transcript);
        hasher.finalize()
    }

    fn proof_at(&self, at: usize) -> blake3::Hash {
        blake3::Hash::from_bytes(array_at(&self.message, at))
    }

    fn identity(&self, kind: u8, code: u8, min: u16, max: u16, params: &Params) -> [u8; HEAD + IDENTITY] {
        let mut bytes = [0; HEAD + IDENTITY];
        bytes[..HEAD].copy_from_slice(&head(kind, code, min, max));
        bytes[16..24].copy_from_slice(&self.local.node.0.to_le_bytes());
        // Bytes 24..32 stay zero.
        bytes[32..48].copy_from_slice(&self.local.incarnation.0.to_le_bytes());
        bytes[48..80].copy_from_slice(&self.local.nonce);
        bytes[80..].copy_from_slice(params);
        bytes
    }

    fn refuse(&mut self, reason: Refusal) {
        self.output.clear();
        let message = head(REFUSAL, reason as u8, VERSION_MIN, VERSION_MAX);
        self.output.extend_from_slice(&message);
    }
}

/// What a dialer of version 2 sends before TLS.
pub fn tls_hello() -> [u8; HEAD] {
    head(HELLO, 0, VERSION_TLS, VERSION_TLS)
}

/// What a listener that has left version 1 behind answers to another head.
pub fn tls_only() -> [u8; HEAD] {
    head(REFUSAL, Refusal::Version as u8, VERSION_TLS, VERSION_TLS)
}

fn head(kind: u8, code: u8, min: u16, max: u16) -> [u8; HEAD] {
    let mut head = [0; HEAD];
    head[..8].copy_from_slice(&MAGIC);
    (head[8], head[9]) = (kind, code);
    head[10..12].copy_from_slice(&min.to_le_bytes());
    head[12..14].copy_from_slice(&max.to_le_bytes());
    head
}

fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("N bytes")
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(array_at(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

fn incarnation_at(message: &[u8]) -> Incarnation {
    Incarnation(u128::from_le_bytes(array_at(message, 32)))
}

#[cfg(test)]
mod tests;
