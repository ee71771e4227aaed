//! The threads of the clients. Each stays with one server, whatever its role is.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use pgraft_servers::SqlFailure;
use pgraft_transactions::notes::{Note, Settings};
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

use super::options::{Kind, Options, Part};
use super::servers::Server;
use crate::libpq::Connection;
use crate::workload::{Client, Job, Session, Workload};

const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// How long a client waits for an answer when the test has ended.
const LAST_WAIT: Duration = Duration::from_secs(2);
const SETTINGS_EVERY: Duration = Duration::from_millis(250);
const PREPARED_MAX: u32 = 5;

/// The jobs of the sessions on each server.
pub(super) fn jobs(options: &Options, primary: &Server) -> Result<Vec<Job>, String> {
    // Half of the slots are left to other programs.
    let slots = primary.ask("SHOW max_prepared_transactions")?.parse().unwrap_or(0) / 2;
    let mut special = vec![(Part::Cancels, Job::Cancel), (Part::Sequences, Job::Number)];
    match slots {
        _ if options.workload == Kind::Bank => special.clear(),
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
    /// Reads the settings from time to time, and records them if they differ from the `last` ones.
    fn watch(
        &self,
        session: &mut impl Session,
        server: u64,
        last: &mut Option<(Instant, String)>,
    ) -> Result<(), SqlFailure> {
        if last.as_ref().is_some_and(|it| it.0.elapsed() < SETTINGS_EVERY) {
            return Ok(());
        }
        let rows =
            session.ask("SHOW synchronous_commit; SHOW fsync; SHOW synchronous_standby_names")?;
        if last.replace((Instant::now(), rows.clone())).is_none_or(|it| it.1 != rows) {
            let [synchronous_commit, fsync, synchronous_standby_names] =
                [0, 1, 2].map(|at| rows.lines().nth(at).unwrap_or("").to_owned());
            let it = Settings { server, synchronous_commit, synchronous_standby_names, fsync };
            self.workload.recorder.note(Note::Settings(it));
        }
        Ok(())
    }

    pub(super) fn run(&self, server: &Server, job: Job, mut rng: ChaCha8Rng) {
        let must_stop = || self.must_stop.load(Ordering::Relaxed);
        let gives_up = |waited| waited > if must_stop() { LAST_WAIT } else { server.timeout };
        let (recorder, number) = (&self.workload.recorder, server.number);
        let (mut client, mut has_connected, mut is_refused) = (None, false, false);
        let mut settings = None;
        while !must_stop() {
            client = client.or_else(|| {
                let new = Connection::open(&server.settings, &gives_up)
                    .and_then(|it| Ok(Client::new(self.workload, it, number, rng.random())?));
                match &new {
                    // At the end, other sessions give their connections up.
                    Ok(_) if !has_connected && !must_stop() => {
                        recorder.note(Note::Connected { server: number })
                    }
                    Err(why) if !is_refused => {
                        recorder.note(Note::Refused { server: number, error: why.clone() });
                    }
                    _ => {}
                }
                (has_connected, is_refused) = (has_connected || new.is_ok(), new.is_err());
                new.ok()
            });
            if job == Job::Read {
                client.take_if(|it| self.watch(&mut it.session, number, &mut settings).is_err());
            }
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
