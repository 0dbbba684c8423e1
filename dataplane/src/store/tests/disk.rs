//! A disk for tests with a volatile cache, and a store on it that is driven one step at a time.

use crate::checksum::{Crc, sums_of};
use crate::disk::{BlockIo, Completion, Io, IoError, Token};
use crate::ids::*;
use crate::memory::{Arena, Payload};
use crate::replica::*;
use crate::store::{Effect, FormatOptions, OpenOptions, OpenReport, Store, Tag};

/// Splitmix64.
pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }
    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
}

thread_local! {
    /// While this is set, the disks of the thread hold encrypted bytes.
    pub(super) static CIPHER: std::cell::OnceCell<crate::disk::xts::Xts> = const { std::cell::OnceCell::new() };
}

/// What a write puts on the device.
fn stored(offset: u64, mut bytes: Vec<u8>) -> Vec<u8> {
    CIPHER.with(|xts| xts.get().map(|xts| xts.encrypt(offset, &mut bytes)));
    bytes
}

/// A simulated disk. `live` has all completed writes, `durable` only the flushed ones.
pub(super) struct SimDisk {
    pub(super) live: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// Completed and not flushed: offset and bytes, in order, with a running number.
    cached: Vec<(u64, u64, Vec<u8>)>,
    counter: u64,
    /// Writes remaining until the power fails.
    pub(super) fuse: Option<u64>,
    /// Blocks that cannot be read.
    pub(super) unreadable: Vec<u64>,
    /// Failing reads remaining until the first unreadable block recovers. `None` means never.
    pub(super) heals: Option<u32>,
    /// One stale read: the number of correct reads before it, the block's offset, and the bytes to return.
    pub(super) stale: Option<(u32, u64, [u8; BLOCK])>,
    pub(super) reads: u64,
    pub(super) writes: u64,
    /// Flushes remaining until one fails and discards the unflushed writes.
    pub(super) forgetful: Option<u64>,
    /// For a thin disk: the free blocks of its file system, and which of the disk's blocks are allocated.
    pub(super) room: Option<(usize, Vec<bool>)>,
}

impl SimDisk {
    pub(super) fn new(bytes: usize) -> Self {
        SimDisk {
            live: vec![0; bytes],
            durable: vec![0; bytes],
            cached: Vec::new(),
            counter: 0,
            fuse: None,
            unreadable: Vec::new(),
            heals: None,
            stale: None,
            reads: 0,
            writes: 0,
            forgetful: None,
            room: None,
        }
    }

    /// A new disk with `bytes` as its durable contents.
    pub(super) fn holding(bytes: &[u8]) -> Self {
        let mut disk = SimDisk::new(bytes.len());
        disk.live.copy_from_slice(bytes);
        disk.durable.copy_from_slice(bytes);
        disk
    }

    /// Discards all unflushed writes.
    pub(super) fn forget(&mut self) {
        self.cached.clear();
        self.live.copy_from_slice(&self.durable);
    }

    /// Allocates a range, all or nothing.
    fn take_room(&mut self, offset: u64, len: usize) -> Result<(), IoError> {
        let Some((left, has)) = &mut self.room else {
            return Ok(());
        };
        let range = &mut has[offset as usize / BLOCK..][..len / BLOCK];
        let more = range.iter().filter(|has| !**has).count();
        *left = left.checked_sub(more).ok_or(IoError::NoSpace)?;
        range.fill(true);
        Ok(())
    }

    /// Zeroes a range. Ranges of at least one extent are also deallocated.
    fn zero(&mut self, offset: u64, len: usize) {
        if let Some((left, has)) = self.room.as_mut().filter(|_| len >= EXTENT) {
            let range = &mut has[offset as usize / BLOCK..][..len / BLOCK];
            *left += range.iter().filter(|has| **has).count();
            range.fill(false);
        }
        self.apply(offset, &vec![0; len]);
    }

