//! Several servers that form a cluster on the loopback interface.

use std::time::Duration;

use pgraft_servers::leaders::{Opinion, Watch, wait_for_leader};

use crate::{Identity, Installation, Server, Setting, Sql, free_ports, until};

/// Servers `node1`, `node2`, ... with the ids 1, 2, ... `installation` is dropped last, because
/// this allows the next test to start its servers.
pub struct Cluster {
    /// The server at position `n` has the id `n + 1`.
    pub servers: Vec<Server>,
    identities: Vec<Identity>,
    settings: Vec<(String, String)>,
    /// The PostgreSQL installation of the servers.
    pub installation: Installation,
}

impl Cluster {
    /// Starts `size` servers of the default major version, installs the extension and waits for a
    /// leader.
    pub fn start(size: usize) -> Cluster {
        Cluster::start_with(Installation::default_major(), size, &[])
    }

    /// Like [`Cluster::start`], with another installation and additional settings.
    pub fn start_with(
        installation: Installation,
        size: usize,
        settings: &[Setting<'_>],
    ) -> Cluster {
        let identities = Identity::on_loopback(&free_ports(size));
        let owned = |(name, value): &Setting<'_>| ((*name).to_owned(), (*value).to_owned());
        let settings = settings.iter().map(owned).collect();
        let mut cluster = Cluster { servers: Vec::new(), identities, settings, installation };
        for position in 0..size {
            let server = cluster.create(position);
            cluster.servers.push(server);
        }
        for position in 0..size {
            cluster.start_server(position);
        }
        for server in &cluster.servers {
            let mut sql = server.connect();
            sql.run("CREATE EXTENSION pgraft").unwrap_or_else(|e| panic!("{}: {e}", server.name));
        }
        cluster.leader();
        cluster.installation.keep_compiled_code(&cluster.servers[0].data());
        cluster
    }

    fn create(&self, position: usize) -> Server {
        let identity = &self.identities[position];
        let mut settings = identity.settings();
        settings.extend(self.settings.iter().map(|(name, value)| (&**name, &**value)));
        Server::create(&self.installation, &identity.name, &settings)
    }

    /// Starts one more server, which joins when `pgraft_add_node` is called. Returns its position.
    pub fn start_joining(&mut self) -> usize {
        let position = self.servers.len();
        let members = &self.identities[position - 1].members;
        self.identities.push(Identity::joining(&format!("node{}", position + 1), members));
        self.servers.push(self.create(position));
        self.start_server(position);
        let mut sql = self.connect(position);
        sql.run("CREATE EXTENSION pgraft").unwrap_or_else(|e| panic!("joining server: {e}"));
        position
    }

    /// Host and port on which a server listens for its peers.
    pub fn address(&self, position: usize) -> (&str, &str) {
        self.identities[position].address.split_once(':').expect("made by free_ports")
    }

    /// Starts a server that is not running.
    pub fn start_server(&mut self, position: usize) {
        self.servers[position].start(&self.installation);
    }

    /// Opens a session as soon as the server accepts connections.
    pub fn connect(&self, position: usize) -> Sql {
        self.servers[position].connect()
    }

    /// Waits until exactly one of the running servers is the leader and all others follow it.
    /// Returns its position.
    pub fn leader(&self) -> usize {
        let running: Vec<usize> =
            (0..self.servers.len()).filter(|at| self.servers[*at].is_running()).collect();
        self.leader_among(&running)
    }

    /// Like [`Cluster::leader`], but only asks the given servers.
    pub fn leader_among(&self, positions: &[usize]) -> usize {
        let mut sessions: Vec<Sql> = positions.iter().map(|at| self.connect(*at)).collect();
        let ask = |(sql, &position): (&mut Sql, &usize)| {
            let leads: bool = sql.one("SELECT pgraft_is_leader()").ok()?;
            let leader_id = sql.one::<i64>("SELECT pgraft_get_leader()").ok()?.try_into().ok();
            Some(Opinion { position, leads_as: leads.then_some(position as u64 + 1), leader_id })
        };
        wait_for_leader(|| sessions.iter_mut().zip(positions).map(ask).collect())
    }

    /// Starts to record the leaders among the current servers.
    pub fn watch(&self) -> Watch {
        // The function reads the shared memory once, so the term and the role are from the same
        // time.
        const QUERY: &str = "SELECT current_term, node_id FROM pgraft_get_cluster_status() \
                             WHERE state = 'leader'";
        let probes = self.servers.iter().map(|server| {
            let (folder, mut session) = (server.socket_folder().to_owned(), None::<Sql>);
            move || {
                let mut sql = session.take().or_else(|| Sql::connect(&folder, "postgres").ok())?;
                let rows = sql.rows(QUERY).ok()?;
                session = Some(sql);
                let (term, id): (i64, i32) = rows.first().map(|row| (row.get(0), row.get(1)))?;
                Some((term as u64, id as u64))
            }
        });
        Watch::start(Duration::from_millis(5), probes)
    }

    /// Waits until a server reads `value` from its own state, without asking the cluster.
    pub fn wait_has(&self, position: usize, key: &str, value: &str) {
        let mut sql = self.connect(position);
        sql.run("SET pgraft.read_consistency = 'stale'").expect("a user may set it");
        let what = format!("{} has {key} = {value}", self.servers[position].name);
        until(&what, || (sql.get(key).ok()?.as_deref() == Some(value)).then_some(()));
    }

    /// # Panics
    /// If a server crashed.
    pub fn assert_never_crashed(&self) {
        self.servers.iter().for_each(Server::assert_never_crashed);
    }
}
