//! Tests of both ends of the handshake: in memory, and with a man in the middle.

use proptest::prelude::*;

use super::*;

const SERVES: &[(Purpose, Params)] = &[(Purpose::Control, [1; PARAMS]), (Purpose::Data, [2; PARAMS])];

fn local(node: u64, secret: &str) -> Local {
    Local {
        node: NodeId(node),
        incarnation: Incarnation(u128::from(node) << 64 | 5),
        token: Token::new(secret.as_bytes()),
        nonce: [node as u8; 32],
    }
}

fn dialer() -> Handshake {
    Handshake::dial(local(1, "secret"), Purpose::Data, [9; PARAMS], Some(NodeId(2)))
}

fn listener() -> Handshake {
    Handshake::listen(local(2, "secret"), SERVES)
}

type Ends = (Result<Peer, HandshakeError>, Result<Peer, HandshakeError>);

/// Passes bytes between the two ends until both have finished or stalled. `meddle(number, bytes)` may change each
/// message.
fn carry(mut a: Handshake, mut b: Handshake, mut meddle: impl FnMut(usize, &mut Vec<u8>)) -> Ends {
    let mut queues = [Vec::new(), Vec::new()];
    let mut errors = [None, None];
    let mut number = 0;
    loop {
        let mut moved = false;
        for (i, end) in [&mut a, &mut b].into_iter().enumerate() {
            let mut said = end.output();
            if !said.is_empty() {
                meddle(number, &mut said);
                number += 1;
                queues[1 - i].extend(said);
                moved = true;
            }
            while end.wants() > 0 && !queues[i].is_empty() {
                // Deliver the input in pieces where possible.
                let now = end.wants().div_ceil(2).min(queues[i].len());
                let bytes: Vec<u8> = queues[i].drain(..now).collect();
                moved = true;
                if let Err(error) = end.input(&bytes) {
                    errors[i] = Some(error);
                }
            }
        }
        if !moved {
            break;
        }
    }
    let [first, second] = errors;
    let over = |end: Handshake, error: Option<HandshakeError>| match (end.finish(), error) {
        (Some(peer), None) => Ok(peer),
        (None, Some(error)) => Err(error),
        (None, None) => Err(HandshakeError::TimedOut),
        (Some(_), Some(error)) => panic!("a failed handshake returned a peer: {error}"),
    };
    (over(a, first), over(b, second))
}

fn plain(a: Handshake, b: Handshake) -> Ends {
    carry(a, b, |_, _| ())
}

#[test]
fn both_ends_identify_the_peer_and_share_a_key() {
    let (a, b) = plain(dialer(), listener());
    let (a, b) = (a.unwrap(), b.unwrap());
    assert_eq!((a.node, b.node), (NodeId(2), NodeId(1)));
    assert_eq!(a.incarnation, Incarnation(2 << 64 | 5));
    assert_eq!(b.incarnation, Incarnation(1 << 64 | 5));
    assert_eq!((a.params, b.params), ([2; PARAMS], [9; PARAMS]));
    assert_eq!((a.purpose, b.purpose), (Purpose::Data, Purpose::Data));
    assert_eq!((a.version, b.version), (1, 1));
    assert_eq!(a.key, b.key);
    assert_ne!(a.key.0, [0; 32]);
    // A different nonce gives a different key.
    let mut other = local(1, "secret");
    other.nonce[31] ^= 1;
    let again = Handshake::dial(other, Purpose::Data, [9; PARAMS], None);
    assert_ne!(plain(again, listener()).0.unwrap().key, a.key);
}

#[test]
fn both_ends_report_a_wrong_token() {
    let stranger = Handshake::dial(local(1, "guess"), Purpose::Data, [0; PARAMS], None);
    let (a, b) = plain(stranger, listener());
    assert!(matches!(a, Err(HandshakeError::WrongToken)));
    assert!(matches!(b, Err(HandshakeError::Refused(Refusal::Token))));
    let counts = Counts::default();
    counts.count(&a);
    counts.count(&b);
    counts.count(&Ok(()));
    assert_eq!(
        counts.now(),
        CountsNow {
            wrong_token: 2,
            accepted: 1,
            ..CountsNow::default()
        }
    );
}

#[test]
fn a_dialer_that_does_not_know_the_token_is_refused() {
    // The dialer ignores the listener's mismatching proof, and forges its own.
    let mut b = listener();
    let mut a = Handshake::dial(local(1, "guess"), Purpose::Data, [0; PARAMS], None);
    let hello = a.output();
    b.input(&hello[..HEAD]).unwrap();
    b.input(&hello[HEAD..]).unwrap();
    let answer = b.output();
    let mut forged = head(PROVE, Purpose::Data as u8, 0, 0).to_vec();
    // The listener's own proof, sent back.
    forged.extend_from_slice(&answer[HEAD + IDENTITY..]);
    b.input(&forged[..HEAD]).unwrap();
    assert!(matches!(
        b.input(&forged[HEAD..]),
        Err(HandshakeError::WrongToken)
    ));
    assert_eq!(b.wants(), 0);
    assert_eq!(b.output()[9], Refusal::Token as u8);
    assert!(b.finish().is_none());
}

#[test]
fn reflected_messages_are_refused() {
    // A dialer whose hello comes back to it.
    let mut a = dialer();
    let hello = a.output();
    assert!(matches!(
        a.input(&hello[..HEAD]),
        Err(HandshakeError::Malformed("unexpected message"))
    ));
    // An attacker without the token relays between two listeners. The answer of one is not a valid proof for the other.
    let (mut b, mut c) = (listener(), Handshake::listen(local(3, "secret"), SERVES));
    for end in [&mut b, &mut c] {
        end.input(&hello[..HEAD]).unwrap();
        end.input(&hello[HEAD..]).unwrap();
    }
    let answer = b.output();
    let mut proof = head(PROVE, Purpose::Data as u8, 0, 0).to_vec();
    proof.extend_from_slice(&answer[HEAD + IDENTITY..]);
    c.input(&proof[..HEAD]).unwrap();
    assert!(matches!(c.input(&proof[HEAD..]), Err(HandshakeError::WrongToken)));
}

