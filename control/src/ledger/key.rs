//! The recovery key: all master keys of disks as one line of text, with a checksum.

use std::collections::BTreeMap;

use unibody_state::Secret;

const PREFIX: &str = "unibody-recovery-";

/// Master keys by the number of their rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryKey(pub(crate) BTreeMap<u32, Secret>);

impl RecoveryKey {
    fn entries(&self) -> String {
        self.0
            .iter()
            .map(|(number, key)| format!("{number}.{}-", key.0))
            .collect()
    }

    /// The checksum at its end. It tells keys apart, and is no secret.
    pub fn fingerprint(&self) -> String {
        blake3::hash(self.entries().as_bytes()).to_hex()[..8].into()
    }
}

impl std::fmt::Display for RecoveryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PREFIX}{}{}", self.entries(), self.fingerprint())
    }
}

/// Case, white space and the text around the key do not matter.
impl std::str::FromStr for RecoveryKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.split_whitespace().collect::<String>().to_lowercase();
        let read = |(at, _)| {
            let entry = |part: &str| {
                let (number, key) = part.split_once('.').filter(|(_, key)| key.len() == 64)?;
                Some((number.parse().ok()?, Secret(key.into())))
            };
            let key = RecoveryKey(text[at + PREFIX.len()..].split('-').map_while(entry).collect());
            (!key.0.is_empty() && text[at..].starts_with(&key.to_string())).then_some(key)
        };
        // A file to which keys were appended has several.
        let newest = text
            .match_indices(PREFIX)
            .filter_map(read)
            .max_by_key(|key| key.0.len());
        newest.ok_or_else(|| match text.contains(PREFIX) {
            true => "the recovery key is incomplete or mistyped: compare it with your copy".into(),
            false => format!("this is no recovery key, which begins with `{PREFIX}`: use what `unibody cluster recovery-key` has printed"),
        })
    }
}
