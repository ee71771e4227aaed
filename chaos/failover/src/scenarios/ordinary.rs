//! A PostgreSQL server outside of the cluster: a restored backup, or a subscriber.

use std::path::Path;

use pgraft_servers::Server;

use crate::cluster::Cluster;
use crate::site::isolated;

/// Lets two servers compare their rows of the clients.
pub(super) const DIGEST: &str = "SELECT count(*), sum(id), sum(hashtext(filler)), \
    (SELECT sum(hashtext(lists::text)) FROM lists) FROM entries";

/// Starts a server that listens only on its socket, and waits until it has left recovery.
pub(super) fn start(
    cluster: &mut Cluster<'_>,
    pgdata: &Path,
    settings: &[&str],
) -> Result<Server, String> {
    let mut server = Server::at(pgdata);
    let mut command = isolated(server.command(&cluster.site.installation));
    let fixed = ["listen_addresses=", "fsync=off", "max_prepared_transactions=20"];
    server.start_with(command.args(fixed.iter().chain(settings).flat_map(|it| ["-c", it])));
    cluster.wait("an ordinary server starts", |_| {
        (server.has_ended() || answers(&server, "SELECT pg_is_in_recovery()", "f")).then_some(())
    })?;
    let ended = format!("a server has ended; see {}", server.log_path().display());
    server.is_running().then_some(server).ok_or(ended)
}

pub(super) fn wait_for(
    cluster: &mut Cluster<'_>,
    server: &Server,
    sql: &str,
    result: &str,
) -> Result<(), String> {
    let what = format!("{} answers {result} to {sql}", server.name);
    cluster.until(&what, |_| answers(server, sql, result))
}

fn answers(server: &Server, sql: &str, result: &str) -> bool {
    std::thread::sleep(std::time::Duration::from_millis(100));
    server.try_connect("postgres").is_ok_and(|mut it| it.ask(sql).is_ok_and(|it| it == result))
}
