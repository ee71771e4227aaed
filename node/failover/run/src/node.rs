//! The client for the local Raft node, which it reaches through a Unix socket. It sends queries and
//! commands to the replicated state machines `failover` ("the machine") and `membership`.
//!
//! A stale query reads the node's own copy of the state; any other is linearizable. The cluster
//! may still run an older version of the machine, so a read falls back to older queries.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_client::report::Report;
use pgraft_client::rpc::{self, Answer, Op, Request};
use pgraft_client::system::{FAILOVER, MEMBERSHIP};
use pgraft_client::{ClientError, HostCode, exchange, socket};
use pgraft_failover::{Cluster, Command, MALFORMED, Query, SettingsState};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::error::{Error, Result, retryable};

pub(crate) const REQUEST_LIMIT: Duration = Duration::from_secs(3);
/// An installation is slow, because every node first compiles the machine's WebAssembly module.
const INSTALLATION_LIMIT: Duration = Duration::from_secs(60);
/// The code of `pgraft_membership::Rejection::Malformed`.
const UNKNOWN_TO_MEMBERSHIP: u32 = 100;

pub(crate) fn reaches_leader(report: &Report) -> bool {
    report.members.iter().any(|it| it.id == report.leader_id && report.can_reach(it))
}

/// Has the path of the node's socket, and opens a new connection for each call.
#[derive(Clone)]
pub(crate) struct NodeClient(PathBuf);

/// Whether a query may miss the latest changes.
#[derive(Clone, Copy)]
pub(crate) enum Freshness {
    Stale,
    Linearizable,
}

pub(crate) struct NodeConnection(UnixStream);

/// The state of the machine at one index of the Raft log.
pub(crate) struct ClusterReading {
    pub(crate) index: u64,
    /// This is `None` before the cluster's bootstrap.
    pub(crate) cluster: Option<Cluster>,
    /// Version 1.0 of the machine has no settings.
    pub(crate) settings: Option<SettingsState>,
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        Error::Retryable(error.to_string())
    }
}

impl NodeConnection {
    /// Sends one request. The node gets `limit` as its deadline, and a second more to answer.
    pub(crate) async fn ask(&mut self, op: Op, limit: Duration) -> Result<Answer> {
        let deadline_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
        let request = Request { id: 1, deadline_ms, principal: "pgraft run".to_owned(), op };
        match timeout(limit + Duration::from_secs(1), exchange::call(&mut self.0, &request)).await {
            Ok(Ok(Answer::Failed(failure))) => retryable(failure.to_string()),
            Ok(answer) => Ok(answer?),
            Err(_) => retryable("the node does not answer"),
        }
    }

    /// Returns the Raft index of the read, and the answer. The answer is `None` if the machine does
    /// not exist or does not know the query.
    pub(crate) async fn query<T: DeserializeOwned>(
        &mut self,
        query: Query,
        freshness: Freshness,
        limit: Duration,
    ) -> Result<(u64, Option<T>)> {
        let payload = serde_json::to_vec(&query).expect("JSON has all its types");
        let stale = matches!(freshness, Freshness::Stale);
        let op = Op::Query { machine: FAILOVER.to_owned(), payload, stale };
        match self.ask(op, limit).await? {
            Answer::Outcome { index, outcome: Ok(json) } => match serde_json::from_slice(&json) {
                Ok(answer) => Ok((index, answer)),
                Err(error) => retryable(format!("the machine {FAILOVER} is not ours: {error}")),
            },
            Answer::Outcome { index, outcome: Err(rejection) } => match rejection.host_code() {
                Some(HostCode::UnknownMachine) => Ok((index, None)),
                // Without a host code, the machine itself has rejected the query. An old version
                // calls a newer query malformed, but every version knows `Cluster`.
                None if rejection.code == MALFORMED && !matches!(query, Query::Cluster) => {
                    Ok((index, None))
                }
                _ => retryable(rejection.message),
            },
            other => retryable(format!("the node answered {other:?}")),
        }
    }

    /// Reads the whole state with the newest query that the machine knows. From new to old, these
    /// are `Whole`, `All`, `State` and `Cluster`.
    pub(crate) async fn read(
        &mut self,
        freshness: Freshness,
        limit: Duration,
    ) -> Result<ClusterReading> {
        let (index, whole) = self.query(Query::Whole, freshness, limit).await?;
        // The fields that later versions have added to `Cluster` arrive beside it.
        if let Some((cluster, settings, eras, sites, discards)) = whole {
            let cluster = Option::map(cluster, |it| Cluster { eras, sites, discards, ..it });
            return Ok(ClusterReading { index, cluster, settings });
        }
        let mut older = self.read_without_discards(freshness, limit).await?;
        older.cluster.iter_mut().for_each(|it| it.discards.is_unsupported = true);
        Ok(older)
    }

