//! Creates raft.db at the first start of a node: from the settings for a new cluster, or from the
//! answer of the running cluster that the node joins.

use pgraft_store::LogStore;
use pgraft_watch as watch;

use crate::clients::Service;
use crate::machines::BuiltInModules;
use crate::node::genesis::Genesis;
use crate::node::join_protocol::Welcome;
use crate::node::joining::ask_to_join;
use crate::node::new_log::{create, new_incarnation};
use crate::node::rejoin::Rejoin;

/// Result of [`create_or_join`].
pub(crate) enum Created {
    /// The node was asked to stop while it was joining.
    Stopped,
    /// raft.db exists. Contains the cluster's answer if the node has just joined.
    Exists(Option<Welcome>),
}

/// Creates raft.db if it does not exist. While the node waits to be added, a client can make it
/// replace the member with its name.
pub(crate) async fn create_or_join(
    rejoin: &mut Rejoin<'_>,
    modules: &BuiltInModules,
    stopping: &mut watch::Receiver<bool>,
) -> Result<Created, String> {
    let (env, settings, disk) = (&**rejoin.env, rejoin.settings, rejoin.disk);
    if LogStore::exists(disk) {
        return Ok(Created::Exists(None));
    }
    if !settings.joins() {
        let members = settings.members().map_err(|error| error.to_string())?;
        let own = members.iter().find(|member| member.name == settings.name);
        let id = own.expect("validate() found it").id;
        let token = &settings.initial_cluster_token;
        let genesis = Genesis::new(token, &members, modules.names(), None);
        create(disk, &genesis, id, new_incarnation(|| env.random())?)?;
        return Ok(Created::Exists(None));
    }
    rejoin.service.send_replace(Service::Joining(rejoin.requests()));
    let welcome = tokio::select! {
        biased;
        welcome = join(rejoin) => welcome?,
        _ = stopping.wait_for(|stop| *stop) => return Ok(Created::Stopped),
    };
    rejoin.service.send_replace(Service::Starting);
    Ok(Created::Exists(Some(welcome)))
}

/// Waits until the cluster accepts this node, and creates raft.db.
async fn join(rejoin: &mut Rejoin<'_>) -> Result<Welcome, String> {
    let (env, settings) = (&**rejoin.env, rejoin.settings);
    loop {
        let request = tokio::select! {
            biased;
            welcome = ask_to_join(env, settings, &[], 0) => {
                let welcome = welcome?;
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
