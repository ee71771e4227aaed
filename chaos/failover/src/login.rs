//! Opens sessions of the superuser with the servers of a scenario.

use pgraft_servers::Sql;
use pgraft_servers::network::host;

#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) user: String,
}

impl Login {
    /// A session with the first of these servers that takes writes.
    pub(crate) fn connect_to_primary(&self, servers: &[u64]) -> Result<Sql, String> {
        let hosts: Vec<String> = servers.iter().copied().map(host).collect();
        let rules = "target_session_attrs=read-write connect_timeout=1";
        self.connect(&format!("host={} {rules}", hosts.join(",")))
    }

    /// A session with this server, over TCP.
    pub(crate) fn connect_to(&self, server: u64) -> Result<Sql, String> {
        self.connect(&format!("host={} connect_timeout=30", host(server)))
    }

    /// A session with these keywords of libpq.
    pub(crate) fn connect(&self, keywords: &str) -> Result<Sql, String> {
        Ok(Sql::connect_to(&format!("user={} {keywords}", self.user))?)
    }
}
