//! Handshakes over loopback, between members and strangers.

use std::io::{Read, Write};
use std::sync::Arc;

use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use unibody_dataplane::wire::handshake::{HEAD, HandshakeError, PARAMS, Purpose};
use unibody_dataplane::wire::record::{Cipher, HEADER, SEALED_MAX};
use unibody_state::fixtures::add_node;
use unibody_state::{Command, FORMAT, KeyCommand, NodeId, State};

use super::connection::{Channel, Message, proof};
use super::secret::hex;
use super::tls::Tls;
use super::*;
use crate::fixtures::keyring;

const CONTROL: &[Purpose] = &[Purpose::Control];

fn node(number: u64, keyring: Keyring) -> Me {
    Me::new(
        NodeId(number),
        crate::random::random(),
        &crate::random::draw(),
        keyring,
    )
}

/// Two members that know each other's keys, and their state.
fn cluster() -> ([Me; 2], State) {
    let (nodes, mut state) = ([1, 2].map(|number| node(number, keyring('1'))), State::default());
    state.apply_all([Command::UseFormat { format: FORMAT }]);
    for me in &nodes {
        state.apply_all([
            add_node(me.node, &format!("n{}", me.node), "h:1"),
            Command::Keys(KeyCommand::Node(me.node, me.public_key().into())),
        ]);
    }
    nodes.iter().for_each(|me| me.keyring.follow(&state));
    (nodes, state)
}

fn rotate(me: &Me, state: &mut State) {
    state.apply_all([Command::Keys(me.keyring.rotation(state))]);
    me.keyring.follow(state);
}

async fn sockets() -> (TcpStream, TcpStream) {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (
        TcpStream::connect(port.local_addr().unwrap()).await.unwrap(),
        port.accept().await.unwrap().0,
    )
}

/// The ends of the dialer and of the listener.
async fn meet(dialer: &Me, listener: &Me, purpose: Purpose) -> [Option<Connection>; 2] {
    let ((near, far), purposes) = (sockets().await, [purpose]);
    let (dialed, accepted) = tokio::join!(
        dialer.dial(near, purpose, [0; PARAMS], None),
        listener.accept(far, &purposes)
    );
    [dialed.ok(), accepted.ok().flatten()]
}

/// Whether `me` accepts the other node when it dials, and when it listens.
async fn trusts(me: &Me, other: &Me) -> [bool; 2] {
    [
        meet(me, other, Purpose::Control).await[0].is_some(),
        meet(other, me, Purpose::Control).await[1].is_some(),
    ]
}

#[tokio::test]
async fn a_listed_node_counts_by_its_key_and_any_other_by_the_present_secret() {
    let ([first, away], mut state) = cluster();
    let (removed, before) = (node(3, keyring('1')), state.clone());
    assert_eq!(trusts(&first, &node(3, keyring('2'))).await, [false; 2]);
    assert_eq!(
        trusts(&first, &node(2, keyring('1'))).await,
        [false; 2],
        "the secret is no key"
    );
    let [Some(open), _] = meet(&first, &removed, Purpose::Control).await else {
        panic!("the secret was refused")
    };

    rotate(&first, &mut state);
    rotate(&first, &mut state);
    first.keyring.follow(&before);
    assert!(
        !first.keyring.admits(&open.proof),
        "a connection outlives the rotation"
    );
    assert_eq!(trusts(&first, &removed).await, [false; 2]);
    assert_eq!(trusts(&first, &away).await, [true; 2]);
    // These two have never heard of each other's secret or key, and may be the only majority.
    let late = node(4, Keyring::new(first.keyring.secrets()));
    late.keyring.follow(&state);
    assert_eq!(trusts(&away, &late).await, [true; 2]);
}

#[tokio::test]
async fn an_older_state_does_not_bring_back_a_revoked_key() {
    let ([first, lost], mut state) = cluster();
    let before = state.clone();
    state.apply_all([Command::Keys(KeyCommand::Revoke(lost.node))]);
    first.keyring.follow(&state);
    first.keyring.follow(&before);
    assert_eq!(trusts(&first, &lost).await, [false; 2]);
}

#[tokio::test]
async fn a_public_key_is_of_no_use_without_its_private_one() {
    let ([first, second], _) = cluster();
    let (mut tls, mut thief) = (Tls::new("thief"), second.clone());
    let [shown, own] =
        [&*second.tls, &tls].map(|tls| tls.client.client_auth_cert_resolver.resolve(&[], &[]).unwrap());
    let forged = CertifiedKey::new(shown.cert.clone(), Arc::clone(&own.key));
    tls.client.client_auth_cert_resolver = Arc::new(AlwaysResolvesClientRawPublicKeys::new(forged.into()));
    thief.tls = tls.into();
    assert!(meet(&thief, &first, Purpose::Control).await[1].is_none());
}

#[tokio::test]
async fn a_proof_can_be_neither_passed_on_nor_reflected() {
    let ([dialer, listener], tls) = (
        [1, 2].map(|number| node(number, keyring('1'))),
        Tls::new("middle"),
    );
    let ((near, mut left), (right, far)) = (sockets().await, sockets().await);
    let middle = async {
        left.read_exact(&mut [0; HEAD.len()]).await.unwrap();
        let (mut left, mut right) = (
            Channel::accept(&tls, left).await.unwrap(),
            Channel::dial(&tls, right).await.unwrap(),
        );
        let hello = left.receive().await.unwrap();
        right.send(&hello).await.unwrap();
        let mut reflected = serde_json::to_value(hello).unwrap();
        reflected["hello"]["incarnation"] = "0".repeat(32).into();
        left.send(&serde_json::from_str(&reflected.to_string()).unwrap())
            .await
            .unwrap();
        (left, right)
    };
    let ends = tokio::join!(
        dialer.dial(near, Purpose::Control, [0; PARAMS], None),
        listener.accept(far, CONTROL),
        middle
    );
    assert!(matches!(
        ends,
        (
            Err(HandshakeError::WrongToken),
            Err(HandshakeError::WrongToken),
            _
        )
    ));
}

