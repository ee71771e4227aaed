//! `pgraft-chaos sql`: runs the workload against the user's servers, and judges the history.

mod faults;
mod options;
mod schema;
mod secrets;
mod servers;
mod sessions;
mod stop;

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use pgraft_servers::at;
use pgraft_transactions::notes::Plan;
use rand::SeedableRng as _;
use rand::rngs::ChaCha8Rng;

use crate::file;
use crate::models::Flags;
use crate::workload::{Job, Workload};
pub use options::Options;
use schema::Schema;
use servers::Server;
use sessions::Sessions;

/// A test ends early with this number of transactions, because the history is kept in memory.
const TRANSACTIONS_MAX: usize = 5_000_000;
const PROGRESS_EVERY: Duration = Duration::from_millis(100);

/// Shows a line about the progress, or removes it.
pub type Progress<'a> = &'a mut dyn FnMut(Option<&str>);

/// Runs the test, prints the result, and saves its files below `keep`. Returns whether it passed.
///
/// # Errors
/// If the test cannot begin, or its files cannot be written.
pub fn run(options: &Options, seed: u64, keep: &Path, show: Progress<'_>) -> Result<bool, String> {
    let (faults, heals) = (options.fault.len(), options.heal.len());
    if heals != 0 && heals != faults {
        return Err(format!(
            "{faults} --fault need {faults} --heal, not {heals}; one can be 'true'"
        ));
    }
    let (model, demands) = options.model()?;
    let servers = servers::find(&options.connections, Duration::from_secs(options.timeout))?;
    let primary = schema::only_primary(&servers)
        .map_err(|why| format!("{why}; name one primary and its standbys"))?;
    let mut described = Vec::new();
    for server in &servers {
        let role = "CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE 'primary' END";
        let sql = format!("SELECT {role} || ', PostgreSQL ' || current_setting('server_version')");
        described.push(format!("{server}: {}", server.ask(&sql)?));
    }
    println!("{}", described.join("\n"));
    let jobs = sessions::jobs(options, primary)?;
    // Two tests with the same seed get different schemas.
    let name = format!("pgraft_chaos_{:08x}", RandomState::new().hash_one(seed) as u32);
    let mut workload = Workload::of(model, &name, options.isolation());
    println!("seed {seed}, schema {name}, {} sessions on each server", jobs.len());
    stop::catch_signals();
    let schema = Schema::create(&name, &servers, primary, &workload)?;
    let folder = new_folder(keep, seed).map_err(|why| why + "; choose another with --keep")?;
    let [file, page, log] = ["history.edn", "report.html", "faults.log"].map(|it| folder.join(it));
    let (date, unix_ms) = clock(primary)?;
    let plan = Plan {
        seed: seed.to_string(),
        date,
        unix_ms,
        seconds: options.seconds,
        demands,
        isolation: options.isolation().to_string(),
        servers: described,
        sessions: jobs.len(),
        faults: options.fault.iter().map(|it| servers::masked(it, &servers)).collect(),
    };
    workload.recorder.save_to(File::create_new(&file).map_err(at(&file))?, plan);
    let sessions = Sessions {
        workload: &workload,
        pause_ms: options.pause_ms,
        must_stop: false.into(),
        commits: 0.into(),
        primary: primary.number.into(),
    };
    work(options, &sessions, (&servers, &jobs), seed, &log, show);
    show(Some("waiting for the primary, and reading all rows"));
    schema.finish(&workload);
    show(None);
    drop(schema);
    if let Some(error) = workload.recorder.error.take() {
        return Err(at(&file)(error) + "; the history is incomplete, so choose another --keep");
    }
    drop(workload);
    // Only the file is judged, so `judge` comes to the same result.
    let (text, has_passed, saved) =
        file::examine(&file, model, &Flags::default(), Some(&page), false)?;
    let _terminal_may_be_closed = writeln!(io::stdout(), "{text}; open {}", page.display());
    saved.map(|()| has_passed)
}

/// Creates `sql-SEED`, or if that exists `sql-SEED-2`, and so on.
fn new_folder(keep: &Path, seed: u64) -> Result<PathBuf, String> {
    fs::create_dir_all(keep).map_err(at(keep))?;
    let (mut folder, mut number) = (keep.join(format!("sql-{seed}")), 1);
    while let Err(error) = fs::create_dir(&folder) {
        if error.kind() != ErrorKind::AlreadyExists {
            return Err(at(&folder)(error));
        }
        number += 1;
        folder = keep.join(format!("sql-{seed}-{number}"));
    }
    Ok(folder)
}

/// The time on the server, which is that of its log: as text, and in Unix milliseconds.
fn clock(server: &Server) -> Result<(String, u64), String> {
    let row = server.ask(
        "SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS'), \
         (extract(epoch FROM clock_timestamp()) * 1000)::bigint",
    )?;
    let both =
        row.split_once('|').and_then(|it| Some((format!("{} UTC", it.0), it.1.parse().ok()?)));
    both.ok_or_else(|| format!("{server} gives {row:?} as its time"))
}

/// Runs the clients and the faults until the time is over.
fn work(
    options: &Options,
    sessions: &Sessions<'_>,
    (servers, jobs): (&[Server], &[Job]),
    seed: u64,
    log: &Path,
    show: Progress<'_>,
) {
    let (mut rng, began) = (ChaCha8Rng::seed_from_u64(seed), Instant::now());
    thread::scope(|scope| {
        for (job, server) in jobs.iter().flat_map(|job| servers.iter().map(move |it| (*job, it))) {
            let rng = ChaCha8Rng::from_rng(&mut rng);
            scope.spawn(move || sessions.run(server, job, rng));
        }
        let faults = scope.spawn(|| faults::run(options, servers, sessions, log, rng));
        while !stop::is_requested() && began.elapsed().as_secs() < options.seconds {
            thread::sleep(PROGRESS_EVERY);
            let history = sessions.workload.recorder.history();
            let (all, faults) = (history.transactions.len(), history.faults.len().div_ceil(2));
            drop(history);
            let (now, commits) =
                (began.elapsed().as_secs(), sessions.commits.load(Ordering::Relaxed));
            let counts = format!("{all} transactions, {commits} writes, {faults} faults");
            show(Some(&format!("{now} of {} s: {counts}", options.seconds)));
            if all >= TRANSACTIONS_MAX {
                show(None);
                let line = format!("the test ends at its limit of {TRANSACTIONS_MAX} transactions");
                let _terminal_may_be_closed = writeln!(io::stdout(), "{line}");
                break;
            }
            if sessions.workload.recorder.error.get().is_some() {
                break;
            }
        }
        stop::request();
        let healed = faults.join();
        sessions.must_stop.store(true, Ordering::Relaxed);
        healed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}
