//! The connections between the servers.
//!
//! * `protocol`: their messages, and how one begins
//! * `peers`: who may have one
//! * `status`: asks the other servers what they do
//! * `local`: where PostgreSQL's programs on this server reach the primary

pub(crate) mod local;
mod peers;
pub(crate) mod protocol;
pub(crate) mod status;

use std::cell::RefCell;

use pgraft_tls::Tls;

use self::peers::Peers;
use crate::hub::{Hub, builds_on};
use crate::scope::aside;
use crate::trouble::{Result, Trouble};

pub(crate) struct Links {
    hub: Hub,
    tls: RefCell<Option<Tls>>,
    /// Remembers the addresses of the other gates.
    resolver: pgraft_transport::Tcp,
    /// The open connections with other gates.
    peers: Peers,
}

builds_on!(Links, hub: Hub);

impl Links {
    pub(crate) fn new(hub: Hub, tls: Option<Tls>) -> Links {
        let (resolver, peers) = Default::default();
        Links { hub, tls: RefCell::new(tls), resolver, peers }
    }

    pub(crate) fn tls(&self) -> Option<Tls> {
        self.tls.borrow().clone()
    }

    pub(crate) fn use_certificates(&self, tls: Tls) {
        self.tls.replace(Some(tls));
    }

    pub(crate) async fn reload_certificates(&self) -> Result<()> {
        let Some(tls) = self.tls() else { return Ok(()) };
        let reloaded = aside(move || tls.reload()).await;
        reloaded
            .map(drop)
            .map_err(|why| Trouble::Passing(format!("{why}; the gate keeps its certificates")))
    }

    pub(crate) fn check_peers(&self) {
        self.peers.check(self.keeper().cluster(), self.tls().as_ref());
    }

    /// Looks up the names of all gates in advance, because DNS may fail together with the primary.
    pub(crate) async fn look_up_gates(&self) {
        let cluster = self.keeper().cluster().cloned();
        for member in cluster.iter().flat_map(|it| it.members.values()) {
            let _logged_by_the_one_who_dials = self.resolver.resolve(&member.gate).await;
        }
    }
}
