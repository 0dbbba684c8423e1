//! The bytes of a ledger: a series of frames, then zeros. The first frame has a whole state, and each other one a difference.
//!
//! The heads and hashes need no key. So damage is told from a wrong key, and a node can tell whose ledger a disk has.

use std::sync::Arc;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::{BLOCK, CHUNK};
use unibody_state::{Delta, Revision, Secret, State, hex_u128};

use super::key::RecoveryKey;

const MAGIC: &[u8; 8] = b"UniBodyL";
/// The least space of a copy. It is taken at once, so that a disk which fills up keeps its ledger current.
const SPACE_MIN: usize = 512 << 10;

/// The open part of a frame. Later formats may add keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// The format of the state.
    format: u32,
    pub(crate) site: String,
    /// The rotation of the master key.
    key: u32,
    /// A random number that the frames of one series share.
    #[serde(with = "hex_u128")]
    series: u128,
    /// Counts from zero in each series.
    number: u32,
    pub(crate) revision: Revision,
}

impl Head {
    /// No two frames have the same cipher and nonce.
    fn cipher(&self, master: &Secret) -> (LessSafeKey, Nonce) {
        let key = blake3::derive_key(
            "unibody 2027-01 ledger",
            &[master.0.as_bytes(), &self.series.to_le_bytes()].concat(),
        );
        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&self.number.to_le_bytes());
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has 32 bytes");
        (LessSafeKey::new(key), Nonce::assume_unique_for_key(nonce))
    }
}

fn frame(head: &[u8], body: &[u8]) -> Vec<u8> {
    let mut frame = [
        MAGIC,
        &(head.len() as u32).to_le_bytes()[..],
        &(body.len() as u32).to_le_bytes(),
        head,
        body,
    ]
    .concat();
    frame.extend(*blake3::hash(&frame).as_bytes());
    frame.resize(frame.len().next_multiple_of(BLOCK), 0);
    frame
}

/// What the disks of a node should have.
#[derive(Clone)]
pub(super) struct Series {
    pub(super) id: u128,
    frames: Vec<Arc<[u8]>>,
    /// The bytes of each copy. At least one block of zeros follows the frames.
    space: usize,
    /// The state after the last frame.
    pub(super) state: Arc<State>,
}

impl Series {
    /// `id` must be random.
    pub(super) fn new(id: u128, state: &Arc<State>) -> Result<Self, String> {
        let mut series = Series {
            id,
            frames: Vec::new(),
            space: CHUNK as usize,
            state: Arc::clone(state),
        };
        series.push(state, &Delta::between(&State::default(), state))?;
        series.space = (2 * series.frames[0].len())
            .next_power_of_two()
            .clamp(SPACE_MIN, series.space);
        Ok(series)
    }

    /// Adds the difference from the last state. If this fails, a new series has to begin.
    pub(super) fn push(&mut self, state: &Arc<State>, delta: &Delta) -> Result<(), String> {
        let key = state
            .recovery
            .key
            .filter(|_| state.recovery.key == self.state.recovery.key);
        let (&key, master) = key
            .and_then(|key| state.keys.disks.get_key_value(&key))
            .ok_or("its key is missing")?;
        let head = Head {
            format: state.format,
            site: state.keys.site().unwrap_or_default(),
            key,
            series: self.id,
            number: self.frames.len() as u32,
            revision: state.recovery.revision(),
        };
        let encode = || {
            let (open, (cipher, nonce)) = (serde_json::to_vec(&head).ok()?, head.cipher(master));
            let mut body = zstd::bulk::compress(&serde_json::to_vec(delta).ok()?, 1).ok()?;
            cipher
                .seal_in_place_append_tag(nonce, Aad::from(&open), &mut body)
                .ok()?;
            Some(frame(&open, &body))
        };
        let frame = encode().ok_or("the control state can not be encoded")?;
        if self.offset(self.frames.len()) + frame.len() >= self.space {
            return Err(format!(
                "the compressed control state exceeds {} MiB",
                CHUNK >> 20
            ));
        }
        self.frames.push(frame.into());
        self.state = Arc::clone(state);
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.frames.len()
    }

    /// Where a frame begins.
    pub(super) fn offset(&self, number: usize) -> usize {
        self.frames[..number].iter().map(|frame| frame.len()).sum()
    }

    /// The frames from this one on.
    pub(super) fn since(&self, number: usize) -> Vec<u8> {
        self.frames[number..].concat()
    }

    /// A whole copy.
    pub(super) fn whole(&self) -> Vec<u8> {
        let mut bytes = self.since(0);
        bytes.resize(self.space, 0);
        bytes
    }
}

