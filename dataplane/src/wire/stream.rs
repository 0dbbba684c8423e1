//! The byte streams of a connection. Outgoing frames are batched for one `sendmsg`, and received bytes are split into
//! frames.
//!
//! Invariants:
//! * The memory that a batch refers to (its own headers and the callers' data) stays unchanged until the batch is fully
//!   sent or the connection has ended. [`Batch::sent`] reports when the data is released.
//! * Received bytes go into one fixed-size buffer and are passed on block by block, so data is copied at most once
//!   more. Only a seal reply can exceed the buffer. Its memory grows as bytes arrive, and is never allocated from the
//!   announced length.
//! * On an encrypted connection a batch is copied into records, since other replicas read the same memory. Received records are
//!   opened in place.
//! * Steady state allocates nothing.
//!
//! Deliberately absent: sockets. The driver sends [`Batch::message`] and receives into [`Incoming::room`].

use super::frame::{FrameError, HEAD, Head, Kind, Layout, META_MAX, Sequence};
use super::handshake::SessionKey;
use super::record::{CONTENT_MAX, Cipher, Direction, HEADER, SEALED_MAX};
use crate::ids::{BLOCK, BlockMask};
use crate::memory::{Arena, Payload};

/// Maximum number of frames in a batch.
pub const FRAMES_MAX: usize = 64;
/// Maximum number of iovecs in a batch, which is the kernel's limit.
const PIECES_MAX: usize = 1024;
/// A batch of this many bytes accepts no more frames.
const BATCH_BYTES: usize = 512 * 1024;
/// Bytes of the receive buffer.
const ROOM: usize = 256 * 1024;

const NO_PIECE: libc::iovec = libc::iovec {
    iov_base: std::ptr::null_mut(),
    iov_len: 0,
};

/// The records of an encrypted connection that are being sent.
struct Encrypted {
    cipher: Cipher,
    buffer: Box<[u8]>,
    unsent: libc::iovec,
}

/// A batch of outgoing frames.
pub struct Batch {
    sequence: Sequence,
    heads: Box<[[u8; HEAD + META_MAX]; FRAMES_MAX]>,
    frames: usize,
    pieces: Box<[libc::iovec; PIECES_MAX]>,
    count: usize,
    /// The number of pieces that are fully sent, or sealed.
    gone: usize,
    bytes: usize,
    /// Contents that are too long for `heads`.
    long: Vec<Vec<u8>>,
    message: Box<libc::msghdr>,
    encrypted: Option<Box<Encrypted>>,
}

