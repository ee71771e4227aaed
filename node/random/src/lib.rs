//! Random numbers from a seed, for timeouts, simulations and tests. Not for secrets.
//!
//! The generator is SplitMix64 (Steele, Lea, Flood 2014). The numbers of a seed must never change,
//! because recordings of a replica and known seeds of the simulation depend on them.
//!
//! The functions are inlined, so that they are optimised wherever their callers are.
#![warn(missing_docs)]

use std::ops::Range;

/// A stream of random numbers.
#[derive(Clone, Copy, Debug)]
pub struct Rng(u64);

impl Rng {
    /// The stream of `seed`.
    pub const fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// A separate stream for `purpose`, so that an additional draw for one purpose does not change
    /// the numbers of another.
    pub fn for_purpose(seed: u64, purpose: &str) -> Rng {
        Rng(purpose.bytes().fold(seed ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        }))
    }

    /// The current state of the stream.
    pub fn position(&self) -> u64 {
        self.0
    }

    /// The next number of the stream.
    #[inline]
    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// A number below `bound`, which must not be 0. The bias is at most `bound` / 2^64.
    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound
    }

    /// Like [`Rng::below`], for positions and lengths.
    #[inline]
    pub fn index(&mut self, bound: usize) -> usize {
        self.below(bound as u64) as usize
    }

    /// A number of `range`, which must not be empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }

    /// True with probability 1/2.
    #[inline]
    pub fn coin(&mut self) -> bool {
        self.number() & 1 == 1
    }

    /// True with probability `percent` / 100.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// One of `choices`, unless there is none.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        (!choices.is_empty()).then(|| choices[self.index(choices.len())])
    }

    /// Overwrites `bytes` with random ones.
    #[inline]
    pub fn fill(&mut self, bytes: &mut [u8]) {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&self.number().to_le_bytes()[..part.len()]);
        }
    }
}

/// The output function of the generator: similar inputs give very different outputs.
#[inline]
pub fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Prints and returns the seed of a test: the value of `PGRAFT_SEED`, or else `default`.
///
/// # Panics
/// If the variable is not a number.
pub fn test_seed(default: u64) -> u64 {
    let given = std::env::var("PGRAFT_SEED");
    let seed = given.map_or(default, |text| text.parse().expect("PGRAFT_SEED is a number"));
    println!("PGRAFT_SEED={seed}");
    seed
}

#[test]
fn the_numbers_of_a_seed_never_change() {
    let mut rng = Rng::new(0);
    assert_eq!([rng.number(), rng.number()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
    assert_eq!(Rng::for_purpose(0, "a").position(), 0xaf63_dc4c_8601_ec8c);
}
