//! Counters by name, as a status has them.

use std::borrow::Cow;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Counters by name; an object in JSON. They are kept in a list, because a map for each of 10,000 volumes would take most
/// of the time of a status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters(Vec<(Cow<'static, str>, u64)>);

impl Counters {
    /// The value of a counter.
    pub fn get(&self, name: &str) -> Option<u64> {
        self.iter()
            .find_map(|(other, value)| (other == name).then_some(value))
    }

    /// All names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(name, value)| (&**name, *value))
    }

    /// Adds counters whose names are new.
    pub fn extend<N: Into<Cow<'static, str>>>(&mut self, counters: impl IntoIterator<Item = (N, u64)>) {
        let counters = counters.into_iter();
        self.0.extend(counters.map(|(name, value)| (name.into(), value)));
    }
}

impl<N: Into<Cow<'static, str>>> FromIterator<(N, u64)> for Counters {
    fn from_iter<I: IntoIterator<Item = (N, u64)>>(counters: I) -> Self {
        let mut all = Counters::default();
        all.extend(counters);
        all
    }
}

impl Serialize for Counters {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Counters {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Counters::default())
    }
}

impl<'de> Visitor<'de> for Counters {
    type Value = Counters;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of counters")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Counters, A::Error> {
        while let Some(counter) = map.next_entry()? {
            self.0.push(counter);
        }
        Ok(self)
    }
}
