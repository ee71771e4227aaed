//! Checks the permissions of requests.
//!
//! While authentication is enabled, the node queries the state machine `auth` for each request,
//! after a majority has confirmed that the node's state is up to date. So no node accepts a request
//! that needs a permission which was revoked before.
//!
//! While it is disabled, this would be too slow. A node then asks only once in [`ASKED_AFTER`], and
//! does not rely on an answer for longer than [`KNOWN_FOR`]. The call that enables authentication
//! returns after [`NOTICED_AFTER`], which is longer. So every request after this call is checked.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use pgraft_auth::{Answer, Credentials, Keys, Need, Query};
use pgraft_kv as kv;
use pgraft_watch as watch;
use tokio::sync::Notify;
use tonic::Status;

use super::ask;
use crate::access::{Access, Caller, Guard, KeyRange};
use crate::kv_queries::query_kv;
use crate::node::Node;
use crate::status::{refused, unexpected};

/// How long a node relies on the answer that authentication is disabled.
const KNOWN_FOR: Duration = Duration::from_secs(1);
/// After this time, a node asks again in the background.
const ASKED_AFTER: Duration = Duration::from_millis(500);
/// How long it takes until all nodes have noticed that authentication is enabled. The clocks of two
/// nodes may differ in speed by a tenth.
pub const NOTICED_AFTER: Duration = Duration::from_millis(1100);
/// How often open watches are checked for revoked permissions if there are no changes to send.
const WATCHES_CHECKED_EVERY: Duration = Duration::from_millis(500);
/// The sender of commands while authentication is disabled.
const ANYBODY: &str = "etcd";

const _: () = assert!(ASKED_AFTER.as_millis() < KNOWN_FOR.as_millis());
const _: () = assert!(KNOWN_FOR.as_millis() * 11 <= NOTICED_AFTER.as_millis() * 10);

/// Checks requests with the users and roles in the cluster.
pub struct Permissions {
    shared: Arc<Shared>,
}

struct Shared {
    node: Arc<dyn Node>,
    /// When the newest query was sent whose answer was that authentication is disabled, in
    /// milliseconds since the start of the computer. 0: there was none.
    disabled_at_ms: AtomicU64,
    is_asking: AtomicBool,
    /// Whether authentication is enabled, and the revision of the permissions.
    revision: watch::Sender<(bool, u64)>,
    /// Wakes [`note_changes`] when a watch begins.
    watch_opened: Arc<Notify>,
}

impl Permissions {
    /// Call it in the runtime that serves the requests.
    pub fn new(node: Arc<dyn Node>) -> Permissions {
        let shared = Arc::new(Shared {
            node,
            disabled_at_ms: AtomicU64::new(0),
            is_asking: AtomicBool::new(false),
            revision: watch::Sender::new((false, 0)),
            watch_opened: Arc::default(),
        });
        tokio::spawn(note_changes(Arc::downgrade(&shared)));
        Permissions { shared }
    }
}

#[tonic::async_trait]
impl Guard for Permissions {
    async fn check(&self, caller: &Caller, access: &Access) -> Result<String, Status> {
        if self.shared.is_known_to_be_disabled() {
            return Ok(ANYBODY.to_owned());
        }
        let query = check_query(caller, access, self.shared.node.unix_ms());
        // If authentication is disabled in this node's state, all data in this state was written
        // before authentication was enabled, if it is enabled by now. So this read needs no
        // majority.
        if let Access::StaleKeys(_) = access
            && let Ok(Answer::Allowed { enabled: false, .. }) =
                ask(&*self.shared.node, &query, true).await
        {
            return Ok(ANYBODY.to_owned());
        }
        let asked_at_ms = self.shared.node.boottime_ms();
        match ask(&*self.shared.node, &query, false).await? {
            Answer::Allowed { enabled: true, user } => {
                match access {
                    Access::KeysAndLeases(_, ids) => {
                        self.shared.check_leases(caller, ids, true).await?;
                    }
                    Access::Leases { ids, write } => {
                        self.shared.check_leases(caller, ids, *write).await?;
                    }
                    _ => {}
                }
                Ok(user)
            }
            Answer::Allowed { enabled: false, .. } => {
                self.shared.disabled_at_ms.fetch_max(asked_at_ms, Ordering::Relaxed);
                Ok(ANYBODY.to_owned())
            }
            _ => Err(super::unexpected()),
        }
    }