    /// Reads a machine that does not yet record discards (accepted losses of commits).
    async fn read_without_discards(
        &mut self,
        freshness: Freshness,
        limit: Duration,
    ) -> Result<ClusterReading> {
        let (index, all) = self.query(Query::All, freshness, limit).await?;
        if let Some((cluster, settings, eras, sites)) = all {
            let cluster = Option::map(cluster, |it| Cluster { eras, sites, ..it });
            return Ok(ClusterReading { index, cluster, settings });
        }
        let mut older = self.read_without_sites(freshness, limit).await?;
        older.cluster.iter_mut().for_each(|it| it.sites.is_unsupported = true);
        // If the machine was upgraded between the queries, read again. It could be in another era
        // (after a restore or a major upgrade), which the older queries do not show.
        if older.index == index {
            return Ok(older);
        }
        let (_, all) = self.query::<IgnoredAny>(Query::All, Freshness::Stale, limit).await?;
        let was_upgraded = all.is_some();
        if was_upgraded { Box::pin(self.read(freshness, limit)).await } else { Ok(older) }
    }

    async fn read_without_sites(
        &mut self,
        freshness: Freshness,
        limit: Duration,
    ) -> Result<ClusterReading> {
        if let (index, Some((cluster, settings))) =
            self.query(Query::State, freshness, limit).await?
        {
            return Ok(ClusterReading { index, cluster, settings });
        }
        let (index, cluster) = self.query(Query::Cluster, freshness, limit).await?;
        Ok(ClusterReading { index, cluster, settings: None })
    }

    pub(crate) async fn report(&mut self, op: Op) -> Result<Report> {
        Ok(self.ask(op, REQUEST_LIMIT).await?.into_report().map_err(ClientError::from)?)
    }
}

impl NodeClient {
    pub(crate) fn in_folder(data_dir: &Path) -> NodeClient {
        NodeClient(data_dir.join(socket::NAME))
    }

    pub(crate) async fn connect(&self) -> Result<NodeConnection> {
        let stream = socket::connect_async(&self.0).await;
        let mut connection = NodeConnection(stream.or(retryable("the node does not run"))?);
        let hello = Op::Hello { version: rpc::VERSION, own_consistency: true };
        connection.ask(hello, REQUEST_LIMIT).await?;
        Ok(connection)
    }

    /// Returns the index of the command in the log.
    pub(crate) async fn command(&self, command: &Command) -> Result<u64> {
        let payload = serde_json::to_vec(command).expect("JSON has all its types");
        let op = Op::Command { machine: FAILOVER.to_owned(), payload };
        match self.connect().await?.ask(op, REQUEST_LIMIT).await? {
            Answer::Outcome { index, outcome: Ok(_) } => Ok(index),
            Answer::Outcome { outcome: Err(rejection), .. } => retryable(rejection.message),
            other => retryable(format!("the node answered {other:?}")),
        }
    }

    /// Sends a command to the machine `membership`. Returns false if that is too old to know it.
    pub(crate) async fn change_members(
        &self,
        command: &pgraft_membership::Command,
    ) -> Result<bool> {
        let op = Op::Command { machine: MEMBERSHIP.to_owned(), payload: command.encode() };
        match self.connect().await?.ask(op, REQUEST_LIMIT).await? {
            Answer::Outcome { outcome: Ok(_), .. } => Ok(true),
            Answer::Outcome { outcome: Err(why), .. } if why.code == UNKNOWN_TO_MEMBERSHIP => {
                Ok(false)
            }
            Answer::Outcome { outcome: Err(why), .. } => retryable(why.message),
            other => retryable(format!("the node answered {other:?}")),
        }
    }

    /// Removes a node from Raft's configuration.
    pub(crate) async fn remove(&self, id: u64, limit: Duration) -> Result<()> {
        let payload = pgraft_membership::Command::Remove { id }.encode();
        let op = Op::Command { machine: MEMBERSHIP.to_owned(), payload };
        match self.connect().await?.ask(op, limit).await? {
            Answer::Outcome { outcome: Err(why), .. } => retryable(why.message),
            _ => Ok(()),
        }
    }

    /// Asks the copy of the machine on this node.
    pub(crate) async fn query<T: DeserializeOwned>(&self, query: Query) -> Result<Option<T>> {
        Ok(self.connect().await?.query(query, Freshness::Stale, REQUEST_LIMIT).await?.1)
    }

    /// `op` is `Status` or `LeaderStatus`.
    pub(crate) async fn report(&self, op: Op) -> Result<Report> {
        self.connect().await?.report(op).await
    }

    /// Installs or upgrades the machine, unless that is done.
    pub(crate) async fn install(&self, requests: &[Op]) -> Result<()> {
        let mut connection = self.connect().await?;
        for op in requests {
            let answer = connection.ask(op.clone(), INSTALLATION_LIMIT).await?;
            // A conflict is taken to mean that this step has been done already.
            if let Answer::Outcome { outcome: Err(rejection), .. } = answer
                && rejection.host_code() != Some(HostCode::Conflict)
            {
                return retryable(rejection.message);
            }
        }
        Ok(())
    }
}
