//! Several data planes in one process, connected over loopback by relays that can break connections. For the tests of planes.
//!
//! A simple model replaces the control state: all nodes share one configuration, and every allowed change is committed.

#[path = "cluster/relay.rs"]
pub(crate) mod relay;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use blkio::{Blkio, Blkioq, Completion, MemoryRegion, ReqFlags};
use unibody_dataplane::config::{Change, Outcome, Proposal, Replica, ReplicaState, VolumeConfig};
use unibody_dataplane::disk::faulty::{FaultHandle, FaultyDisk};
use unibody_dataplane::disk::memory_disk::MemoryDisk;
use unibody_dataplane::frontend::{self, DeviceConfig, DeviceId, Export, Queue, Return};
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::{BootId, DiskUuid, Generation, LayerId, PowerId, VolumeId};
use unibody_dataplane::mirror::{MirrorStatus, Phase};
use unibody_dataplane::plane::{
    DiskIndex, DiskService, DiskUp, Event, Lane, LinkStatus, Plane, QueueKey, VolumeIndex,
};
use unibody_dataplane::store::{FormatOptions, OpenOptions, Store};
use unibody_dataplane::wire::handshake::{Incarnation, NodeId, PARAMS, Params, Peer, SessionKey};
use unibody_dataplane::wire::record::{Direction, RECORDS_PER_KEY, Secrets};

/// Time for each thing that a test waits for.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
const POWER: PowerId = PowerId(8);

/// Waits until `condition` is true. `name` describes it in the panic after a timeout.
pub(crate) fn wait_until(name: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "timeout while waiting: {name}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn random() -> u128 {
    let mut bytes = [0; 16];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .unwrap();
    u128::from_le_bytes(bytes)
}

/// Stands in for the control plane's handshake: both ends say who they are, and derive the keys from a random number of each.
/// A dialer has parameters. The keys change after a few records.
pub(crate) fn shake_hands(
    socket: &mut TcpStream,
    node: u64,
    incarnation: Incarnation,
    dials: Option<Params>,
) -> std::io::Result<Peer> {
    let (own, params) = (random(), dials.unwrap_or([0; PARAMS]));
    let numbers = [u128::from(node), incarnation.0, own].map(u128::to_le_bytes);
    socket.write_all(&[numbers.as_flattened(), &params].concat())?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    let (mut numbers, mut params) = ([[0; 16]; 3], [0; PARAMS]);
    socket.read_exact(numbers.as_flattened_mut())?;
    socket.read_exact(&mut params)?;
    socket.set_read_timeout(None)?;
    let [node, incarnation, other] = numbers.map(u128::from_le_bytes);
    let key = *blake3::hash(&(own ^ other).to_le_bytes()).as_bytes();
    let direction = |of_dialer| Direction(key.map(|byte| byte ^ u8::from(of_dialer)), RECORDS_PER_KEY - 100);
    Ok(Peer {
        node: NodeId(node as u64),
        incarnation: Incarnation(incarnation),
        params,
        key: SessionKey(key),
        secrets: Secrets {
            send: direction(dials.is_some()),
            receive: direction(dials.is_none()),
        },
    })
}

/// The state that all nodes share.
pub(crate) struct Cluster {
    /// The address of each node.
    pub(crate) addresses: Mutex<BTreeMap<NodeId, SocketAddr>>,
    pub(crate) config: Mutex<VolumeConfig>,
    /// All committed changes.
    pub(crate) changes: Mutex<Vec<Change>>,
}

impl Cluster {
    /// A volume with a replica of each chunk on each of the disks.
    pub(crate) fn new(size: u64, disks: &[DiskUuid]) -> Arc<Self> {
        Cluster::with_geometry(size, Geometry::new(256 << 10, 1).unwrap(), disks)
    }

    pub(crate) fn with_geometry(size: u64, geometry: Geometry, disks: &[DiskUuid]) -> Arc<Self> {
        let slot = |&disk: &DiskUuid| Replica {
            disk,
            state: ReplicaState::InSync,
            incarnation: 1,
            boot: BootId::default(),
            power: PowerId::default(),
            lost: false,
            past: Default::default(),
        };
        let config = VolumeConfig {
            id: VolumeId(1),
            head: LayerId(1),
            size,
            geometry,
            generation: Generation(1),
            config: 1,
            chunks: (0..geometry.chunks(size))
                .map(|_| disks.iter().map(slot).collect())
                .collect(),
            history: Default::default(),
            code: Default::default(),
            stamp: Default::default(),
            salvage: None,
        };
        Arc::new(Cluster {
            addresses: Mutex::default(),
            config: Mutex::new(config),
            changes: Mutex::default(),
        })
    }

