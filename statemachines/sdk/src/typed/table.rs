//! [`Table`] and [`Item`]: typed access to the storage.
//!
//! The key of a row consists of the number of its table (one byte) and the encoded key (see
//! [`super::Key`]). The value is encoded with postcard. If a row cannot be decoded, it was written
//! with another type under the same number. The call then panics, on every replica alike. So does
//! a write of a value that would not come back.
//!
//! Fields and variants are stored by position. Without a migration, an enum can get a new last
//! variant, and the struct of a row a new last field with `#[serde(default)]`.

use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Key, KeyOf, layout, row};
use crate::keyspace::Scan;
use crate::{prefix_end, storage, successor};

/// A table: values of type `V`, each under a key of type `K`, ordered by key.
pub struct Table<K, V> {
    number: u8,
    types: PhantomData<fn(K) -> V>,
}

/// A single value without a key.
pub struct Item<V> {
    number: u8,
    types: PhantomData<fn() -> V>,
}

impl<K: Key, V: Serialize + DeserializeOwned> Table<K, V> {
    /// Creates a table. Each table and item of a state machine needs its own `number`. Do not
    /// change it later: the stored rows contain it.
    pub const fn new(number: u8) -> Table<K, V> {
        Table { number, types: PhantomData }
    }

    /// The number with which it was created.
    pub const fn number(&self) -> u8 {
        self.number
    }

    #[doc(hidden)]
    pub fn describe(&self, name: &str) -> String {
        layout::table::<K, V>(name, self.number)
    }

    /// Returns the value of a key.
    pub fn get(&self, key: impl KeyOf<K>) -> Option<V> {
        storage::get(&self.row(key)).map(|value| read_value(self.number, &value))
    }

    /// Returns whether the key exists. The value is not read.
    pub fn has(&self, key: impl KeyOf<K>) -> bool {
        storage::size_of(&self.row(key)).is_some()
    }

    /// Writes a value. It replaces the old value of the key.
    pub fn put(&self, key: impl KeyOf<K>, value: &V) {
        storage::put(&self.row(key), &write_value(self.number, value));
    }

    /// Deletes a key. Returns true if it existed.
    pub fn delete(&self, key: impl KeyOf<K>) -> bool {
        storage::delete(&self.row(key))
    }

    /// Deletes a key and returns its value.
    pub fn take(&self, key: impl KeyOf<K>) -> Option<V> {
        let row = self.row(key);
        let value = storage::get(&row)?;
        storage::delete(&row);
        Some(read_value(self.number, &value))
    }

    /// Returns all rows in ascending order of their keys. Use `.rev()` for descending order.
    pub fn iter(&self) -> Entries<K, V> {
        self.range(..)
    }

    /// Returns the rows whose keys are in `range`.
    pub fn range(&self, range: impl RangeBounds<K>) -> Entries<K, V> {
        let (start, end) = self.bounds(range);
        let scan = Scan::with_small_first_page(&start, &end);
        Entries { number: self.number, scan, types: PhantomData }
    }

    /// Returns the keys in `range`. The values are not read.
    pub fn keys(&self, range: impl RangeBounds<K>) -> Keys<K> {
        let (start, end) = self.bounds(range);
        let scan = Scan::with_small_first_page(&start, &end).keys_only();
        Keys { number: self.number, scan, types: PhantomData }
    }

    /// Returns the row with the smallest key.
    pub fn first(&self) -> Option<(K, V)> {
        self.iter().next()
    }

    /// Returns the row with the greatest key.
    pub fn last(&self) -> Option<(K, V)> {
        self.iter().rev().next()
    }

    /// Returns the number of keys in `range`. Counting stops at `limit`.
    pub fn count(&self, range: impl RangeBounds<K>, limit: u32) -> u32 {
        let (start, end) = self.bounds(range);
        storage::count(&start, &end, limit)
    }

    /// Deletes all rows whose keys are in `range`. Returns their number.
    pub fn delete_range(&self, range: impl RangeBounds<K>) -> u64 {
        let (start, end) = self.bounds(range);
        storage::delete_range(&start, &end)
    }

    fn row(&self, key: impl KeyOf<K>) -> Vec<u8> {
        let mut row = vec![self.number];
        key.write_key(&mut row);
        row
    }

