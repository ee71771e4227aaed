//! The major versions of PostgreSQL whose formats this crate knows. Any other version is refused:
//! it may have moved a field, and the failover deletes files because of the values that it reads.

use std::fmt;
use std::ops::RangeInclusive;

/// A test compares this range with the features `pgNN` of the extension.
pub const SUPPORTED_MAJORS: RangeInclusive<u32> = 14..=18;

/// A major version that is known to be supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Major(u32);

impl Major {
    pub fn new(number: u32) -> Result<Major, UnsupportedMajor> {
        SUPPORTED_MAJORS.contains(&number).then_some(Major(number)).ok_or(UnsupportedMajor(number))
    }

    pub fn number(self) -> u32 {
        self.0
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct UnsupportedMajor(u32);

impl fmt::Display for UnsupportedMajor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UnsupportedMajor(number) = *self;
        let (oldest, newest) = SUPPORTED_MAJORS.into_inner();
        write!(
            f,
            "this version of pgraft cannot read the files of PostgreSQL {number}; name the \
             programs of PostgreSQL {oldest} to {newest} with --bindir"
        )?;
        if number > newest {
            write!(f, ", or install a version of pgraft that supports {number}")?;
        }
        Ok(())
    }
}