    fn decide(&self, proposal: Proposal) -> Outcome {
        let mut config = self.config.lock().unwrap();
        if (proposal.generation, proposal.config) != (config.generation, config.config) {
            return Outcome::Moved(config.clone());
        }
        config.config += 1;
        let (disk, chunks) = match &proposal.change {
            Change::MarkStale { disk, chunks, .. }
            | Change::StartRebuild { disk, chunks }
            | Change::MarkInSync { disk, chunks, .. } => (*disk, chunks.clone()),
            Change::Swept { .. } | Change::Columns(_) | Change::Lifted(_) | Change::Missing(..) => {
                unreachable!("the volume has no snapshots")
            }
        };
        for chunk in chunks {
            let mut slots = config.chunks.edit(chunk as usize);
            let others = slots
                .iter()
                .any(|slot| slot.disk != disk && slot.state == ReplicaState::InSync);
            let Some(slot) = slots.iter_mut().find(|slot| slot.disk == disk) else {
                continue;
            };
            match proposal.change {
                Change::MarkStale { .. } if others => slot.state = ReplicaState::Stale,
                Change::MarkStale { .. }
                | Change::Swept { .. }
                | Change::Columns(_)
                | Change::Lifted(_)
                | Change::Missing(..) => {}
                Change::StartRebuild { .. } => slot.state = ReplicaState::Rebuilding,
                Change::MarkInSync { boot, power, .. } => {
                    (slot.state, slot.boot, slot.power) = (ReplicaState::InSync, boot, power);
                }
            }
        }
        self.changes.lock().unwrap().push(proposal.change);
        Outcome::Committed(config.clone())
    }

    /// How often replicas of a disk were marked stale.
    pub(crate) fn marked_stale(&self) -> usize {
        let changes = self.changes.lock().unwrap();
        changes
            .iter()
            .filter(|change| matches!(change, Change::MarkStale { .. }))
            .count()
    }
}

/// A node: a data plane, a listener, and the threads that handle its events.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) plane: Arc<Plane>,
    /// The address on which it listens.
    pub(crate) address: SocketAddr,
    stopped: Arc<AtomicBool>,
}

impl Node {
    pub(crate) fn start(id: u64, cluster: &Arc<Cluster>, reactors: usize) -> Node {
        let cores = unibody_dataplane::reactor::pin::allowed_cores();
        let cores: Vec<usize> = (0..reactors)
            .map(|n| cores[(id as usize + n) % cores.len()])
            .collect();
        let (plane, events) = Plane::start(&cores).unwrap();
        let plane = Arc::new(plane);
        let incarnation = Incarnation(random());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        cluster.addresses.lock().unwrap().insert(NodeId(id), address);
        let stopped = Arc::new(AtomicBool::new(false));
        {
            let (plane, stopped) = (Arc::downgrade(&plane), Arc::clone(&stopped));
            std::thread::spawn(move || {
                for socket in listener.incoming() {
                    if stopped.load(Ordering::SeqCst) {
                        return;
                    }
                    let plane = plane.clone();
                    std::thread::spawn(move || {
                        let Ok(mut socket) = socket else { return };
                        let outcome = shake_hands(&mut socket, id, incarnation, None);
                        if let (Ok(peer), Some(plane)) = (outcome, plane.upgrade()) {
                            plane.accept(socket, peer).ok();
                        }
                    });
                }
            });
        }
        {
            let (plane, stopped, cluster) =
                (Arc::downgrade(&plane), Arc::clone(&stopped), Arc::clone(cluster));
            std::thread::spawn(move || {
                for event in events {
                    match event {
                        Event::Proposal(index, _, proposal) => {
                            let outcome = cluster.decide(proposal);
                            if let Some(plane) = plane.upgrade() {
                                plane.decided(index, outcome);
                            }
                        }
                        Event::Dial { node, lane, .. } => {
                            let (plane, stopped, cluster) =
                                (plane.clone(), Arc::clone(&stopped), Arc::clone(&cluster));
                            std::thread::spawn(move || {
                                dial(&plane, &stopped, &cluster, id, incarnation, node, lane)
                            });
                        }
                        _ => {}
                    }
                }
            });
        }
        Node {
            id: NodeId(id),
            plane,
            address,
            stopped,
        }
    }

