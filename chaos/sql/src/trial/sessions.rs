//! The threads of the clients. Each stays with one server, whatever its role is.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

use super::options::{Options, Part};
use super::servers::Server;
use crate::libpq::Connection;
use crate::workload::{Client, Job, Workload};

const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// How long a client waits for an answer when the test has ended.
const LAST_WAIT: Duration = Duration::from_secs(2);
const PREPARED_MAX: u32 = 5;

/// The jobs of the sessions on each server.
pub(super) fn jobs(options: &Options, primary: &Server) -> Result<Vec<Job>, String> {
    // Half of the slots are left to other programs.
    let slots = primary.ask("SHOW max_prepared_transactions")?.parse().unwrap_or(0) / 2;
    let mut special = vec![(Part::Cancels, Job::Cancel), (Part::Sequences, Job::Number)];
    match slots {
        0 => println!("no commits in two phases, because max_prepared_transactions is below 2"),
        _ => special.push((Part::TwoPhase, Job::TwoPhases(PREPARED_MAX.min(slots)))),
    }
    let special = special.into_iter().filter(|it| !options.without.contains(&it.0)).map(|it| it.1);
    // The reader goes on while the commits on a former primary wait.
    Ok((0..options.sessions).map(|_| Job::Write).chain([Job::Read]).chain(special).collect())
}

/// What the threads share.
pub(super) struct Sessions<'a> {
    pub(super) workload: &'a Workload,
    pub(super) pause_ms: u64,
    pub(super) must_stop: AtomicBool,
    /// The number of the ordinary commits, and the server of the last one.
    pub(super) commits: AtomicU64,
    pub(super) primary: AtomicU64,
}

impl Sessions<'_> {
    pub(super) fn run(&self, server: &Server, job: Job, mut rng: ChaCha8Rng) {
        let must_stop = || self.must_stop.load(Ordering::Relaxed);
        let gives_up = |waited| waited > if must_stop() { LAST_WAIT } else { server.timeout };
        let mut client = None;
        while !must_stop() {
            client = client.or_else(|| {
                let session = Connection::open(&server.settings, &gives_up).ok()?;
                Client::new(self.workload, session, server.number, rng.random()).ok()
            });
            match client.as_mut().map(|it| it.run(job, &[]).map(|_| it.is_standby())) {
                Some(Ok(false)) if job == Job::Write => {
                    self.commits.fetch_add(1, Ordering::Relaxed);
                    self.primary.store(server.number, Ordering::Relaxed);
                }
                Some(Ok(_)) => {}
                Some(Err(failure)) if failure.keeps_session => {}
                _ => {
                    client = None;
                    thread::sleep(RECONNECT_PAUSE);
                }
            }
            thread::sleep(Duration::from_micros(rng.random_range(0..=2_000 * self.pause_ms)));
        }
    }
}
