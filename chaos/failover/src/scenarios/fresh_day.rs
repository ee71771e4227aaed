//! Readers on fresh standbys during ordinary maintenance, with read leases and then without. They
//! must get no old answer and no error.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{scope, sleep};
use std::time::Duration;

use pgraft_servers::network::host;
use pgraft_servers::wire::Message::{self, Bind, Describe, Execute, Parse, Query, Sync};
use pgraft_servers::wire::Wire;

use super::fresh::{begin_quietly, connect, has_lease};
use super::{require, roles};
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
const READ: &str = "SELECT n FROM counter, orders WHERE id = 0";
const EXTENDED: &[Message<'_>] = &[Parse(READ), Describe(""), Bind(""), Execute(0), Sync];
const COMMIT: &[Message<'_>] = &[Parse("COMMIT"), Bind(""), Execute(0), Sync];
/// The requests that each reader repeats.
const READERS: [&[&[Message<'_>]]; 5] = [
    &[&[Query("SELECT twice()")]],
    &[&[Query(READ)]],
    &[EXTENDED],
    &[&[Query("BEGIN")], &[Query("TABLE counter")], EXTENDED, COMMIT],
    &[&[Query("BEGIN ISOLATION LEVEL REPEATABLE READ")], EXTENDED, &[Query("COMMIT")]],
];
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Day {
    acknowledged: AtomicU64,
    reads: AtomicU64,
    is_over: AtomicBool,
}

impl Day {
    fn read(&self, mut wire: Wire, requests: &[&[Message<'_>]]) -> Result<(), String> {
        for request in requests.iter().cycle().take_while(|_| !self.is_over.load(SeqCst)) {
            let least = self.acknowledged.load(SeqCst);
            wire.send(request);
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

    fn maintain(&self, cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
        for statement in MAINTENANCE {
            cluster.event(statement);
            cluster.sql(a, statement)?;
        }
        let dump = "pg_dump --format=directory --jobs=2 --no-sync --username=postgres";
        cluster.shell(c, &format!("{dump} --host={} --file=../dump-{a}", host(c)))?;
        cluster.lead(b)?;
        cluster.stop_clients();
        Ok(())
    }
}

fn pass(cluster: &mut Cluster<'_>, all @ [_, b, c]: [u64; 3]) -> Result<(), String> {
    let (day, login, mut sessions) = (&Day::default(), cluster.login.clone(), Vec::new());
    for requests in READERS {
        sessions.extend([(connect(cluster, b)?, requests), (connect(cluster, c)?, requests)]);
    }
    scope(|threads| {
        threads.spawn(|| {
            let mut writer = login.primary_of(&all);
            while !day.is_over.load(SeqCst) {
                let update = "UPDATE counter SET n = n + 1 RETURNING n";
                match writer.as_mut().ok().and_then(|it| it.ask(update).ok()?.parse().ok()) {
                    Some(n) => day.acknowledged.store(n, SeqCst),
                    None => writer = login.primary_of(&all),
                }
                sleep(PAUSE);
            }
        });
        let start = |(wire, requests)| threads.spawn(move || day.read(wire, requests));
        let readers = Vec::from_iter(sessions.into_iter().map(start));
        let maintained = day.maintain(cluster, all);
        day.is_over.store(true, SeqCst);
        readers.into_iter().try_for_each(|it| it.join().expect("it does not panic")).and(maintained)
    })?;
    let reads = day.reads.load(SeqCst);
    cluster.note(format!("{reads} fresh answers"));
    require(reads > 0 && day.acknowledged.load(SeqCst) > 0, "nothing was read or written")
}

pub(super) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = begin_quietly(cluster)?;
    cluster.sql(a, TABLES)?;
    pass(cluster, all)?;
    cluster.until("a standby has a read lease", |it| has_lease(it, a) || has_lease(it, c))?;
    let mut session = connect(cluster, b)?;
    session.ask("BEGIN; SAVEPOINT s; COMMIT PREPARED 'none'");
    let level = session.ask("ROLLBACK TO s; SHOW synchronous_commit; COMMIT");
    require(level == "on", &format!("a failed COMMIT PREPARED has left {level}"))?;
    cluster.pgraft(b, "config set pgraft.read_lease=off")?;
    cluster.until("no commit waits for the replay", |it| it.own(b).fresh_delay_us.is_none())?;
    cluster.settle()?;
    pass(cluster, roles(cluster, b))?;
    require(all.iter().all(|it| cluster.own(*it).fresh_delay_us.is_none()), "there is a read lease")
}