    pub(crate) fn links(&self) -> Vec<LinkStatus> {
        self.plane
            .status()
            .into_iter()
            .flat_map(|shard| shard.links)
            .collect()
    }

    pub(crate) fn volume(&self) -> MirrorStatus {
        self.plane
            .status()
            .into_iter()
            .flat_map(|shard| shard.volumes)
            .map(|(_, status)| status)
            .next()
            .expect("this node should own the volume")
    }

    /// Waits until its volume is served with this number of replicas in sync.
    pub(crate) fn wait_for_sync(&self, replicas: u32) {
        wait_until("all replicas in sync", || {
            let status = self.volume();
            status.phase == Phase::Serving && status.in_sync == replicas
        });
    }

    /// Makes this node the owner of the volume until the returned device is dropped.
    pub(crate) fn serve(&self, cluster: &Cluster, disks: Vec<DiskUp>) -> Device {
        let config = cluster.config.lock().unwrap().clone();
        let size = config.size;
        self.plane.add_volume(VolumeIndex(0), config, disks);
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("v.sock");
        let device = DeviceConfig {
            capacity_bytes: size,
            queues_max: 1,
            queue_size_max: 256,
            read_only: false,
            name: "wire".into(),
            serial: None,
            instance: 1,
        };
        let sessions = Arc::new(Sessions(Arc::clone(&self.plane)));
        let export = Export::new(DeviceId(0), device, &socket, sessions).unwrap();
        Device {
            socket,
            size,
            export: Some(export),
            plane: Arc::clone(&self.plane),
            _dir: dir,
        }
    }

    /// Ends the node abruptly, like a killed process.
    pub(crate) fn kill(self) {
        drop(self);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // A connection wakes the listener, which then ends.
        TcpStream::connect(self.address).ok();
    }
}

fn dial(
    plane: &Weak<Plane>,
    stopped: &AtomicBool,
    cluster: &Cluster,
    id: u64,
    incarnation: Incarnation,
    node: NodeId,
    lane: Lane,
) {
    while !stopped.load(Ordering::SeqCst) {
        let Some(plane) = plane.upgrade() else { return };
        let address = cluster.addresses.lock().unwrap().get(&node).copied();
        if let Some(address) = address
            && let Ok(mut socket) = TcpStream::connect(address)
            && let Ok(peer) = shake_hands(&mut socket, id, incarnation, Some(lane.params()))
            && peer.node == node
            && plane.dialed(socket, peer, lane).is_ok()
        {
            return;
        }
        drop(plane);
        std::thread::sleep(Duration::from_millis(20));
    }
}

struct Sessions(Arc<Plane>);

impl frontend::Plane for Sessions {
    fn start_queue(&self, DeviceId(device): DeviceId, index: u16, queue: Queue) {
        self.0
            .start_queue(QueueKey { device, index }, VolumeIndex(0), Box::new(queue));
    }

    fn stop_queue(&self, DeviceId(device): DeviceId, index: u16, back: Return) {
        self.0
            .stop_queue(QueueKey { device, index }, VolumeIndex(0), back);
    }

    fn report(&self, _: &str, message: &str) {
        panic!("{message}");
    }
}

/// The volume's device. Its clients have to be dropped first.
pub(crate) struct Device {
    pub(crate) socket: PathBuf,
    size: u64,
    export: Option<Export>,
    plane: Arc<Plane>,
    _dir: tempfile::TempDir,
}

impl Drop for Device {
    fn drop(&mut self) {
        drop(self.export.take());
        let gone = self.plane.remove_volume(VolumeIndex(0)).gone.recv();
        assert!(gone.is_ok() || std::thread::panicking());
    }
}

/// A guest. It remembers what it has written, and checks what it reads.
pub(crate) struct Client {
    queue: Blkioq,
    /// Number of completions for which a poll sleeps: 0 or 1.
    wait: usize,
    memory: MemoryRegion,
    _blkio: Blkio,
    /// The last stamp that was written to each block. Zero: the block was never written.
    stamps: Vec<u32>,
    next: u32,
}

