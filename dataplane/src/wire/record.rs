//! The records of TLS 1.3 with `TLS_AES_128_GCM_SHA256` (RFC 8446, 5.2 and 7.2), sealed and opened in place.
//!
//! A control thread does the handshake with rustls, and passes the traffic secrets on. rustls itself allocates for each
//! record; this module never does.
//!
//! Invariants: a nonce is the number of its record, and is used once for each key. No byte of a record is returned before its tag
//! is checked.

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Prk};

/// Bytes of a record before its content.
pub const HEADER: usize = 5;
/// Most bytes of content in a record.
pub const CONTENT_MAX: usize = 1 << 14;
const TAG: usize = 16;
/// Bytes of a record besides its content.
const OVERHEAD: usize = HEADER + 1 + TAG;
/// Most bytes that [`Cipher::seal`] writes.
pub const SEALED_MAX: usize = CONTENT_MAX + KEY_UPDATE.len() + 2 * OVERHEAD;
/// Records under one key. The standard allows 2^24.5.
pub const RECORDS_PER_KEY: u64 = 1 << 22;

const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
/// The message that says that the next record has the next key, and asks for nothing.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// The traffic secret of one direction, and the number of its next record.
#[derive(Clone, PartialEq, Eq)]
pub struct Direction(pub [u8; 32], pub u64);

impl std::fmt::Debug for Direction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Direction(..)")
    }
}

/// What one end of a connection needs to go on after the handshake. It must be used for that connection alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    /// For the records of this end.
    pub send: Direction,
    /// For those of the other.
    pub receive: Direction,
}

/// `HKDF-Expand-Label` without a context.
fn expand<const N: usize>(secret: &[u8; 32], label: &[u8]) -> [u8; N] {
    struct Bytes(usize);
    impl KeyType for Bytes {
        fn len(&self) -> usize {
            self.0
        }
    }
    let (mut out, lengths) = ([0; N], [0, N as u8, 6 + label.len() as u8]);
    Prk::new_less_safe(HKDF_SHA256, secret)
        .expand(&[&lengths, b"tls13 ", label, &[0]], Bytes(N))
        .and_then(|expanded| expanded.fill(&mut out))
        .expect("the length is that of a key");
    out
}

/// Seals or opens the records of one direction.
pub struct Cipher {
    direction: Direction,
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Cipher(..)")
    }
}

impl Cipher {
    /// Goes on where the handshake has ended.
    pub fn new(direction: &Direction) -> Self {
        let key = UnboundKey::new(&AES_128_GCM, &expand::<16>(&direction.0, b"key"));
        Cipher {
            direction: direction.clone(),
            key: LessSafeKey::new(key.expect("the key has 16 bytes")),
            iv: expand(&direction.0, b"iv"),
        }
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        for (byte, number) in nonce[4..].iter_mut().zip(self.direction.1.to_be_bytes()) {
            *byte ^= number;
        }
        self.direction.1 += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    #[cold]
    fn next_key(&mut self) {
        *self = Cipher::new(&Direction(expand(&self.direction.0, b"traffic upd"), 0));
    }

    fn seal_as(&mut self, kind: u8, out: &mut [u8], len: usize) -> usize {
        let [high, low] = ((len + 1 + TAG) as u16).to_be_bytes();
        let (header, nonce) = ([DATA, 3, 3, high, low], self.next_nonce());
        out[..HEADER].copy_from_slice(&header);
        out[HEADER + len] = kind;
        let (content, rest) = out[HEADER..].split_at_mut(len + 1);
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce, Aad::from(header), content);
        rest[..TAG].copy_from_slice(tag.expect("a record is short").as_ref());
        len + OVERHEAD
    }

    /// Makes a record of the `len` bytes that `out` has from [`HEADER`] on. Returns the number of bytes to send.
    pub fn seal(&mut self, out: &mut [u8], len: usize) -> usize {
        let end = self.seal_as(DATA, out, len);
        match self.direction.1 >= RECORDS_PER_KEY {
            true => end + self.update_key(&mut out[end..]),
            false => end,
        }
    }