#[tokio::test]
async fn a_node_whose_program_lacks_the_format_is_refused_also_on_open_connections() {
    let (new, mut old) = (node(1, keyring('1')), node(2, keyring('1')));
    old.knows = FORMAT - 1;
    let [Some(open), _] = meet(&new, &old, Purpose::Data).await else {
        panic!("the node was refused before the raise")
    };
    let mut state = State::default();
    state.apply_all([Command::UseFormat { format: FORMAT }]);
    new.keyring.follow(&state);
    assert!(!new.keyring.admits(&open.proof));
    assert_eq!(trusts(&new, &old).await, [false; 2]);
    old.knows = FORMAT;
    assert_eq!(trusts(&new, &old).await, [true; 2]);
}

#[tokio::test]
async fn the_records_of_reactors_are_those_of_rustls() {
    let ([first, second], _) = cluster();
    for ours in 0..2 {
        let mut ends = meet(&first, &second, Purpose::Data).await;
        let (mut tcp, peer) = ends[ours].take().unwrap().into_link().unwrap();
        let (mut rustls, secrets) = (ends[1 - ours].take().unwrap().into_stream().0, peer.secrets);
        let (mut send, mut record, mut got) = (Cipher::new(&secrets.send), vec![0; SEALED_MAX], [0; 9]);
        for word in [b"one", b"two", b"six"] {
            record[HEADER..][..3].copy_from_slice(word);
            let end = send.seal(&mut record, 3);
            let end = end + send.update_key(&mut record[end..]);
            tcp.write_all(&record[..end]).unwrap();
        }
        rustls.read_exact(&mut got).await.unwrap();
        assert_eq!(&got, b"onetwosix");
        rustls.write_all(b"back").await.unwrap();
        rustls.flush().await.unwrap();
        let len = tcp.read(&mut record).unwrap();
        assert_eq!(
            Cipher::new(&secrets.receive).open(&mut record[..len]),
            Some((4, 0))
        );
        assert_eq!(&record[..4], b"back");
    }
}

#[tokio::test]
async fn a_join_token_ends_at_its_time_and_with_a_rotation() {
    let (([first, _], mut state), port) = (cluster(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (seeds, listener) = (vec![port.local_addr().unwrap().to_string()], first.clone());
    tokio::spawn(async move {
        while let Ok((tcp, _)) = port.accept().await {
            assert!(listener.accept(tcp, CONTROL).await.unwrap().is_none());
        }
    });
    let token = |hours| JoinToken::new(&first.keyring, hours, seeds.clone());
    let redeem = async |token: JoinToken| {
        let redeem = move || {
            token
                .to_string()
                .parse::<JoinToken>()?
                .redeem()
                .map(|keyring| keyring.secret().api_token())
        };
        tokio::task::spawn_blocking(redeem).await.unwrap()
    };
    let (old, mut extended) = (token(1), token(0));
    extended.until = old.until;
    assert!(!old.to_string().contains(&first.keyring.secret().text.0));
    assert_eq!(redeem(old.clone()).await, Ok(first.keyring.secret().api_token()));
    assert!(redeem(token(0)).await.unwrap_err().contains("has expired"));
    assert!(redeem(extended).await.unwrap_err().contains("does not belong"));
    rotate(&first, &mut state);
    assert!(redeem(old).await.unwrap_err().contains("rotation"));
    assert_eq!(redeem(token(1)).await, Ok(first.keyring.secret().api_token()));
}

/// The file was computed from `docs/formats/wire.md`, without this code. Never change it.
#[test]
fn the_handshake_of_version_2_keeps_its_messages_and_keys() {
    let golden: serde_json::Value = serde_json::from_str(include_str!("../../golden/wire-2.json")).unwrap();
    let messages: Vec<Message> = serde_json::from_str(&golden["messages"].to_string()).unwrap();
    let (secret, until) = (keyring('1').secret(), 1_800_000_000);
    let token: JoinToken = format!("unibody-{}{until:010x}-h:1", hex(&secret.join_key(until)))
        .parse()
        .unwrap();
    let proofs = [true, false].map(|of_dialer| proof(&secret.proving_key(), of_dialer, &[7; 32]).to_string());
    let ours = serde_json::json!({
        "head": hex(&HEAD),
        "proofs": proofs,
        "tunnel_key": hex(&secret.tunnel_key(5)),
        "join_token": token.to_string(),
        "messages": messages,
    });
    assert_eq!((ours, token.until), (golden, until));
}

/// Never change the file: a new format gets one of its own.
#[test]
fn the_file_of_format_18_is_read() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(FILE), include_str!("../../golden/keys-18.json")).unwrap();
    let rotation = |digit| {
        Keyring::load(dir.path(), keyring(digit).secret())
            .secret()
            .rotation
    };
    assert_eq!(
        (rotation('1'), rotation('2')),
        (1, 0),
        "the file of another cluster does not count"
    );
}