    fn bounds(&self, range: impl RangeBounds<K>) -> (Vec<u8>, Vec<u8>) {
        let start = match range.start_bound() {
            Bound::Included(key) => self.row(key),
            Bound::Excluded(key) => successor(&self.row(key)),
            Bound::Unbounded => vec![self.number],
        };
        let end = match range.end_bound() {
            Bound::Included(key) => successor(&self.row(key)),
            Bound::Excluded(key) => self.row(key),
            Bound::Unbounded => prefix_end(&[self.number]),
        };
        (start, end)
    }
}

/// For tables whose key is a pair.
impl<A: Key, B: Key, V: Serialize + DeserializeOwned> Table<(A, B), V> {
    /// Returns the rows whose key has `first` as its first element.
    pub fn within(&self, first: impl KeyOf<A>) -> Entries<(A, B), V> {
        let mut start = vec![self.number];
        first.write_key(&mut start);
        let scan = Scan::with_small_first_page(&start, &prefix_end(&start));
        Entries { number: self.number, scan, types: PhantomData }
    }
}

/// Iterator over the rows of a [`Table`]. It loads the rows in pages. The first page is small,
/// because most loops need only a few rows.
///
/// If a row changes after its page was loaded, the iterator returns the old row. If your loop
/// writes to the range that it reads, collect the rows first.
pub struct Entries<K, V> {
    number: u8,
    scan: Scan,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Entries<K, V> {
    /// Iterates in descending order.
    ///
    /// # Panics
    /// If the iteration has already started.
    #[must_use]
    pub fn rev(self) -> Entries<K, V> {
        Entries { scan: self.scan.reversed(), ..self }
    }
}

impl<K: Key, V: DeserializeOwned> Iterator for Entries<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        let (key, value) = self.scan.next()?;
        Some((read_key(self.number, &key), read_value(self.number, &value)))
    }
}

/// Iterator over the keys of a [`Table`]. Works like [`Entries`], but does not read the values.
pub struct Keys<K> {
    number: u8,
    scan: Scan,
    types: PhantomData<fn() -> K>,
}

impl<K> Keys<K> {
    /// Iterates in descending order.
    ///
    /// # Panics
    /// If the iteration has already started.
    #[must_use]
    pub fn rev(self) -> Keys<K> {
        Keys { scan: self.scan.reversed(), ..self }
    }
}

impl<K: Key> Iterator for Keys<K> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        let (key, _) = self.scan.next()?;
        Some(read_key(self.number, &key))
    }
}

impl<V: Serialize + DeserializeOwned> Item<V> {
    /// Creates an item. Each table and item of a state machine needs its own `number`. Do not
    /// change it later: the stored row contains it.
    pub const fn new(number: u8) -> Item<V> {
        Item { number, types: PhantomData }
    }

    /// The number with which it was created.
    pub const fn number(&self) -> u8 {
        self.number
    }

    #[doc(hidden)]
    pub fn describe(&self, name: &str) -> String {
        layout::table::<(), V>(name, self.number)
    }

    /// Returns the value, or `None` if it was never written.
    pub fn get(&self) -> Option<V> {
        storage::get(&[self.number]).map(|value| read_value(self.number, &value))
    }

    /// Writes the value.
    pub fn put(&self, value: &V) {
        storage::put(&[self.number], &write_value(self.number, value));
    }

    /// Deletes the value. Returns true if it existed.
    pub fn delete(&self) -> bool {
        storage::delete(&[self.number])
    }
}

fn write_value<V: Serialize + DeserializeOwned>(number: u8, value: &V) -> Vec<u8> {
    row::encode(value)
        .unwrap_or_else(|why| panic!("a value of table {number} could not be read again: {why}"))
}

fn read_value<V: DeserializeOwned>(number: u8, bytes: &[u8]) -> V {
    row::decode(bytes).unwrap_or_else(|why| {
        panic!(
            "cannot decode a value of table {number}: {why}. Was it written with another type? \
             Increase SCHEMA and migrate the rows"
        )
    })
}

fn read_key<K: Key>(number: u8, row: &[u8]) -> K {
    let mut rest = &row[1..];
    let key = K::read_key(&mut rest).filter(|_| rest.is_empty());
    key.unwrap_or_else(|| {
        panic!(
            "cannot decode a key of table {number}: {row:02x?}. Do two tables have the same number?"
        )
    })
}
