//! Frames on an authenticated connection. Each has a length, a keyed hash and the bytes.
//!
//! The BLAKE3 hash is keyed with the connection's secret, and covers the direction, number, length and bytes of the
//! frame. So a frame is accepted only if the authenticated peer sent it on this connection, in this order.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use unibody_dataplane::wire::handshake::SessionKey;

/// Longest frame, bytes.
pub(super) const FRAME_MAX: usize = 32 << 20;
const MAC: usize = 32;
/// A frame is read in steps of so many bytes. That limits the memory that is allocated before its bytes have arrived.
const STEP: usize = 64 << 10;

/// Which end of the connection this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Dialer,
    Listener,
}

/// One end of a connection.
#[derive(Debug)]
pub(super) struct Link<S> {
    stream: S,
    key: SessionKey,
    end: End,
    sent: u64,
    received: u64,
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl<S: AsyncRead + AsyncWrite + Unpin> Link<S> {
    pub(super) fn new(stream: S, key: SessionKey, end: End) -> Self {
        Link {
            stream,
            key,
            end,
            sent: 0,
            received: 0,
        }
    }

    fn hash(&self, from: End, number: u64, bytes: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.key.0);
        hasher.update(match from {
            End::Dialer => b"D",
            End::Listener => b"L",
        });
        hasher.update(&number.to_le_bytes());
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
        hasher.finalize()
    }

    /// Sends one frame. After an error or a cancelled call the connection must not be used again.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > FRAME_MAX {
            return Err(invalid("the message is longer than 32 MiB"));
        }
        let hash = self.hash(self.end, self.sent, bytes);
        self.sent += 1;
        let mut head = [0; 4 + MAC];
        head[..4].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
        head[4..].copy_from_slice(hash.as_bytes());
        self.stream.write_all(&head).await?;
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Receives the next frame. After an error or a cancelled call the connection must not be used again.
    pub(super) async fn receive(&mut self) -> io::Result<Vec<u8>> {
        self.receive_within(Duration::MAX).await
    }

    /// The same, with a limit on the time of each step. A long frame may take any time while its bytes keep coming.
    pub(super) async fn receive_within(&mut self, limit: Duration) -> io::Result<Vec<u8>> {
        let mut head = [0; 4 + MAC];
        timeout(limit, self.stream.read_exact(&mut head)).await??;
        let [a, b, c, d, hash @ ..] = head;
        let len = u32::from_le_bytes([a, b, c, d]) as usize;
        if len > FRAME_MAX {
            return Err(invalid("the peer sent a frame longer than 32 MiB"));
        }
        let mut bytes = Vec::new();
        while bytes.len() < len {
            let received = bytes.len();
            bytes.resize(len.min(received + STEP), 0);
            timeout(limit, self.stream.read_exact(&mut bytes[received..])).await??;
        }
        let from = match self.end {
            End::Dialer => End::Listener,
            End::Listener => End::Dialer,
        };
        // `blake3` compares hashes in constant time.
        if self.hash(from, self.received, &bytes) != blake3::Hash::from_bytes(hash) {
            return Err(invalid("a frame was changed, repeated or out of order"));
        }
        self.received += 1;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: SessionKey = SessionKey([7; 32]);

    /// The bytes that the dialing end sends for some messages.
    async fn sent(messages: &[&[u8]]) -> Vec<u8> {
        let (ours, mut theirs) = tokio::io::duplex(1 << 20);
        let mut link = Link::new(ours, KEY, End::Dialer);
        for message in messages {
            link.send(message).await.unwrap();
        }
        drop(link);
        let mut bytes = Vec::new();
        theirs.read_to_end(&mut bytes).await.unwrap();
        bytes
    }

    async fn received(bytes: &[u8], end: End, key: SessionKey, count: usize) -> Vec<io::Result<Vec<u8>>> {
        let (ours, mut theirs) = tokio::io::duplex(1 << 20);
        theirs.write_all(bytes).await.unwrap();
        drop(theirs);
        let mut link = Link::new(ours, key, end);
        let mut all = Vec::new();
        for _ in 0..count {
            all.push(link.receive().await);
        }
        all
    }

    #[tokio::test]
    async fn only_intact_frames_in_order_are_accepted() {
        let (first, second): (&[u8], &[u8]) = (b"one", b"");
        let bytes = sent(&[first, second]).await;
        let good = received(&bytes, End::Listener, KEY, 3).await;
        assert_eq!(good[0].as_deref().unwrap(), first);
        assert_eq!(good[1].as_deref().unwrap(), second);
        assert!(good[2].is_err());
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let got = received(&changed, End::Listener, KEY, 2).await;
            assert!(got.iter().any(Result::is_err), "byte {at} was changed unnoticed");
        }
        let frame = 4 + MAC + first.len();
        let repeated: Vec<u8> = [&bytes[..frame], &bytes[..frame]].concat();
        assert!(
            received(&repeated, End::Listener, KEY, 2).await[1].is_err(),
            "a repeated frame"
        );
        assert!(
            received(&bytes[frame..], End::Listener, KEY, 1).await[0].is_err(),
            "a frame out of order"
        );
        assert!(
            received(&bytes, End::Dialer, KEY, 1).await[0].is_err(),
            "our own frame, sent back"
        );
        assert!(
            received(&bytes, End::Listener, SessionKey([8; 32]), 1).await[0].is_err(),
            "a frame of another connection"
        );
    }
}