// SAFETY: the pointers refer to the batch's own boxes and to request memory, which its owners keep valid on whichever
// thread it is used (the rule of the `memory` module).
unsafe impl Send for Batch {}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Batch({} frames, {} bytes)", self.frames, self.bytes)
    }
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        // SAFETY: an empty message header is all zeros.
        let message = unsafe { std::mem::zeroed() };
        Batch {
            sequence: Sequence::new(&SessionKey([0; 32]), true),
            heads: Box::new([[0; HEAD + META_MAX]; FRAMES_MAX]),
            frames: 0,
            pieces: Box::new([NO_PIECE; PIECES_MAX]),
            count: 0,
            gone: 0,
            bytes: 0,
            long: Vec::new(),
            message: Box::new(message),
            encrypted: None,
        }
    }

    /// Resets the batch for a new connection. No send may be in flight.
    pub fn begin(&mut self, key: &SessionKey, from_dialer: bool) {
        self.clear();
        self.sequence = Sequence::new(key, from_dialer);
        self.encrypted = None;
    }

    /// Encrypts the connection that has just begun.
    pub fn encrypt(&mut self, send: &Direction) {
        self.encrypted = Some(Box::new(Encrypted {
            cipher: Cipher::new(send),
            buffer: vec![0; ROOM].into(),
            unsent: NO_PIECE,
        }));
    }

    /// Whether the batch has no frames.
    pub fn is_empty(&self) -> bool {
        self.frames == 0
    }

    /// Whether another frame of ordinary size fits.
    pub fn has_room(&self) -> bool {
        self.bytes < BATCH_BYTES && self.has_room_in_run()
    }

    /// The same for a frame that continues a run, which may exceed the batch's usual size.
    pub(super) fn has_room_in_run(&self) -> bool {
        self.frames < FRAMES_MAX && self.count + 64 < PIECES_MAX
    }

    /// Adds a frame. The batch must have room, and refers to the data's memory until it is sent.
    ///
    /// # Safety
    /// The payload must cover the blocks in `data`, and stay valid and unchanged until the batch is empty again.
    pub unsafe fn push(&mut self, head: &Head, meta: &[u8], data: (Payload, BlockMask)) {
        let n = self.frames;
        self.frames += 1;
        let room = &mut self.heads[n];
        let (first, rest) = room
            .split_first_chunk_mut::<HEAD>()
            .expect("the buffer should be longer than a header");
        head.encode(&mut self.sequence, first);
        if meta.len() <= rest.len() {
            rest[..meta.len()].copy_from_slice(meta);
            let (ptr, len) = (self.heads[n].as_mut_ptr(), HEAD + meta.len());
            self.add(ptr, len);
        } else {
            let ptr = self.heads[n].as_mut_ptr();
            self.add(ptr, HEAD);
            let mut long = meta.to_vec();
            self.add(long.as_mut_ptr(), long.len());
            self.long.push(long);
        }
        crate::ids::mask_runs(data.1, |first, count| {
            let payload = data.0.advance(usize::from(first) * BLOCK);
            // SAFETY: the caller guarantees that the payload is valid.
            let missing =
                unsafe { payload.pieces(usize::from(count) * BLOCK, |ptr, len| self.add(ptr, len)) };
            assert_eq!(missing, 0, "the payload should cover the request");
        });
    }

    fn add(&mut self, ptr: *mut u8, len: usize) {
        self.bytes += len;
        if let Some(last) = self.pieces[..self.count].last_mut()
            && last.iov_base.cast::<u8>().wrapping_add(last.iov_len) == ptr
        {
            last.iov_len += len;
            return;
        }
        assert!(
            self.count < PIECES_MAX,
            "a frame should fit into the iovecs reserved for it"
        );
        self.pieces[self.count] = libc::iovec {
            iov_base: ptr.cast(),
            iov_len: len,
        };
        self.count += 1;
    }

    /// The message header for the unsent part. The pointer stays valid until [`Batch::sent`].
    pub fn message(&mut self) -> *const libc::msghdr {
        let pieces = self.pieces();
        let (first, count) = (pieces.as_ptr().cast_mut(), pieces.len());
        (self.message.msg_iov, self.message.msg_iovlen) = (first, count);
        &raw const *self.message
    }

    /// What to send next. On an encrypted connection that may be only a part of the batch.
    pub fn pieces(&mut self) -> &[libc::iovec] {
        if let Some(mut encrypted) = self.encrypted.take_if(|encrypted| encrypted.unsent.iov_len == 0) {
            let mut end = 0;
            while self.gone < self.count && end + SEALED_MAX <= ROOM {
                let len = self.copy_out(&mut encrypted.buffer[end + HEADER..][..CONTENT_MAX]);
                end += encrypted.cipher.seal(&mut encrypted.buffer[end..], len);
            }
            (encrypted.unsent.iov_base, encrypted.unsent.iov_len) =
                (encrypted.buffer.as_mut_ptr().cast(), end);
            self.encrypted = Some(encrypted);
        }
        match &self.encrypted {
            Some(encrypted) => std::slice::from_ref(&encrypted.unsent),
            None => &self.pieces[self.gone..self.count],
        }
    }

    /// Takes as many bytes of the batch as fit into `out`, and returns their number.
    fn copy_out(&mut self, out: &mut [u8]) -> usize {
        let mut len = 0;
        while self.gone < self.count && len < out.len() {
            let piece = &mut self.pieces[self.gone];
            let take = piece.iov_len.min(out.len() - len);
            // SAFETY: the pieces are valid until the batch is empty (`push`), and `out` has room for `take` more bytes.
            unsafe { crate::checksum::copy(piece.iov_base.cast(), out[len..].as_mut_ptr(), take) };
            advance(piece, take);
            self.gone += usize::from(piece.iov_len == 0);
            len += take;
        }
        len
    }

    /// Records that `bytes` more were sent. Returns true if the batch is complete and no longer refers to any memory.
    /// Otherwise the rest must still be sent.
    pub fn sent(&mut self, mut bytes: usize) -> bool {
        if let Some(encrypted) = &mut self.encrypted {
            advance(&mut encrypted.unsent, bytes);
            if encrypted.unsent.iov_len > 0 || self.gone < self.count {
                return false;
            }
        }
        while self.gone < self.count {
            let piece = &mut self.pieces[self.gone];
            if bytes < piece.iov_len {
                advance(piece, bytes);
                return false;
            }
            bytes -= piece.iov_len;
            self.gone += 1;
        }
        self.clear();
        true
    }

    /// Empties the batch and drops its references to memory. No send may be in flight.
    pub fn clear(&mut self) {
        (self.frames, self.count, self.gone, self.bytes) = (0, 0, 0, 0);
        self.long.clear();
    }
}

fn advance(piece: &mut libc::iovec, bytes: usize) {
    piece.iov_base = piece.iov_base.wrapping_byte_add(bytes);
    piece.iov_len -= bytes;
}

impl Default for Batch {
    fn default() -> Self {
        Self::new()
    }
}

/// The next part of a received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The header. The caller can refuse the frame now, before its body is processed.
    Head(Head, Layout),
    /// The frame's `meta` is available from [`Incoming::meta`].
    Meta,
    /// A data block is available from [`Incoming::block`]. The number is its index in the payload.
    Block(u8),
    /// The end of the frame.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Await {
    Head,
    Meta,
    Data,
}

