//! 128-bit fingerprints. Each value is hashed as a sequence of numbers.
//!
//! The hash does not resist deliberate collisions. The model needs no protection against them.

use std::hash::{BuildHasherDefault, Hasher};

use pgraft_random::mix;

/// A 128-bit fingerprint. Among a billion values, the probability of a collision is 10^-20 or less.
pub(super) type Key = u128;

/// Hashes a sequence of numbers into a fingerprint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fingerprint {
    low: u64,
    high: u64,
    /// A field to leave out, as a planted bug.
    omitted_field: Option<&'static str>,
    /// The numbers that follow belong to the field `omitted_field` and are ignored.
    is_omitting: bool,
}

impl Fingerprint {
    /// Starts a fingerprint. Different kinds of values use different numbers `kind`.
    pub(super) fn new(kind: u64) -> Fingerprint {
        let (low, high) = (mix(kind ^ 0x9e37_79b9_7f4a_7c15), mix(!kind));
        Fingerprint { low, high, omitted_field: None, is_omitting: false }
    }

    /// Leaves out the field `omitted_field`.
    pub(super) fn omitting(self, omitted_field: Option<&'static str>) -> Fingerprint {
        Fingerprint { omitted_field, ..self }
    }

    /// The numbers added from now on belong to the field `name`.
    pub(super) fn field(&mut self, name: &'static str) {
        self.is_omitting = self.omitted_field.is_some_and(|forgotten| forgotten == name);
    }

    pub(super) fn add(&mut self, number: u64) {
        if self.is_omitting {
            return;
        }
        self.low = (self.low ^ number).wrapping_mul(0xff51_afd7_ed55_8ccd).rotate_left(29);
        self.high = (self.high ^ number.rotate_left(32)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        self.high ^= self.high >> 31;
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.add(bytes.len() as u64);
        bytes.iter().for_each(|byte| self.add(u64::from(*byte)));
    }

    pub(super) fn key(self) -> Key {
        u128::from(mix(self.low)) << 64 | u128::from(mix(self.high ^ self.low))
    }
}

/// A fast hasher for keys that consist of numbers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FastHasher(u64);

impl Hasher for FastHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u32(&mut self, number: u32) {
        self.write_u64(u64::from(number));
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0.rotate_left(23) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 ^= self.0 >> 32;
    }

    fn write_u128(&mut self, number: u128) {
        self.write_u64(u64::try_from(number >> 64).expect("the upper half"));
        self.write_u64(u64::try_from(number & u128::from(u64::MAX)).expect("the lower half"));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// A hash map for lookups only. It is never iterated, because its order is not defined.
pub(super) type Lookup<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<FastHasher>>;
