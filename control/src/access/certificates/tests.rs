//! The web authority, as a verifier of certificates sees it.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;
use unibody_state::fixtures::add_node;
use unibody_state::{AccessCommand, Command, FORMAT, NodeId, Proof, Role, UserChange};

use super::*;

const NOW: u64 = 1_800_000_000;

fn is_trusted(web: &WebCertificates, name: &str, time: u64) -> bool {
    let der = |of: &Certified| CertificateDer::from_pem_slice(of.chain.as_bytes()).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(der(&web.authority)).unwrap();
    let verifier = WebPkiServerVerifier::builder_with_provider(
        roots.into(),
        Arc::clone(tls::client("").crypto_provider()),
    )
    .build()
    .unwrap();
    verifier
        .verify_server_cert(
            &der(&web.nodes),
            &[],
            &name.try_into().unwrap(),
            &[],
            UnixTime::since_unix_epoch(Duration::from_secs(time)),
        )
        .is_ok()
}

/// Adds a node, and renews what is due.
fn join(state: &mut State, number: u64, address: &str) -> WebCertificates {
    state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
    state
        .apply(&add_node(NodeId(number), &format!("n{number}"), address))
        .unwrap();
    if let Some(web) = due(state, NOW).map(|due| due.make(state, NOW)) {
        state
            .apply(&Command::Access(AccessCommand::Web(web.unwrap().into())))
            .unwrap();
    }
    assert!(due(state, NOW).is_none());
    state.access.web.clone().unwrap()
}

#[test]
fn the_authority_certifies_the_nodes_and_nothing_else() {
    let mut state = State::default();
    join(&mut state, 1, "10.1.2.3:7400");
    join(&mut state, 2, "[fd00::2]:7400");
    let first = join(&mut state, 3, "N3.example:7400");
    let user = UserChange::Add(Role::Admin, Proof::Password(Secret::default()));
    state
        .apply(&Command::Access(AccessCommand::User("a".into(), user)))
        .unwrap();
    join(&mut state, 4, "10.1.2.4:7400");
    let web = join(&mut state, 5, "10.9.9.9:7400");
    assert_eq!((&web.authority, outside(&state)), (&first.authority, vec!["n5"]));
    for name in ["10.1.2.3", "fd00::2", "n3.example", "10.1.2.4"] {
        assert!(is_trusted(&web, name, NOW), "{name}");
    }
    for name in ["bank.example", "10.1.3.1", "2001:db8::1"] {
        assert!(
            !is_trusted(
                &issue(web.authority.clone(), vec![name.into()], NOW).unwrap(),
                name,
                NOW
            ),
            "{name}"
        );
    }
    let later = NOW + 370 * DAY;
    let renewed = due(&state, later).unwrap().make(&state, later).unwrap();
    assert_eq!(renewed.authority, first.authority);
    assert_eq!(
        [&web, &renewed].map(|web| is_trusted(web, "10.1.2.3", NOW + 400 * DAY)),
        [false, true]
    );
}

#[test]
fn an_own_certificate_is_checked_and_serves_its_names() {
    let mut state = State::default();
    let web = join(&mut state, 1, "10.1.2.3:7400");
    let own = issue(web.authority.clone(), vec!["*.example.com".into()], NOW)
        .unwrap()
        .nodes;
    let checked = |chain: &str, key: &Secret, time| {
        check(
            NewCertificate {
                chain: chain.into(),
                passphrase: None,
                key: key.clone(),
            },
            time,
        )
    };
    assert!(
        checked(&own.chain, &web.nodes.key, NOW)
            .unwrap_err()
            .contains("does not belong")
    );
    assert!(
        checked(&own.chain, &own.key, own.until)
            .unwrap_err()
            .contains("valid only")
    );
    assert!(checked("text", &own.key, NOW).unwrap_err().contains("PEM"));
    assert!(
        checked(&web.authority.chain, &web.authority.key, NOW)
            .unwrap_err()
            .contains("subjectAltName")
    );

    let both = format!("{}{}", own.key.0, own.chain).replace('\n', "\r\n");
    let kept = checked(&both, &Secret(both.clone()), NOW).unwrap();
    assert!(!summary(&kept).pem.contains("KEY") && summary(&kept).fingerprint == summary(&own).fingerprint);
    Arc::make_mut(&mut state.access).own = Some(kept.clone());
    let chosen = [Some("A.example.com"), Some("a.b.example.com"), None]
        .map(|name| choose(&state.access, state.nodes.values().next(), name).unwrap());
    assert_eq!(chosen, [&kept, &web.nodes, &web.nodes]);
}
