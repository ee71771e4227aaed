//! Draws the steps of transactions. Few keys are in use at a time, so that transactions conflict.
//! A key is replaced when its list may be long, so each read has a limited cost.

use pgraft_transactions::history::Step;
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

const KEYS_IN_USE: usize = 10;
const VALUES_PER_KEY: i64 = 32;
const STEPS_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Keys {
    /// Each key, and its last value.
    in_use: Vec<(i64, i64)>,
    /// The keys are 1 to this number.
    pub(super) last: i64,
    /// A key and a value of each commit, in the order of the acknowledgements.
    pub(super) acknowledged: Vec<(i64, i64)>,
}

impl Keys {
    /// An append to a key that no other transaction writes.
    pub(super) fn private(&mut self) -> Step {
        self.last += 1;
        Step::Append(self.last, 1)
    }

    fn renew(&mut self) {
        self.in_use.retain(|(_, value)| *value < VALUES_PER_KEY);
        while self.in_use.len() < KEYS_IN_USE {
            self.last += 1;
            self.in_use.push((self.last, 0));
        }
    }

    fn read(&self, rng: &mut ChaCha8Rng) -> Step {
        Step::Read(self.in_use[rng.random_range(0..KEYS_IN_USE)].0, None)
    }

    /// Reads, of which one looks for the last commit.
    pub(super) fn reads(&mut self, rng: &mut ChaCha8Rng) -> Vec<Step> {
        self.renew();
        let others = (0..rng.random_range(1..STEPS_MAX)).map(|_| self.read(rng));
        others.chain(self.acknowledged.last().map(|it| Step::Read(it.0, None))).collect()
    }

    /// Appends, and usually reads. The appends are in the order of their keys, which avoids
    /// deadlocks.
    pub(super) fn mixed(&mut self, rng: &mut ChaCha8Rng) -> Vec<Step> {
        self.renew();
        let appends = 0..rng.random_range(1..=STEPS_MAX / 2);
        let mut places = Vec::from_iter(appends.map(|_| rng.random_range(0..KEYS_IN_USE)));
        places.sort_unstable();
        let mut steps = Vec::from_iter(places.into_iter().map(|place| {
            let (key, value) = &mut self.in_use[place];
            *value += 1;
            Step::Append(*key, *value)
        }));
        for _ in steps.len()..rng.random_range(2..=STEPS_MAX) {
            steps.insert(rng.random_range(0..=steps.len()), self.read(rng));
        }
        steps
    }
}
