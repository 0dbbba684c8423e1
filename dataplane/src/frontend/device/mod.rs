//! An exported device. It accepts one front end at a time, and passes its messages to the session one by one.
//!
//! All work is done in [`Device::step`], which never blocks. If a step needs a queue back from its reactor, it is
//! repeated after the queue has been returned.

mod connection;
mod handle;
mod saved;
pub(super) mod session;
mod threads;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use connection::{Connection, notice};
use crossbeam_queue::SegQueue;
pub use handle::Handle;
pub use saved::SavedExport;
use threads::{Threads, Turn};

use super::{DeviceId, Plane, Queue, Shared, count, lock};

/// Minimum time between two reports about a device.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// Interval between size notifications, until the front end reads the new size.
const NOTIFY_EVERY: Duration = Duration::from_secs(1);

/// The channel for messages to a front end, and whether it has to be notified of a new size of the device.
///
/// A front end may show its guest an outdated size, and may ignore notifications while the guest's driver is stopped or
/// starting. QEMU does both. So the notification is sent once a queue runs, and repeated until the front end reads the
/// size.
#[derive(Default)]
struct BackChannel {
    socket: Option<OwnedFd>,
    running: usize,
    /// The front end has asked for the size on this connection, and the size has not changed since.
    known: bool,
    notified: Option<Instant>,
}

impl BackChannel {
    /// Sends a notification if one is due. Returns false if sending failed.
    fn notify(&mut self) -> bool {
        let lately = self.notified.is_some_and(|at| at.elapsed() < NOTIFY_EVERY);
        let due = self.running > 0 && !self.known && !lately;
        let Some(socket) = self.socket.as_ref().filter(|_| due) else {
            return true;
        };
        self.notified = Some(Instant::now());
        let taken = notice(socket);
        if !taken {
            // The front end is not reading or is gone. Drop the channel instead of waiting.
            self.socket = None;
        }
        taken
    }
}

/// A callback that runs after a device has ended.
type Then = Box<dyn FnOnce() + Send>;

/// The mutable state that a step works on.
struct Work {
    path: PathBuf,
    /// `None`: the device is ending.
    listener: Option<UnixListener>,
    connection: Option<Connection>,
    then: Vec<Then>,
    /// A hold has ended, and the queues go back to their reactors once all are here.
    is_released: bool,
}

impl Work {
    fn stop_listening(&mut self) {
        if self.listener.is_some() {
            let _ = std::fs::remove_file(&self.path);
            self.listener = None;
        }
    }
}

/// An exported device: its listening socket and its current connection.
pub(crate) struct Device {
    id: DeviceId,
    pub(super) shared: Arc<Shared>,
    /// `None` when the device has ended: the plane ends when the last reference to it is dropped, and its owner may
    /// wait for that.
    plane: Mutex<Option<Arc<dyn Plane>>>,
    turn: Turn,
    /// The device's key in epoll.
    number: u64,
    threads: Arc<Threads>,
    work: Mutex<Work>,
    /// Queues that reactors have returned, and that the next step passes to the session.
    returned: SegQueue<(u16, Option<Queue>)>,
    connected: AtomicBool,
    back: Mutex<BackChannel>,
    last_report: Mutex<Option<Instant>>,
    stopping: AtomicBool,
}

impl Device {
    /// A device that does nothing before [`Device::open`].
    pub(super) fn new(
        id: DeviceId,
        shared: Arc<Shared>,
        plane: Arc<dyn Plane>,
        (listener, path): (UnixListener, PathBuf),
    ) -> io::Result<Arc<Self>> {
        let threads = Threads::get()?;
        listener.set_nonblocking(true)?;
        Ok(threads.add(|number| {
            Arc::new(Device {
                id,
                shared,
                plane: Mutex::new(Some(plane)),
                turn: Turn::default(),
                number,
                threads: Arc::clone(&threads),
                work: Mutex::new(Work {
                    path,
                    listener: Some(listener),
                    connection: None,
                    then: Vec::new(),
                    is_released: false,
                }),
                returned: SegQueue::new(),
                connected: AtomicBool::new(false),
                back: Mutex::default(),
                last_report: Mutex::new(None),
                stopping: AtomicBool::new(false),
            })
        }))
    }

    /// Begins to accept front ends.
    pub(super) fn open(&self) -> io::Result<()> {
        let work = lock(&self.work);
        let watch = |listener: &UnixListener| self.threads.watch(listener.as_raw_fd(), self.number);
        work.listener.as_ref().map_or(Ok(()), watch)
    }

    /// Ends the device, then calls `then` on a device worker thread. `then` must not block.
    pub(super) fn end(self: &Arc<Self>, then: Then) {
        {
            // Set the flag under the lock, so that a concurrent step cannot miss it.
            let mut work = lock(&self.work);
            self.stopping.store(true, Ordering::Release);
            self.shared.is_moving.store(false, Ordering::Relaxed);
            work.then.push(then);
        }
        self.threads.due(self);
    }

    /// Whether the device is shutting down. No new work may start then.
    pub(crate) fn stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// A front end is connected.
    pub(super) fn connected(&self) -> bool {
        self.connected.load(Ordering::Acquire)
    }

    /// Notifies the front end of a new size, if that is due.
    pub(super) fn notify_size(&self, size_changed: bool) {
        self.with_back(|back| {
            if size_changed {
                (back.known, back.notified) = (false, None);
            }
        });
    }

    fn with_back(&self, change: impl FnOnce(&mut BackChannel)) {
        let mut back = lock(&self.back);
        change(&mut back);
        if !back.notify() {
            self.report("the front end did not take the notice of a new size");
        }
    }

