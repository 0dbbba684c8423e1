//! A minimal data plane: one polling thread, and a vector of bytes as the disk.

use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use unibody_dataplane::frontend::{Completion, DeviceId, Kind, Plane, Queue, Request, Return, SECTOR};

enum Command {
    Start(DeviceId, u16, Box<Queue>),
    Stop(DeviceId, u16, Return),
    End,
}

/// Controls the polling thread, and lets tests see its state.
pub(crate) struct Control {
    /// Take requests from the queue, but complete none.
    pub(crate) hold: AtomicBool,
    /// Number of requests taken so far.
    pub(crate) taken: AtomicUsize,
    pub(crate) data: Mutex<Vec<u8>>,
    pub(crate) reports: Mutex<Vec<String>>,
}

/// The test's data plane. It passes queues to the polling thread.
pub(crate) struct TestPlane {
    pub(crate) control: Arc<Control>,
    commands: Sender<Command>,
    thread: Option<JoinHandle<()>>,
}

impl TestPlane {
    pub(crate) fn new(bytes: usize) -> Arc<Self> {
        let control = Arc::new(Control {
            hold: AtomicBool::new(false),
            taken: AtomicUsize::new(0),
            data: Mutex::new(vec![0; bytes]),
            reports: Mutex::default(),
        });
        let (tx, rx) = channel();
        let thread = {
            let control = Arc::clone(&control);
            std::thread::spawn(move || poll_loop(&control, &rx))
        };
        Arc::new(TestPlane {
            control,
            commands: tx,
            thread: Some(thread),
        })
    }

    fn send(&self, command: Command) {
        let _ = self.commands.send(command);
    }
}

impl Drop for TestPlane {
    fn drop(&mut self) {
        self.send(Command::End);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Plane for TestPlane {
    fn start_queue(&self, device: DeviceId, index: u16, queue: Queue) {
        self.send(Command::Start(device, index, Box::new(queue)));
    }

    fn stop_queue(&self, device: DeviceId, index: u16, back: Return) {
        self.send(Command::Stop(device, index, back));
    }

    fn report(&self, _name: &str, message: &str) {
        self.control.reports.lock().unwrap().push(message.to_owned());
    }
}

struct Running {
    queue: Box<Queue>,
    held: Vec<Request>,
}

fn ring(fd: RawFd) {
    let one = 1u64.to_ne_bytes();
    // SAFETY: writes eight bytes of our own to an open eventfd.
    assert_eq!(unsafe { libc::write(fd, one.as_ptr().cast(), 8) }, 8);
}

fn poll_loop(control: &Control, commands: &Receiver<Command>) {
    let mut queues: BTreeMap<(DeviceId, u16), Running> = BTreeMap::new();
    let mut idle = 0u32;
    loop {
        idle += 1;
        // Check for commands only once in 128 polls.
        if idle.is_multiple_of(128) || queues.is_empty() {
            match commands.try_recv() {
                Ok(Command::Start(device, index, queue)) => {
                    let held = Vec::with_capacity(1024);
                    assert!(queues.insert((device, index), Running { queue, held }).is_none());
                }
                Ok(Command::Stop(device, index, back)) => {
                    if let Some(running) = queues.remove(&(device, index)) {
                        back.give(drain(control, running));
                    }
                }
                Ok(Command::End) => return,
                Err(_) if queues.is_empty() => std::thread::sleep(std::time::Duration::from_micros(200)),
                Err(_) => {}
            }
        }
        let hold = control.hold.load(Ordering::Relaxed);
        let mut any = 0;
        for running in queues.values_mut() {
            any += running.queue.poll(128, |request| running.held.push(request));
            if !hold {
                finish(control, running);
            }
            running.queue.keep_disarmed();
            if let Some(fd) = running.queue.publish() {
                ring(fd);
            }
        }
        if any > 0 {
            control.taken.fetch_add(any, Ordering::Relaxed);
        } else {
            // Tests may share few cores, so yield.
            std::thread::yield_now();
        }
    }
}

fn drain(control: &Control, mut running: Running) -> Queue {
    while control.hold.load(Ordering::Relaxed) && !running.held.is_empty() {
        std::thread::yield_now();
    }
    finish(control, &mut running);
    if let Some(fd) = running.queue.publish() {
        ring(fd);
    }
    assert_eq!(running.queue.in_flight(), 0);
    *running.queue
}

fn finish(control: &Control, running: &mut Running) {
    for request in running.held.drain(..) {
        execute(&mut control.data.lock().unwrap(), &mut running.queue, &request);
        running.queue.complete(request.head, Completion::Ok);
    }
}

fn execute(data: &mut [u8], queue: &mut Queue, request: &Request) {
    let mut at = (request.sector * SECTOR) as usize;
    match request.kind {
        Kind::In | Kind::Out => {
            let mut total = 0;
            for seg in queue.segs(request) {
                let len = seg.len as usize;
                let disk = data[at..at + len].as_mut_ptr();
                // SAFETY: the segment is guest memory that stays mapped until the request is completed.
                unsafe {
                    match request.kind {
                        Kind::In => std::ptr::copy_nonoverlapping(disk, seg.ptr, len),
                        _ => std::ptr::copy_nonoverlapping(seg.ptr, disk, len),
                    }
                }
                at += len;
                total += len;
            }
            assert_eq!(total, request.len as usize);
        }
        Kind::Flush => {}
        Kind::Discard | Kind::WriteZeroes => {
            for range in queue.ranges(request) {
                let at = (range.sector * SECTOR) as usize;
                data[at..at + range.sectors as usize * SECTOR as usize].fill(0);
            }
        }
    }
}
