//! Opens a TCP connection, and notices if the network loses its first packets.
//!
//! The two kernels complete TCP's handshake without the processes. So this tells packet loss from a lack of processor time, which a
//! timeout cannot. For the same reason the kernel decides when a connection is dead, so a call may wait as long as its peer works.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream};

/// Longer than a round trip, and shorter than the second after which TCP repeats a SYN.
const SYN_LOST_AFTER: Duration = Duration::from_millis(500);
/// After so long without traffic, the kernel asks whether the peer is still there.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// A connection fails if the peer's kernel confirms nothing for so long.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(5);

/// Connects to the first address that accepts. Calls `on_loss` when a SYN gets no answer, and keeps waiting.
pub(super) async fn connect(addresses: &[SocketAddr], on_loss: impl Fn()) -> io::Result<TcpStream> {
    let mut error = io::Error::other("the name has no address");
    for &address in addresses {
        match connect_to(address, &on_loss).await {
            Ok(stream) => return end_when_dead(&stream).map(|()| stream),
            Err(last) => error = last,
        }
    }
    Err(error)
}

fn end_when_dead(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE / 2)?;
    Ok(sockopt::set_tcp_user_timeout(
        stream,
        UNCONFIRMED_MAX.as_millis() as u32,
    )?)
}

async fn connect_to(address: SocketAddr, on_loss: impl Fn()) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }?;
    let same = std::net::TcpStream::from(socket.as_fd().try_clone_to_owned()?);
    let watch = async {
        tokio::time::sleep(SYN_LOST_AFTER).await;
        // A starved runtime may see the timer before the connection, so the kernel is asked.
        if same.peer_addr().is_err() {
            on_loss();
        }
        std::future::pending().await
    };
    // The timer must start after the SYN is sent.
    tokio::select! {
        biased;
        connected = socket.connect(address) => connected,
        never = watch => never,
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn a_dropped_syn_is_a_loss_and_a_process_that_does_not_accept_is_none() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // Linux queues one connection for this listener, and drops further SYNs.
        let listener = socket.listen(0).unwrap();
        let address = [listener.local_addr().unwrap()];
        let starve = async { std::thread::sleep(SYN_LOST_AFTER * 2) };
        let (first, ()) = tokio::join!(connect(&address, || panic!("nothing was lost")), starve);
        let _queued = first.unwrap();

        let loss = Notify::new();
        let second = connect(&address, || loss.notify_one());
        let accept_after_loss = async {
            loss.notified().await;
            listener.accept().await
        };
        tokio::try_join!(second, accept_after_loss).unwrap();
    }
}
