//! Makes histories of Jepsen's other workloads with a modelled database. Its planted bug lets an
//! operation use an old state of some keys.

use std::collections::BTreeMap;
use std::io::{self, Write};

use pgraft_transactions::Model;
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

const SESSIONS: usize = 10;
const ACCOUNTS: usize = 8;
/// The number of the reads in a history of `set-full`.
const SET_READS: usize = 20;

struct Database<'a> {
    /// All values that each key has had.
    keys: BTreeMap<usize, Vec<usize>>,
    has_bug: bool,
    rng: &'a mut ChaCha8Rng,
}

impl Database<'_> {
    fn get(&mut self, key: usize) -> Option<usize> {
        let age = usize::from(self.has_bug && self.rng.random_ratio(1, 4));
        self.keys.get(&key)?.iter().nth_back(age).copied()
    }

    fn put(&mut self, key: usize, value: usize) -> String {
        self.keys.entry(key).or_default().push(value);
        format!("[:w {key} {value}]")
    }

    fn read(&mut self, key: usize) -> String {
        format!("[:r {key} {}]", self.get(key).map_or("nil".to_owned(), |it| it.to_string()))
    }

    /// Carries out the operation with this number, and returns its function and its value.
    fn run(&mut self, model: Model, number: usize, reads: bool) -> (&'static str, String) {
        let list = |items: Vec<String>| format!("[{}]", items.join(" "));
        match model {
            Model::RwRegister => {
                let steps = (0..self.rng.random_range(1..=4)).map(|step| {
                    let key = number / 25 + self.rng.random_range(0..100);
                    if self.rng.random() {
                        self.read(key)
                    } else {
                        self.put(key, 4 * number + step)
                    }
                });
                ("txn", list(steps.collect()))
            }
            Model::LongFork if reads => {
                let first = self.keys.len().saturating_sub(2) / 3 * 3;
                ("read", list((first..first + 3).map(|key| self.read(key)).collect()))
            }
            Model::LongFork => ("write", list(vec![self.put(self.keys.len(), 1)])),
            Model::Bank if reads => {
                let all = (0..ACCOUNTS).map(|it| format!("{it} {} ", self.get(it).unwrap_or(10)));
                ("read", format!("{{{}}}", String::from_iter(all)))
            }
            Model::Bank => {
                let [from, to] = [number, number + 1].map(|it| it % ACCOUNTS);
                let [source, target] = [from, to].map(|it| self.get(it).unwrap_or(10));
                let amount = source.min(3);
                self.put(from, source - amount);
                self.put(to, target + amount);
                ("transfer", format!("{{:from {from} :to {to} :amount {amount}}}"))
            }
            Model::Counter if reads => ("read", self.get(0).unwrap_or(0).to_string()),
            Model::Counter | Model::Mutex => {
                let count = self.get(0).unwrap_or(0);
                self.put(0, count + 1);
                let names = if model == Model::Mutex { ["acquire", "release"] } else { ["add"; 2] };
                (names[count % 2], "1".to_owned())
            }
            _ if reads => {
                let all = (0..number).filter_map(|it| self.get(it));
                ("read", list(all.map(|it| it.to_string()).collect()))
            }
            _ => {
                self.put(number, number);
                ("add", number.to_string())
            }
        }
    }
}

/// Each operation takes effect at its begin, and one of 1,000 gets no answer.
pub(crate) fn write(
    model: Model,
    count: usize,
    has_bug: bool,
    rng: &mut ChaCha8Rng,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut database = Database { keys: BTreeMap::new(), has_bug, rng };
    let mut ends: [String; SESSIONS] = Default::default();
    for number in 1..=count {
        let reads = match model {
            _ if number == count => true,
            Model::Set => false,
            Model::SetFull => number % count.div_ceil(SET_READS) == 0,
            _ => database.rng.random(),
        };
        let session = database.rng.random_range(0..SESSIONS);
        let (function, value) = database.run(model, number, reads);
        let line = |kind: &str, value: &str| {
            format!("{{:type :{kind} :process {session} :f :{function} :value {value}}}\n")
        };
        let asked = if function == "read" && model != Model::LongFork { "nil" } else { &value };
        write!(out, "{}{}", ends[session], line("invoke", asked))?;
        ends[session] = line(if number % 1_000 == 501 { "info" } else { "ok" }, &value);
    }
    out.write_all(ends.concat().as_bytes())
}