    /// Sets the socket for messages to the front end.
    pub(super) fn listens(&self, socket: OwnedFd) {
        self.with_back(|back| back.socket = Some(socket));
    }

    /// The front end is about to read the size.
    pub(crate) fn size_asked(&self) {
        lock(&self.back).known = true;
    }

    fn with_plane(&self, call: impl FnOnce(&dyn Plane)) {
        if let Some(plane) = &*lock(&self.plane) {
            call(&**plane);
        }
    }

    pub(crate) fn keeps_page_log(&self) -> bool {
        lock(&self.plane)
            .as_ref()
            .is_some_and(|plane| plane.keeps_page_log())
    }

    pub(crate) fn start_queue(&self, index: u16, queue: Queue) {
        self.with_plane(|plane| plane.start_queue(self.id, index, queue));
    }

    pub(crate) fn queue_started(&self) {
        self.with_back(|back| back.running += 1);
    }

    /// Asks the reactor for a queue, which comes back by [`Session::returned`](super::session::Session::returned).
    pub(crate) fn ask_for_queue(self: &Arc<Self>, index: u16) {
        let device = Arc::clone(self);
        let back = Return::new(move |queue| {
            device.returned.push((index, queue));
            let threads = Arc::clone(&device.threads);
            threads.tell(device);
        });
        self.with_plane(|plane| plane.stop_queue(self.id, index, back));
    }

    pub(crate) fn queue_stopped(&self) {
        self.with_back(|back| {
            back.running -= 1;
            back.notified = back.notified.filter(|_| back.running > 0);
        });
    }

    /// Reports a message to the operator. Returns false if the rate limit suppressed it, which keeps a front end from
    /// flooding the log.
    pub(crate) fn report(&self, message: &str) -> bool {
        let mut last = lock(&self.last_report);
        let now = Instant::now();
        let due = last.is_none_or(|last| now.duration_since(last) >= REPORT_EVERY);
        if due {
            *last = Some(now);
            self.with_plane(|plane| plane.report(&self.shared.config.name, message));
        }
        due
    }

    /// Performs the next step. Returns true if there may be more to do.
    pub(super) fn step(self: &Arc<Self>) -> bool {
        let mut work = lock(&self.work);
        while let Some((index, queue)) = self.returned.pop() {
            // A connection stays until all its queues are back.
            if let Some(connection) = &work.connection {
                connection.session().returned(index, queue);
            }
        }
        if work.is_released {
            let open = work.connection.as_ref().filter(|connection| !connection.over());
            work.is_released = open.is_some_and(|connection| {
                let mut session = connection.session();
                let waits = session.awaits_queue();
                if !waits {
                    session.go_on();
                }
                waits
            });
        }
        if let Some(connection) = &mut work.connection {
            if self.stopping() {
                connection.give_up();
            }
            if !connection.over() {
                return connection.step(self);
            }
            // Stop the queues before closing the connection. Once the front end sees it closed, the guest may reuse its
            // memory.
            let mut session = connection.session();
            // A VMM stops reading the page log when its connection breaks.
            if session.runs() {
                session.disturb();
            }
            self.shared.is_abandoned.store(true, Ordering::Relaxed);
            if !session.take_back(None) {
                return false;
            }
            self.shared.is_abandoned.store(false, Ordering::Relaxed);
            drop(session);
            *lock(&self.back) = BackChannel::default();
            if self.stopping() {
                // A front end that reconnects at once must be refused, or it may not try again.
                work.stop_listening();
            }
            let ended = work.connection.take();
            drop(work);
            // Unmapping a large guest takes seconds. A move must not wait for the lock meanwhile, since its guest is paused.
            drop(ended);
            self.connected.store(false, Ordering::Release);
            return true;
        }
        if !self.stopping() {
            return self.accept(&mut work);
        }
        work.stop_listening();
        self.threads.forget(self.number);
        lock(&self.plane).take();
        let then = std::mem::take(&mut work.then);
        drop(work);
        then.into_iter().for_each(|then| then());
        false
    }

    fn accept(self: &Arc<Self>, work: &mut Work) -> bool {
        let Some(listener) = &work.listener else {
            return false;
        };
        let accepted = listener.accept().and_then(|(stream, _)| {
            self.threads.watch(stream.as_raw_fd(), self.number)?;
            Ok(stream)
        });
        match accepted {
            Ok(stream) => {
                count(&self.shared.counters.connections);
                self.connected.store(true, Ordering::Release);
                work.connection = Some(Connection::new(stream, self));
                true
            }
            Err(none) if none.kind() == io::ErrorKind::WouldBlock => false,
            Err(error) => {
                self.report(&format!("accepting a front end failed: {error}"));
                self.threads.due_later(self);
                false
            }
        }
    }
}

/// Returns a queue from its reactor ([`Plane::stop_queue`]). If it is dropped instead, the reactor has ended, and the
/// receiver gets `None`.
pub struct Return(Option<Box<dyn FnOnce(Option<Queue>) + Send>>);

impl Return {
    /// `take` receives the queue on the reactor's thread. It must only pass the queue on, and never block.
    pub fn new(take: impl FnOnce(Option<Queue>) + Send + 'static) -> Self {
        Return(Some(Box::new(take)))
    }

    /// Returns the queue, which must have no requests in flight.
    pub fn give(mut self, queue: Queue) {
        if let Some(take) = self.0.take() {
            take(Some(queue));
        }
    }
}

impl Drop for Return {
    fn drop(&mut self) {
        if let Some(take) = self.0.take() {
            take(None);
        }
    }
}
