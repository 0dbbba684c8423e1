//! The checks of the way to the other nodes. They ask each node's port for its web page, which needs no credentials.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::fmt::rfc2822;

use super::Finding;
use crate::flags::node::local_address;

/// Time for a connection, and for an answer.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Bytes of a large request: more than a jumbo frame.
const LARGE: usize = 12_000;
/// Every mirrored write waits for a round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(5);
/// The seconds by which two clocks may differ.
const SKEW_MAX: i64 = 5;
/// The slowest link that keeps up with an SSD, bits a second.
const SPEED_MIN: u64 = 10_000_000_000;

pub(super) fn examine(peers: &[String]) -> Vec<Finding> {
    let own: BTreeSet<IpAddr> = peers.iter().filter_map(|peer| local_address(peer).ok()).collect();
    let mut all = Vec::from_iter(
        own.into_iter()
            .filter_map(unibody_control::interface_of)
            .map(judge_interface),
    );
    std::thread::scope(|scope| {
        let asking = Vec::from_iter(peers.iter().map(|peer| scope.spawn(|| of_peer(peer))));
        all.extend(
            asking
                .into_iter()
                .flat_map(|thread| thread.join().expect("a check does not panic")),
        );
    });
    all
}

fn judge_interface((name, mtu, speed): (String, u32, Option<u64>)) -> Finding {
    let bits = speed.map(|bytes| bytes * 8);
    let speed = bits.map_or("an unknown speed".into(), |bits| {
        format!("{} Mbit/s", bits / 1_000_000)
    });
    let fix = match bits {
        _ if mtu < 1500 => {
            Some("guests in NAT networks get less than 1400 bytes. Raise the MTU if the network allows it")
        }
        Some(..SPEED_MIN) => Some(
            "that limits writes and rebuilds. Use 10 Gbit/s or more, or check the cable if the port has that",
        ),
        _ => None,
    };
    Finding::judged("link", format!("{name} has {speed} and an MTU of {mtu}"), fix)
}

/// Sends a request with so many more bytes. Returns the time of the connection, and the clock of the node if it tells that.
fn ask(peer: &str, padding: usize) -> io::Result<(Duration, Option<i64>)> {
    let address = peer.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let begun = Instant::now();
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    let round_trip = begun.elapsed();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let padding = "0".repeat(padding);
    stream.write_all(format!("HEAD / HTTP/1.0\r\nX-Padding: {padding}\r\n\r\n").as_bytes())?;
    let (mut answer, mut head) = (BufReader::new(stream.take(1 << 16)), String::new());
    while answer.read_line(&mut head)? > "\r\n".len() {}
    if !head.starts_with("HTTP/") {
        return Err(io::Error::other("the answer is not that of a node"));
    }
    let date = head
        .lines()
        .find_map(|line| rfc2822::parse(line.strip_prefix("date: ")?).ok());
    Ok((
        round_trip,
        date.map(|date| date.timestamp().as_second() - Timestamp::now().as_second()),
    ))
}

fn of_peer(peer: &str) -> Vec<Finding> {
    let (round_trip, skew) = match ask(peer, 0) {
        Ok(answer) => answer,
        Err(error) => {
            let text = format!(
                "{peer} does not answer ({error}): start that node, or open its TCP port in the firewalls"
            );
            return vec![Finding::problem("peer", text)];
        }
    };
    let mut all = vec![match ask(peer, LARGE) {
        Ok((again, _)) => {
            let time = round_trip.min(again);
            let found = format!(
                "{peer} takes large packets, and a round trip takes {:.2} ms",
                time.as_secs_f64() * 1e3
            );
            let fix =
                "each write to a copy on another node waits for that. Put the nodes into one local network";
            Finding::judged("peer", found, (time > ROUND_TRIP_MAX).then_some(fix))
        }
        Err(_) => Finding::problem(
            "peer",
            format!(
                "{peer} answers small packets, but not large ones: give both nodes and the switches between them the same MTU"
            ),
        ),
    }];
    all.extend(skew.filter(|seconds| seconds.abs() > SKEW_MAX).map(|seconds| {
        Finding::problem(
            "clock",
            format!(
                "that of {peer} differs from this one by {} s: run NTP on both",
                seconds.abs()
            ),
        )
    }));
    all
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_wrong_clock_and_the_loss_of_large_packets_are_named() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = listener.local_addr().unwrap().to_string();
        let node = std::thread::spawn(move || {
            let (mut small, _) = listener.accept().unwrap();
            assert!(small.read(&mut [0; 100]).unwrap() < 100);
            small
                .write_all(b"HTTP/1.0 200 OK\r\ndate: Sat, 01 Jan 2000 00:00:00 GMT\r\n\r\n")
                .unwrap();
            drop(listener.accept());
        });
        let found = Vec::from_iter(of_peer(&peer).iter().map(Finding::to_string));
        assert!(
            found[0].contains("the same MTU") && found[1].contains("run NTP on both"),
            "{found:?}"
        );
        node.join().unwrap();
        assert!(of_peer(&peer)[0].text.contains("does not answer"));
    }

    #[test]
    fn a_slow_link_and_a_small_mtu_are_problems() {
        let links = [
            (1500, Some(1_250_000_000)),
            (9000, None),
            (1500, Some(125_000_000)),
            (1400, None),
        ];
        let problems = links.map(|(mtu, speed)| judge_interface(("eth0".into(), mtu, speed)).problem);
        assert_eq!(problems, [false, false, true, true]);
    }
}