#[test]
fn a_replayed_proof_is_refused() {
    let mut recorded = Vec::new();
    let (a, b) = carry(dialer(), listener(), |_, bytes| recorded.push(bytes.clone()));
    assert!(a.is_ok() && b.is_ok());
    // The same hello and proof again, to a listener with a fresh nonce.
    let mut fresh = local(2, "secret");
    fresh.nonce = [77; 32];
    let mut b = Handshake::listen(fresh, SERVES);
    b.input(&recorded[0][..HEAD]).unwrap();
    b.input(&recorded[0][HEAD..]).unwrap();
    b.input(&recorded[2][..HEAD]).unwrap();
    assert!(matches!(
        b.input(&recorded[2][HEAD..]),
        Err(HandshakeError::WrongToken)
    ));
}

#[test]
fn wrong_node_wrong_purpose_and_self_dial_give_distinct_errors() {
    let other = Handshake::dial(local(1, "secret"), Purpose::Data, [0; PARAMS], Some(NodeId(7)));
    let (a, b) = plain(other, listener());
    assert!(matches!(
        a,
        Err(HandshakeError::WrongNode {
            wanted: NodeId(7),
            found: NodeId(2)
        })
    ));
    assert!(matches!(b, Err(HandshakeError::Refused(Refusal::Node))));

    let only_control = Handshake::listen(local(2, "secret"), &SERVES[..1]);
    let (a, b) = plain(dialer(), only_control);
    assert!(matches!(a, Err(HandshakeError::Refused(Refusal::Purpose))));
    assert!(matches!(b, Err(HandshakeError::WrongPurpose { code: 2 })));

    let mirror = Handshake::listen(local(1, "secret"), SERVES);
    let (a, b) = plain(dialer(), mirror);
    assert!(matches!(a, Err(HandshakeError::Refused(Refusal::Itself))));
    assert!(matches!(b, Err(HandshakeError::Itself)));
}

#[test]
fn a_version_mismatch_reports_the_peers_versions() {
    let (a, b) = carry(dialer(), listener(), |number, bytes| {
        if number == 0 {
            bytes[10..14].copy_from_slice(&[4, 0, 6, 0]);
        }
    });
    assert!(matches!(b, Err(HandshakeError::WrongVersion { min: 4, max: 6 })));
    assert!(matches!(
        a,
        Err(HandshakeError::WrongVersion {
            min: VERSION_MIN,
            max: VERSION_MAX
        })
    ));
    // The proof detects a man in the middle who changes only the version range.
    let (a, b) = carry(dialer(), listener(), |number, bytes| {
        if number == 0 {
            bytes[12] = 9;
        }
    });
    assert!(matches!(a, Err(HandshakeError::WrongToken)) && b.is_err());
}

#[test]
fn a_busy_listener_sends_a_busy_refusal() {
    let mut b = listener();
    b.refuse_busy();
    let (a, _) = plain(dialer(), b);
    assert!(matches!(a, Err(HandshakeError::Refused(Refusal::Busy))));
}

#[test]
fn handshake_matches_the_golden_bytes() {
    let mut recorded = Vec::new();
    let (a, _) = carry(dialer(), listener(), |_, bytes| recorded.push(bytes.clone()));
    let hash = |bytes: &[u8]| blake3::hash(bytes).to_hex()[..16].to_string();
    let sizes: Vec<usize> = recorded.iter().map(Vec::len).collect();
    assert_eq!(sizes, [112, 144, 48]);
    assert_eq!(&recorded[0][..16], b"UniBodyW\x01\x02\x01\0\x01\0\0\0");
    let hashes: Vec<String> = recorded.iter().map(|bytes| hash(bytes)).collect();
    assert_eq!(hashes, GOLDEN);
    assert_eq!(hash(&a.unwrap().key.0), GOLDEN_KEY);
}

const GOLDEN: [&str; 3] = ["086d91df4d028dff", "dffa1c7c23704151", "aee9d85b4793d313"];
const GOLDEN_KEY: &str = "7e03188aab77e294";

proptest! {
    /// If any byte is changed or a message is truncated, no end that receives it authenticates its peer.
    #[test]
    fn tampering_is_detected(number in 0usize..3, at in any::<prop::sample::Index>(), flip in 1u8.., cut in any::<bool>()) {
        let (a, b) = carry(dialer(), listener(), |now, bytes| {
            if now == number {
                let at = at.index(bytes.len());
                if cut { bytes.truncate(at) } else { bytes[at] ^= flip }
            }
        });
        prop_assert!(b.is_err());
        // The dialer is done when it has sent its proof.
        prop_assert!(a.is_err() || number == 2);
    }

    /// Arbitrary input never completes a handshake.
    #[test]
    fn arbitrary_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..400), magic in any::<bool>(), listens in any::<bool>()) {
        let mut end = if listens { listener() } else { dialer() };
        end.output();
        let mut bytes = bytes;
        if magic {
            bytes.splice(..0, MAGIC);
        }
        let mut at = 0;
        while end.wants() > 0 && at < bytes.len() {
            let now = end.wants().min(bytes.len() - at);
            prop_assert!(end.wants() <= MESSAGE_MAX);
            if end.input(&bytes[at..at + now]).is_err() {
                break;
            }
            at += now;
        }
        prop_assert!(end.finish().is_none());
    }
}
