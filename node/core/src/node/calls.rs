//! Listens for a cluster that has this node as a member, although the node does not know it.

use std::path::Path;

use pgraft_founding::{Call, Caller};
use pgraft_replica::NodeId;
use pgraft_store::Identity;
use pgraft_transport::{AnyNet, Net, Stranger, Transport};
use tokio::sync::mpsc;

use crate::environment::Environment;
use crate::machines::{KV, MEMBERSHIP};
use crate::node::address::Address;
use crate::node::data_dir;
use crate::node::finding::Finding;
use crate::node::genesis::Genesis;
use crate::node::joining::local;
use crate::node::settings::Settings;

/// A call for this node.
pub(super) struct Heard {
    pub(super) call: Call,
    caller: NodeId,
    /// The addresses of the other members of the caller's cluster.
    pub(super) others: Vec<String>,
}

impl Heard {
    /// `None` if the call is meant for another server, or comes from no cluster.
    pub(super) fn of(stranger: Stranger, settings: &Settings, own: &Identity) -> Option<Heard> {
        let is_older = stranger.introduction.is_none();
        let called = stranger.introduction.unwrap_or_default();
        let caller = Caller {
            has_cluster: is_older || !called.addresses.is_empty(),
            has_same_genesis: stranger.hello.genesis_hash == own.genesis_hash,
            knows_other_files: ![0, own.incarnation].contains(&called.incarnation),
        };
        let call = match caller.call().filter(|_| ["", &*settings.name].contains(&&*called.name))? {
            Call::OtherCluster if any_release_founds(settings, &stranger.hello.genesis_hash) => {
                Call::FormerCluster
            }
            call => call,
        };
        let address = settings.own_member().map(|it| it.address.to_string());
        let mut others = called.addresses;
        others.retain(|it| Some(it) != address.as_ref() && Address::parse(it).is_ok());
        Some(Heard { call, caller: stranger.hello.from, others })
    }

    /// The finding of a node that this call closes. One of several first members also calls the
    /// others, and is refused. The finding must not depend on which side connects first.
    pub(super) fn finding(&self, settings: &Settings, dir: &Path) -> Finding {
        if self.call == Call::FormerCluster && settings.first_members().len() > 1 {
            return Finding::refused_by(self.caller);
        }
        Finding::called(dir, &self.others)
    }

    /// Stores the addresses for `pgraft member rejoin`. The settings may name no other node.
    pub(super) fn store(&self, dir: &Path) {
        if !self.others.is_empty()
            && let Err(error) = data_dir::store_members(dir, &self.others)
        {
            tracing::warn!(%error, "the addresses of the members could not be stored");
        }
    }
}

/// Whether these settings give this genesis with the built-in modules of any release.
fn any_release_founds(settings: &Settings, genesis_hash: &[u8; 32]) -> bool {
    let Ok(members) = settings.members() else { return false };
    let released = |name: &'static str| {
        let all = pgraft_bundle::modules().iter().chain(pgraft_bundle::earlier());
        all.filter(move |it| it.name == name).map(|it| (it.name, &it.sha256))
    };
    let mut pairs = released(KV).flat_map(|kv| released(MEMBERSHIP).map(move |it| [kv, it]));
    let token = &settings.initial_cluster_token;
    pairs.any(|it| Genesis::new(token, &members, it.into_iter(), None).hash() == *genesis_hash)
}

/// The port of a node that takes no part in a cluster. It refuses all connections.
pub(super) struct Listener<'a> {
    settings: &'a Settings,
    dir: &'a Path,
    identity: Identity,
    transport: Transport<AnyNet>,
    strangers: mpsc::Receiver<Stranger>,
}

impl<'a> Listener<'a> {
    /// `identity` is the one that the node would found its cluster with, if it may still do so.
    pub(super) async fn start(
        env: &dyn Environment,
        settings: &'a Settings,
        dir: &'a Path,
        identity: Option<Identity>,
    ) -> Result<Listener<'a>, String> {
        let node = NodeId::new(1).expect("it is not 0");
        let nobody = Identity { cluster: 0, genesis_hash: [0; 32], node, incarnation: 0 };
        let identity = identity.unwrap_or(nobody);
        let address = settings.listen().map_err(|error| error.to_string())?.to_string();
        let port = env.peers().bind(&address).await;
        let port = port.map_err(|error| format!("listen at {address}: {error}"))?;
        let (no_driver, _) = mpsc::channel(1);
        let transport =
            Transport::start(env.peers(), port, local(env, settings, &identity)?, no_driver);
        Ok(Listener { settings, dir, identity, strangers: transport.strangers(), transport })
    }

    pub(super) async fn next(&mut self) -> Heard {
        loop {
            let stranger = self.strangers.recv().await.expect("the transport has the sender");
            if let Some(heard) = Heard::of(stranger, self.settings, &self.identity) {
                heard.store(self.dir);
                return heard;
            }
        }
    }

    /// Keeps the stored addresses current, and never returns.
    pub(super) async fn run(&mut self) {
        loop {
            self.next().await;
        }
    }

    /// Frees the port.
    pub(super) async fn close(self) {
        self.transport.shutdown().await;
    }
}