/// The receive buffer and frame parser of a connection.
#[derive(Debug)]
pub struct Incoming {
    sequence: Sequence,
    buffer: Arena,
    from: usize,
    to: usize,
    cipher: Option<Box<Cipher>>,
    /// Bytes after `to`: the beginning of a record.
    sealed: usize,
    state: Await,
    head: Head,
    layout: Layout,
    /// Blocks of the frame still to come.
    left: BlockMask,
    long: Vec<u8>,
    /// Length of the part that was returned last. The next `take` skips it.
    part: usize,
}

impl Incoming {
    /// Allocates the receive buffer.
    ///
    /// # Errors
    /// When the kernel has no memory for it.
    pub fn new() -> std::io::Result<Self> {
        Ok(Incoming {
            sequence: Sequence::new(&SessionKey([0; 32]), true),
            buffer: Arena::new(ROOM / BLOCK)?,
            from: 0,
            to: 0,
            cipher: None,
            sealed: 0,
            state: Await::Head,
            head: Head::new(Kind::Credits),
            layout: Layout { meta: 0, data: 0 },
            left: 0,
            long: Vec::new(),
            part: 0,
        })
    }

    /// Resets the parser for a new connection.
    pub fn begin(&mut self, key: &SessionKey, from_dialer: bool) {
        self.sequence = Sequence::new(key, from_dialer);
        (self.from, self.to, self.part) = (0, 0, 0);
        self.state = Await::Head;
        self.long = Vec::new();
        (self.cipher, self.sealed) = (None, 0);
    }

    /// Decrypts the connection that has just begun.
    pub fn decrypt(&mut self, receive: &Direction) {
        self.cipher = Some(Box::new(Cipher::new(receive)));
    }

    /// The free part of the buffer. The caller must first take all available parts, which guarantees that there is
    /// room.
    pub fn room(&mut self) -> (*mut u8, usize) {
        let (from, to) = (self.from, self.to);
        self.buffer
            .bytes_mut(0, ROOM / BLOCK)
            .copy_within(from..to + self.sealed, 0);
        (self.from, self.to) = (0, to - from);
        let used = self.to + self.sealed;
        assert!(used < ROOM, "all complete parts should have been taken");
        (self.buffer.span().0.wrapping_add(used), ROOM - used)
    }

    /// Records that `bytes` were received into the buffer.
    ///
    /// # Errors
    /// They complete a record that is not valid. The connection must be closed.
    pub fn filled(&mut self, mut bytes: usize) -> Result<(), FrameError> {
        let new = &mut self.buffer.bytes_mut(0, ROOM / BLOCK)[self.to..][..self.sealed + bytes];
        if let Some(cipher) = &mut self.cipher {
            (bytes, self.sealed) = cipher.open(new).ok_or(FrameError::Record)?;
        }
        self.to += bytes;
        Ok(())
    }

    fn have(&self) -> &[u8] {
        &self.buffer.bytes(0, ROOM / BLOCK)[self.from..self.to]
    }

    /// The next part, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// The received bytes are not a valid frame. The connection must be closed.
    pub fn take(&mut self) -> Result<Option<Part>, FrameError> {
        self.from += std::mem::take(&mut self.part);
        match self.state {
            Await::Head => {
                let Some(bytes) = self.have().first_chunk::<HEAD>() else {
                    return Ok(None);
                };
                let bytes = *bytes;
                let head = Head::decode(&mut self.sequence, &bytes)?;
                self.layout = head.layout()?;
                self.head = head;
                if self.layout.meta > ROOM / 2 && head.kind != Kind::Sealed {
                    return Err(FrameError::Length);
                }
                self.part = HEAD;
                self.state = Await::Meta;
                self.left = self.layout.data;
                self.long = Vec::new();
                Ok(Some(Part::Head(head, self.layout)))
            }
            Await::Meta => {
                let want = self.layout.meta;
                if want > ROOM / 2 {
                    let take = self.have().len().min(want - self.long.len());
                    let bytes = &self.buffer.bytes(0, ROOM / BLOCK)[self.from..self.from + take];
                    self.long.extend_from_slice(bytes);
                    self.from += take;
                    if self.long.len() < want {
                        return Ok(None);
                    }
                } else {
                    if self.have().len() < want {
                        return Ok(None);
                    }
                    self.part = want;
                }
                self.state = Await::Data;
                Ok(Some(Part::Meta))
            }
            Await::Data => {
                if self.left == 0 {
                    self.state = Await::Head;
                    return Ok(Some(Part::End));
                }
                if self.have().len() < BLOCK {
                    return Ok(None);
                }
                let block = self.left.trailing_zeros() as u8;
                self.left &= self.left - 1;
                self.part = BLOCK;
                Ok(Some(Part::Block(block)))
            }
        }
    }

    /// The header of the current frame.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// The `meta` that `take` has just reported.
    pub fn meta(&self) -> &[u8] {
        if self.layout.meta > ROOM / 2 {
            &self.long
        } else {
            &self.have()[..self.layout.meta]
        }
    }

    /// The block that `take` has just reported.
    pub fn block(&self) -> *const u8 {
        self.have()[..BLOCK].as_ptr()
    }
}
