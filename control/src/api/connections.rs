//! Limits the connections of a node's users to [`CONNECTIONS_MAX`]. At the limit a new connection replaces the one that
//! has been idle for longest, so clients that have vanished or never send a request do not keep others out. If none is
//! idle, it replaces the oldest one that has not shown the token, such as a slow handshake.
//!
//! A connection is idle while no data is transferred in either direction and none of its requests is in progress.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

/// Most connections at a time.
pub(super) const CONNECTIONS_MAX: usize = 256;
/// Shortest time for which a connection must have been idle before it can be replaced.
const IDLE_MIN: Duration = Duration::from_secs(1);

/// All connections of a node.
pub(super) struct Connections {
    started: Instant,
    /// The connections by number, and the next number.
    all: Mutex<(BTreeMap<u64, Arc<Connection>>, u64)>,
}

/// One connection.
#[derive(Default)]
pub(super) struct Connection {
    /// When data was last transferred, milliseconds since [`Connections::started`].
    last_transfer: AtomicU64,
    /// Whether a request is in progress.
    busy: AtomicBool,
    /// Whether a request with the token has arrived.
    admitted: AtomicBool,
    /// Wakes the connection's task when another connection replaces it.
    replaced: Notify,
}

/// The place of one connection among [`CONNECTIONS_MAX`]. Dropping it frees the place.
pub(super) struct Place {
    connections: Arc<Connections>,
    number: u64,
    pub(super) connection: Arc<Connection>,
}

impl Connections {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Connections {
            started: Instant::now(),
            all: Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, (BTreeMap<u64, Arc<Connection>>, u64)> {
        // The list is complete after each statement, so a panic cannot have damaged it.
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Takes a place for a new connection. `None` if no place is free and no other connection can be replaced.
    pub(super) fn enter(self: &Arc<Self>) -> Option<Place> {
        self.enter_at(self.now())
    }

    fn enter_at(self: &Arc<Self>, now: u64) -> Option<Place> {
        let (all, next) = &mut *self.lock();
        if all.len() >= CONNECTIONS_MAX {
            let idle = all.iter().filter(|(_, one)| !one.busy.load(Ordering::Relaxed));
            let (last_transfer, mut number) = idle
                .map(|(number, one)| (one.last_transfer.load(Ordering::Relaxed), *number))
                .min()?;
            if now.saturating_sub(last_transfer) < IDLE_MIN.as_millis() as u64 {
                number = *all
                    .iter()
                    .find(|(_, one)| !one.admitted.load(Ordering::Relaxed))?
                    .0;
            }
            all.remove(&number)?.replaced.notify_one();
        }
        let (number, connection) = (*next, Arc::new(Connection::default()));
        connection.last_transfer.store(now, Ordering::Relaxed);
        all.insert(number, Arc::clone(&connection));
        *next += 1;
        Some(Place {
            connections: Arc::clone(self),
            number,
            connection,
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.connections.lock().0.remove(&self.number);
    }
}

impl Place {
    /// Waits until another connection replaces this one.
    pub(super) async fn replaced(&self) {
        self.connection.replaced.notified().await;
    }

    /// Wraps the stream of the connection, to record when data is transferred.
    pub(super) fn watch<S>(&self, stream: S) -> Watched<S> {
        Watched {
            stream,
            connections: Arc::clone(&self.connections),
            connection: Arc::clone(&self.connection),
        }
    }
}

impl Connection {
    /// Marks the connection as busy until the returned guard is dropped.
    pub(super) fn mark_busy(self: &Arc<Self>) -> BusyGuard {
        self.admitted.store(true, Ordering::Relaxed);
        self.busy.store(true, Ordering::Relaxed);
        BusyGuard(Arc::clone(self))
    }
}

/// Keeps a connection marked as busy: see [`Connection::mark_busy`].
pub(super) struct BusyGuard(Arc<Connection>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.busy.store(false, Ordering::Relaxed);
    }
}

/// A stream that records when data is transferred: see [`Place::watch`].
pub(super) struct Watched<S> {
    stream: S,
    connections: Arc<Connections>,
    connection: Arc<Connection>,
}

impl<S> Watched<S> {
    fn record_transfer(&self) {
        self.connection
            .last_transfer
            .store(self.connections.now(), Ordering::Relaxed);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.record_transfer();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.record_transfer();
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn active_connections_without_the_token_do_not_keep_others_out() {
        let connections = Connections::new();
        let places: Vec<_> = (0..CONNECTIONS_MAX)
            .map(|_| connections.enter_at(0).unwrap())
            .collect();
        drop(places[0].connection.mark_busy());
        let _new = connections.enter_at(0).unwrap();
        let is_open = |place: &Place| connections.lock().0.contains_key(&place.number);
        assert!(is_open(&places[0]) && !is_open(&places[1]) && is_open(&places[2]));
    }

    #[test]
    fn the_connection_that_was_idle_for_longest_is_replaced() {
        let connections = Connections::new();
        let second = IDLE_MIN.as_millis() as u64;
        let mut places: Vec<_> = (0..CONNECTIONS_MAX as u64)
            .map(|number| connections.enter_at(number).unwrap())
            .collect();
        places.iter().for_each(|place| drop(place.connection.mark_busy()));
        assert!(
            connections.enter_at(second - 1).is_none(),
            "no connection has been idle for long enough"
        );
        // The first connection is busy, and the second has just transferred data.
        let busy = places[0].connection.mark_busy();
        places[1]
            .connection
            .last_transfer
            .store(second, Ordering::Relaxed);
        let is_open = |place: &Place| connections.lock().0.contains_key(&place.number);
        places.push(connections.enter_at(second + 2).unwrap());
        assert!(is_open(&places[0]) && is_open(&places[1]) && !is_open(&places[2]) && is_open(&places[3]));
        drop(busy);
        places.push(connections.enter_at(second + 3).unwrap());
        assert!(!is_open(&places[0]));
        let all: Vec<_> = places.iter().map(|place| place.connection.mark_busy()).collect();
        assert!(
            connections.enter_at(10 * second).is_none(),
            "all connections are busy"
        );
        drop((all, places));
        assert_eq!(connections.lock().0.len(), 0);
    }
}