    fn burn(&mut self) -> Result<(), IoError> {
        self.writes += 1;
        match &mut self.fuse {
            Some(0) => Err(IoError::Gone),
            Some(n) => {
                *n -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    pub(super) fn apply(&mut self, offset: u64, bytes: &[u8]) {
        self.live[offset as usize..offset as usize + bytes.len()].copy_from_slice(bytes);
        self.counter += 1;
        self.cached.push((self.counter, offset, bytes.to_vec()));
    }

    fn flush_to(&mut self, reach: u64) {
        for (_, offset, bytes) in self.cached.iter().filter(|c| c.0 <= reach) {
            self.durable[*offset as usize..*offset as usize + bytes.len()].copy_from_slice(bytes);
        }
        self.cached.retain(|c| c.0 > reach);
    }

    /// Simulates a power loss. Random sectors of the unflushed writes and of `flying` survive.
    pub(super) fn crash(&mut self, rng: &mut Rng, flying: Vec<(u64, Vec<u8>)>) {
        let mut cached = std::mem::take(&mut self.cached);
        cached.extend(flying.into_iter().map(|(offset, bytes)| (0, offset, bytes)));
        let mood = rng.below(4);
        for (_, offset, bytes) in cached {
            let fate = if mood == 3 { 2 } else { rng.below(3) };
            for (n, sector) in bytes.chunks(512).enumerate() {
                let survives = match fate {
                    0 => true,
                    1 => false,
                    _ => rng.below(2) == 0,
                };
                if survives {
                    let at = offset as usize + n * 512;
                    self.durable[at..at + sector.len()].copy_from_slice(sector);
                }
            }
        }
        self.live.copy_from_slice(&self.durable);
        self.fuse = None;
    }
}

impl BlockIo for SimDisk {
    fn size(&self) -> u64 {
        self.live.len() as u64
    }
    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        self.reads += 1;
        let range = offset..offset + buf.len() as u64;
        if self.unreadable.iter().any(|block| range.contains(block)) {
            match &mut self.heals {
                Some(0) => {
                    self.unreadable.remove(0);
                    self.heals = None;
                }
                Some(left) => *left -= 1,
                None => {}
            }
            if self.unreadable.iter().any(|block| range.contains(block)) {
                return Err(IoError::Media);
            }
        }
        buf.copy_from_slice(&self.live[range.start as usize..range.end as usize]);
        CIPHER.with(|xts| xts.get().map(|xts| xts.decrypt(offset, buf)));
        if let Some((spared, block, bytes)) = self.stale.filter(|stale| range.contains(&stale.1)) {
            self.stale = (spared > 0).then(|| (spared - 1, block, bytes));
            if spared == 0 {
                buf[(block - offset) as usize..][..BLOCK].copy_from_slice(&bytes);
            }
        }
        Ok(())
    }
    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
        self.burn()?;
        self.take_room(offset, buf.len())?;
        self.apply(offset, &stored(offset, buf.to_vec()));
        Ok(())
    }
    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.burn()?;
        self.zero(offset, len as usize);
        Ok(())
    }
    fn allocate(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.take_room(offset, len as usize)
    }
    fn can_spare(&self, bytes: u64) -> bool {
        self.room
            .as_ref()
            .is_none_or(|(left, _)| bytes as usize <= left * BLOCK / 2)
    }
    fn flush(&mut self) -> Result<(), IoError> {
        self.burn()?;
        match &mut self.forgetful {
            Some(0) => {
                self.forgetful = None;
                self.forget();
                return Err(IoError::Media);
            }
            Some(left) => *left -= 1,
            None => {}
        }
        self.flush_to(u64::MAX);
        Ok(())
    }
}

/// An I/O in flight.
pub(super) struct Flying {
    token: Token,
    io: Io,
    reach: u64,
}

impl Flying {
    pub(super) fn reads(&self) -> bool {
        matches!(self.io, Io::Read { .. })
    }
}

