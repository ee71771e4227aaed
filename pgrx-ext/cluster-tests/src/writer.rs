//! Writes keys through SQL while a test kills processes.

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_servers::writer;

use crate::{Cluster, Sql, until};

/// Pause before each connection.
const PAUSE: Duration = Duration::from_millis(10);
/// Timeout of a write. It is short, so that the writer soon leaves a server without a majority.
const REQUEST_TIMEOUT_MS: u32 = 2000;

/// Writes a new key in each attempt. After a failure, it continues with the next server.
pub struct Writer(writer::Writer<String>);

impl Writer {
    /// Starts to write to the current servers of the cluster. The keys begin with `name`.
    pub fn start(cluster: &Cluster, name: &'static str) -> Writer {
        let folders = cluster.servers.iter().map(|server| server.socket_folder().to_owned());
        let (mut folders, mut session) = (Vec::from_iter(folders).into_iter().cycle(), None);
        Writer(writer::Writer::start(Duration::ZERO, move |number| {
            let mut sql = session.take().or_else(|| {
                std::thread::sleep(PAUSE);
                let mut sql = Sql::connect(&folders.next()?, "postgres").ok()?;
                sql.run(&format!("SET pgraft.request_timeout = {REQUEST_TIMEOUT_MS}")).ok()?;
                Some(sql)
            })?;
            let key = format!("{name}/{number}");
            sql.put(&key, "written").ok()?;
            session = Some(sql);
            Some(key)
        }))
    }

    /// Waits until `more` additional writes are acknowledged.
    pub fn wait_for(&self, more: usize) {
        let goal = self.0.count() + more;
        until("more writes are acknowledged", || (self.0.count() >= goal).then_some(()));
    }

    /// Stops, and checks every running server with a linearizable read.
    ///
    /// # Panics
    /// If an acknowledged write is lost, or if there was none.
    pub fn stop_and_check(self, cluster: &Cluster) {
        let mut keys = self.0.finish();
        assert!(!keys.is_empty(), "no write was ever acknowledged");
        keys.push("planted".to_owned());
        for server in cluster.servers.iter().filter(|server| server.is_running()) {
            let stored = server.connect().one::<String>("SELECT pgraft_kv_list_keys()");
            let stored = stored.unwrap_or_else(|e| panic!("{}: {e}", server.name));
            let stored: BTreeSet<String> = serde_json::from_str(&stored).expect("a JSON array");
            let lost = writer::lost(&keys, |key| stored.contains(*key));
            assert_eq!(lost, ["planted"], "the lost writes of {}", server.name);
        }
    }
}
