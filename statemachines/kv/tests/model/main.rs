//! Compares the state machine with a simple model that keeps all versions of all keys in maps. Runs
//! random commands and compares every reply, event, rejection and timer. After each command it also
//! compares reads at random revisions.

mod naive;
mod rng;

use naive::Naive;
use pgraft_kv::{
    Command, Event, HistoryRequest, Kv, PageRequest, Query, RangeRequest, Reply, prefix_range,
};
use pgraft_sdk::native::Host;
use rng::Rng;

const STEPS: usize = 1500;

/// Counts interesting events. The test fails if a run did not reach them.
#[derive(Debug, Default)]
struct Coverage {
    rejected: usize,
    nested: usize,
    compacted: usize,
    expired: usize,
    old_reads: usize,
    terms: usize,
}

struct Run {
    host: Host<Kv>,
    naive: Naive,
    time_ms: u64,
    coverage: Coverage,
}

impl Run {
    fn new() -> Run {
        let (host, naive) = (Host::new(), Naive::default());
        Run { host, naive, time_ms: 0, coverage: Coverage::default() }
    }

    fn step(&mut self, rng: &mut Rng) {
        if rng.one_in(4) {
            self.time_ms += rng.below(1500);
        }
        if rng.one_in(60) {
            self.naive.term += 1;
            self.host.set_term(self.naive.term);
            self.coverage.terms += 1;
        }
        self.wake_when_due();
        let command = rng.command(&self.naive);
        self.coverage.nested += usize::from(format!("{command:?}").matches("Txn(").count() > 1);
        let expected = self.naive.apply(self.time_ms, &command);
        let outcome = self.host.apply(self.time_ms, &command.encode());
        match (outcome, expected) {
            (Ok(reply), Ok(expected)) => {
                assert_eq!(Reply::decode(&reply), Ok(expected), "{command:?}");
                let compacted = matches!(command, Command::Compact { .. });
                self.coverage.compacted += usize::from(compacted);
            }
            (Err(_), Err(())) => self.coverage.rejected += 1,
            (outcome, expected) => panic!("{command:?}: {outcome:?}, expected {expected:?}"),
        }
        self.compare_events();
        self.random_read(rng);
        if rng.one_in(20) {
            self.compare_everything(rng);
        }
    }

    /// Compares the number of stored rows and all revisions that can still be read.
    fn compare_everything(&mut self, rng: &mut Rng) {
        let status = self.query(&Query::Status);
        let (keys, tombstones, changes) = self.naive.kept();
        let Reply::Status(status) = status else { panic!("{status:?}") };
        assert_eq!((status.keys, status.tombstones, status.changes), (keys, tombstones, changes));
        assert_eq!(status.compact_revision, self.naive.compacted);

        let first = self.naive.compacted.max(1);
        let start = first + rng.below((self.naive.revision - first + 1) as u64) as i64;
        let (mut from, mut events) = (start, Vec::new());
        while from <= self.naive.revision {
            let (key, range_end) = prefix_range(b"");
            let query = HistoryRequest { key, range_end, start_revision: from };
            let reply = self.query(&Query::History(query));
            let Reply::History(history) = reply else { panic!("{reply:?}") };
            assert!(history.next_revision > from, "each answer goes on");
            events.extend(history.events);
            from = history.next_revision;
        }
        let expected = self.naive.since(start);
        assert_eq!(events, expected, "history from {start}");
    }

    fn query(&mut self, query: &Query) -> Reply {
        let reply = self.host.query(&query.encode()).expect("nothing is wrong with the question");
        Reply::decode(&reply).expect("the machine encodes replies")
    }

    fn wake_when_due(&mut self) {
        assert_eq!(self.host.next_wake(), self.naive.next_wake(), "when to wake");
        if self.host.wake(self.time_ms).expect("waking is never refused") {
            let before = self.naive.events.len();
            self.naive.wake(self.time_ms);
            self.coverage.expired += usize::from(self.naive.events.len() > before);
        }
        self.compare_events();
    }

    fn compare_events(&mut self) {
        let expected: Vec<Event> = std::mem::take(&mut self.naive.events);
        let emitted = self.host.take_events();
        assert_eq!(emitted.len(), expected.len(), "number of events");
        for ((topic, payload), expected) in emitted.iter().zip(&expected) {
            assert_eq!(Event::decode(payload).as_ref(), Ok(expected));
            assert_eq!(topic, &expected.kv.key);
            assert_eq!(&expected.encode(), payload, "two ways to encode an event");
        }
    }

