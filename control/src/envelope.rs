//! The envelope of every JSON document that is stored or sent as a whole. It has the document's kind, a format number
//! and a checksum.
//!
//! The format is checked first, so that a document of a newer program is refused as newer and not as damaged. All kinds
//! share one format number, because states, log entries and snapshots have common parts. A document gets the oldest
//! format that can hold it, so that older programs can read it if possible.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use unibody_state::{FORMAT, FORMAT_OLDEST};

/// The envelope itself, which is the same in all formats.
#[derive(Serialize, Deserialize)]
struct Envelope<'a> {
    magic: std::borrow::Cow<'a, str>,
    format: u32,
    blake3: String,
    #[serde(borrow)]
    state: &'a RawValue,
}

/// Why a document cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// The bytes are not a document of the expected kind.
    #[error("it is not a document of the kind `{expected}`: {why}")]
    Foreign {
        /// The kind that was expected.
        expected: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// The document was written by a newer program.
    #[error(
        "it has format {0}, but this program supports only formats up to {FORMAT}: use the newer program"
    )]
    Newer(u32),
    /// The document has a format from before the first release.
    #[error("it has format {0}, which was never released and is no longer supported: create the node again")]
    Older(u32),
    /// The checksum is wrong, or the contents are not valid.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

/// Fails if this program cannot read a format. The same JSON may have another meaning in another format.
pub(crate) fn check_format(format: u32) -> Result<(), Unreadable> {
    match format {
        0..FORMAT_OLDEST => Err(Unreadable::Older(format)),
        FORMAT_OLDEST..=FORMAT => Ok(()),
        _ => Err(Unreadable::Newer(format)),
    }
}

/// Encodes a document in this format, with its envelope.
pub(crate) fn seal(magic: &'static str, format: u32, document: &impl Serialize) -> Vec<u8> {
    let raw = serde_json::value::to_raw_value(document).expect("our documents have string keys only");
    seal_raw(magic, format, &raw)
}

/// Puts a text that is already JSON into an envelope.
pub(crate) fn seal_raw(magic: &'static str, format: u32, raw: &RawValue) -> Vec<u8> {
    let envelope = Envelope {
        magic: magic.into(),
        format,
        blake3: blake3::hash(raw.get().as_bytes()).to_hex().to_string(),
        state: raw,
    };
    let mut bytes = serde_json::to_vec(&envelope).expect("an envelope has string keys only");
    bytes.push(b'\n');
    bytes
}

/// Checks the kind, format and checksum of a document, and returns its JSON text.
pub(crate) fn open_raw<'a>(magic: &'static str, bytes: &'a [u8]) -> Result<&'a str, Unreadable> {
    let foreign = |why| Unreadable::Foreign { expected: magic, why };
    let envelope: Envelope<'a> = serde_json::from_slice(bytes).map_err(|error| foreign(error.to_string()))?;
    if envelope.magic != magic {
        return Err(foreign(format!("it begins with {:?}", envelope.magic)));
    }
    check_format(envelope.format)?;
    let text = envelope.state.get();
    if blake3::hash(text.as_bytes()).to_hex().as_str() != envelope.blake3 {
        return Err(Unreadable::Damaged("its checksum does not match".into()));
    }
    Ok(text)
}

/// Checks and decodes a document.
pub(crate) fn open<T: DeserializeOwned>(magic: &'static str, bytes: &[u8]) -> Result<T, Unreadable> {
    let text = open_raw(magic, bytes)?;
    serde_json::from_str(text).map_err(|error| Unreadable::Damaged(error.to_string()))
}
