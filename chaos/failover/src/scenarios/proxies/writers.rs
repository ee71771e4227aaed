//! Clients that each insert rows through one *route*: the address of a proxy, or a virtual one.
//! They show when a route reaches a new primary. They record their rows in the scenario's journal,
//! so the final checkers notice a lost one.

use std::sync::Arc;
use std::time::Duration;

use pgraft_servers::Sql;
use pgraft_servers::network::host;
use pgraft_servers::writer::Writer;

use crate::cluster::{Cluster, format_seconds};
use crate::journal::{Answered, Journal};
use crate::login::Login;
use crate::timelines::parse_lsn;

/// The number of the first writer in the history, above those of the usual clients.
const FIRST_CLIENT: u64 = 1_000_000;

/// The password of the superuser in PgBouncer.
pub(super) const PASSWORD: &str = "chaos";
/// A proxy hides the address of the server, so each one has its number as its name.
const NAMES: [&str; 3] = ["cluster_name=1", "cluster_name=2", "cluster_name=3"];
const SERVER: &str = "current_setting('cluster_name')";
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);

/// An address through which clients reach a server.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub(super) name: &'static str,
    /// The last part of the IP address.
    pub(super) host: u64,
    pub(super) port: u16,
}

/// Sets the `cluster_name` of each server. Call this before the servers start.
pub(super) fn name_servers(cluster: &mut Cluster<'_>) {
    (1..).zip(NAMES).for_each(|(node, name)| cluster.member(node).settings.push(name));
}

/// A session, and the server to which the route has led.
pub(super) fn connect(
    login: &Login,
    Route { host: node, port, .. }: Route,
) -> Result<(Sql, u64), String> {
    let keywords = format!("host={} port={port} password={PASSWORD} connect_timeout=4", host(node));
    let mut session = login.connect(&keywords)?;
    let name = session.ask_within(&format!("SELECT {SERVER}"), ANSWER_LIMIT)?;
    let server = name.parse().map_err(|_| format!("{name} is no server"))?;
    Ok((session, server))
}

/// Inserts one row, and records the outcome in the journal. Returns `None` after an error.
fn insert(client: u64, (session, server): &mut (Sql, u64), journal: &Journal) -> Option<Answered> {
    let begun = journal.begin_row(client, *server);
    let id = begun.number;
    let lsn = "pg_current_wal_insert_lsn()";
    // The checkers need the row's place in the WAL. The first eight digits of a segment's name are
    // its timeline.
    let insert = format!(
        "INSERT INTO entries VALUES ({id}, md5('{id}')) \
         RETURNING left(pg_walfile_name({lsn}), 8), {lsn}, {SERVER}"
    );
    // A pool can give each statement to another server.
    let parse = |row: &str| {
        let mut columns = row.split('|');
        let timeline = u32::from_str_radix(columns.next()?, 16).ok()?;
        let lsn = parse_lsn(columns.next()?)?;
        let server = columns.next()?.parse().ok()?;
        Some(Answered { timeline, lsn, server, ended_us: journal.now_us(), ..begun })
    };
    let result = session.ask_within(&insert, ANSWER_LIMIT).map_err(String::from);
    let result = result.and_then(|row| parse(&row).ok_or(row));
    match result {
        Ok(answered) => {
            journal.end(answered);
            Some(answered)
        }
        Err(why) => {
            journal.give_up(id, why);
            None
        }
    }
}

/// The running writers. Dropping them waits for their last operations.
pub(super) struct Writers {
    by_route_name: Vec<(&'static str, Writer<Answered>)>,
}

impl Writers {
    pub(super) fn start(cluster: &Cluster<'_>, routes: &[Route]) -> Writers {
        let started = routes.iter().zip(FIRST_CLIENT..).map(|(&route, client)| {
            let login = cluster.login.clone();
            let journal = Arc::clone(&cluster.journal);
            let mut session = None;
            // `Writer` repeats this in a thread. The session is put back only after a success, so
            // the attempt after an error connects anew.
            let attempt = move |_| {
                let mut open = session.take().or_else(|| connect(&login, route).ok())?;
                let answered = insert(client, &mut open, &journal)?;
                session = Some(open);
                Some(answered)
            };
            (route.name, Writer::start(PAUSE, attempt))
        });
        Writers { by_route_name: started.collect() }
    }

    /// Waits until each route has brought a new commit to this server. Describes how long it took.
    pub(super) fn wait_for_commits_on(
        &self,
        cluster: &mut Cluster<'_>,
        server: u64,
        since_us: u64,
    ) -> Result<String, String> {
        let times = self.by_route_name.iter().map(|(name, writer)| {
            let what = format!("n{server} acknowledges a commit through {name}");
            let is_new = |it: &&Answered| it.server == server && it.began_us >= since_us;
            let at_us = cluster
                .wait_for(&what, |_| Some(writer.acknowledged().iter().find(is_new)?.ended_us))?;
            Ok(format!("{name} {}", format_seconds(at_us - since_us)))
        });
        Ok(times.collect::<Result<Vec<_>, String>>()?.join(", "))
    }
}
