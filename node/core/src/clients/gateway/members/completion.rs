//! Waits for the result of a removal, promotion or demotion.
//!
//! The membership machine only accepts such a command. A later entry changes Raft's configuration,
//! and needs the old majority. Even that is not enough: a node stores its commit index only
//! together with the next entry, and would ask the old voters again after a crash. So a change is
//! *complete* when one more entry is committed.

use std::time::Duration;

use pgraft_host::Command;
use pgraft_membership::{Member, Role};
use tokio::sync::OwnedRwLockReadGuard;
use tokio::time::{Instant, sleep, timeout_at};

use super::is_changing;
use crate::clients::gateway::{Gateway, RETRY_MS};
use crate::node::joining::ask_until_removed;
use crate::rpc::{Failure, FailureKind};

/// Time for the thread of etcd's API to send an answer, before a removed node ends.
const ETCD_ANSWER_TIME: Duration = Duration::from_secs(1);

impl Gateway {
    /// Waits until the accepted change of a member to the role `wanted` is complete.
    pub(super) async fn await_role(
        &self,
        id: u64,
        wanted: Role,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let is_over = |all: &[Member]| all.iter().any(|it| it.id == id && !is_changing(it));
        let members = self.lasting_members(is_over, deadline).await.unwrap_or_default();
        let role = members.iter().find(|it| it.id == id).ok_or_else(|| incomplete(id))?.role;
        if role == wanted {
            return Ok(());
        }
        let message = format!(
            "the role of member {id} is {}, not {}: the leader has given the change up, or another \
             change has followed",
            role.name(),
            wanted.name()
        );
        Err(Failure::new(FailureKind::BadRequest, message)
            .hint("A learner gets a vote only when it has caught up. Try again."))
    }

    /// Waits until the accepted removal of this node is complete. The node does not receive that
    /// part of the log, so it asks the other `members`. It does not end while `answering` is held.
    pub(super) async fn await_own_removal(
        &self,
        own: &Member,
        members: &[Member],
        answering: OwnedRwLockReadGuard<()>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let asked = ask_until_removed(&*self.shared.env, &self.shared.token, own, members);
        let removed = timeout_at(deadline, asked).await;
        if !self.shared.client_address.is_empty() {
            tokio::spawn(async move {
                sleep(ETCD_ANSWER_TIME).await;
                drop(answering);
            });
        }
        removed.ok().flatten().ok_or_else(|| incomplete(own.id))
    }

    /// Waits until the clients that have asked this node for its own removal have their answers.
    pub(crate) async fn own_removal_answered(&self) {
        drop(self.shared.answering.write().await);
    }

    /// The member list, as soon as all removals are complete. `None` after the deadline.
    pub(crate) async fn members_after_removal(&self, deadline: Instant) -> Option<Vec<Member>> {
        let is_over =
            |all: &[Member]| !all.is_empty() && all.iter().all(|it| it.role != Role::Leaving);
        self.lasting_members(is_over, deadline).await
    }

    /// A current member list for which `holds` is true, and which the voters still know after a
    /// crash. `None` after the deadline, or if this node ends.
    async fn lasting_members(
        &self,
        holds: impl Fn(&[Member]) -> bool,
        deadline: Instant,
    ) -> Option<Vec<Member>> {
        let leadership = || *self.shared.leadership.borrow();
        while Instant::now() < deadline && !leadership().closed {
            // A later leader may append the entry before it knows that the change is committed.
            let before = leadership();
            if let Ok(members) = self.members_when(&holds, deadline, deadline).await
                && holds(&members)
                && self.commit_an_entry(deadline).await
                && leadership() == before
            {
                return Some(members);
            }
            sleep(Duration::from_millis(RETRY_MS)).await;
        }
        None
    }

    /// Leaders of all releases accept this command. Nobody uses the session, and it expires.
    async fn commit_an_entry(&self, deadline: Instant) -> bool {
        self.until_applied(deadline, &mut false, || Command::OpenSession.encode()).await.is_ok()
    }
}

fn incomplete(id: u64) -> Failure {
    let message = format!("outcome unknown: the change of member {id} has begun, but not ended");
    Failure::new(FailureKind::Unknown, message)
        .hint("Keep its server running, and repeat the request on another member.")
}