/// Most requests in flight.
pub(crate) const DEPTH: usize = 32;
/// Longest request, bytes.
pub(crate) const LONGEST: usize = 256 << 10;

impl Client {
    /// If `polls` is false, the client sleeps until a request completes.
    pub(crate) fn connect(device: &Device, polls: bool) -> Self {
        let mut blkio = Blkio::new("virtio-blk-vhost-user").unwrap();
        blkio.set_str("path", device.socket.to_str().unwrap()).unwrap();
        blkio.connect().unwrap();
        blkio.set_i32("num-queues", i32::from(!polls)).unwrap();
        blkio.set_i32("num-poll-queues", i32::from(polls)).unwrap();
        let mut started = blkio.start().unwrap();
        let memory = blkio.alloc_mem_region(DEPTH * LONGEST).unwrap();
        blkio.map_mem_region(&memory).unwrap();
        Client {
            queue: if polls {
                started.poll_queues.remove(0)
            } else {
                started.queues.remove(0)
            },
            wait: usize::from(!polls),
            memory,
            _blkio: blkio,
            stamps: vec![0; (device.size / 4096) as usize],
            next: 0,
        }
    }

    fn buffer(&self, tag: usize) -> *mut u8 {
        (self.memory.addr + tag * LONGEST) as *mut u8
    }

    fn fill(&self, tag: usize, from: usize, stamps: &[u32]) {
        for (n, stamp) in stamps.iter().enumerate() {
            let word = u64::from(*stamp) << 32 | (from + n) as u64;
            let words = if *stamp == 0 { [0; 512] } else { [word; 512] };
            // SAFETY: this is the tag's part of the region, and no request with this tag is in flight.
            unsafe { self.buffer(tag).add(n * 4096).cast::<[u64; 512]>().write(words) };
        }
    }

    fn check(&self, tag: usize, from: usize, stamps: &[u32]) {
        for (n, stamp) in stamps.iter().enumerate() {
            let word = u64::from(*stamp) << 32 | (from + n) as u64;
            let word = if *stamp == 0 { 0 } else { word };
            // SAFETY: as above.
            let words = unsafe { self.buffer(tag).add(n * 4096).cast::<[u64; 512]>().read() };
            for found in words {
                assert_eq!(
                    found,
                    word,
                    "block {}: stamp {} instead of {stamp}",
                    from + n,
                    found >> 32
                );
            }
        }
    }

    /// Runs `count` requests at a depth of [`DEPTH`]. `choose(n)` returns whether to write, the first block and the number of
    /// blocks. Reads are checked, and all must succeed. `between` gets the number of ended requests after each poll.
    pub(crate) fn run(
        &mut self,
        count: usize,
        choose: impl Fn(usize) -> (bool, usize, usize),
        between: impl FnMut(usize),
    ) {
        self.run_at(DEPTH, count, choose, between);
    }

    /// Like [`Client::run`], at another depth.
    pub(crate) fn run_at(
        &mut self,
        depth: usize,
        count: usize,
        choose: impl Fn(usize) -> (bool, usize, usize),
        mut between: impl FnMut(usize),
    ) {
        let mut tags: Vec<usize> = (0..depth).collect();
        let mut in_flight: Vec<Option<(bool, usize, Vec<u32>)>> = vec![None; DEPTH];
        let (mut begun, mut ended) = (0, 0);
        let started = Instant::now();
        while ended < count {
            while begun < count && !tags.is_empty() {
                let (write, first, blocks) = choose(begun);
                let overlaps = in_flight
                    .iter()
                    .flatten()
                    .any(|(_, at, stamps)| first < at + stamps.len() && *at < first + blocks);
                if overlaps {
                    break;
                }
                let tag = tags.pop().unwrap();
                let (at, len) = (first as u64 * 4096, blocks * 4096);
                if write {
                    for block in first..first + blocks {
                        self.next += 1;
                        self.stamps[block] = self.next;
                    }
                }
                let stamps = self.stamps[first..first + blocks].to_vec();
                if write {
                    self.fill(tag, first, &stamps);
                    self.queue
                        .write(at, self.buffer(tag), len, tag, ReqFlags::empty());
                } else {
                    self.queue.read(at, self.buffer(tag), len, tag, ReqFlags::empty());
                }
                in_flight[tag] = Some((write, first, stamps));
                begun += 1;
            }
            let mut room = [const { MaybeUninit::<Completion>::uninit() }; DEPTH];
            let got = self.queue.do_io(&mut room, self.wait, None, None).unwrap();
            for slot in &room[..got] {
                // SAFETY: `do_io` filled that many.
                let completion = unsafe { slot.assume_init_ref() };
                assert_eq!(completion.ret, 0, "request failed");
                let tag = completion.user_data;
                let (write, first, stamps) = in_flight[tag].take().unwrap();
                if !write {
                    self.check(tag, first, &stamps);
                }
                tags.push(tag);
            }
            if got == 0 {
                assert!(started.elapsed() < TIMEOUT, "the guest's requests do not end");
                std::thread::yield_now();
            }
            ended += got;
            between(ended);
        }
    }

