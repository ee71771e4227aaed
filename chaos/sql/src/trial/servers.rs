//! The user's servers: one for each host of the connection strings.

use std::fmt;
use std::time::Duration;

use super::{secrets, stop};
use crate::libpq::{self, Connection, Settings};
use crate::workload::Session as _;

/// With these, a session notices within seconds that a computer is gone.
const DEFAULTS: [(&str, &str); 5] = [
    ("application_name", "pgraft-chaos"),
    ("connect_timeout", "5"),
    ("keepalives_idle", "2"),
    ("keepalives_interval", "1"),
    ("tcp_user_timeout", "5000"),
];
/// How long a session waits for an answer after a second Ctrl-C.
const URGENT_WAIT: Duration = Duration::from_secs(5);
const LISTS: [&str; 3] = ["host", "hostaddr", "port"];

pub(super) struct Server {
    /// From 1, in the order of the command line.
    pub(super) number: u64,
    pub(super) host: String,
    pub(super) port: String,
    pub(super) settings: Settings,
    pub(super) timeout: Duration,
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "server {} ({}:{})", self.number, self.host, self.port)
    }
}

impl Server {
    /// Runs `work` in a new session.
    pub(super) fn with<T>(
        &self,
        work: impl FnOnce(Connection<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let gives_up =
            |waited| waited > self.timeout || (stop::is_urgent() && waited > URGENT_WAIT);
        let result = Connection::open(&self.settings, &gives_up).and_then(work);
        result.map_err(|why| format!("{self}: {why}"))
    }

    pub(super) fn ask(&self, sql: &str) -> Result<String, String> {
        self.with(|mut session| Ok(session.ask(sql)?))
    }
}

/// A command of the user as it may be recorded.
pub(super) fn masked(command: &str, servers: &[Server]) -> String {
    let known = servers.iter().flat_map(|it| &it.settings).filter(|it| it.0.ends_with("password"));
    secrets::masked(command, &Vec::from_iter(known.map(|it| &**it.1)))
}

/// Connects to each server once.
pub(super) fn find(connections: &[String], timeout: Duration) -> Result<Vec<Server>, String> {
    let mut servers = Vec::new();
    for connection in connections {
        for settings in split(libpq::resolve(connection)?)? {
            let number = servers.len() as u64 + 1;
            let session = Connection::open(&settings, &|_| true).map_err(|why| {
                format!("server {number} must accept a connection when the test begins: {why}")
            })?;
            let [host, port] = session.address();
            servers.push(Server { number, host, port, settings, timeout });
        }
    }
    Ok(servers)
}

/// The servers that say that they are primaries. One with two addresses counts once.
pub(super) fn primaries(servers: &[Server]) -> Vec<&Server> {
    let sql = "SELECT extract(epoch FROM pg_postmaster_start_time()) WHERE NOT pg_is_in_recovery()";
    let mut starts = std::collections::BTreeSet::new();
    let is_new = |it: &&Server| it.ask(sql).is_ok_and(|it| !it.is_empty() && starts.insert(it));
    servers.iter().filter(is_new).collect()
}

fn split(mut all: Settings) -> Result<Vec<Settings>, String> {
    for (keyword, value) in DEFAULTS {
        all.entry(keyword.to_owned()).or_insert_with(|| value.to_owned());
    }
    all.insert("target_session_attrs".to_owned(), "any".to_owned());
    let lists = LISTS.map(|it| Vec::from_iter(all.get(it).map_or("", String::as_str).split(',')));
    let count = lists[0].len().max(lists[1].len());
    if let Some(list) = lists.iter().find(|it| it.len() != 1 && it.len() != count) {
        return Err(format!(
            "\"{}\" must have one value for each of {count} hosts",
            list.join(",")
        ));
    }
    let one = |place: usize| {
        let own = lists.iter().map(|list| list[place % list.len()].to_owned());
        all.clone().into_iter().chain(LISTS.map(str::to_owned).into_iter().zip(own)).collect()
    };
    Ok((0..count).map(one).collect())
}
