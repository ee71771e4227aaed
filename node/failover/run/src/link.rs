//! The connections between the servers, which run from one *gate* (replication proxy) to another,
//! apart from those of the Raft nodes. This file holds their shared state, and reloads the
//! certificates.
//!
//! * `protocol`: their messages, and how one begins
//! * `peers`: who may have one
//! * `backoff`: the pauses of TCP after lost packets
//! * `status`: asks the other servers what they do
//! * `local`: where PostgreSQL's programs on this server reach the primary

mod backoff;
pub(crate) mod local;
mod peers;
pub(crate) mod protocol;
pub(crate) mod status;

use std::cell::{Cell, RefCell};

use pgraft_client::rpc::Op;
use pgraft_supervisor::take_over::LeftOut;
use pgraft_tls::{Audience, Tls};

use self::peers::Peers;
use crate::error::{Error, Result};
use crate::hub::Hub;
use crate::scope::run_blocking;

/// The certificates, addresses and open connections for the traffic between the servers.
pub(crate) struct Links {
    hub: &'static Hub,
    tls: RefCell<Option<Tls>>,
    /// When the certificates of the Raft node expire, in seconds since 1970.
    expiry_of_node: Cell<Option<i64>>,
    /// Remembers the addresses of the other gates.
    resolver: pgraft_transport::Tcp,
    /// The open connections with other gates.
    peers: Peers,
    /// The servers without which the survivors of a disaster have formed a new cluster (a
    /// take-over). Their addresses are kept, so that they can be told to close when they return.
    left_out: RefCell<LeftOut>,
}

impl Links {
    pub(crate) fn new(hub: &'static Hub, tls: Option<Tls>) -> Links {
        Links {
            hub,
            tls: RefCell::new(tls),
            expiry_of_node: Cell::default(),
            resolver: pgraft_transport::Tcp::default(),
            peers: Peers::default(),
            left_out: RefCell::default(),
        }
    }

    pub(crate) fn left_out(&self) -> LeftOut {
        self.left_out.borrow().clone()
    }

    pub(crate) fn add_left_out(&self, more: &LeftOut) {
        self.left_out.borrow_mut().merge(more);
    }

    pub(crate) fn tls(&self) -> Option<Tls> {
        self.tls.borrow().clone()
    }

    /// Replaces the certificates, unless the other gates would refuse the new ones.
    pub(crate) fn use_certificates(&self, new: Tls) -> std::result::Result<(), pgraft_tls::Error> {
        if let Some(old) = self.tls() {
            new.check_replaces(&old, &self.hub.options.name)?;
        }
        self.tls.replace(Some(new));
        self.peers.invalidate_checks();
        Ok(())
    }

    /// Loads the certificates again if their files have changed.
    pub(crate) async fn reload_certificates(&self) -> Result<()> {
        let Some(old) = self.tls() else { return Ok(()) };
        let to_error = |why| Error::Retryable(format!("{why}; the gate keeps its certificates"));
        let read = move || old.is_outdated()?.then(|| Tls::load(old.files().clone())).transpose();
        // A reload of the settings can have chosen other files meanwhile.
        let is_wanted = |new: &Tls| self.tls().is_some_and(|it| it.files() == new.files());
        match run_blocking(read).await.map_err(to_error)? {
            Some(new) if is_wanted(&new) => self.use_certificates(new).map_err(to_error),
            _ => Ok(()),
        }
    }

    /// Updates the expiry of the node's certificates. Only the node knows the one for etcd's
    /// clients.
    pub(crate) async fn ask_node_for_expiry(&self) {
        if let Ok(report) = self.hub.node.report(Op::Status).await {
            self.expiry_of_node.set(report.certificate_expires());
        }
    }

    /// The earliest expiry in the chains of the gate and of the node, in seconds since 1970.
    pub(crate) fn certificate_expires(&self) -> Option<i64> {
        let own = self.tls().map(|it| it.expires(Audience::Nodes));
        own.into_iter().chain(self.expiry_of_node.get()).min()
    }

    /// Ends the connections of servers that are no longer members, or no longer trusted.
    pub(crate) fn check_peers(&self) {
        let members = self.hub.known_members().unwrap_or_default().members;
        self.peers.check(&members, self.tls().as_ref());
    }

    /// Looks up the names of all gates in advance, because DNS may fail together with the primary.
    pub(crate) async fn look_up_gates(&self) {
        let cluster = self.hub.keeper().cluster().cloned();
        for member in cluster.iter().flat_map(|it| it.members.values()) {
            let _logged_by_the_one_who_dials = self.resolver.resolve(&member.gate).await;
        }
    }
}
