//! Keeps the commands that a machine's `check` function refuses out of the log.
//!
//! A refusal is final only with current data and at the current time. The time of the last entry
//! does not suffice: a refused command writes no entry, so that time might never advance.

use bytes::Bytes;
use tokio::time::Instant;

use super::{Gateway, stopping};
use crate::consensus::DriverRequest;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::machines::FAILOVER;
use crate::rpc::{Answer, Failure};

impl Gateway {
    /// Calls the machine's `check` function before a command is written to the log. Returns the
    /// rejection, if there is one. Built-in machines are not checked: they reject the same commands
    /// when they apply them, and the check would slow down every write.
    pub(super) async fn checked(
        &self,
        machine: &str,
        principal: &str,
        payload: &Bytes,
        deadline: Instant,
    ) -> Result<Option<Answer>, Failure> {
        if pgraft_host::is_built_in(machine) || machine == FAILOVER {
            return Ok(None);
        }
        let check = |now_ms| {
            let (machine, principal) = (machine.to_owned(), principal.to_owned());
            self.readers.check(machine, principal, payload.clone(), now_ms)
        };
        // If the host has not run the check, as during a migration, the command is still written to
        // the log, and the result of applying it is final.
        let is_refused = |answer: &pgraft_host::QueryResult| {
            answer
                .outcome
                .as_ref()
                .is_err_and(|rejection| pgraft_host::is_caused_by_module(rejection.code))
        };
        if !is_refused(&check(None).await?) {
            return Ok(None);
        }
        // This node may not have applied all entries yet. Its data, or the module, may be old.
        let current =
            async { tokio::try_join!(self.wait_until_readable(deadline), self.log_time(deadline)) };
        let ((), now_ms) = Box::pin(current).await?;
        let answer = check(Some(now_ms)).await?;
        let is_final = is_refused(&answer);
        Ok(is_final.then_some(Answer::Outcome { index: answer.index.0, outcome: answer.outcome }))
    }

    /// The time that the leader would give to a new entry. If it does not answer, this node's own
    /// clock of the log is used.
    async fn log_time(&self, deadline: Instant) -> Result<u64, Failure> {
        let leader = self.leader(deadline).await?;
        let until = deadline.min(Instant::now() + self.shared.election_wait);
        if let Some(id) = leader.leader.filter(|_| !leader.own)
            && let Ok(PeerReply::LogTime(time_ms)) =
                self.call(id, &PeerRequest::LogTime, until).await
        {
            return Ok(time_ms);
        }
        self.own_log_time().await.ok_or_else(stopping)
    }

    pub(super) async fn own_log_time(&self) -> Option<u64> {
        self.ask(|reply| DriverRequest::LogTime { reply }).await
    }
}
