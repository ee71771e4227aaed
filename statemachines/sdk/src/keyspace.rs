//! Iterators over ranges of keys, and functions that compute the bounds of a range.

use crate::storage;

/// Maximum number of rows per page. Each page needs one call to the host.
const PAGE_ROWS_MAX: u32 = 1000;
/// Rows in the first page of a scan that may stop early.
#[cfg(feature = "typed")]
const FIRST_PAGE_ROWS: u32 = 8;
/// Factor by which the number of rows grows from one page to the next.
const PAGE_GROWTH: u32 = 5;
/// Maximum size of a page in bytes.
const PAGE_BYTES_MAX: u32 = 64 << 10;
/// Maximum size of a key, and of each end of a range.
const KEY_BYTES_MAX: usize = 2 << 10;

/// Returns the smallest key that is greater than `key`.
pub fn successor(key: &[u8]) -> Vec<u8> {
    if key.len() == KEY_BYTES_MAX && key.iter().any(|byte| *byte < u8::MAX) {
        return prefix_end(key);
    }
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}

/// Returns the smallest key that is greater than all keys with this prefix. Returns an empty key if
/// there is none, that is, if `prefix` is empty or consists of 0xff bytes only. The host treats an
/// empty key as "no upper bound".
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// Iterator over the rows of one page, as pairs of key and value. The bytes are not copied.
///
/// # Panics
/// If the page is not valid. The pages of the host always are.
pub struct Rows<'a> {
    rest: &'a [u8],
}

impl<'a> Rows<'a> {
    /// Creates an iterator over the rows of `page`.
    pub fn new(page: &'a [u8]) -> Rows<'a> {
        Rows { rest: page }
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let (key_length, rest) = length(self.rest);
        let (value_length, rest) = length(rest);
        let (key, rest) = rest.split_at(key_length);
        let (value, rest) = rest.split_at(value_length);
        self.rest = rest;
        Some((key, value))
    }
}

fn length(bytes: &[u8]) -> (usize, &[u8]) {
    let (length, rest) = bytes.split_first_chunk::<4>().expect("a page holds whole rows");
    (u32::from_le_bytes(*length) as usize, rest)
}

/// Returns all rows from `start` (included) to `end` (excluded), in the order of their keys. An
/// empty `end` means no upper bound.
///
/// The iterator loads the rows in pages. If a row changes after its page was loaded, the iterator
/// returns the old row. If your loop writes to the range that it reads, collect the rows first.
pub fn scan(start: &[u8], end: &[u8]) -> Scan {
    Scan::new(start, end, PAGE_ROWS_MAX)
}

/// Like [`scan`], but the values are empty. This avoids copying them.
pub fn scan_keys(start: &[u8], end: &[u8]) -> Scan {
    scan(start, end).keys_only()
}

/// Like [`scan`], but in descending order.
pub fn scan_back(start: &[u8], end: &[u8]) -> Scan {
    scan(start, end).reversed()
}

/// Iterator returned by [`scan`], [`scan_keys`] and [`scan_back`].
pub struct Scan {
    start: Vec<u8>,
    end: Vec<u8>,
    page_rows: u32,
    keys_only: bool,
    reverse: bool,
    page: Vec<u8>,
    at: usize,
    more: bool,
}

impl Scan {
    fn new(start: &[u8], end: &[u8], page_rows: u32) -> Scan {
        Scan {
            start: start.to_vec(),
            end: end.to_vec(),
            page_rows,
            keys_only: false,
            reverse: false,
            page: Vec::new(),
            at: 0,
            more: true,
        }
    }

    /// For loops that may stop early: the first page is small, and each further page is larger.
    #[cfg(feature = "typed")]
    pub(crate) fn with_small_first_page(start: &[u8], end: &[u8]) -> Scan {
        Scan::new(start, end, FIRST_PAGE_ROWS)
    }

    /// Leaves the values out.
    pub(crate) fn keys_only(self) -> Scan {
        Scan { keys_only: true, ..self }
    }

    /// Reverses the direction.
    ///
    /// # Panics
    /// If the iteration has already started.
    pub(crate) fn reversed(self) -> Scan {
        assert!(self.more && self.page.is_empty(), "reverse a scan before its first row");
        Scan { reverse: !self.reverse, ..self }
    }

    /// Loads the next page. Returns false if there are no more rows.
    fn load_page(&mut self) -> bool {
        if !self.more {
            return false;
        }
        if !self.reverse && !self.page.is_empty() {
            // `start` is the last key that was returned. Its successor may be longer than the
            // limit `key_bytes`, which the guest does not know.
            let two = storage::scan(&self.start, &self.end, 2, u32::MAX, false, true);
            let Some((next, _)) = Rows::new(&two.rows).find(|(key, _)| *key != self.start) else {
                self.more = false;
                return false;
            };
            self.start = next.to_vec();
        }
        let page = storage::scan(
            &self.start,
            &self.end,
            self.page_rows,
            PAGE_BYTES_MAX,
            self.reverse,
            self.keys_only,
        );
        if let Some((last, _)) = Rows::new(&page.rows).last() {
            if self.reverse {
                self.end = last.to_vec();
            } else {
                self.start = last.to_vec();
            }
        }
        self.page_rows = (self.page_rows * PAGE_GROWTH).min(PAGE_ROWS_MAX);
        self.more = page.more;
        self.page = page.rows;
        self.at = 0;
        !self.page.is_empty()
    }
}

impl Iterator for Scan {
    type Item = (Vec<u8>, Vec<u8>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.at == self.page.len() && !self.load_page() {
            return None;
        }
        let mut rows = Rows::new(&self.page[self.at..]);
        let (key, value) = rows.next()?;
        self.at = self.page.len() - rows.rest.len();
        Some((key.to_vec(), value.to_vec()))
    }
}
