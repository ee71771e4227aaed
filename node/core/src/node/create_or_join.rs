//! Creates raft.db at the first start of a node: from the settings for a new cluster, or from the
//! answer of the running cluster that the node joins.

use std::time::Duration;

use pgraft_founding::{Decision, Facts, LISTEN_MS, Origin, Refusal, Stage, decide};
use pgraft_membership::Member;
use pgraft_store::LogStore;
use pgraft_transport::AnyListener;
use tokio::time::timeout;

use crate::clients::Service;
use crate::consensus::driver::status::StatusSink;
use crate::machines::BuiltInModules;
use crate::node::calls::{Heard, Listener};
use crate::node::exclusion::stay_out;
use crate::node::genesis::Genesis;
use crate::node::join_protocol::Welcome;
use crate::node::joining::ask_to_join;
use crate::node::new_log::{create, identity, new_incarnation};
use crate::node::past;
use crate::node::rejoin::Rejoin;

/// Creates raft.db if it does not exist. Returns the cluster's answer if the node has joined one.
/// While the node waits or refuses, a client can make it replace the member with its name.
///
/// `port` is closed if the node has to listen for calls.
pub(crate) async fn create_or_join(
    rejoin: &mut Rejoin<'_>,
    modules: &BuiltInModules,
    status_sink: &dyn StatusSink,
    port: &mut Option<AnyListener>,
) -> Result<Option<Welcome>, String> {
    let (env, settings, dir) = (&**rejoin.env, rejoin.settings, rejoin.dir.path());
    if LogStore::exists(rejoin.disk) {
        return Ok(None);
    }
    let members = settings.members().map_err(|error| error.to_string())?;
    let id = settings.own_member().expect("validate() found it").id;
    let genesis = Genesis::new(&settings.initial_cluster_token, &members, modules.names(), None);
    let stage = Stage::Node {
        first_members: settings.first_members().len(),
        has_failover: settings.database.is_some(),
    };
    let facts = Facts { stage, past: past::of_server(settings)?, call: None, has_listened: false };
    let welcome = match decide(&facts) {
        Decision::Found => None,
        Decision::Join => {
            rejoin.service.send_replace(Service::Joining(rejoin.requests()));
            Some(join(rejoin).await?)
        }
        Decision::Wait(_) | Decision::Refuse(_) => {
            // The callers that have waited at this port may have given up.
            *port = None;
            let own = identity(&genesis, id, 0)?;
            let mut calls = Listener::start(env, settings, dir, Some(own)).await?;
            let welcome = listen(rejoin, &mut calls, facts, status_sink).await;
            calls.close().await;
            welcome?
        }
    };
    rejoin.service.send_replace(Service::Starting);
    if welcome.is_none() {
        let incarnation = new_incarnation(|| env.random())?;
        past::store_origin(dir, Origin::of(facts.past), incarnation)?;
        create(rejoin.disk, &genesis, id, incarnation)?;
    }
    Ok(welcome)
}

/// Returns `None` when the node may found its cluster, or the answer of the one that it has joined.
async fn listen(
    rejoin: &mut Rejoin<'_>,
    calls: &mut Listener<'_>,
    mut facts: Facts<'static>,
    status_sink: &dyn StatusSink,
) -> Result<Option<Welcome>, String> {
    let (dir, mut last) = (rejoin.dir.path(), None::<Heard>);
    loop {
        match decide(&facts) {
            Decision::Found | Decision::Join => return Ok(None),
            Decision::Wait(_) => {
                tracing::info!("listening for an earlier cluster of this node");
                let call = decisive_call(calls, &mut facts, &mut last);
                facts.has_listened = timeout(Duration::from_millis(LISTEN_MS), call).await.is_err();
            }
            Decision::Refuse(Refusal::NoConsent) => {
                let finding = past::finding(rejoin.settings, dir);
                let call = decisive_call(calls, &mut facts, &mut last);
                if let Some(welcome) = stay_out(rejoin, &finding, status_sink, call).await? {
                    return Ok(Some(welcome));
                }
            }
            Decision::Refuse(Refusal::Called) => {
                let finding = last.expect("there was a call").finding(rejoin.settings, dir);
                finding.store(dir).map_err(|error| format!("write {}: {error}", dir.display()))?;
                return stay_out(rejoin, &finding, status_sink, calls.run()).await;
            }
        }
    }
}

/// Waits for a call that changes the decision.
async fn decisive_call(calls: &mut Listener<'_>, facts: &mut Facts<'_>, last: &mut Option<Heard>) {
    let before = decide(facts);
    while decide(facts) == before {
        let heard = calls.next().await;
        (facts.call, *last) = (Some(heard.call), Some(heard));
    }
}

/// Waits until the cluster accepts this node, and creates raft.db.
async fn join(rejoin: &mut Rejoin<'_>) -> Result<Welcome, String> {
    let (env, settings) = (&**rejoin.env, rejoin.settings);
    loop {
        let request = tokio::select! {
            biased;
            welcome = ask_to_join(env, settings, &[], 0) => {
                let welcome = welcome?;
                // With a reused id, the directory must be announced before it can connect.
                if welcome.incarnation() == Some(Member::NO_DIRECTORY) {
                    return rejoin.until_accepted().await;
                }
                let genesis = Genesis::decode(&welcome.genesis).map_err(|error| error.to_string())?;
                create(rejoin.disk, &genesis, welcome.id, new_incarnation(|| env.random())?)?;
                return Ok(welcome);
            }
            request = rejoin.next_request() => request,
        };
        if let Some(welcome) = rejoin.carry_out(request).await? {
            return Ok(welcome);
        }
    }
}
