//! A relay between two nodes.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Forwards connections to a node, and can break them.
pub(crate) struct Relay {
    pub(crate) address: SocketAddr,
    state: Arc<RelayState>,
}

/// Changes bytes on their way.
pub(crate) type Tamper = fn(&mut Vec<u8>);

struct RelayState {
    tamper: Mutex<Option<Tamper>>,
    target: Mutex<SocketAddr>,
    sockets: Mutex<Vec<TcpStream>>,
    /// Number of bytes that may still pass before all connections break. Negative: no limit.
    remaining: AtomicI64,
    closed: AtomicBool,
    cuts: AtomicU64,
}

impl Relay {
    pub(crate) fn start(target: SocketAddr) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = Arc::new(RelayState {
            tamper: Mutex::default(),
            target: Mutex::new(target),
            sockets: Mutex::default(),
            remaining: AtomicI64::new(-1),
            closed: AtomicBool::new(false),
            cuts: AtomicU64::new(0),
        });
        let address = listener.local_addr().unwrap();
        let relay = Arc::clone(&state);
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                if relay.closed.load(Ordering::SeqCst) {
                    continue;
                }
                let target = *relay.target.lock().unwrap();
                let Ok(far) = TcpStream::connect(target) else {
                    continue;
                };
                near.set_nodelay(true).unwrap();
                far.set_nodelay(true).unwrap();
                let mut sockets = relay.sockets.lock().unwrap();
                for (from, to) in [(&near, &far), (&far, &near)] {
                    let (from, to, relay) = (
                        from.try_clone().unwrap(),
                        to.try_clone().unwrap(),
                        Arc::clone(&relay),
                    );
                    std::thread::spawn(move || pass(from, to, &relay));
                }
                sockets.extend([near, far]);
            }
        });
        Relay { address, state }
    }

    pub(crate) fn cut(&self) {
        cut(&self.state);
    }

    /// Breaks all connections after this number of further bytes, counted in both directions. Negative: never.
    pub(crate) fn cut_after(&self, bytes: i64) {
        self.state.remaining.store(bytes, Ordering::SeqCst);
    }

    /// If `closed` is true, breaks all connections and accepts no new ones. If false, accepts connections again.
    pub(crate) fn close(&self, closed: bool) {
        self.state.closed.store(closed, Ordering::SeqCst);
        if closed {
            self.cut();
        }
    }

    /// Changes the next bytes that carry data.
    pub(crate) fn tamper(&self, tamper: Tamper) {
        *self.state.tamper.lock().unwrap() = Some(tamper);
    }

    pub(crate) fn cuts(&self) -> u64 {
        self.state.cuts.load(Ordering::SeqCst)
    }
}

fn cut(state: &RelayState) {
    state.cuts.fetch_add(1, Ordering::SeqCst);
    for socket in state.sockets.lock().unwrap().drain(..) {
        socket.shutdown(Shutdown::Both).ok();
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, state: &RelayState) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let got = match from.read(&mut buffer) {
            Ok(0) | Err(_) => break,
            Ok(got) => got,
        };
        let remaining = state.remaining.load(Ordering::SeqCst);
        let tamper = state.tamper.lock().unwrap().take_if(|_| got > 4096);
        if let Some(tamper) = tamper {
            let mut bytes = buffer[..got].to_vec();
            tamper(&mut bytes);
            to.write_all(&bytes).ok();
        } else if remaining >= 0 {
            let len = (got as i64).min(remaining) as usize;
            to.write_all(&buffer[..len]).ok();
            if got as i64 >= remaining {
                state.remaining.store(-1, Ordering::SeqCst);
                cut(state);
                break;
            }
            state.remaining.fetch_sub(got as i64, Ordering::SeqCst);
        } else if to.write_all(&buffer[..got]).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Both).ok();
    from.shutdown(Shutdown::Both).ok();
}