    fn random_read(&mut self, rng: &mut Rng) {
        let range = rng.range(self.naive.revision);
        self.coverage.old_reads += usize::from(range.revision > 0);
        let expected = self.naive.range(&range);
        match (self.host.query(&Query::Range(range.clone()).encode()), expected) {
            (Ok(reply), Ok(expected)) => {
                assert_eq!(Reply::decode(&reply), Ok(Reply::Range(expected)), "{range:?}");
                self.read_in_pages(range);
            }
            (Err(_), Err(())) => {}
            (outcome, expected) => panic!("{range:?}: {outcome:?}, expected {expected:?}"),
        }
    }

    fn read_in_pages(&mut self, range: RangeRequest) {
        let RangeRequest { key, range_end, revision, keys_only, limit, .. } = range;
        let whole = RangeRequest { key, range_end, revision, keys_only, ..RangeRequest::default() };
        let (mut next, mut pairs) = (Some(whole.key.clone()), Vec::new());
        while let Some(key) = next {
            let ranges = vec![(key, whole.range_end.clone())];
            let reply =
                self.query(&Query::Page(PageRequest { ranges, revision, limit, keys_only }));
            let Reply::Page(page) = reply else { panic!("{reply:?}") };
            pairs.extend(page.kvs);
            next = page.next;
        }
        assert_eq!(pairs, self.naive.range(&whole).expect("it was read before").kvs, "{whole:?}");
    }
}

#[test]
fn agrees_with_the_naive_model() {
    for seed in 1..=6 {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut run = Run::new();
        for _ in 0..STEPS {
            run.step(&mut rng);
        }
        println!("{:?}", run.coverage);
        let Coverage { rejected, nested, compacted, expired, old_reads, terms } = run.coverage;
        let all = [rejected, nested, compacted, expired, old_reads, terms];
        assert!(all.iter().all(|times| *times > 0), "something never happened");
    }
}

/// Proves that the comparison detects a model with one wrong number.
#[test]
#[should_panic(expected = "left == right")]
fn canary_a_wrong_revision_is_seen() {
    let mut rng = Rng::new(1);
    let mut run = Run::new();
    run.naive.revision = 5;
    for _ in 0..STEPS {
        run.step(&mut rng);
    }
}

/// Returns the random commands of one run, with the times at which they are applied.
fn random_commands(seed: u64) -> Vec<(u64, Vec<u8>)> {
    let mut rng = Rng::new(seed);
    let mut naive = Naive::default();
    let mut time_ms = 0;
    let mut commands = Vec::new();
    for number in 0..STEPS {
        if number % 8 == 0 {
            time_ms += rng.below(100);
        }
        let command = rng.command(&naive);
        let _rejections_count_too = naive.apply(time_ms, &command);
        commands.push((time_ms, command.encode()));
    }
    commands
}

#[test]
fn the_same_commands_give_the_same_rows() {
    let run = || {
        let mut host: Host<Kv> = Host::new();
        for (time_ms, payload) in random_commands(7) {
            let _rejections_count_too = host.apply(time_ms, &payload);
        }
        host.rows().clone()
    };
    assert_eq!(run(), run());
}

/// Several commands in one log entry must have the same results as one entry per command, even if
/// some are rejected. This tests the revision that is cached between the commands of an entry.
#[test]
fn batches_give_the_same_results() {
    for seed in 1..=5 {
        println!("seed {seed}");
        let commands = random_commands(seed);
        let (mut one, mut many): (Host<Kv>, Host<Kv>) = (Host::new(), Host::new());
        let mut rejected = 0;
        for entry in commands.chunks(8) {
            let time_ms = entry[0].0;
            let payloads: Vec<&[u8]> = entry.iter().map(|(_, payload)| &payload[..]).collect();
            let together = many.apply_batch(time_ms, &payloads);
            let alone: Vec<_> =
                payloads.iter().map(|payload| one.apply(time_ms, payload)).collect();
            rejected += alone.iter().filter(|outcome| outcome.is_err()).count();
            assert_eq!(together, alone);
            assert_eq!(one.take_events(), many.take_events());
        }
        assert!(rejected > 0, "no command was rejected, so nothing was undone");
        assert_eq!(one.rows(), many.rows());
    }
}
