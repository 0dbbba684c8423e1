//! restic's encryption and hashes, for the files that `rustic_core` does not write: locks, new backups, and what is mended.

use aes256ctr_poly1305aes::aead::{Aead, AeadInPlace};
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key};
use anyhow::{Result, anyhow};
use rustic_core::Id;
use rustic_core::repofile::MasterKey;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

const NONCE: usize = 16;
const TAG: usize = 16;
/// The first byte of a file whose JSON is compressed.
pub(super) const COMPRESSED: u8 = 2;

/// The name of a file or part with this content.
pub(super) fn hash(bytes: &[u8]) -> Id {
    Id::new(Sha256::digest(bytes).into())
}

/// The 32 bytes of a name.
pub(super) fn bytes_of(id: &Id) -> Vec<u8> {
    let digits = id.to_hex();
    let byte =
        |at| u8::from_str_radix(&digits.as_str()[at..at + 2], 16).expect("these are hexadecimal digits");
    (0..64).step_by(2).map(byte).collect()
}

/// The key of a repository.
#[derive(Clone)]
pub(super) struct Cipher(Key);

impl Cipher {
    pub(super) fn new(key: &MasterKey) -> Self {
        Cipher(*Key::from_slice(
            &[&key.encrypt[..], &key.mac.k, &key.mac.r].concat(),
        ))
    }

    pub(super) fn seal(&self, plain: &[u8]) -> Result<Vec<u8>> {
        let nonce = &bytes_of(&Id::random())[..NONCE];
        let mut sealed = Vec::with_capacity(NONCE + plain.len() + TAG);
        sealed.extend_from_slice(nonce);
        sealed.extend_from_slice(plain);
        let tag = Aes256CtrPoly1305Aes::new(&self.0).encrypt_in_place_detached(
            nonce.into(),
            &[],
            &mut sealed[NONCE..],
        );
        sealed.extend(tag.map_err(|_| anyhow!("encryption has failed"))?);
        Ok(sealed)
    }

    /// `None` if the bytes are damaged.
    pub(super) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_at_checked(NONCE)?;
        Aes256CtrPoly1305Aes::new(&self.0)
            .decrypt(nonce.into(), rest)
            .ok()
    }

    pub(super) fn seal_json(&self, value: &impl Serialize) -> Result<Vec<u8>> {
        self.seal(&serde_json::to_vec(value)?)
    }

    /// `None` if the file is damaged. An intact one that cannot be understood is an error.
    pub(super) fn open_json<T: DeserializeOwned>(&self, sealed: &[u8]) -> Result<Option<T>> {
        Ok(Some(match self.open(sealed).as_deref() {
            None => return Ok(None),
            Some([COMPRESSED, packed @ ..]) => serde_json::from_slice(&zstd::decode_all(packed)?)?,
            Some(plain) => serde_json::from_slice(plain)?,
        }))
    }
}