/// A store on a disk.
pub(super) struct Rig {
    pub(super) disk: SimDisk,
    pub(super) store: Store,
    pub(super) flying: Vec<Flying>,
    pub(super) replies: Vec<(Tag, Reply)>,
    pub(super) forgot: bool,
    pub(super) failed: bool,
    pub(super) closed: bool,
    pub(super) memory: Arena,
    /// The checksum of its writes: CRC-32U if the disk has a log.
    pub(super) crc: Crc,
    out: Vec<Effect>,
    tag: u64,
}

pub(super) const VOLUME: VolumeId = VolumeId(5);

pub(super) fn header(generation: u32, stable: u64) -> Header {
    Header {
        volume: VOLUME,
        generation: Generation(generation),
        stable: Version(stable),
    }
}

pub(super) fn chunk(chunk: u32, incarnation: u32) -> ChunkRef {
    ChunkRef {
        key: ChunkKey {
            volume: VOLUME,
            layer: LayerId(1),
            chunk,
        },
        incarnation,
    }
}

pub(super) fn span(chunk: ChunkRef, extent: u16, first: u8, count: u8) -> Span {
    Span {
        chunk,
        extent,
        first,
        count,
    }
}

/// A request that zeroes blocks of a volume without snapshots.
pub(super) fn zeroing(span: Span, version: u64) -> Request {
    Request::Zero {
        span,
        version: Version(version),
        cover: crate::replica::Cover::Data,
        epoch: Default::default(),
    }
}

pub(super) fn formatted(bytes: usize, journal: u64) -> SimDisk {
    let mut disk = SimDisk::new(bytes);
    let options = FormatOptions {
        uuid: DiskUuid(0x1234_5678),
        journal_bytes: Some(journal),
        force: false,
        already_zero: true,
    };
    Store::format(&mut disk, &options).unwrap();
    disk
}

pub(super) fn options(boot: u128) -> OpenOptions {
    OpenOptions {
        boot: BootId(boot),
        power: PowerId(9),
        cache_bytes: 0,
        ..OpenOptions::default()
    }
}

/// Opens a disk in format 3, and seals it with the boot's number.
pub(super) fn upgraded(disk: SimDisk, boot: u32, cache_bytes: usize) -> (Rig, OpenReport) {
    let options = OpenOptions {
        upgrade: true,
        cache_bytes,
        ..options(boot.into())
    };
    let (mut rig, report) = Rig::open_as(disk, &options);
    assert!(matches!(
        rig.ask(header(boot, 0), Request::Seal),
        Reply::Sealed(_)
    ));
    (rig, report)
}

unsafe fn gather(data: Payload, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    // SAFETY: the memory belongs to an arena that lives as long as the rig, and no reference to it is alive here.
    let missing = unsafe {
        data.pieces(len, |ptr, n| {
            bytes.extend_from_slice(std::slice::from_raw_parts(ptr, n))
        })
    };
    assert_eq!(missing, 0);
    bytes
}

unsafe fn scatter(data: Payload, bytes: &[u8]) {
    let mut at = 0;
    // SAFETY: as in `gather`.
    let missing = unsafe {
        data.pieces(bytes.len(), |ptr, n| {
            std::ptr::copy_nonoverlapping(bytes[at..].as_ptr(), ptr, n);
            at += n;
        })
    };
    assert_eq!(missing, 0);
}

impl Rig {
    pub(super) fn open(disk: SimDisk, boot: u128) -> (Rig, OpenReport) {
        Self::open_as(disk, &options(boot))
    }

    pub(super) fn open_as(mut disk: SimDisk, options: &OpenOptions) -> (Rig, OpenReport) {
        let (store, report) = Store::open(&mut disk, options).unwrap();
        (Rig::with(disk, store), report)
    }

    pub(super) fn with(disk: SimDisk, mut store: Store) -> Rig {
        // Tests fill their disks to the last slot, as earlier releases did.
        store.windows.has_reserve = false;
        Rig {
            crc: if store.log.is_some() { Crc::U } else { Crc::C },
            disk,
            store,
            flying: Vec::new(),
            replies: Vec::new(),
            forgot: false,
            failed: false,
            closed: false,
            memory: Arena::new(4096).unwrap(),
            out: Vec::new(),
            tag: 0,
        }
    }

