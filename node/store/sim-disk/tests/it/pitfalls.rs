//! Two mistakes that would make a simulation with SQLite miss data loss:
//!
//! - The connection is dropped before the power loss. SQLite then syncs all data when it closes.
//! - The power fails only between two commits, never inside one.
//!
//! The canary tests plant a bug (`synchronous=NORMAL`, and an acknowledgement before the write) and
//! check that the simulation finds it.

use pgraft_sim_disk::SimDisk;
use pgraft_store::LogStore;
use rusqlite::{Connection, OpenFlags};

use crate::log;

const SEEDS: u64 = 40;

/// How the life of a node ends in a simulation.
#[derive(Clone, Copy, Debug, PartialEq)]
enum CrashOrder {
    /// The connection is dropped before the power fails. This is the first mistake.
    DropThenPowerLoss,
    /// The power fails while the connection is open.
    PowerLossThenDrop,
    /// The disk is frozen, then the connection is dropped, and then the power fails.
    FreezeDropPowerLoss,
}

fn open(sim: &SimDisk, synchronous: &str) -> Connection {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
    let vfs = std::ffi::CString::new(sim.vfs()).unwrap();
    let connection = Connection::open_with_flags_and_vfs("/db", flags, vfs.as_c_str()).unwrap();
    let settings = format!(
        "PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=WAL; PRAGMA synchronous={synchronous};
         CREATE TABLE IF NOT EXISTS t(i INTEGER PRIMARY KEY);"
    );
    connection.execute_batch(&settings).unwrap();
    connection
}

/// Number of seeds in which acknowledged rows were lost.
fn losses(synchronous: &str, end: CrashOrder) -> usize {
    let loses = |seed: &u64| {
        let sim = SimDisk::new(*seed);
        // A first, clean shutdown syncs the creation of the database.
        drop(open(&sim, "FULL"));
        let connection = open(&sim, synchronous);
        for row in 1..=5 {
            connection.execute("INSERT INTO t VALUES(?1)", [row]).unwrap();
        }
        match end {
            CrashOrder::DropThenPowerLoss => drop(connection),
            CrashOrder::PowerLossThenDrop => {
                sim.power_loss();
                drop(connection);
            }
            CrashOrder::FreezeDropPowerLoss => {
                sim.freeze();
                drop(connection);
            }
        }
        if end != CrashOrder::PowerLossThenDrop {
            sim.power_loss();
        }
        let count = "SELECT count(*) FROM t";
        let found: i64 = open(&sim, "FULL").query_row(count, [], |row| row.get(0)).unwrap();
        found < 5
    };
    (1..=SEEDS).filter(loses).count()
}

#[test]
fn canary_synchronous_normal_is_seen_when_the_disk_dies_before_the_connection() {
    for end in [CrashOrder::PowerLossThenDrop, CrashOrder::FreezeDropPowerLoss] {
        let (full, normal) = (losses("FULL", end), losses("NORMAL", end));
        println!("{end:?}: FULL loses in {full} of {SEEDS} seeds, NORMAL in {normal}");
        assert_eq!(full, 0);
        assert!(normal > SEEDS as usize / 2, "{normal}");
    }
}

/// Shows the first mistake: dropping the connection is a clean shutdown, which syncs everything.
#[test]
fn dropping_the_connection_first_would_hide_the_loss() {
    assert_eq!(losses("NORMAL", CrashOrder::DropThenPowerLoss), 0);
}

/// A driver with a planted bug: it acknowledges an entry before it writes it. Returns the last
/// acknowledged index.
fn acknowledges_early(mut store: LogStore, last: u64) -> u64 {
    let mut acknowledged = 0;
    for index in 1..=last {
        acknowledged = index;
        if log::append(&mut store, index).is_err() {
            break;
        }
    }
    acknowledged
}

#[test]
fn canary_acknowledgement_before_the_write_is_seen_inside_a_commit() {
    let mut seen = 0;
    for at in 0.. {
        let sim = SimDisk::new(at);
        let store = log::create(&sim);
        sim.freeze_in(at);
        let acknowledged = acknowledges_early(store, 5);
        if !sim.frozen() {
            println!("seen at {seen} of {at} calls");
            break;
        }
        sim.power_loss();
        seen += u64::from(log::recover(&sim).unwrap() < acknowledged);
    }
    assert!(seen > 3, "{seen}");
}

/// Shows the second mistake: between two commits, no write is in progress.
#[test]
fn dying_between_two_commits_only_would_hide_the_early_acknowledgement() {
    for seed in 0..SEEDS {
        let sim = SimDisk::new(seed);
        let acknowledged = acknowledges_early(log::create(&sim), 1 + seed % 5);
        sim.power_loss();
        assert_eq!(log::recover(&sim).unwrap(), acknowledged);
    }
}
