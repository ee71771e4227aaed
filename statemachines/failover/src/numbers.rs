//! The numbers of the failover, each with its own type, so that none is taken for another. Each is
//! stored, sent and debug-printed as the plain number. A plain count can be added or
//! subtracted, which for an LSN is a number of bytes.

use std::fmt;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::str::FromStr;

use pgraft_sdk::typed::{Key, KeyOf};
use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// The highest value.
            pub const MAX: $name = $name(<$inner>::MAX);

            /// Subtracts a count, and stops at 0.
            pub fn saturating_sub(self, count: $inner) -> $name {
                $name(self.0.saturating_sub(count))
            }
        }

        impl Add<$inner> for $name {
            type Output = $name;

            fn add(self, count: $inner) -> $name {
                $name(self.0 + count)
            }
        }

        impl AddAssign<$inner> for $name {
            fn add_assign(&mut self, count: $inner) {
                self.0 += count;
            }
        }

        impl Sub<$inner> for $name {
            type Output = $name;

            fn sub(self, count: $inner) -> $name {
                $name(self.0 - count)
            }
        }

        impl SubAssign<$inner> for $name {
            fn sub_assign(&mut self, count: $inner) {
                self.0 -= count;
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }
    };
}

number! {
    /// A log sequence number: an offset in the WAL, in bytes. PostgreSQL's `XLogRecPtr`.
    Lsn(u64)
}

number! {
    /// PostgreSQL's `TimeLineID`. Each promotion begins a new timeline.
    Timeline(u32)
}

number! {
    /// Counts the appointments of a primary, as Raft's term counts elections. 0 before the first.
    Epoch(u64)
}

number! {
    /// Identifies a restore, a major upgrade or an undo, and the database that it makes, if any.
    /// A later operation has a higher number. The cluster's first database has 0.
    Era(u64)
}

impl Lsn {
    /// Before all WAL. PostgreSQL's `InvalidXLogRecPtr`.
    pub const INVALID: Lsn = Lsn(0);

    /// The bytes of WAL from `earlier` to here; 0 if `earlier` is later.
    pub fn bytes_since(self, earlier: Lsn) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The offset within its page or segment, which has `size` bytes.
    pub fn offset_in(self, size: u64) -> u64 {
        self.0 % size
    }

    /// Whether a page or segment of `size` bytes begins here.
    pub fn is_multiple_of(self, size: u64) -> bool {
        self.0.is_multiple_of(size)
    }

    /// The beginning of its page or segment, which has `size` bytes.
    pub fn align_down(self, size: u64) -> Lsn {
        self - self.offset_in(size)
    }

    /// The first multiple of `size` that is not before it.
    pub fn align_up(self, size: u64) -> Lsn {
        Lsn(self.0.next_multiple_of(size))
    }

    /// The number of its segment. PostgreSQL's `XLByteToSeg`.
    pub fn segment_number(self, segment_bytes: u64) -> u64 {
        self.0 / segment_bytes
    }

    /// The beginning of the segment with this number.
    pub fn of_segment(number: u64, segment_bytes: u64) -> Lsn {
        Lsn(number * segment_bytes)
    }

    /// The beginning of each page or segment of `size` bytes, from the one that contains this LSN
    /// to the last that begins before `end`.
    pub fn starts_until(self, end: Lsn, size: u64) -> impl Iterator<Item = Lsn> {
        (self.0 / size..end.0.div_ceil(size)).map(move |number| Lsn(number * size))
    }

    /// Reads PostgreSQL's notation, for example `0/16B3748`.
    pub fn parse(text: &str) -> Option<Lsn> {
        let (high, low) = text.split_once('/')?;
        let half = |text| u32::from_str_radix(text, 16).ok().map(u64::from);
        Some(Lsn(half(high)? << 32 | half(low)?))
    }
}

/// PostgreSQL's notation, for example `0/16B3748`.
impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

/// The bytes between two LSNs, as in SQL. See also [`Lsn::bytes_since`].
impl Sub for Lsn {
    type Output = u64;

    fn sub(self, earlier: Lsn) -> u64 {
        self.0 - earlier.0
    }
}

impl Timeline {
    /// How many numbers it is above `earlier`; 0 if `earlier` is later.
    pub fn count_since(self, earlier: Timeline) -> u32 {
        self.0.saturating_sub(earlier.0)
    }

    /// This many numbers later, but at most the highest number.
    pub fn saturating_add(self, count: u32) -> Timeline {
        Timeline(self.0.saturating_add(count))
    }

    /// Each timeline from this one up to `last`, including both.
    pub fn through(self, last: Timeline) -> impl DoubleEndedIterator<Item = Timeline> + Clone {
        (self.0..=last.0).map(Timeline)
    }

    /// Each timeline from this one on that is before `end`.
    pub fn until(self, end: Timeline) -> impl DoubleEndedIterator<Item = Timeline> + Clone {
        (self.0..end.0).map(Timeline)
    }
}

/// Lets these types be written and read as decimal numbers.
macro_rules! decimal {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<$name, Self::Err> {
                text.parse().map($name)
            }
        }
    )*};
}

decimal!(Timeline, Epoch, Era);

/// The names of WAL files contain the timeline in this form.
impl fmt::UpperHex for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::UpperHex::fmt(&self.0, f)
    }
}

/// Lets these types be keys of tables, with the encoding of their plain numbers.
macro_rules! table_key {
    ($($name:ident($inner:ty)),*) => {$(
        impl KeyOf<$name> for $name {
            fn write_key(&self, bytes: &mut Vec<u8>) {
                self.0.write_key(bytes);
            }
        }

        impl Key for $name {
            fn read_key(bytes: &mut &[u8]) -> Option<$name> {
                <$inner>::read_key(bytes).map($name)
            }
        }
    )*};
}

table_key!(Timeline(u32), Epoch(u64), Era(u64));
