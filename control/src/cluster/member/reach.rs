//! Binds the node's port, and checks that other nodes can reach the node at its address. Also keeps the node's notices.

use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use unibody_client::text::chain;
use unibody_dataplane::wire::handshake::HandshakeError;

use crate::agent::Notices;
use crate::cluster::AgentError;
use crate::raft::Start;
use crate::spawn::spawn;
use crate::trust::Me;

/// Time to connect and for the handshake.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1800);
/// How long the start of the node waits for the first check. A name server may take longer to answer.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to listen.
const LISTEN_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Binds the node's port. After a reboot, the machine may not have the address or the name yet. So a node that is
/// started again retries until it does.
pub(super) fn listen(address: &str, start: &Start) -> Result<TcpListener, AgentError> {
    let mut is_logged = false;
    loop {
        let source = match TcpListener::bind(address) {
            Ok(listener) => return Ok(listener),
            Err(source) => source,
        };
        let is_final = matches!(
            source.kind(),
            io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied
        );
        let error = AgentError::Listen {
            address: address.to_owned(),
            source,
        };
        if is_final || !matches!(start, Start::Resume(_)) {
            return Err(error);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!("{}; the node keeps trying", chain(&error));
        }
        std::thread::sleep(LISTEN_RETRY_PAUSE);
    }
}

/// Starts a thread that checks whether this node can be reached at `address`, and repeats that until it succeeds. Until
/// then a notice says why it fails. Returns after the first check, or earlier if that takes long.
pub(super) fn watch_address(me: &Me, address: &str, listen: &str, notices: &Notices) -> std::io::Result<()> {
    let (me, address, listen, notices) = (me.clone(), address.to_owned(), listen.to_owned(), notices.clone());
    let (checked, first_check) = mpsc::channel();
    spawn("reach", move || {
        loop {
            let result = check(&me, &address);
            let is_reachable = result.is_ok();
            notices.set(
                "address",
                result.err().map(|why| {
                    format!(
                        "this node is not at {address}, where other nodes and commands look for it: {why}. It listens at {listen}. \
                         Both are set in node.json, as `address` and `listen`"
                    )
                }),
            );
            checked.send(()).ok();
            if is_reachable {
                return;
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    })?;
    // A result that comes later still becomes a notice.
    first_check.recv_timeout(FIRST_CHECK_TIMEOUT).ok();
    Ok(())
}

/// Checks that this process answers at an address. The error says what is wrong.
fn check(me: &Me, address: &str) -> Result<(), String> {
    let found = address.to_socket_addrs().map_err(|error| error.to_string())?;
    let mut why = String::from("the name has no address");
    for resolved in found {
        why = match me.is_at(resolved, CHECK_TIMEOUT) {
            Ok(true) => return Ok(()),
            Ok(false) => "another node of the cluster answers there".into(),
            Err(HandshakeError::Io(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
    }
    Err(why)
}
