//! Decides whether the other side of a connection is a server of this cluster: when it connects,
//! and again and again while the connection is open.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{Shutdown, TcpStream};
use std::rc::{Rc, Weak};

use pgraft_failover::{Member, ServerId};
use pgraft_tls::{Certificate, Tls};

/// The other side of a connection.
pub(crate) struct Peer {
    /// The server that it claims to be.
    pub(super) id: ServerId,
    pub(super) certificate: Option<Certificate>,
    pub(super) is_inbound: bool,
    /// A second handle of the connection, with which a check can shut it down.
    pub(super) socket: TcpStream,
}

impl Peer {
    /// Whether the cluster's authority has issued its certificate for a server, and not for a
    /// client. Without TLS, this is always true.
    pub(super) fn is_server(&self, tls: Option<&Tls>) -> bool {
        tls.is_none_or(|tls| {
            self.certificate
                .iter()
                .any(|it| it.for_servers && tls.still_trusts(it, self.is_inbound))
        })
    }

    /// Why the peer may not have a connection now. `member` is the registration of the server that
    /// it claims to be. Without TLS, any member is accepted.
    pub(super) fn refusal(&self, member: Option<&Member>, tls: Option<&Tls>) -> Option<String> {
        let Some(member) = member else {
            return Some(format!("server {} is not a member", self.id));
        };
        let tls = tls?;
        let name = &member.name;
        match &self.certificate {
            None => Some(format!("{name} has shown no certificate")),
            Some(it) if name.is_empty() || !it.is_of_member(name, &member.gate) => {
                let kind = if it.for_servers { "" } else { "the client " };
                Some(format!(
                    "the certificate is not for {name}, but for {kind}{}",
                    it.names.join(", ")
                ))
            }
            Some(it) if !tls.still_trusts(it, self.is_inbound) => {
                Some(format!("the authority of the certificate of {name} is not trusted"))
            }
            Some(_) => None,
        }
    }
}

/// The other sides of all open connections between this server and the others.
#[derive(Default)]
pub(crate) struct Peers {
    /// The peers that have passed a check.
    open: RefCell<Vec<Weak<Peer>>>,
    /// The peers that no check has seen yet.
    new: RefCell<Vec<Weak<Peer>>>,
    /// The members at the last check. `None` if this server's certificates have changed since.
    checked: RefCell<Option<BTreeMap<ServerId, Member>>>,
}

impl Peers {
    /// The peer is checked until the result is dropped.
    pub(super) fn add(&self, peer: Peer) -> Rc<Peer> {
        let peer = Rc::new(peer);
        self.new.borrow_mut().push(Rc::downgrade(&peer));
        peer
    }

    /// Makes the next check verify all peers.
    pub(super) fn invalidate_checks(&self) {
        self.checked.take();
    }

    /// Ends the connections that would be refused now.
    pub(crate) fn check(&self, members: &BTreeMap<ServerId, Member>, tls: Option<&Tls>) {
        // A peer is verified again only if the members or the certificates have changed. Otherwise
        // the signatures would be a tenth of the work of an idle replication proxy.
        let mut open = self.open.borrow_mut();
        let mut due = self.new.take();
        let checked_members = self.checked.replace(Some(members.clone()));
        if checked_members.as_ref() != Some(members) {
            due.append(&mut open);
        }
        due.retain(|peer| {
            let Some(peer) = peer.upgrade() else { return false };
            let Some(why) = peer.refusal(members.get(&peer.id), tls) else { return true };
            tracing::info!("ending a connection of the gate: {why}");
            let _ended_already = peer.socket.shutdown(Shutdown::Both);
            false
        });
        open.retain(|peer| peer.strong_count() > 0);
        open.append(&mut due);
    }
}