    /// Runs `count` requests of `blocks` blocks each, spread over the volume.
    pub(crate) fn load(&mut self, write: bool, count: usize, blocks: usize) {
        let slots = self.stamps.len() / blocks;
        self.run(count, |n| (write, n * 7919 % slots * blocks, blocks), |_| ());
    }

    /// Flushes the volume.
    pub(crate) fn flush(&mut self) {
        self.queue.flush(0, ReqFlags::empty());
        let started = Instant::now();
        loop {
            let mut room = [const { MaybeUninit::<Completion>::uninit() }; 1];
            if self.queue.do_io(&mut room, 0, None, None).unwrap() == 1 {
                // SAFETY: `do_io` filled it.
                assert_eq!(unsafe { room[0].assume_init_ref() }.ret, 0);
                return;
            }
            assert!(started.elapsed() < TIMEOUT, "the flush does not end");
            std::thread::yield_now();
        }
    }

    /// Reads and checks the whole volume.
    pub(crate) fn verify(&mut self) {
        let blocks = self.stamps.len();
        let each = LONGEST / 4096;
        self.run(blocks / each, |n| (false, n * each, each), |_| ());
    }
}

/// A mix of reads and writes of 4 to 128 KiB. Equal seeds give equal requests.
pub(crate) fn mix(seed: usize, blocks: usize) -> impl Fn(usize) -> (bool, usize, usize) {
    move |n| {
        let mut x = (n as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (seed as u64) << 32;
        x = (x ^ x >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x ^= x >> 32;
        let len = [1, 1, 1, 1, 2, 5, 16, 32][(x & 7) as usize];
        let at = (x >> 8) as usize % (blocks - len);
        (x >> 4 & 3 != 0, at, len)
    }
}

/// A new formatted disk in memory, and its open store.
pub(crate) fn new_store(uuid: DiskUuid, boot: BootId, bytes: u64, cache_bytes: usize) -> (Store, MemoryDisk) {
    let mut disk = MemoryDisk::new(bytes).unwrap();
    let options = FormatOptions {
        uuid,
        journal_bytes: None,
        force: false,
        already_zero: true,
    };
    Store::format(&mut disk, &options).unwrap();
    let options = OpenOptions {
        boot,
        power: POWER,
        cache_bytes,
        ..OpenOptions::default()
    };
    (Store::open(&mut disk, &options).unwrap().0, disk)
}

/// A new disk for a plane. Each I/O ends at once.
pub(crate) fn memory_disk(index: u16, uuid: u128, boot: u128) -> (DiskUp, DiskService) {
    let up = DiskUp {
        index: DiskIndex(index),
        uuid: DiskUuid(uuid),
        boot: BootId(boot),
        power: POWER,
        inline: true,
        null: false,
        seeks: false,
    };
    let (store, disk) = new_store(up.uuid, up.boot, 256 << 20, 16 << 20);
    (up, DiskService::Store(Box::new(store), Box::new(disk)))
}

/// The same with faults.
pub(crate) fn faulty_disk(index: u16, uuid: u128) -> (DiskUp, DiskService, FaultHandle) {
    let (up, DiskService::Store(store, disk)) = memory_disk(index, uuid, 7) else {
        unreachable!()
    };
    let (disk, faults) = FaultyDisk::new(disk);
    let service = DiskService::Store(store, Box::new(disk));
    (DiskUp { inline: false, ..up }, service, faults)
}