    fn take(&mut self) {
        for effect in self.out.drain(..) {
            match effect {
                Effect::Io { token, io } => self.flying.push(Flying {
                    token,
                    io,
                    reach: self.disk.counter,
                }),
                Effect::Reply { tag, reply } => self.replies.push((tag, reply)),
                Effect::Forgot => self.forgot = true,
                Effect::Failed(_) => self.failed = true,
                Effect::Closed => self.closed = true,
            }
        }
    }

    pub(super) fn submit(&mut self, header: Header, request: Request) -> Tag {
        self.tag += 1;
        self.store.submit(Tag(self.tag), header, request, &mut self.out);
        self.take();
        Tag(self.tag)
    }

    pub(super) fn batch(&mut self) {
        self.store.flush_batch(&mut self.out);
        self.take();
    }

    pub(super) fn tick(&mut self, now: u64) {
        self.store.tick(now, &mut self.out);
        self.take();
        self.batch();
    }

    pub(super) fn remove(&mut self) {
        self.store.remove(&mut self.out);
        self.take();
    }

    pub(super) fn drop_orphan(&mut self, chunk: ChunkRef, generation: u32) -> bool {
        let dropped = self
            .store
            .drop_orphan(Tag(0), chunk, Generation(generation), &mut self.out);
        self.take();
        dropped
    }

    pub(super) fn close(&mut self) {
        self.begin_close();
        self.drain();
    }

    pub(super) fn begin_close(&mut self) {
        self.store.close(&mut self.out);
        self.take();
    }

    /// Executes and completes one I/O in flight. Returns false if the power failed.
    pub(super) fn complete(&mut self, n: usize) -> bool {
        let flying = self.flying.swap_remove(n);
        self.finish(flying, None)
    }

    /// Ends an I/O with an error.
    pub(super) fn break_io(&mut self, n: usize, error: IoError) {
        let flying = self.flying.swap_remove(n);
        self.finish(flying, Some(error));
    }

    fn finish(&mut self, flying: Flying, error: Option<IoError>) -> bool {
        let mut crcs = Crcs::default();
        let mut result = Ok(());
        if let Some(error) = error {
            result = Err(error);
        } else {
            match flying.io {
                Io::Read {
                    offset,
                    len,
                    data,
                    crcs: wanted,
                } => {
                    let mut bytes = vec![0; len as usize];
                    result = self.disk.read(offset, &mut bytes);
                    if result.is_ok() {
                        // SAFETY: see `gather`.
                        unsafe { scatter(data, &bytes) };
                        if let Some(crc_u) = wanted {
                            sums_of(&bytes, &mut crcs, crc_u);
                        }
                    }
                }
                Io::Verify { offset, len, crc_u } => {
                    let mut bytes = vec![0; len as usize];
                    result = self.disk.read(offset, &mut bytes);
                    sums_of(&bytes, &mut crcs, crc_u);
                }
                Io::Write { offset, len, data } => {
                    // SAFETY: see `gather`.
                    let bytes = unsafe { gather(data, len as usize) };
                    if self.disk.burn().is_err() {
                        self.flying.push(flying);
                        return false;
                    }
                    result = self.disk.take_room(offset, len as usize);
                    if result.is_ok() {
                        self.disk.apply(offset, &stored(offset, bytes));
                    }
                }
                Io::WriteZeroes { offset, len } => {
                    if self.disk.burn().is_err() {
                        self.flying.push(flying);
                        return false;
                    }
                    self.disk.zero(offset, len as usize);
                }
                Io::Allocate { offset, len } => result = self.disk.take_room(offset, len as usize),
                Io::Flush => {
                    if self.disk.burn().is_err() {
                        self.flying.push(flying);
                        return false;
                    }
                    self.disk.flush_to(flying.reach);
                }
            }
        }
        let completion = Completion {
            token: flying.token,
            result,
            crcs,
        };
        self.store.completed(&completion, &mut self.out);
        self.take();
        true
    }

