//! A table of the control state: a sorted map that also keeps sums over its rows and the keys of changed rows.
//!
//! The sums ([`Row::Counts`]) answer questions about all rows without a loop over them. They are derived from the rows,
//! so they are neither serialised nor compared. They are computed once when a table is read, and updated after every
//! change.
//!
//! Copies of a table share the rows that are unchanged (`shared`).

use std::borrow::{Borrow, Cow};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Index;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::shared::{Iter, Shared};

/// A row of a table.
pub trait Row: Clone + PartialEq + Debug {
    /// The key of a row.
    type Key: Clone + Ord + Debug;
    /// The sums over all rows.
    type Counts: Clone + Default + PartialEq + Debug;

    /// Updates the sums after a change of one row. `before` is `None` for a new row, `now` for a removed one.
    fn count(counts: &mut Self::Counts, key: &Self::Key, before: Option<&Self>, now: Option<&Self>);
}

/// A table with rows of type `R`, sorted by key.
#[derive(Clone)]
pub struct Rows<R: Row> {
    rows: Shared<R::Key, R>,
    counts: Arc<R::Counts>,
    /// Rows that were changed since the sums were updated, with their values before the change.
    uncounted: BTreeMap<R::Key, Option<R>>,
    /// Keys of rows that were changed since [`Rows::take_changed`].
    changed: BTreeSet<R::Key>,
}

impl<R: Row> Default for Rows<R> {
    fn default() -> Self {
        Rows {
            rows: Shared::default(),
            counts: Arc::default(),
            uncounted: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }
}

impl<R: Row> FromIterator<(R::Key, R)> for Rows<R> {
    fn from_iter<I: IntoIterator<Item = (R::Key, R)>>(rows: I) -> Self {
        let rows: Shared<R::Key, R> = rows.into_iter().collect();
        let mut counts = R::Counts::default();
        for (key, row) in rows.iter() {
            R::count(&mut counts, key, None, Some(row));
        }
        Rows {
            rows,
            counts: Arc::new(counts),
            ..Rows::default()
        }
    }
}

#[cfg(any(test, feature = "fixtures"))]
thread_local! {
    /// The number of rows over which this thread has iterated. Tests use it to find loops over whole tables.
    pub static ROWS_VISITED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl<R: Row, Q: Ord + ?Sized> Index<&Q> for Rows<R>
where
    R::Key: Borrow<Q>,
{
    type Output = R;

    fn index(&self, key: &Q) -> &R {
        self.get(key).expect("the caller knows that the row exists")
    }
}

impl<'a, R: Row> IntoIterator for &'a Rows<R> {
    type Item = (&'a R::Key, &'a R);
    type IntoIter = Iter<'a, R::Key, R>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<R: Row> PartialEq for Rows<R> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<R: Row + Eq> Eq for Rows<R> {}

impl<R: Row> Debug for Rows<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.rows.fmt(f)
    }
}

impl<R: Row + Serialize> Serialize for Rows<R>
where
    R::Key: Serialize,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.rows.iter())
    }
}

impl<'de, R: Row + Deserialize<'de>> Deserialize<'de> for Rows<R>
where
    R::Key: Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let rows = BTreeMap::<R::Key, R>::deserialize(deserializer)?;
        Ok(rows.into_iter().collect())
    }
}

impl<R: Row> Rows<R> {
    /// The number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether there is no row.
    pub fn is_empty(&self) -> bool {
        self.rows.len() == 0
    }

    /// The row with this key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&R>
    where
        R::Key: Borrow<Q>,
    {
        self.rows.get_key_value(key).map(|(_, row)| row)
    }

    /// The row with this key, and the table's own copy of the key.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&R::Key, &R)>
    where
        R::Key: Borrow<Q>,
    {
        self.rows.get_key_value(key)
    }

    /// Whether there is a row with this key.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        R::Key: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// The rows with greater keys, in order.
    pub fn after<Q: Ord + ?Sized>(&self, key: &Q) -> impl Iterator<Item = (&R::Key, &R)>
    where
        R::Key: Borrow<Q>,
    {
        self.rows.after(key)
    }

    /// All rows, in order.
    pub fn iter(&self) -> Iter<'_, R::Key, R> {
        #[cfg(any(test, feature = "fixtures"))]
        ROWS_VISITED.with(|visited| visited.set(visited.get() + self.len()));
        self.rows.iter()
    }

    /// All keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &R::Key> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// All rows without their keys, in order.
    pub fn values(&self) -> impl Iterator<Item = &R> + Clone {
        self.iter().map(|(_, row)| row)
    }

    /// Records the value of a row before it is changed.
    fn record_before(&mut self, key: &R::Key) {
        if !self.uncounted.contains_key(key) {
            self.uncounted.insert(key.clone(), self.get(key).cloned());
        }
    }

    /// A mutable reference to a row.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut R>
    where
        R::Key: Borrow<Q>,
    {
        let (found, _) = self.rows.get_key_value(key)?;
        let found = found.clone();
        self.record_before(&found);
        self.rows.get_mut(key)
    }

    /// Changes all rows for which `which` is true, in order.
    pub fn change_each(&mut self, which: impl Fn(&R) -> bool, mut how: impl FnMut(&mut R)) {
        let found = self.iter().filter(|(_, row)| which(row));
        let keys: Vec<R::Key> = found.map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.get_mut(&key).map(&mut how);
        }
    }

    /// Inserts or replaces a row. Returns the previous one.
    pub fn insert(&mut self, key: R::Key, row: R) -> Option<R> {
        self.record_before(&key);
        self.rows.insert(key, row)
    }

    /// Removes a row, and returns it.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<R>
    where
        R::Key: Borrow<Q>,
    {
        let (found, _) = self.rows.get_key_value(key)?;
        let found = found.clone();
        self.record_before(&found);
        self.rows.remove(key)
    }

    /// The sums over all rows.
    pub fn counts(&self) -> Cow<'_, R::Counts> {
        if self.uncounted.is_empty() {
            return Cow::Borrowed(&self.counts);
        }
        let mut counts = (*self.counts).clone();
        for (key, before) in &self.uncounted {
            R::count(&mut counts, key, before.as_ref(), self.get(key));
        }
        Cow::Owned(counts)
    }

    /// The rows that the present command may have changed, with their values before it.
    pub(super) fn pending(&self) -> impl Iterator<Item = (&R::Key, Option<&R>)> {
        self.uncounted.iter().map(|(key, before)| (key, before.as_ref()))
    }

    /// Updates the sums after a command.
    pub(super) fn update_counts(&mut self) {
        if self.uncounted.is_empty() {
            return;
        }
        let counts = Arc::make_mut(&mut self.counts);
        for (key, before) in std::mem::take(&mut self.uncounted) {
            let now = self.rows.get_key_value(&key).map(|(_, row)| row);
            if before.as_ref() != now {
                R::count(counts, &key, before.as_ref(), now);
                self.changed.insert(key);
            }
        }
    }

    /// Whether [`Rows::take_changed`] would return any key.
    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The keys of the rows that were changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<R::Key> {
        std::mem::take(&mut self.changed)
    }

    /// Whether the sums equal newly computed ones.
    pub(super) fn has_correct_counts(&self) -> bool {
        *self.counts()
            == *self
                .iter()
                .map(|(key, row)| (key.clone(), row.clone()))
                .collect::<Self>()
                .counts
    }
}
