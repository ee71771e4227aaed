//! Readers on fresh standbys during ordinary maintenance, with read leases and then without. They
//! must get no old answer and no error.
//!
//! A writer increments a counter, and each read must return at least the value that was
//! acknowledged before it. A *fresh* read sees every commit that was acknowledged before it began.
//! A standby either holds a *read lease*, during which commits wait for its replay, or asks the
//! primary how far it must replay. In the code, `a` is the primary at the start, and `b` and `c`
//! are its standbys.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{scope, sleep};
use std::time::Duration;

use pgraft_servers::network::host;
use pgraft_servers::wire::Message::{self, Bind, Describe, Execute, Parse, Query, Sync};
use pgraft_servers::wire::Wire;

use super::fresh::{bootstrap_without_clients, connect, has_lease};
use super::{primary_and_standbys, require};
use crate::cluster::Cluster;

const TABLES: &str = "CREATE TABLE counter AS SELECT 0::bigint AS n;
    CREATE TABLE orders (id int PRIMARY KEY, note text); INSERT INTO orders VALUES (0);
    CREATE FUNCTION twice() RETURNS bigint LANGUAGE sql AS 'TABLE counter; TABLE counter'";
const MAINTENANCE: [&str; 9] = [
    "INSERT INTO orders SELECT n, md5(n::text) FROM generate_series(1, 200000) n",
    "CREATE INDEX notes ON orders (note)",
    "ANALYZE",
    "DROP INDEX notes",
    "CREATE INDEX CONCURRENTLY notes ON orders (note)",
    "BEGIN; ALTER TABLE orders ADD extra int DEFAULT 1; CREATE TABLE lines (); COMMIT",
    "ALTER TABLE orders DROP extra; DROP TABLE lines; DROP INDEX notes",
    "DELETE FROM orders WHERE id > 0",
    "VACUUM orders",
];
/// Returns the counter. The join makes the read depend on the table under maintenance.
const READ: &str = "SELECT n FROM counter, orders WHERE id = 0";
/// `READ` in the extended protocol: with the unnamed statement, and no limit of rows (0).
const EXTENDED: &[Message<'_>] = &[Parse(READ), Describe(""), Bind(""), Execute(0), Sync];
const COMMIT: &[Message<'_>] = &[Parse("COMMIT"), Bind(""), Execute(0), Sync];
/// For each kind of reader, the requests that it repeats. A request's messages are sent at once.
const READERS: [&[&[Message<'_>]]; 5] = [
    &[&[Query("SELECT twice()")]],
    &[&[Query(READ)]],
    &[EXTENDED],
    &[&[Query("BEGIN")], &[Query("TABLE counter")], EXTENDED, COMMIT],
    &[&[Query("BEGIN ISOLATION LEVEL REPEATABLE READ")], EXTENDED, &[Query("COMMIT")]],
];
const PAUSE: Duration = Duration::from_millis(20);

/// What the writer, the readers and the maintenance share.
#[derive(Default)]
struct Workload {
    /// The last value of the counter that the primary has acknowledged.
    acknowledged: AtomicU64,
    reads: AtomicU64,
    is_over: AtomicBool,
}

impl Workload {
    /// Repeats the requests until the maintenance is over. Fails at an old answer or an error.
    fn read(&self, mut wire: Wire, requests: &[&[Message<'_>]]) -> Result<(), String> {
        for request in requests.iter().cycle().take_while(|_| !self.is_over.load(SeqCst)) {
            let least = self.acknowledged.load(SeqCst);
            wire.send(request);
            // The answer is the last row, an error, or empty as for `BEGIN` and `COMMIT`.
            let answer = wire.answer();
            let is_fresh = answer.parse().is_ok_and(|n: u64| n >= least);
            require(
                is_fresh || answer.is_empty(),
                &format!("{answer} after {least}: {request:?}"),
            )?;
            self.reads.fetch_add(is_fresh.into(), SeqCst);
            sleep(PAUSE);
        }
        Ok(())
    }

    /// Runs the maintenance statements, a parallel dump of a standby, and a switchover to `b`.
    fn maintain(&self, cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
        for statement in MAINTENANCE {
            cluster.record_event(statement);
            cluster.sql(a, statement)?;
        }
        let dump = "pg_dump --format=directory --jobs=2 --no-sync --username=postgres";
        cluster.shell(c, &format!("{dump} --host={} --file=../dump-{a}", host(c)))?;
        cluster.make_primary(b)?;
        cluster.stop_clients();
        Ok(())
    }
}

/// Runs the writer, and each kind of reader on both standbys, for one round of maintenance.
fn read_during_maintenance(
    cluster: &mut Cluster<'_>,
    all @ [_, b, c]: [u64; 3],
) -> Result<(), String> {
    let workload = &Workload::default();
    let login = cluster.login.clone();
    let mut sessions = Vec::new();
    for requests in READERS {
        sessions.extend([(connect(cluster, b)?, requests), (connect(cluster, c)?, requests)]);
    }
    scope(|threads| {
        threads.spawn(|| {
            let mut writer = login.connect_to_primary(&all);
            while !workload.is_over.load(SeqCst) {
                let update = "UPDATE counter SET n = n + 1 RETURNING n";
                match writer.as_mut().ok().and_then(|it| it.ask(update).ok()?.parse().ok()) {
                    Some(n) => workload.acknowledged.store(n, SeqCst),
                    // The switchover ends the writer's session.
                    None => writer = login.connect_to_primary(&all),
                }
                sleep(PAUSE);
            }
        });
        let start = |(wire, requests)| threads.spawn(move || workload.read(wire, requests));
        let readers = Vec::from_iter(sessions.into_iter().map(start));
        let maintained = workload.maintain(cluster, all);
        workload.is_over.store(true, SeqCst);
        readers.into_iter().try_for_each(|it| it.join().expect("it does not panic"))?;
        maintained
    })?;
    let reads = workload.reads.load(SeqCst);
    cluster.add_to_report(format!("{reads} fresh answers"));
    require(reads > 0 && workload.acknowledged.load(SeqCst) > 0, "nothing was read or written")
}

/// Runs one round with read leases and one without. In between, a failed `COMMIT PREPARED` must
/// leave `synchronous_commit` unchanged.
pub(super) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = bootstrap_without_clients(cluster)?;
    cluster.sql(a, TABLES)?;
    read_during_maintenance(cluster, all)?;
    // The round has made `b` the primary.
    cluster.wait_until("a standby has a read lease", |it| has_lease(it, a) || has_lease(it, c))?;
    let mut session = connect(cluster, b)?;
    // With a lease, commits wait for the replay. This one fails, being in a transaction block, and
    // must not leave a stricter `synchronous_commit` behind.
    session.ask("BEGIN; SAVEPOINT s; COMMIT PREPARED 'none'");
    let level = session.ask("ROLLBACK TO s; SHOW synchronous_commit; COMMIT");
    require(level == "on", &format!("a failed COMMIT PREPARED has left {level}"))?;
    cluster.pgraft(b, "config set pgraft.read_lease=off")?;
    // The primary reports `fresh_delay_us` only while its commits wait for a lease holder.
    cluster.wait_until("no commit waits for the replay", |it| {
        it.status_of(b).wal.fresh_delay_us.is_none()
    })?;
    cluster.wait_until_stable()?;
    read_during_maintenance(cluster, primary_and_standbys(cluster, b))?;
    require(
        all.iter().all(|it| cluster.status_of(*it).wal.fresh_delay_us.is_none()),
        "there is a read lease",
    )
}
