//! Sizes in files that people edit.

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use unibody_dataplane::disk::spec::parse_size;

#[derive(Deserialize)]
#[serde(untagged, expecting = "a size is a number of bytes, or a text such as \"4G\"")]
enum Written {
    Bytes(u64),
    Text(String),
}

/// Reads a number of bytes, or a size as it is spelled on the command line.
pub(crate) fn read<'de, D: Deserializer<'de>, T: TryFrom<u64>>(deserializer: D) -> Result<T, D::Error> {
    let bytes = match Written::deserialize(deserializer)? {
        Written::Bytes(bytes) => bytes,
        Written::Text(text) => parse_size(&text).map_err(D::Error::custom)?,
    };
    T::try_from(bytes).map_err(|_| D::Error::custom("the size is too large for this machine"))
}
