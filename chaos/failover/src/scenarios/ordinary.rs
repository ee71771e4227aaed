//! A PostgreSQL server outside of the cluster: a restored backup, or a subscriber.

use std::path::{Path, PathBuf};

use pgraft_servers::Process;

use crate::cluster::Cluster;
use crate::site::at;

/// Lets two servers compare their rows of the clients.
pub(super) const DIGEST: &str = "SELECT count(*), sum(id), sum(hashtext(filler)) FROM entries";

/// It listens only on a socket in its data directory, and is killed when this is dropped.
pub(super) struct Ordinary {
    pgdata: PathBuf,
    _process: Process,
}

impl Ordinary {
    /// Starts the server, and waits until it has left recovery.
    pub(super) fn start(
        cluster: &mut Cluster<'_>,
        pgdata: &Path,
        settings: &[&str],
    ) -> Result<Ordinary, String> {
        let mut command = cluster.site.command("postgres");
        command.arg("-D").arg(pgdata).arg("-k").arg(pgdata);
        let fixed = ["listen_addresses=", "fsync=off", "max_prepared_transactions=20"];
        command.args(fixed.iter().chain(settings).flat_map(|setting| ["-c", setting]));
        let log = pgdata.with_extension("log");
        let mut process = Process::start(&mut command, &log).map_err(at(&log))?;
        let keywords = format!("host={} target_session_attrs=primary", pgdata.display());
        let has_started = cluster.wait("an ordinary server starts", |cluster| {
            std::thread::sleep(std::time::Duration::from_millis(100));
            process.status().map(|_| false).or(cluster.psql.connect(&keywords).ok().map(|_| true))
        })?;
        let server = Ordinary { pgdata: pgdata.to_owned(), _process: process };
        has_started.then_some(server).ok_or(format!("a server has ended; see {}", log.display()))
    }

    pub(super) fn sql(&self, cluster: &Cluster<'_>, sql: &str) -> Result<String, String> {
        cluster.psql.connect(&format!("host={}", self.pgdata.display()))?.ask(sql)
    }

    pub(super) fn wait_for(
        &self,
        cluster: &mut Cluster<'_>,
        sql: &str,
        result: &str,
    ) -> Result<(), String> {
        cluster.until(&format!("{} answers {result} to {sql}", self.pgdata.display()), |cluster| {
            std::thread::sleep(std::time::Duration::from_millis(100));
            self.sql(cluster, sql).is_ok_and(|found| found == result)
        })
    }
}
