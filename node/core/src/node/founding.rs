//! A running node's part in the decisions of `pgraft-founding`: it closes if its former cluster
//! calls, and it collects what `pgraft run` must know before it opens a database.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pgraft_client::report::Report as Status;
use pgraft_founding::{
    Call, Database, Decision, Facts, FirstMember, LISTEN_MS, Origin, Report, Stage, decide,
};
use pgraft_membership::Member;
use pgraft_replica::NodeId;
use pgraft_store::{Identity, Opened};
use pgraft_transport::{AnyNet, Stranger, Transport};
use pgraft_watch as watch;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::gateway::Gateway;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::consensus::{DriverEvent, DriverRequest};
use crate::environment::Environment;
use crate::node::calls::Heard;
use crate::node::finding::Finding;
use crate::node::genesis::Genesis;
use crate::node::joining::ask_to_join;
use crate::node::past;
use crate::node::settings::Settings;

const RETRY: Duration = Duration::from_millis(200);
const MEMBERSHIP_PAUSE: Duration = Duration::from_millis(500);
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

pub(super) struct Founding {
    settings: Settings,
    dir: PathBuf,
    identity: Identity,
    origin: Origin,
    strangers: Option<mpsc::Receiver<Stranger>>,
    report: watch::Sender<Report>,
}

impl Founding {
    pub(super) fn new(
        settings: &Settings,
        dir: &Path,
        opened: &Opened,
        transport: &Transport<AnyNet>,
    ) -> Founding {
        let identity = opened.identity;
        let genesis = Genesis::decode(&opened.genesis).expect("it was checked at the opening");
        let origin = past::origin(dir, &genesis, identity.incarnation);
        let report = watch::Sender::new(Report {
            origin,
            // Under `pgraft run`, a node has listened before it created its files.
            has_listened: opened.hard_state.term.0 == 0,
            database: settings.database.clone().unwrap_or_default(),
            ..Report::default()
        });
        let (settings, strangers) = (settings.clone(), Some(transport.strangers()));
        Founding { settings, dir: dir.to_owned(), identity, origin, strangers, report }
    }

    /// For the status of a node under `pgraft run`.
    pub(super) fn report(&self) -> Option<watch::Receiver<Report>> {
        self.settings.database.is_some().then(|| self.report.subscribe())
    }

    pub(super) async fn run(
        mut self,
        env: Arc<dyn Environment>,
        gateway: Gateway,
        events: mpsc::UnboundedSender<DriverEvent>,
    ) {
        let mut strangers = self.strangers.take().expect("it runs once");
        let calls = async {
            while let Some(stranger) = strangers.recv().await {
                let Some(heard) = Heard::of(stranger, &self.settings, &self.identity) else {
                    continue;
                };
                let event = match self.judge(&gateway, &heard).await {
                    Some(finding) => Some(DriverEvent::Excluded(finding)),
                    None => self.ask_for_members(&*env, &heard).await.map(DriverEvent::Welcomed),
                };
                if let Some(event) = event {
                    let _ended = events.send(event);
                }
            }
        };
        let listening = async {
            sleep(Duration::from_millis(LISTEN_MS)).await;
            self.report.send_modify(|it| it.has_listened = true);
        };
        tokio::join!(calls, listening, self.survey(&gateway), self.note_members(&*env, &gateway));
    }

    async fn judge(&self, gateway: &Gateway, heard: &Heard) -> Option<Finding> {
        let (call, past) = (Some(heard.call), self.origin.past_of_node());
        self.report.send_modify(|it| {
            if it.call < call {
                (it.call, it.callers) = (call, heard.others.clone());
            }
        });
        let closes =
            |stage| decide(&Facts { stage, past, call, has_listened: true }) != Decision::Found;
        let own = status(gateway).await?;
        let mut stage = Stage::Running { members: own.members.len() };
        if own.last_index == 0 {
            stage = Stage::Electing;
        } else if closes(stage) {
            // After a restart, the node may not have applied the addition of the caller yet.
            let now = Instant::now();
            let members = gateway.members_after_change(now, now + ANSWER_LIMIT).await.ok()?;
            stage = Stage::Running { members: members.len() };
        }
        closes(stage).then(|| {
            heard.store(&self.dir);
            heard.finding(&self.settings, &self.dir)
        })
    }

    /// A founder that has joined anew replays a log which begins without other members. If its
    /// settings name none either, it can ask only its callers.
    async fn ask_for_members(&self, env: &dyn Environment, heard: &Heard) -> Option<Vec<Member>> {
        let is_alone = self.settings.members().is_ok_and(|it| it.len() == 1);
        if !is_alone || self.origin == Origin::Settings || heard.call != Call::Invitation {
            return None;
        }
        let asked = ask_to_join(env, &self.settings, &heard.others, self.identity.incarnation);
        Some(timeout(ANSWER_LIMIT, asked).await.ok()?.ok()?.members())
    }

    /// On the founder of `pgraft run`: asks the other nodes for their databases, until the cluster
    /// has one. Before that, the gates do not know each other.
    async fn survey(&self, gateway: &Gateway) {
        let first = self.settings.first_members();
        if self.settings.database.is_none()
            || !self.origin.is_founder(&first, &self.settings.name, self.identity.node.get())
        {
            return;
        }
        while !matches!(gateway.failover_cluster(Instant::now() + ANSWER_LIMIT).await, Ok(Some(_)))
        {
            let Some(own) = status(gateway).await else { return };
            let mut others = Vec::new();
            for member in own.current_members().filter(|it| it.id != own.node_id) {
                let database = match member.connected {
                    Some(true) => database_of(gateway, member.id).await,
                    _ => None,
                };
                others.push(FirstMember { name: member.name.clone(), database });
            }
            self.report.send_modify(|it| it.others = others);
            sleep(RETRY).await;
        }
        self.report.send_modify(|it| it.others.clear());
    }

    /// In PostgreSQL's worker: records outside of the node's folder that there are other members.
    async fn note_members(&self, env: &dyn Environment, gateway: &Gateway) {
        let Some(server) = self.settings.server_dir.clone() else { return };
        while !status(gateway).await.is_some_and(|it| it.members.len() > 1 && it.applied_index > 0)
        {
            sleep(MEMBERSHIP_PAUSE).await;
        }
        let warn = |why: String| tracing::warn!(why, "the membership could not be recorded");
        let work = async move { past::store_membership(&server).unwrap_or_else(warn) };
        env.start("pgraft-member", Box::pin(work)).unwrap_or_else(|error| warn(error.to_string()));
    }
}

async fn status(gateway: &Gateway) -> Option<Box<Status>> {
    gateway.ask(|reply| DriverRequest::Status { reply }).await
}

async fn database_of(gateway: &Gateway, id: u64) -> Option<Database> {
    let until = Instant::now() + ANSWER_LIMIT;
    let reply = gateway.call(NodeId::new(id)?, &PeerRequest::Status, until).await;
    let Ok(PeerReply::Status(json)) = reply else { return None };
    match serde_json::from_str::<Status>(&json).ok()?.other.remove(Report::FIELD) {
        Some(report) => Some(serde_json::from_value::<Report>(report).ok()?.database),
        None => Some(Database::Empty),
    }
}