/// An intact frame.
struct Frame {
    head: Head,
    open: Vec<u8>,
    body: Vec<u8>,
}

/// Reads a frame, and returns its length too.
fn read_frame(bytes: &[u8]) -> Option<(Frame, usize)> {
    let (head_len, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let (body_len, rest) = rest.split_first_chunk()?;
    let (open, rest) = rest.split_at_checked(u32::from_le_bytes(*head_len) as usize)?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*body_len) as usize)?;
    let hashed = bytes.len() - rest.len();
    rest.strip_prefix(blake3::hash(&bytes[..hashed]).as_bytes())?;
    let frame = Frame {
        head: serde_json::from_slice(open).ok()?,
        open: open.into(),
        body: body.into(),
    };
    Some((frame, (hashed + blake3::OUT_LEN).next_multiple_of(BLOCK)))
}

/// What a node remembers of the ledger that a disk had when it was opened.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// The head of the last frame.
    pub(crate) last: Option<Head>,
    /// The copy to overwrite first.
    pub(super) worse: usize,
}

impl Summary {
    /// Its revision, if it belongs to the site of this state. A state from before its first ledger may not know its site.
    pub(crate) fn revision_for(&self, state: &State) -> Option<Revision> {
        let last = self.last.as_ref()?;
        let mut revision = last.revision;
        if Some(&last.site) == state.keys.site().as_ref() {
            return Some(revision);
        }
        revision.rescues = state.recovery.revision().rescues;
        state.recovery.key.is_none().then_some(revision)
    }
}

/// The better copy of a disk's ledger.
pub(crate) struct Ledger {
    frames: Vec<Frame>,
    /// Something other than zeros follows the frames.
    pub(crate) is_cut: bool,
    copy: usize,
}

impl Ledger {
    fn read_copy(copy: usize, mut bytes: &[u8]) -> Self {
        let mut frames = Vec::<Frame>::new();
        while let Some((frame, len)) = read_frame(bytes)
            && frame.head.number as usize == frames.len()
            && frames
                .first()
                .is_none_or(|first| first.head.series == frame.head.series)
        {
            frames.push(frame);
            bytes = bytes.get(len..).unwrap_or_default();
        }
        Ledger {
            frames,
            is_cut: bytes.iter().take(BLOCK).any(|&byte| byte != 0),
            copy,
        }
    }

    pub(crate) fn read(copies: &[Vec<u8>; 2]) -> Self {
        let [first, second] = [0, 1].map(|copy| Ledger::read_copy(copy, &copies[copy]));
        // Of two copies that end at the same frame, a cut one is the only sign that there was another.
        std::cmp::max_by_key(first, second, |one| {
            (one.frames.last().map(|last| last.head.revision), one.is_cut)
        })
    }

    pub(crate) fn summary(&self) -> Summary {
        Summary {
            last: self.frames.last().map(|last| last.head.clone()),
            worse: 1 - self.copy,
        }
    }

    /// The state after the last frame, if there is a frame. The error follows "its ledger".
    pub(crate) fn state(&self, key: &RecoveryKey) -> Result<Option<State>, String> {
        let (mut sum, invalid) = (None::<Delta>, |why: String| format!("is invalid: {why}"));
        for Frame { head, open, body } in &self.frames {
            if head.format > unibody_state::FORMAT {
                return Err(format!(
                    "has format {}: use a newer version of this program",
                    head.format
                ));
            }
            let master = key
                .0
                .get(&head.key)
                .ok_or("needs a newer recovery key: use the one that was exported last")?;
            let ((cipher, nonce), mut body) = (head.cipher(master), body.clone());
            let plain = cipher
                .open_in_place(nonce, Aad::from(open), &mut body)
                .map_err(|_| "does not fit the recovery key")?;
            let json = zstd::decode_all(&*plain).map_err(|why| invalid(why.to_string()))?;
            let delta = serde_json::from_slice(&json).map_err(|why| invalid(why.to_string()))?;
            match &mut sum {
                Some(sum) => sum.extend(delta),
                None => sum = Some(delta),
            }
        }
        Ok(sum.map(Delta::into_state))
    }
}

/// For the fuzzer: reads the bytes as a recovery key, as a copy, and as the head of an intact frame.
#[doc(hidden)]
pub fn fuzz_ledger(bytes: &[u8]) {
    if let Ok(key) = String::from_utf8_lossy(bytes).parse::<RecoveryKey>() {
        assert_eq!(key.to_string().parse(), Ok(key));
    }
    let key = RecoveryKey([(0, Secret("1".repeat(64)))].into());
    for copy in [bytes.to_vec(), frame(bytes, bytes)] {
        Ledger::read(&[copy, Vec::new()]).state(&key).ok();
    }
}
