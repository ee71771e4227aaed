//! Creates the schema of a test, reads it at the end, and removes it.

use std::thread;
use std::time::{Duration, Instant};

use pgraft_judge::Verdict;

use super::servers::{Server, primaries};
use super::stop;
use crate::workload::{Client, Session as _, Workload};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

fn retry<T>(limit: Duration, mut work: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let began = Instant::now();
    loop {
        match work() {
            Err(_) if began.elapsed() < limit => thread::sleep(RETRY_PAUSE),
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
                false => server.ask(&format!("TABLE {name}.lists")).map(drop),
            };
            retry(server.timeout, has_table).map_err(|why| {
                format!("{why}; it must follow {primary}, and the database must be the same")
            })?;
        }
        Ok(schema)
    }

    /// Waits for one primary, and reads all lists there. Returns a verdict if that is impossible.
    pub(super) fn read_all(&self, workload: &Workload) -> Option<Verdict> {
        let read = |server: &Server| {
            server.with(|session| match Client::new(workload, session, server.number, 0)? {
                client if client.is_standby() => Err("it is a standby".to_owned()),
                mut client => Ok(client.read_all()?),
            })
        };
        let why = retry(self.servers[0].timeout, || read(only_primary(self.servers)?)).err()?;
        Some(match primaries(self.servers)[..] {
            [first, _, ..] if read(first).is_ok() => Verdict::fail(why, Vec::new()),
            _ => Verdict::unknown(format!("lost commits cannot be found: {why}; see --timeout")),
        })
    }

    fn remove(&self, server: &Server) -> Result<(), String> {
        let name = self.name;
        server.with(|mut session| {
            let prepared = session.ask(&format!(
                "SELECT format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts \
                 WHERE split_part(gid, ' ', 1) = '{name}'"
            ))?;
            prepared.lines().try_for_each(|it| session.send(it, None).map(drop))?;
            if !session.ask(&format!("SELECT to_regnamespace('{name}')"))?.is_empty() {
                session
                    .ask(&format!("SET LOCAL lock_timeout = '2s'; DROP SCHEMA {name} CASCADE"))?;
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
            eprintln!(
                "warning: the schema remains: {why}\nRun ROLLBACK PREPARED for each name in \
                 pg_prepared_xacts that begins with {name}, and then DROP SCHEMA {name} CASCADE."
            );
        }
    }
}
