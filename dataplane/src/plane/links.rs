//! Links to the reactors of other nodes. Control threads dial and accept the connections; reactors use them.

use std::io;
use std::net::TcpStream;

use super::Plane;
use crate::ids::NodeId;
use crate::messages::Command;
use crate::wire::handshake::Peer;
use crate::wire::lane::Lane;
use crate::wire::socket;

impl Plane {
    /// Creates a link from every reactor to a node, through which volumes reach its disks. Each link emits
    /// [`Event::Dial`](super::Event::Dial). The node announces its lanes and disks itself, and volumes find disks by their uuid.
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
    pub fn dialed(&self, socket: TcpStream, peer: Peer, lane: Lane) -> io::Result<()> {
        socket::prepare(&socket)?;
        self.send(
            self.owner(lane.reactor),
            Command::Dialed(socket.into(), peer, lane),
        );
        Ok(())
    }

    /// Passes an accepted and authenticated data connection to a reactor. On data connections the
    /// listener's handshake parameters are 32 zero bytes.
    ///
    /// # Errors
    /// The socket cannot be configured: its connection has ended already. Or the peer asks for a lane that this node had
    /// before a restart with fewer reactors.
    pub fn accept(&self, socket: TcpStream, peer: Peer) -> io::Result<()> {
        socket::prepare(&socket)?;
        let reactors = self.ports.len();
        let (lane, lanes) = Lane::asked(&peer.params, reactors).ok_or(io::ErrorKind::NotFound)?;
        self.send(
            lane.end(reactors),
            Command::Accepted(socket.into(), peer, lane, lanes),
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
