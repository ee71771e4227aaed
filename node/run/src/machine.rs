//! Reads and changes the state machine `failover`, through the socket of the node.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use pgraft_client::report::Report;
use pgraft_client::rpc::{self, Answer, Op, Request};
use pgraft_client::status::State;
use pgraft_client::system::FAILOVER;
use pgraft_client::{ClientError, HostCode, exchange, socket};
use pgraft_failover::{Cluster, Command, Query};
use pgraft_supervisor::Input;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use crate::server::Server;
use crate::trouble::{Result, Trouble, passing};

const REQUEST_LIMIT: Duration = Duration::from_secs(3);
/// Every node compiles the module first.
const INSTALLATION_LIMIT: Duration = Duration::from_secs(60);
/// How soon a node that does not answer is asked again.
const RETRY: Duration = Duration::from_millis(50);
/// Limits the queries while the log is busy with other machines.
const QUERY_PAUSE: Duration = Duration::from_millis(10);

/// The node beside this server.
#[derive(Clone)]
pub(crate) struct Node(PathBuf);

struct Connection(UnixStream);

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Trouble {
        Trouble::Passing(error.to_string())
    }
}

impl Connection {
    async fn ask(&mut self, op: Op, limit: Duration) -> Result<Answer> {
        let deadline_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
        let request = Request {
            id: 1,
            deadline_ms,
            principal: "pgraft run".to_owned(),
            op,
        };
        match timeout(
            limit + Duration::from_secs(1),
            exchange::call(&mut self.0, &request),
        )
        .await
        {
            Ok(Ok(Answer::Failed(failure))) => passing(failure.to_string()),
            Ok(answer) => Ok(answer?),
            Err(_) => passing("the node does not answer"),
        }
    }

    /// The state of the machine, and the index at which it was read.
    async fn read(&mut self, stale: bool) -> Result<(u64, Option<Cluster>)> {
        let payload = serde_json::to_vec(&Query::Cluster).expect("it is a word");
        let op = Op::Query {
            machine: FAILOVER.to_owned(),
            payload,
            stale,
        };
        match self.ask(op, REQUEST_LIMIT).await? {
            Answer::Outcome {
                index,
                outcome: Ok(json),
            } => match serde_json::from_slice(&json) {
                Ok(cluster) => Ok((index, cluster)),
                Err(error) => passing(format!("the machine {FAILOVER} is not ours: {error}")),
            },
            Answer::Outcome {
                index,
                outcome: Err(rejection),
            } => match rejection.host_code() {
                Some(HostCode::UnknownMachine) => Ok((index, None)),
                _ => passing(rejection.message),
            },
            other => passing(format!("the node answered {other:?}")),
        }
    }

    async fn report(&mut self, op: Op) -> Result<Report> {
        Ok(self
            .ask(op, REQUEST_LIMIT)
            .await?
            .into_report()
            .map_err(ClientError::from)?)
    }
}

impl Node {
    pub(crate) fn in_folder(data_dir: &Path) -> Node {
        Node(data_dir.join(socket::NAME))
    }

    async fn connect(&self) -> Result<Connection> {
        let stream = socket::connect_async(&self.0).await;
        let mut connection = Connection(stream.or(passing("the node does not run"))?);
        let hello = Op::Hello {
            version: rpc::VERSION,
            own_consistency: true,
        };
        connection.ask(hello, REQUEST_LIMIT).await?;
        Ok(connection)
    }

    /// Returns the index of the command in the log.
    pub(crate) async fn command(&self, command: &Command) -> Result<u64> {
        let payload = serde_json::to_vec(command).expect("JSON has all its types");
        let op = Op::Command {
            machine: FAILOVER.to_owned(),
            payload,
        };
        match self.connect().await?.ask(op, REQUEST_LIMIT).await? {
            Answer::Outcome {
                index,
                outcome: Ok(_),
            } => Ok(index),
            Answer::Outcome {
                outcome: Err(rejection),
                ..
            } => passing(rejection.message),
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
            if let Answer::Outcome {
                outcome: Err(rejection),
                ..
            } = answer
                && rejection.host_code() != Some(HostCode::Conflict)
            {
                return passing(rejection.message);
            }
        }
        Ok(())
    }
}

/// Brings the server's view of the machine up to date, with the help of a majority.
pub(crate) async fn read_linearizably(server: &Server) -> Result<()> {
    let (index, cluster) = server.node.connect().await?.read(false).await?;
    show(server, index, cluster);
    Ok(())
}

/// Follows the node's id and its copy of the machine.
pub(crate) async fn observe(server: Rc<Server>) {
    loop {
        if let Err(trouble) = follow(&server).await {
            tracing::debug!("the machine cannot be read: {trouble}");
        }
        sleep(RETRY).await;
    }
}

async fn follow(server: &Server) -> Result<()> {
    let mut connection = server.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    if report.state == State::Excluded && server.state().id.is_none() {
        server.tell("the node is excluded; run `pgraft member rejoin` on this server");
    }
    if !matches!(
        report.state,
        State::Follower | State::Candidate | State::Leader
    ) {
        return Ok(());
    }
    if server
        .change(|state| state.id.replace(report.node_id))
        .is_some_and(|it| it != report.node_id)
    {
        server.interrupt(Trouble::Passing(
            "the node has joined again, with a new id".to_owned(),
        ));
    }
    loop {
        let (index, cluster) = connection.read(true).await?;
        if !show(server, index, cluster) {
            sleep(QUERY_PAUSE).await;
        }
        connection
            .ask(Op::Wait { above: index }, REQUEST_LIMIT)
            .await?;
    }
}

/// Gives a state to the supervisor if it is new. A node that has started again can be behind.
fn show(server: &Server, index: u64, cluster: Option<Cluster>) -> bool {
    let is_new = server.change_quietly(|state| {
        state.index = state.index.max(index);
        state.index == index && state.cluster != cluster
    });
    let Some(cluster) = cluster.filter(|_| is_new) else {
        return false;
    };
    let epoch = server.state().epoch();
    server.change(|state| state.cluster = Some(cluster.clone()));
    if cluster.epoch != epoch {
        let (name, timeline) = (server.state().name_of(cluster.primary), cluster.timeline);
        tracing::info!(
            epoch = cluster.epoch,
            timeline,
            "{name} is appointed as the primary"
        );
    }
    server.step(Input::Observed(cluster));
    true
}
