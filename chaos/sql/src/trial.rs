//! `pgraft-chaos sql`: runs the workload against the user's servers, and judges the history.

mod faults;
mod options;
mod schema;
mod servers;
mod sessions;
mod stop;

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use pgraft_judge::Verdict;
use pgraft_servers::at;
use pgraft_transactions::jepsen;
use rand::SeedableRng as _;
use rand::rngs::ChaCha8Rng;

use crate::file::command_for;
use crate::judgement::Judgement;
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
    let servers = servers::find(&options.connections, Duration::from_secs(options.timeout))?;
    let primary = schema::only_primary(&servers)
        .map_err(|why| format!("{why}; name one primary and its standbys"))?;
    for server in &servers {
        let role = "CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE 'primary' END";
        let sql = format!("SELECT {role} || ', PostgreSQL ' || current_setting('server_version')");
        println!("{server}: {}", server.ask(&sql)?);
    }
    let jobs = sessions::jobs(options, primary)?;
    // Two tests with the same seed get different schemas.
    let name = format!("pgraft_chaos_{:08x}", RandomState::new().hash_one(seed) as u32);
    let workload = Workload::new(&name, options.isolation.unwrap_or(options.demands.level()));
    println!("seed {seed}, schema {name}, {} sessions on each server", jobs.len());
    stop::catch_signals();
    let schema = Schema::create(&name, &servers, primary, &workload)?;
    let folder = keep.join(format!("sql-{seed}"));
    let [file, page, log] = ["history.edn", "report.html", "faults.log"].map(|it| folder.join(it));
    fs::create_dir_all(&folder).map_err(|it| at(&folder)(it) + "; choose another with --keep")?;
    let mut output = File::create(&file).map_err(at(&file))?;
    let sessions = Sessions {
        workload: &workload,
        pause_ms: options.pause_ms,
        must_stop: false.into(),
        commits: 0.into(),
        primary: primary.number.into(),
    };
    let faults = work(options, &sessions, (&servers, &jobs), seed, &log, show);
    show(Some("waiting for the primary, and reading all lists"));
    let unread = schema.read_all(&workload);
    show(None);
    drop(schema);
    let history = workload.recorder.history();
    jepsen::write(&history, &mut output).map_err(at(&file))?;
    let mut findings = options.demands.check(&history)?;
    findings.verdicts.extend(faults.map(|it| ("faults", it)));
    findings.verdicts.extend(unread.map(|it| ("recovery", it)));
    let judgement = Judgement::new(&history, findings);
    let again = command_for(&file, &format!("list-append{}", options.demands.flags()));
    fs::write(&page, judgement.page("sql", seed, again, None)).map_err(at(&page))?;
    println!("{judgement}; open {}", page.display());
    Ok(judgement.has_passed())
}

/// Runs the clients and the faults until the time is over. Returns the verdict about the faults.
fn work(
    options: &Options,
    sessions: &Sessions<'_>,
    (servers, jobs): (&[Server], &[Job]),
    seed: u64,
    log: &Path,
    show: Progress<'_>,
) -> Option<Verdict> {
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
                println!("the test ends at its limit of {TRANSACTIONS_MAX} transactions");
                break;
            }
        }
        stop::request();
        let verdict = faults.join();
        sessions.must_stop.store(true, Ordering::Relaxed);
        verdict.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