    /// Changes the key, and writes the record that says so. Returns its length.
    pub fn update_key(&mut self, out: &mut [u8]) -> usize {
        out[HEADER..][..KEY_UPDATE.len()].copy_from_slice(&KEY_UPDATE);
        let end = self.seal_as(HANDSHAKE, out, KEY_UPDATE.len());
        self.next_key();
        end
    }

    /// Opens all whole records. Afterwards `bytes` begins with their contents, and then has what has arrived of the next
    /// record. Returns the lengths of both.
    ///
    /// `None` if a record is not the next one that the peer has sealed. The connection must then be closed.
    pub fn open(&mut self, bytes: &mut [u8]) -> Option<(usize, usize)> {
        let (mut plain, mut at) = (0, 0);
        while let Some(&header) = bytes[at..].first_chunk::<HEADER>() {
            let end = at + HEADER + usize::from(u16::from_be_bytes([header[3], header[4]]));
            if header[..3] != [DATA, 3, 3] || end - at > CONTENT_MAX + OVERHEAD {
                return None;
            }
            let Some(record) = bytes.get_mut(plain..end) else {
                break;
            };
            let nonce = self.next_nonce();
            match self
                .key
                .open_within(nonce, Aad::from(header), record, at + HEADER - plain..)
            {
                Ok([content @ .., DATA]) => plain += content.len(),
                Ok([content @ .., HANDSHAKE]) if *content == KEY_UPDATE => self.next_key(),
                _ => return None,
            }
            at = end;
        }
        bytes.copy_within(at.., plain);
        Some((plain, bytes.len() - at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key changes after the second record.
    const LATE: Direction = Direction([7; 32], RECORDS_PER_KEY - 2);

    fn records(contents: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut cipher = Cipher::new(&LATE);
        let seal = |content: &&[u8]| {
            let mut out = vec![0; SEALED_MAX];
            out[HEADER..][..content.len()].copy_from_slice(content);
            let end = cipher.seal(&mut out, content.len());
            out[..end].to_vec()
        };
        contents.iter().map(seal).collect()
    }

    /// Receives `step` bytes at a time.
    fn opened(stream: &[u8], step: usize) -> Option<Vec<u8>> {
        let (mut cipher, mut buffer, mut done) = (Cipher::new(&LATE), Vec::new(), 0);
        for piece in stream.chunks(step) {
            buffer.extend(piece);
            let (plain, rest) = cipher.open(&mut buffer[done..])?;
            done += plain;
            buffer.truncate(done + rest);
        }
        Some(buffer[..done].to_vec())
    }

    #[test]
    fn records_arrive_in_pieces_of_any_size_and_across_a_change_of_the_key() {
        let contents: [&[u8]; 4] = [b"one", &[DATA; CONTENT_MAX], b"", &[0; 100]];
        let sealed = records(&contents);
        assert_eq!(sealed[1].len(), SEALED_MAX, "the key was not changed");
        for step in [1, 4, 5, 26, 1448, 1 << 20] {
            assert_eq!(opened(&sealed.concat(), step), Some(contents.concat()));
        }
    }

    #[test]
    fn records_have_the_bytes_that_openssl_computes() {
        let golden = [
            "170303001421b5b2401ba74fd395f4e4abb280b03c5e29d751",
            "17030300149b3f9a1580ac10d87ba3fe18186bb492dc206e9a",
            "1703030016e1acbe977a0fd18cf362a6e942d38e926e93d5db51d4",
            "17030300169e75642d0dc45d5e231ff334bfc197397c627aa4e3cd",
        ];
        let sealed = records(&[b"one", b"two", b"three"]).concat();
        assert_eq!(
            String::from_iter(sealed.iter().map(|byte| format!("{byte:02x}"))),
            golden.concat()
        );
    }

    #[test]
    fn a_record_that_is_changed_repeated_or_dropped_ends_the_stream() {
        let sealed = records(&[b"one", b"two", &[1; CONTENT_MAX]]);
        for bit in 0..8 * (sealed[0].len() + sealed[1].len()) {
            let mut stream = sealed.concat();
            stream[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(opened(&stream, 1000), None, "bit {bit}");
        }
        for order in [[0, 0], [1, 0], [0, 2]] {
            assert_eq!(opened(&order.map(|n| &sealed[n][..]).concat(), 1000), None);
        }
    }
}
