//! Deletes old history of keys, as the setting `auto_compaction_retention` says. Each node
//! remembers how old the revisions are, and the leader deletes them.

use std::collections::VecDeque;
use std::time::Duration;

use pgraft_kv::{Command, Query, RangeRequest, Reply};
use pgraft_watch as watch;
use tokio::time::{Instant, sleep};

use crate::clients::gateway::Gateway;
use crate::machines::KV;
use crate::node::settings::Retention;
use crate::rpc::{Answer, Op, Request};

/// Time between two reads of the revision.
const INTERVAL: Duration = Duration::from_secs(5);
/// Time between two compactions if the setting is a number of revisions, as in etcd. Clients that
/// connect again or read in parts need the revisions in between.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of remembered revisions. If there are more, every second one is removed.
const SAMPLES_MAX: usize = 1000;

/// Compacts the history while a retention is set. Ends when the sender of `setting` is dropped.
pub(crate) async fn run(gateway: Gateway, mut setting: watch::Receiver<Option<Retention>>) {
    let mut ages = Ages::default();
    while setting.wait_for(Option::is_some).await.is_ok() {
        let retention = *setting.borrow();
        if let Some(retention) = retention
            && let Some(current) = current_revision(&gateway, 0).await
        {
            let revision = ages.first_kept(retention, current, Instant::now());
            let is_leader = gateway.leadership().borrow().own;
            // The read checks that there is history to delete. Without it, the leader of an idle
            // cluster would write to the log in each round.
            if is_leader && revision > 1 && current_revision(&gateway, revision - 1).await.is_some()
            {
                let payload = Command::Compact { revision }.encode();
                // If this fails, a later round repeats it.
                let _done = ask(&gateway, Op::Command { machine: KV.to_owned(), payload }).await;
            }
        }
        sleep(INTERVAL).await;
    }
}

/// The current revision of the store, as far as this node knows. `None` if the history at the
/// revision `at` is deleted; 0 stands for the current revision.
async fn current_revision(gateway: &Gateway, at: i64) -> Option<i64> {
    let request = RangeRequest { count_only: true, revision: at, ..RangeRequest::key("revision") };
    let payload = Query::Range(request).encode();
    match ask(gateway, Op::Query { machine: KV.to_owned(), payload, stale: true }).await? {
        Reply::Range(reply) => Some(reply.revision),
        _ => None,
    }
}

async fn ask(gateway: &Gateway, op: Op) -> Option<Reply> {
    let request = Request { id: 0, deadline_ms: 0, principal: String::new(), op };
    match gateway.handle(request).await {
        Answer::Outcome { outcome: Ok(reply), .. } => Reply::decode(&reply).ok(),
        _ => None,
    }
}

/// Revisions, and when they were the current one.
#[derive(Default)]
struct Ages(VecDeque<(Instant, i64)>);

impl Ages {
    /// Returns the first revision that is kept, and remembers that `current` is the current one.
    /// 0: nothing is deleted now.
    fn first_kept(&mut self, retention: Retention, current: i64, now: Instant) -> i64 {
        let age = match retention {
            Retention::Revisions(kept) => {
                let is_early = |(at, _): &(Instant, i64)| now - *at < REVISIONS_INTERVAL;
                if current - kept <= 1 || self.0.back().is_some_and(is_early) {
                    return 0;
                }
                self.0 = VecDeque::from([(now, current)]);
                return current - kept;
            }
            Retention::Age(age) => age,
        };
        self.0.push_back((now, current));
        if self.0.len() > SAMPLES_MAX {
            let mut is_kept = false;
            self.0.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
        let mut first = 0;
        while let Some((_, revision)) = self.0.pop_front_if(|(at, _)| now - *at >= age) {
            first = revision;
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_kept_for_the_given_time() {
        let (mut ages, began, mut newest) = (Ages::default(), Instant::now(), 0);
        let retention = Retention::Age(Duration::from_secs(7200));
        // The revision rises by 1 each second.
        for seconds in (0..30_000_u32).step_by(5) {
            let (current, now) = (i64::from(seconds), began + Duration::from_secs(seconds.into()));
            let first = ages.first_kept(retention, current, now);
            assert!(first == 0 || (7200..7300).contains(&(current - first)), "{first}");
            assert!(ages.0.len() <= SAMPLES_MAX);
            newest = newest.max(first);
        }
        assert!(newest > 22_000, "{newest}");
    }

    #[test]
    fn old_revisions_are_deleted_every_five_minutes() {
        let (mut ages, began) = (Ages::default(), Instant::now());
        let mut first_kept = |current, seconds| {
            let now = began + Duration::from_secs(seconds);
            ages.first_kept(Retention::Revisions(10), current, now)
        };
        assert_eq!([first_kept(11, 0), first_kept(50, 5)], [0, 40]);
        assert_eq!([first_kept(90, 10), first_kept(90, 304), first_kept(90, 305)], [0, 0, 80]);
    }
}