    async fn check_again(
        &self,
        caller: &Caller,
        access: &Access,
        opened_ms: u64,
    ) -> Result<(), Status> {
        if self.shared.is_known_to_be_disabled() {
            return Ok(());
        }
        // The node's own state is at least as new as the changes that it has read before.
        ask(&*self.shared.node, &check_query(caller, access, opened_ms), true).await.map(drop)
    }

    fn revisions(&self) -> Option<watch::Receiver<(bool, u64)>> {
        self.shared.watch_opened.notify_one();
        Some(self.shared.revision.subscribe())
    }
}

impl Shared {
    /// Whether authentication was disabled less than [`KNOWN_FOR`] ago. Asks again in the
    /// background before this time ends, so that requests rarely have to wait for an answer.
    fn is_known_to_be_disabled(self: &Arc<Shared>) -> bool {
        let disabled_at_ms = self.disabled_at_ms.load(Ordering::Relaxed);
        let age = Duration::from_millis(self.node.boottime_ms().saturating_sub(disabled_at_ms));
        if disabled_at_ms == 0 || age >= KNOWN_FOR {
            return false;
        }
        if age >= ASKED_AFTER && !self.is_asking.swap(true, Ordering::Relaxed) {
            let shared = Arc::clone(self);
            tokio::spawn(async move {
                let asked_at_ms = shared.node.boottime_ms();
                let answer = ask(&*shared.node, &Query::Status, false).await;
                if let Ok(Answer::Status { enabled: false, .. }) = answer {
                    shared.disabled_at_ms.fetch_max(asked_at_ms, Ordering::Relaxed);
                }
                shared.is_asking.store(false, Ordering::Relaxed);
            });
        }
        true
    }
}

impl Shared {
    /// Checks that a caller may read or write all keys of these leases. The state of this node is
    /// new enough: it was confirmed for the same request.
    async fn check_leases(
        &self,
        caller: &Caller,
        leases: &[i64],
        write: bool,
    ) -> Result<(), Status> {
        let now_ms = self.node.unix_ms();
        // An administrator may access all keys. So the node does not read the keys of the leases:
        // their list can be too long for a reply.
        if ask(&*self.node, &check_query(caller, &Access::Root, now_ms), true).await.is_ok() {
            return Ok(());
        }
        for id in leases {
            let query = kv::Query::LeaseTimeToLive { id: *id, keys: true };
            let reply = query_kv(&*self.node, ANYBODY, &query, true).await?.map_err(refused)?;
            let kv::Reply::LeaseTimeToLive { keys, .. } = reply else {
                return Err(unexpected(&reply));
            };
            let range = |key| KeyRange { key, range_end: Vec::new(), write };
            let access = Access::Keys(keys.into_iter().map(range).collect());
            ask(&*self.node, &check_query(caller, &access, now_ms), true).await?;
        }
        Ok(())
    }
}

/// Reads the revision of the permissions from time to time while there are watches.
async fn note_changes(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(WATCHES_CHECKED_EVERY).await;
        let Some(shared) = shared.upgrade() else { return };
        if shared.revision.receiver_count() == 0 {
            let watch_opened = Arc::clone(&shared.watch_opened);
            drop(shared);
            watch_opened.notified().await;
            continue;
        }
        if let Ok(Answer::Status { enabled, revision }) =
            ask(&*shared.node, &Query::Status, true).await
        {
            shared.revision.send_if_modified(|now| {
                std::mem::replace(now, (enabled, revision)) != (enabled, revision)
            });
        }
    }
}

pub(super) fn check_query(caller: &Caller, access: &Access, time_ms: u64) -> Query {
    let credentials = match (&caller.token, &caller.certificate_name) {
        (Some(token), _) => Credentials::Token(token.clone()),
        (None, Some(name)) => Credentials::CommonName(name.clone()),
        (None, None) => Credentials::Nothing,
    };
    let need = match access {
        Access::Keys(ranges) | Access::KeysAndLeases(ranges, _) | Access::StaleKeys(ranges) => {
            Need::Keys(ranges.iter().map(key_access).collect())
        }
        Access::AnyUser | Access::Leases { .. } => Need::User,
        Access::Root => Need::Root,
        Access::RootOrUser(user) => Need::RootOrUser(user.clone()),
        Access::RootOrRole(role) => Need::RootOrRole(role.clone()),
    };
    Query::Check { credentials, time_ms, need }
}

fn key_access(range: &KeyRange) -> pgraft_auth::Access {
    let keys = Keys { key: range.key.clone(), range_end: range.range_end.clone() };
    pgraft_auth::Access { keys, write: range.write }
}
