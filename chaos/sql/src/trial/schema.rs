//! Creates the schema of a test, reads it at the end, and removes it.

use std::io::{self, Write as _};
use std::thread;
use std::time::{Duration, Instant};

use pgraft_transactions::notes::Note;

use super::servers::{Server, primaries};
use super::stop;
use crate::workload::{Client, Session as _, Workload};

const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The removal waits this long for a synchronous standby.
const STANDBY_WAIT: Duration = Duration::from_secs(1);

fn retry<T>(limit: Duration, mut work: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let began = Instant::now();
    loop {
        match work() {
            Err(_) if began.elapsed() < limit && !stop::is_urgent() => thread::sleep(RETRY_PAUSE),
            result => return result,
        }
    }
}

pub(super) fn only_primary(servers: &[Server]) -> Result<&Server, String> {
    match primaries(servers)[..] {
        [primary] => Ok(primary),
        [] => Err("no server answers as a primary".to_owned()),
        [one, other, ..] => Err(format!("{one} and {other} are both primaries")),
    }
}

/// The schema on the servers. Dropping this value removes it.
pub(super) struct Schema<'a> {
    name: &'a str,
    servers: &'a [Server],
}

impl<'a> Schema<'a> {
    /// Returns when all servers have the tables.
    pub(super) fn create(
        name: &'a str,
        servers: &'a [Server],
        primary: &Server,
        workload: &Workload,
    ) -> Result<Schema<'a>, String> {
        let schema = Schema { name, servers };
        primary.ask(&format!("CREATE SCHEMA {name}; {}", workload.tables())).map_err(|why| {
            format!("{why}; the test needs a database in which this user can create a schema")
        })?;
        for server in servers {
            let has_table = || match stop::is_requested() {
                true => Ok(()),
                false => server.ask(&format!("SELECT '{name}'::regnamespace")).map(drop),
            };
            retry(server.timeout, has_table).map_err(|why| {
                format!("{why}; it must follow {primary}, and the database must be the same")
            })?;
        }
        Ok(schema)
    }

    /// Waits for one primary, reads all rows there, and commits once more. Records the result.
    pub(super) fn finish(&self, workload: &Workload) {
        let on = |server: &Server, commits: bool| {
            let seed = workload.recorder.now_us();
            server.with(|session| match Client::new(workload, session, server.number, seed)? {
                client if client.is_standby() => Err("it is a standby".to_owned()),
                mut client if commits => Ok(client.commit_last()?),
                mut client => Ok(client.read_all()?),
            })
        };
        let (timeout, mut reader) = (self.servers[0].timeout, None);
        let mut step = "the final reads are incomplete, so lost commits can be missed";
        let result = retry(timeout, || {
            let primary = only_primary(self.servers)?;
            let was_read = reader == Some(primary.number);
            if !was_read {
                on(primary, false)?;
                (reader, step) = (Some(primary.number), "the cluster takes no commit at the end");
            }
            on(primary, true)?;
            // Since the earlier try, a crash can have lost rows.
            if was_read { on(primary, false) } else { Ok(()) }
        });
        let has_two_primaries = result.is_err()
            && matches!(primaries(self.servers)[..], [first, _, ..] if on(first, false).is_ok());
        let error = result.err().map(|why| match has_two_primaries {
            true => why,
            false => format!("{step}: {why}; see --timeout"),
        });
        workload.recorder.note(Note::End { error, has_two_primaries });
    }

    fn remove(&self, server: &Server) -> Result<(), String> {
        let name = self.name;
        server.with(|mut session| {
            // The commits that the sessions have given up still hold their locks.
            let cancelled = session.ask(&format!(
                "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' \
                 AND usename = current_user AND (strpos(query, '{name}') > 0 OR pid IN \
                 (SELECT pid FROM pg_locks JOIN pg_class c ON c.oid = relation \
                 WHERE relnamespace = to_regnamespace('{name}')))"
            ));
            // The user may lack the privilege.
            cancelled.or_else(|_| session.send("ROLLBACK", None))?;
            let prepared = session.ask(&format!(
                "SELECT format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts \
                 WHERE split_part(gid, ' ', 1) = '{name}'"
            ))?;
            prepared.lines().try_for_each(|it| session.send(it, Some(STANDBY_WAIT)).map(drop))?;
            if !session.ask(&format!("SELECT to_regnamespace('{name}')"))?.is_empty() {
                let begin = "BEGIN READ WRITE; SET LOCAL lock_timeout = '2s'";
                session.send(&format!("{begin}; DROP SCHEMA {name} CASCADE"), None)?;
                session.send("COMMIT", Some(STANDBY_WAIT))?;
            }
            Ok(())
        })
    }
}

impl Drop for Schema<'_> {
    fn drop(&mut self) {
        let (name, primaries) = (self.name, primaries(self.servers));
        let removed = match primaries.is_empty() {
            true => Err("there is no primary".to_owned()),
            false => primaries.iter().try_for_each(|it| retry(it.timeout, || self.remove(it))),
        };
        if let Err(why) = removed {
            let _terminal_may_be_closed = writeln!(
                io::stderr(),
                "warning: the schema remains: {why}\nRun ROLLBACK PREPARED for each name in \
                 pg_prepared_xacts that begins with {name}, and then DROP SCHEMA {name} CASCADE."
            );
        }
    }
}
