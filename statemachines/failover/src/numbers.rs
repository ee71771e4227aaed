//! The numbers of the failover, each with its own type, so that none is taken for another. Each is
//! stored, sent and debug-printed as the plain number.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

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

impl Lsn {
    /// Before all WAL. PostgreSQL's `InvalidXLogRecPtr`.
    pub const INVALID: Lsn = Lsn(0);
    /// After all WAL.
    pub const MAX: Lsn = Lsn(u64::MAX);

    /// The bytes of WAL from `earlier` to here; 0 if `earlier` is later.
    pub fn bytes_since(self, earlier: Lsn) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// This many bytes earlier, but not before the beginning of the WAL.
    pub fn saturating_sub(self, bytes: u64) -> Lsn {
        Lsn(self.0.saturating_sub(bytes))
    }

    /// The offset within its page or segment, which has `size` bytes.
    pub fn offset_in(self, size: u64) -> u64 {
        self.0 % size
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

    /// Reads PostgreSQL's notation, for example `0/16B3748`.
    pub fn parse(text: &str) -> Option<Lsn> {
        let (high, low) = text.split_once('/')?;
        let half = |text| u32::from_str_radix(text, 16).ok().map(u64::from);
        Some(Lsn(half(high)? << 32 | half(low)?))
    }
}

impl Add<u64> for Lsn {
    type Output = Lsn;

    fn add(self, bytes: u64) -> Lsn {
        Lsn(self.0 + bytes)
    }
}

impl AddAssign<u64> for Lsn {
    fn add_assign(&mut self, bytes: u64) {
        self.0 += bytes;
    }
}

impl Sub<u64> for Lsn {
    type Output = Lsn;

    fn sub(self, bytes: u64) -> Lsn {
        Lsn(self.0 - bytes)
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

decimal!(Timeline, Epoch);

/// The names of WAL files contain the timeline in this form.
impl fmt::UpperHex for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::UpperHex::fmt(&self.0, f)
    }
}
