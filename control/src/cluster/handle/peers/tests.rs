//! Requests to small servers on the loopback interface.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use serde_json::json;
use unibody_client::status::{NodeStatus, VolumeStatus};
use unibody_state::fixtures::add_node;

use super::*;

const NODE: NodeId = NodeId(7);
/// Nothing listens here.
const CLOSED: &str = "127.0.0.1:1";
const OK: Option<(u16, &str)> = Some((200, "7"));

fn peer(peers: &Peers, addresses: &[&str], token: &str) -> Arc<Peer> {
    let mut state = State::default();
    state.apply(&add_node(NODE, "n", CLOSED)).unwrap();
    state.nodes.get_mut(&NODE).unwrap().addresses = addresses.iter().map(|&one| one.into()).collect();
    peers.get(&state, NODE, Credentials::new(token)).unwrap()
}

fn at(addresses: &[&str]) -> Arc<Peer> {
    peer(&Peers::default(), addresses, "token")
}

fn read() -> Call {
    Call {
        path: "/".into(),
        body: None,
        timeout: STATUS_TIMEOUT,
        only_reads: true,
    }
}

fn change() -> Call {
    Call {
        body: Some(json!(1)),
        timeout: Duration::from_secs(600),
        only_reads: false,
        ..read()
    }
}

/// A server with TLS that gives these answers in turn. For `None` it closes the connection after it has read the request.
/// Returns its address, and the number of each request's connection.
fn server(answers: &'static [Option<(u16, &str)>]) -> (String, Arc<Mutex<Vec<usize>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let seen = Arc::<Mutex<Vec<usize>>>::default();
    let result = (listener.local_addr().unwrap().to_string(), Arc::clone(&seen));
    let tls = unibody_client::tls::server("token", Vec::new(), Box::new(|_| None));
    let serve = move |number, tcp: std::net::TcpStream| -> Option<()> {
        let session = rustls::ServerConnection::new(tls).unwrap();
        let mut stream = BufReader::new(rustls::StreamOwned::new(session, tcp));
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).ok().filter(|got| *got > 0)?;
            }
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).ok()?;
            lock(&seen).push(number);
            let (status, body) = answers[lock(&seen).len() - 1]?;
            let answer = format!(
                "HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.get_mut().write_all(answer.as_bytes()).ok()?;
            stream.get_mut().flush().ok()?;
        }
    };
    std::thread::spawn(move || {
        for (number, tcp) in listener.incoming().enumerate() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(number, tcp.unwrap()));
        }
    });
    result
}

#[test]
fn reads_share_a_connection_and_survive_its_loss_and_a_change_gets_its_own() {
    let (address, seen) = server(&[OK, OK, OK, None, OK]);
    let peer = at(&[CLOSED, &address]);
    for call in [read(), read(), change(), read()] {
        assert_eq!(peer.send(&call), Ok(7));
    }
    assert_eq!(*lock(&seen), [0, 0, 1, 0, 2]);
}

#[test]
fn a_change_without_an_answer_is_undecided_and_is_not_sent_again() {
    let ((first, seen), (second, unseen)) = (server(&[None, OK]), server(&[OK]));
    let why = at(&[&first, &second]).send::<u32>(&change()).unwrap_err();
    assert_eq!(why.code, Some(ErrorCode::Undecided));
    assert_eq!((lock(&seen).len(), lock(&unseen).len()), (1, 0));
}

#[test]
fn nodes_and_clients_pass_codes_on_and_know_whether_a_request_was_sent() {
    const ALONE: Option<(u16, &str)> = Some((503, r#"{"error":"alone","code":"no-majority"}"#));
    const REFUSED: Option<(u16, &str)> = Some((409, r#"{"error":"no"}"#));
    for (address, code) in [
        (CLOSED.into(), Some(ErrorCode::NodeLate)),
        (server(&[ALONE; 2]).0, Some(ErrorCode::NoMajority)),
        (server(&[None; 2]).0, Some(ErrorCode::Undecided)),
        (server(&[REFUSED; 2]).0, None),
    ] {
        assert_eq!(at(&[&address]).send::<u32>(&change()).unwrap_err().code, code);
        let error = unibody_client::Client::new(&address, "token")
            .retire_node("n", false)
            .unwrap_err();
        assert_eq!(ErrorCode::of(&error), code);
    }
}

#[test]
fn connections_are_dropped_at_a_rotation_or_a_new_address() {
    for (address, token, is_kept) in [("a:1", "t", true), ("b:1", "t", false), ("a:1", "u", false)] {
        let peers = Peers::default();
        let before = peer(&peers, &["a:1"], "t");
        assert_eq!(Arc::ptr_eq(&before, &peer(&peers, &[address], token)), is_kept);
    }
}

#[test]
fn a_status_longer_than_10_mib_is_read() {
    let volume = VolumeStatus {
        name: "v".repeat(64),
        counters: (0..40)
            .map(|n| (format!("a_counter_like_others_{n}"), n))
            .collect(),
        ..VolumeStatus::default()
    };
    let status = NodeStatus {
        volumes: vec![volume; 12_000],
        ..NodeStatus::default()
    };
    let body = serde_json::to_string(&status).unwrap();
    assert!(body.len() > 10 << 20);
    let (address, _) = server(vec![Some((200, &*body.leak()))].leak());
    assert_eq!(at(&[&address]).send(&change()), Ok(status));
}
