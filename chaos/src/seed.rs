//! The only source of randomness in a simulated run, split into named streams. Clocks, the
//! operating system and the order of hash maps must not influence a run.

use std::fmt;
use std::str::FromStr;

use pgraft_random::mix;
use rand::rngs::ChaCha8Rng;
use rand::{Rng as _, SeedableRng as _};
use serde::Deserialize;

/// The number that all random choices of a run derive from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seed(u64);

impl Seed {
    /// The seed with this number.
    pub const fn new(number: u64) -> Seed {
        Seed(number)
    }

    /// A random seed. It has only 32 bits, so that it is easy to type.
    ///
    /// # Panics
    /// If the operating system gives no random number.
    pub fn fresh() -> Seed {
        let number = getrandom::u32().expect("the operating system gives random numbers");
        Seed(u64::from(number))
    }

    /// The seed as a number, for interfaces that need a plain one.
    pub const fn number(self) -> u64 {
        self.0
    }

    /// A separate seed for one purpose. So one more random number for the network does not change
    /// the crashes. For the same purpose, two different seeds never give the same result.
    pub fn derive(self, purpose: &str) -> Seed {
        // FNV-1a over the purpose, between two finalizers of splitmix64. All three map seeds one to
        // one. Without the first finalizer, a different seed and a different purpose could cancel
        // each other out and give the same result.
        let start = mix(self.0 ^ 0xcbf2_9ce4_8422_2325);
        let folded = purpose
            .bytes()
            .fold(start, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3));
        Seed(mix(folded))
    }

    /// The random number stream for one purpose.
    pub fn stream(self, purpose: &str) -> Rng {
        Rng::new(self.derive(purpose))
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The text is not a seed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a seed: a number from 0 to 18446744073709551615, or 0x and hexadecimal")]
pub struct NotASeed(pub String);

impl FromStr for Seed {
    type Err = NotASeed;

    fn from_str(text: &str) -> Result<Seed, NotASeed> {
        let number = match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16),
            None => text.parse(),
        };
        // The parser also accepts `+5`, but a seed must have only one spelling so that a search
        // finds it.
        let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        number.ok().filter(|_| is_plain).map(Seed).ok_or_else(|| NotASeed(text.to_owned()))
    }
}

/// The numbers from `low` to `high`, both included. In a file: `[low, high]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "[u64; 2]")]
pub struct Range {
    /// The smallest number.
    pub low: u64,
    /// The largest number.
    pub high: u64,
}

impl TryFrom<[u64; 2]> for Range {
    type Error = String;

    fn try_from([low, high]: [u64; 2]) -> Result<Range, String> {
        if low > high {
            return Err(format!("range [{low}, {high}]: the first is greater than the second"));
        }
        Ok(Range { low, high })
    }
}

/// A stream of random numbers. A seed gives the same numbers on every computer: the generator is
/// ChaCha8, and this file derives all numbers from its output.
#[derive(Debug)]
pub struct Rng(ChaCha8Rng);

impl Rng {
    /// The stream of `seed`.
    pub fn new(seed: Seed) -> Rng {
        let mut key = [0; 32];
        pgraft_random::Rng::new(seed.0).fill(&mut key);
        Rng(ChaCha8Rng::from_seed(key))
    }

