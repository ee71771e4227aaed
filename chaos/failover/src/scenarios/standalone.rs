//! A PostgreSQL server outside of the cluster: a restored backup, or a subscriber.

use std::path::Path;

use pgraft_servers::Server;

use crate::cluster::Cluster;
use crate::testbed::without_pg_variables;

/// A digest of all that the clients have written, with which two servers can be compared.
pub(super) const DIGEST: &str = "SELECT count(*), sum(id), sum(hashtext(filler)), \
    (SELECT sum(hashtext(lists::text)) FROM lists) FROM entries";

/// Starts a server that listens only on its socket, and waits until it has left recovery.
pub(super) fn start(
    cluster: &mut Cluster<'_>,
    pgdata: &Path,
    settings: &[&str],
) -> Result<Server, String> {
    let mut server = Server::at(pgdata);
    let mut command = without_pg_variables(server.command(&cluster.testbed.installation));
    let fixed = ["listen_addresses=", "fsync=off", "max_prepared_transactions=20"];
    server.start_with(command.args(fixed.iter().chain(settings).flat_map(|it| ["-c", it])));
    cluster.wait_for("an ordinary server starts", |_| {
        (server.has_ended() || answers(&server, "SELECT pg_is_in_recovery()", "f")).then_some(())
    })?;
    let ended = format!("a server has ended; see {}", server.log_path().display());
    if server.is_running() { Ok(server) } else { Err(ended) }
}

/// Waits until a query returns `result` on such a server.
pub(super) fn wait_for(
    cluster: &mut Cluster<'_>,
    server: &Server,
    sql: &str,
    result: &str,
) -> Result<(), String> {
    let what = format!("{} answers {result} to {sql}", server.name);
    cluster.wait_until(&what, |_| answers(server, sql, result))
}

/// Whether the query returns `result`. It sleeps first, because its callers poll.
fn answers(server: &Server, sql: &str, result: &str) -> bool {
    std::thread::sleep(std::time::Duration::from_millis(100));
    server.try_connect("postgres").is_ok_and(|mut it| it.ask(sql).is_ok_and(|it| it == result))
}
