//! Requests to the node, through its socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_client::report::Report;
use pgraft_client::rpc::{self, Answer, Op, Request};
use pgraft_client::system::FAILOVER;
use pgraft_client::{ClientError, HostCode, exchange, socket};
use pgraft_failover::{Cluster, Command, Query};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::trouble::{Result, Trouble, passing};

pub(crate) const REQUEST_LIMIT: Duration = Duration::from_secs(3);
/// Every node compiles the module first.
const INSTALLATION_LIMIT: Duration = Duration::from_secs(60);

/// The node beside this server.
#[derive(Clone)]
pub(crate) struct Node(PathBuf);

pub(crate) struct Connection(UnixStream);

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Trouble {
        Trouble::Passing(error.to_string())
    }
}

impl Connection {
    pub(crate) async fn ask(&mut self, op: Op, limit: Duration) -> Result<Answer> {
        let deadline_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
        let request = Request { id: 1, deadline_ms, principal: "pgraft run".to_owned(), op };
        match timeout(limit + Duration::from_secs(1), exchange::call(&mut self.0, &request)).await {
            Ok(Ok(Answer::Failed(failure))) => passing(failure.to_string()),
            Ok(answer) => Ok(answer?),
            Err(_) => passing("the node does not answer"),
        }
    }

    /// The state of the machine, and the index at which it was read.
    pub(crate) async fn read(
        &mut self,
        stale: bool,
        limit: Duration,
    ) -> Result<(u64, Option<Cluster>)> {
        let payload = serde_json::to_vec(&Query::Cluster).expect("it is a word");
        let op = Op::Query { machine: FAILOVER.to_owned(), payload, stale };
        match self.ask(op, limit).await? {
            Answer::Outcome { index, outcome: Ok(json) } => match serde_json::from_slice(&json) {
                Ok(cluster) => Ok((index, cluster)),
                Err(error) => passing(format!("the machine {FAILOVER} is not ours: {error}")),
            },
            Answer::Outcome { index, outcome: Err(rejection) } => match rejection.host_code() {
                Some(HostCode::UnknownMachine) => Ok((index, None)),
                _ => passing(rejection.message),
            },
            other => passing(format!("the node answered {other:?}")),
        }
    }

    pub(crate) async fn report(&mut self, op: Op) -> Result<Report> {
        Ok(self.ask(op, REQUEST_LIMIT).await?.into_report().map_err(ClientError::from)?)
    }
}

impl Node {
    pub(crate) fn in_folder(data_dir: &Path) -> Node {
        Node(data_dir.join(socket::NAME))
    }

    pub(crate) async fn connect(&self) -> Result<Connection> {
        let stream = socket::connect_async(&self.0).await;
        let mut connection = Connection(stream.or(passing("the node does not run"))?);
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
            Answer::Outcome { outcome: Err(rejection), .. } => passing(rejection.message),
            other => passing(format!("the node answered {other:?}")),
        }
    }

    /// `op` is `Status` or `LeaderStatus`.
    pub(crate) async fn report(&self, op: Op) -> Result<Report> {
        self.connect().await?.report(op).await
    }

    /// Installs the machine, unless it exists.
    pub(crate) async fn install(&self, requests: &[Op]) -> Result<()> {
        let mut connection = self.connect().await?;
        for op in requests {
            let answer = connection.ask(op.clone(), INSTALLATION_LIMIT).await?;
            if let Answer::Outcome { outcome: Err(rejection), .. } = answer
                && rejection.host_code() != Some(HostCode::Conflict)
            {
                return passing(rejection.message);
            }
        }
        Ok(())
    }
}