    /// A random number with 64 bits.
    pub fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A random number from 0 to `bound` - 1.
    ///
    /// # Panics
    /// If `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "a number below 0");
        // The high half of the product. The distribution is uneven by less than bound / 2^64.
        ((u128::from(self.number()) * u128::from(bound)) >> 64) as u64
    }

    /// A random number from `low` to `high`, both included.
    ///
    /// # Panics
    /// If `low` is greater than `high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "a number from {low} to {high}");
        match (high - low).checked_add(1) {
            Some(bound) => low + self.below(bound),
            None => self.number(),
        }
    }

    /// A random number from `low` to `high`, both included, where each order of magnitude is about
    /// equally likely. This suits durations and rates, which should often be small.
    ///
    /// # Panics
    /// If `low` is greater than `high`.
    pub fn scaled(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "a number from {low} to {high}");
        // Draws the bit length first, and then a number of that length within the limits.
        let bits = |number: u64| u64::BITS - number.leading_zeros();
        let length = self.between(u64::from(bits(low)), u64::from(bits(high)));
        let (first, last) = match length {
            0 => (0, 0),
            64 => (1 << 63, u64::MAX),
            length => (1 << (length - 1), (1 << length) - 1),
        };
        self.between(low.max(first), high.min(last))
    }

    /// A random number from a range, drawn like [`Rng::scaled`].
    pub fn within(&mut self, range: Range) -> u64 {
        self.scaled(range.low, range.high)
    }

    /// True with probability 1/2.
    pub fn coin(&mut self) -> bool {
        self.number() >> 63 == 1
    }

    /// True with probability `share` / 1000.
    pub fn permille(&mut self, share: u64) -> bool {
        self.below(1000) < share
    }

    /// A random element of `choices`.
    ///
    /// # Panics
    /// If `choices` is empty.
    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        assert!(!choices.is_empty(), "there is nothing to choose from");
        &choices[self.below(choices.len() as u64) as usize]
    }

    /// A random index into `weights`. The probability of an index is proportional to its weight.
    ///
    /// # Panics
    /// If the sum of the weights is 0.
    pub fn weighted(&mut self, weights: &[u64]) -> usize {
        let total: u64 = weights.iter().sum();
        assert!(total > 0, "there is nothing to choose from");
        let mut left = self.below(total);
        for (place, weight) in weights.iter().enumerate() {
            if left < *weight {
                return place;
            }
            left -= weight;
        }
        unreachable!("{total} is the sum of the weights")
    }

    /// Puts `items` in random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for place in (1..items.len()).rev() {
            items.swap(place, self.between(0, place as u64) as usize);
        }
    }

    /// `count` random bytes.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.0.fill_bytes(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_a_seed_never_change() {
        // If these numbers change, no known seed repeats its run any more.
        assert_eq!(Seed::new(42).derive("network").number(), RECORDED_DERIVED);
        let mut rng = Seed::new(42).stream("network");
        assert_eq!([rng.number(), rng.number()], RECORDED_NUMBERS);
        assert_eq!(Seed::new(42).stream("network").bytes(4), RECORDED_BYTES);
    }

    const RECORDED_DERIVED: u64 = 16_260_042_317_992_169_108;
    const RECORDED_NUMBERS: [u64; 2] = [6_407_374_829_077_690_677, 16_622_577_288_786_644_783];
    const RECORDED_BYTES: [u8; 4] = [53, 121, 244, 149];

    #[test]
    fn purposes_and_seeds_have_streams_of_their_own() {
        let mut seen = std::collections::BTreeSet::new();
        for number in 0..500 {
            for purpose in ["", "a", "b", "ab", "ba", "network", "crashes"] {
                assert!(seen.insert(Seed::new(number).derive(purpose)), "{number} {purpose}");
            }
        }
        let twice = Seed::new(1).derive("a").derive("b");
        assert_ne!(twice, Seed::new(1).derive("ab"));
    }

    #[test]
    fn seeds_are_read_as_they_are_printed() {
        for number in [0, 1, 42, u64::MAX] {
            let seed = Seed::new(number);
            assert_eq!(seed.to_string().parse(), Ok(seed));
            assert_eq!(format!("{number:#x}").parse(), Ok(seed));
        }
        for text in ["", "-1", "+1", " 1", "1 ", "x", "0x", "18446744073709551616", "1_0"] {
            let error = text.parse::<Seed>().unwrap_err();
            assert!(error.to_string().starts_with(&format!("\"{text}\" is not a seed")), "{error}");
        }
    }

    #[test]
    fn draws_stay_inside_their_bounds_and_reach_them() {
        let mut rng = Seed::new(7).stream("bounds");
        let mut seen = [[0_u32; 6]; 2];
        for _ in 0..10_000 {
            assert!(rng.below(3) < 3);
            seen[0][(rng.between(10, 15) - 10) as usize] += 1;
            seen[1][rng.weighted(&[1, 0, 5, 0, 3, 1])] += 1;
            assert!((5..=100_000).contains(&rng.scaled(5, 100_000)));
            assert!((0..=1).contains(&rng.scaled(0, 1)));
            assert_eq!(rng.scaled(9, 9), 9);
            rng.scaled(0, u64::MAX);
        }
        assert!(seen[0].iter().all(|count| (1400..1950).contains(count)), "{seen:?}");
        assert_eq!((seen[1][1], seen[1][3]), (0, 0));
        assert!((4700..5300).contains(&seen[1][2]), "{seen:?}");
        let tenths = (0..10_000).filter(|_| rng.permille(100)).count();
        assert!((850..1150).contains(&tenths), "{tenths}");
        assert!(!rng.permille(0) && rng.permille(1000));
        let small = (0..1000).filter(|_| rng.scaled(1, 1 << 20) < 1 << 10).count();
        assert!((400..600).contains(&small), "each magnitude is as likely: {small}");
    }

    #[test]
    fn a_shuffle_keeps_everything_and_reaches_every_order() {
        let mut rng = Seed::new(7).stream("shuffle");
        let mut orders = std::collections::BTreeSet::new();
        for _ in 0..300 {
            let mut items = [1, 2, 3, 4];
            rng.shuffle(&mut items);
            orders.insert(items);
            items.sort_unstable();
            assert_eq!(items, [1, 2, 3, 4]);
        }
        assert_eq!(orders.len(), 24);
    }
}
