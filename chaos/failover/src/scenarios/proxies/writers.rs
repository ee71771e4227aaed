//! Clients that write through one address each. The usual checkers judge their rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use pgraft_servers::Sql;
use pgraft_servers::network::host;

use crate::cluster::{Cluster, seconds};
use crate::journal::{Answered, Journal, Kind};
use crate::login::Login;
use crate::timelines::parse_lsn;

/// The password of the superuser in PgBouncer.
pub(super) const PASSWORD: &str = "chaos";
/// A proxy hides the address of the server, so each one has its number as its name.
const NAMES: [&str; 3] = ["cluster_name=1", "cluster_name=2", "cluster_name=3"];
const SERVER: &str = "current_setting('cluster_name')";
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);

/// A name, the last part of an address, and a port.
pub(super) type Route = (&'static str, u64, u16);

/// Call this before the servers start.
pub(super) fn name_servers(cluster: &mut Cluster<'_>) {
    (1..).zip(NAMES).for_each(|(node, name)| cluster.member(node).settings.push(name));
}

/// A session, and the server to which the route has led.
pub(super) fn connect(login: &Login, (_, node, port): Route) -> Result<(Sql, u64), String> {
    let keywords = format!("host={} port={port} password={PASSWORD} connect_timeout=4", host(node));
    let mut session = login.connect(&keywords)?;
    let name = session.ask_within(&format!("SELECT {SERVER}"), ANSWER_LIMIT)?;
    let server = name.parse().map_err(|_| format!("{name} is no server"))?;
    Ok((session, server))
}

struct Writer {
    route: Route,
    commits: Mutex<Vec<Answered>>,
    must_stop: AtomicBool,
}

impl Writer {
    fn run(&self, client: u64, login: &Login, journal: &Journal) {
        let mut session = None;
        while !self.must_stop.load(Ordering::Relaxed) {
            session = session.or_else(|| connect(login, self.route).ok());
            match session.as_mut().and_then(|session| insert(client, session, journal)) {
                Some(it) => self.commits.lock().unwrap_or_else(PoisonError::into_inner).push(it),
                None => session = None,
            }
            thread::sleep(PAUSE);
        }
    }

    /// When a server first acknowledged a write that began after this time.
    fn reached_us(&self, server: u64, since_us: u64) -> Option<u64> {
        let commits = self.commits.lock().unwrap_or_else(PoisonError::into_inner);
        let first = commits.iter().find(|it| it.server == server && it.began_us >= since_us);
        first.map(|it| it.ended_us)
    }
}

fn insert(client: u64, (session, server): &mut (Sql, u64), journal: &Journal) -> Option<Answered> {
    let begun = journal.begin(client, *server, Kind::Write);
    let (id, lsn) = (begun.number, "pg_current_wal_insert_lsn()");
    let insert = format!(
        "INSERT INTO entries VALUES ({id}, md5('{id}')) \
         RETURNING left(pg_walfile_name({lsn}), 8), {lsn}, {SERVER}"
    );
    // A pool can give each statement to another server.
    let parse = |row: &str| {
        let mut columns = row.split('|');
        let timeline = u32::from_str_radix(columns.next()?, 16).ok()?;
        let (lsn, server) = (parse_lsn(columns.next()?)?, columns.next()?.parse().ok()?);
        Some(Answered { timeline, lsn, server, found: true, ended_us: journal.now_us(), ..begun })
    };
    let result = session.ask_within(&insert, ANSWER_LIMIT).map_err(String::from);
    let result = result.and_then(|row| parse(&row).ok_or(row));
    result.inspect(|it| journal.end(*it)).map_err(|why| journal.give_up(id, why)).ok()
}

/// The running writers. Dropping them waits for their last operations.
pub(super) struct Writers(Vec<(Arc<Writer>, JoinHandle<()>)>);

impl Writers {
    pub(super) fn start(cluster: &Cluster<'_>, routes: &[Route]) -> Writers {
        let started = routes.iter().zip(1_000_000..).map(|(&route, client)| {
            let (commits, must_stop) = Default::default();
            let writer = Arc::new(Writer { route, commits, must_stop });
            let (login, journal) = (cluster.login.clone(), Arc::clone(&cluster.journal));
            (Arc::clone(&writer), thread::spawn(move || writer.run(client, &login, &journal)))
        });
        Writers(started.collect())
    }

    /// Waits until each route has brought a new commit to this server. Describes how long it took.
    pub(super) fn reach(
        &self,
        cluster: &mut Cluster<'_>,
        server: u64,
        since_us: u64,
    ) -> Result<String, String> {
        let times = self.0.iter().map(|(writer, _)| {
            let name = writer.route.0;
            let what = format!("n{server} acknowledges a commit through {name}");
            let at_us = cluster.wait(&what, |_| writer.reached_us(server, since_us))?;
            Ok(format!("{name} {}", seconds(at_us - since_us)))
        });
        Ok(times.collect::<Result<Vec<_>, String>>()?.join(", "))
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.0.iter().for_each(|(writer, _)| writer.must_stop.store(true, Ordering::Relaxed));
        self.0.drain(..).for_each(|(_, thread)| drop(thread.join()));
    }
}
