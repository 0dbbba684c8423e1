//! Links to the reactors of other nodes. Control threads dial and accept the connections; reactors use them.

use std::io;
use std::net::TcpStream;

use super::Plane;
use crate::ids::NodeId;
use crate::messages::Command;
use crate::wire::handshake::{PARAMS, Params, Peer};
use crate::wire::socket;

/// Encodes the handshake parameters of a data connection: the number of the dialing reactor.
pub fn reactor_params(reactor: u16) -> Params {
    let mut params = [0; PARAMS];
    params[..2].copy_from_slice(&reactor.to_le_bytes());
    params
}

fn params_reactor(params: &Params) -> u16 {
    u16::from_le_bytes([params[0], params[1]])
}

impl Plane {
    /// Creates a link from every reactor to a node, through which volumes reach its disks. Each link emits
    /// [`Event::Dial`](super::Event::Dial). The node announces its disks itself, and volumes find them by their uuid.
    ///
    /// # Errors
    /// When a reactor has no memory or no room for another link.
    pub fn add_node(&self, node: NodeId) -> io::Result<()> {
        for shard in 0..self.ports.len() {
            self.ask(shard, |reply| Command::AddNode(node, reply))
                .unwrap_or_else(|| Err(io::Error::other("the reactor has ended")))?;
        }
        Ok(())
    }

    /// Answers an [`Event::Dial`](super::Event::Dial) with an authenticated connection.
    ///
    /// # Errors
    /// The socket cannot be configured: its connection has ended already.
    pub fn dialed(&self, socket: TcpStream, peer: Peer, reactor: u16) -> io::Result<()> {
        socket::prepare(&socket)?;
        self.send(self.owner(reactor), Command::Dialed(socket.into(), peer));
        Ok(())
    }

    /// Passes an accepted and authenticated data connection to a reactor. On data connections the
    /// listener's handshake parameters are 32 zero bytes.
    ///
    /// # Errors
    /// The socket cannot be configured: its connection has ended already.
    pub fn accept(&self, socket: TcpStream, peer: Peer) -> io::Result<()> {
        socket::prepare(&socket)?;
        let reactor = params_reactor(&peer.params);
        self.send(
            self.owner(reactor),
            Command::Accepted(socket.into(), peer, reactor),
        );
        Ok(())
    }

    /// Ends the connections to and from a node. Unanswered requests wait for the next ones.
    pub fn disconnect(&self, node: NodeId) {
        self.send_all(|| Command::Disconnect(node));
    }

    /// Ends all links to and from a node: its disks are down.
    pub fn forget_node(&self, node: NodeId) {
        self.send_all(|| Command::ForgetNode(node));
    }
}
