//! An amount of memory. It is spelled like every other size.

use serde::de::{Error, Visitor};
use serde::{Deserialize, Serialize};
use unibody_dataplane::disk::spec::parse_size;

/// An amount of memory in bytes, written in TOML as `"512M"`, `"1.5 GiB"` or a number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory(pub u64);

impl std::str::FromStr for Memory {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let bytes = parse_size(text).map_err(|_| {
            format!("{text:?} is not an amount of memory; write for example \"512M\" or \"4G\"")
        })?;
        // A VM has whole MiB, so a fraction is rounded down.
        let rest = if text.contains('.') { bytes % (1 << 20) } else { 0 };
        Ok(Memory(bytes - rest))
    }
}

impl std::fmt::Display for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (shift, suffix) in [(40, "T"), (30, "G"), (20, "M"), (10, "K")] {
            if self.0 != 0 && self.0.is_multiple_of(1 << shift) {
                return write!(f, "{}{suffix}", self.0 >> shift);
            }
        }
        write!(f, "{}", self.0)
    }
}

impl Serialize for Memory {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Memory {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextOrBytes)
    }
}

struct TextOrBytes;

impl Visitor<'_> for TextOrBytes {
    type Value = Memory;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an amount of memory such as \"512M\" or \"4G\"")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Memory, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<Memory, E> {
        self.visit_str(&bytes.to_string())
    }
}