    /// Completes I/Os until none is in flight.
    pub(super) fn drain(&mut self) {
        self.batch();
        let mut steps = 0;
        while !self.flying.is_empty() {
            self.complete(0);
            self.batch();
            steps += 1;
            assert!(steps < 1_000_000, "the store does not become idle");
        }
    }

    /// Runs one request to completion.
    pub(super) fn ask(&mut self, header: Header, request: Request) -> Reply {
        let tag = self.submit(header, request);
        self.drain();
        let at = self
            .replies
            .iter()
            .position(|r| r.0 == tag)
            .expect("every request is answered");
        self.replies.remove(at).1
    }

    /// Simulates a power loss and returns the disk.
    pub(super) fn crash(mut self, rng: &mut Rng) -> SimDisk {
        let mut flying = Vec::new();
        for f in &self.flying {
            match f.io {
                Io::Write { offset, len, data } => {
                    // SAFETY: see `gather`.
                    let bytes = unsafe { gather(data, len as usize) };
                    flying.push((offset, stored(offset, bytes)));
                }
                Io::WriteZeroes { offset, len } => flying.push((offset, vec![0; len as usize])),
                Io::Read { .. } | Io::Verify { .. } | Io::Allocate { .. } | Io::Flush => {}
            }
        }
        self.disk.crash(rng, flying);
        self.disk
    }

    /// A write request for stamped blocks, stored in the rig's memory from page `page` on.
    pub(super) fn stamped(&mut self, page: usize, span: Span, version: u64) -> Request {
        let mut crcs = Crcs::default();
        for b in 0..span.count {
            let bytes = self.memory.bytes_mut(page + usize::from(b), 1);
            stamp(bytes, span.chunk.key.chunk, span.extent, span.first + b, version);
            crcs[usize::from(span.first + b)] = self.crc.of(bytes);
        }
        Request::Write {
            span,
            crc: self.crc,
            version: Version(version),
            crcs,
            data: self.memory.payload(page),
            epoch: Default::default(),
        }
    }

    /// Reads a span. Returns the masks of holes and bad blocks, and the data.
    pub(super) fn read(&mut self, generation: u32, span: Span) -> (u16, u16, Vec<u8>) {
        let data = self.memory.payload(4000);
        self.memory.bytes_mut(4000, 16).fill(0);
        match self.ask(
            header(generation, 0),
            Request::Read {
                span,
                raw: true,
                data,
                view: crate::replica::View::All,
            },
        ) {
            Reply::Read { holes, bad, .. } => {
                let bytes = self.memory.bytes(4000, usize::from(span.count)).to_vec();
                (holes, bad, bytes)
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Fills a block with its address and version, in every sector.
pub(super) fn stamp(bytes: &mut [u8], chunk: u32, extent: u16, block: u8, version: u64) {
    for sector in bytes.chunks_mut(16) {
        let address = 1 << 63 | u64::from(chunk) << 32 | u64::from(extent) << 8 | u64::from(block);
        sector[..8].copy_from_slice(&address.to_le_bytes());
        sector[8..].copy_from_slice(&version.to_le_bytes());
    }
}

/// The version stamped on a block, or `Err` if the block is torn. Panics if it holds another block's data.
pub(super) fn version_of(bytes: &[u8], chunk: u32, extent: u16, block: u8) -> Result<u64, ()> {
    let address = 1 << 63 | u64::from(chunk) << 32 | u64::from(extent) << 8 | u64::from(block);
    let mut whole = None;
    for piece in bytes.chunks(16) {
        let a = u64::from_le_bytes(piece[..8].try_into().unwrap());
        let v = u64::from_le_bytes(piece[8..].try_into().unwrap());
        assert!(
            (a, v) == (0, 0) || a == address,
            "bytes of {a:x} in block {address:x}"
        );
        if whole.is_some_and(|w| w != v) {
            return Err(());
        }
        whole = Some(v);
    }
    Ok(whole.unwrap())
}
