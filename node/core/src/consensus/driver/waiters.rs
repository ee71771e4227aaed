//! Passes the replica's answers to the requests that wait for them.

use bytes::Bytes;
use pgraft_host::Outcome;
use pgraft_replica::{Index, NodeId, Proposal, Refusal, Ticket};
use tokio::sync::oneshot;

use super::Driver;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest, forwarded_command};

/// Receives the replica's answer to a request.
pub(super) enum Waiter {
    Command(oneshot::Sender<Result<(Index, Outcome), Refusal>>),
    /// A command that another node has forwarded. The answer is an encoded [`PeerReply`].
    Forwarded(oneshot::Sender<Bytes>),
    Read(oneshot::Sender<Result<Index, Refusal>>),
    Transfer(oneshot::Sender<Result<(), Refusal>>),
    /// A duty of the leader. No request waits for it.
    Duty,
}

impl Waiter {
    /// Whether a client waits for the outcome of a command.
    pub(super) fn is_for_command(&self) -> bool {
        matches!(self, Waiter::Command(_) | Waiter::Forwarded(_))
    }
}

impl Driver {
    pub(super) fn wait(&mut self, waiter: Waiter) -> Ticket {
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        self.waiters.insert(ticket, waiter);
        ticket
    }

    pub(super) fn propose(&mut self, command: Bytes, waiter: Waiter) {
        let ticket = self.wait(waiter);
        self.proposals.push(Proposal { ticket, command });
    }

    /// Handles a request of another node. A forwarded command is proposed directly, because a task
    /// for each one would cost CPU time. Other requests go to the gateway.
    pub(super) fn on_peer_request(
        &mut self,
        from: NodeId,
        body: Bytes,
        reply: oneshot::Sender<Bytes>,
    ) {
        if let Some(command) = forwarded_command(&body) {
            self.ticker.end_sleep();
            self.has_forwarded = true;
            return self.propose(command, Waiter::Forwarded(reply));
        }
        if let Ok(PeerRequest::ReadIndexIn(term)) = PeerRequest::decode(&body)
            && let Some(index) = self.parts.replica.read_index_for(from, term)
        {
            // The follower can apply this index only when it knows that it is committed.
            self.send_commit_notices();
            let _gone = reply.send(PeerReply::ReadAt(index).encode());
            return;
        }
        let gateway = self.parts.gateway.clone();
        tokio::spawn(async move {
            if let Some(answer) = gateway.serve_peer(from, body).await {
                let _gone = reply.send(answer);
            }
        });
    }

    pub(super) fn answer_command(&mut self, ticket: Ticket, index: Index, outcome: Outcome) {
        match self.waiters.remove(&ticket) {
            Some(Waiter::Command(reply)) => {
                let _gone = reply.send(Ok((index, outcome)));
            }
            Some(Waiter::Forwarded(reply)) => {
                let _gone = reply.send(PeerReply::Applied(index, outcome).encode());
            }
            Some(Waiter::Duty) => {
                self.on_duty_done(ticket);
                if let Err(rejection) = outcome {
                    tracing::info!(rejection = rejection.message, "a duty was rejected");
                }
            }
            // The waiter was dropped when a snapshot replaced log entries.
            None => {}
            Some(_) => unreachable!("only commands and duties are applied"),
        }
    }

    pub(super) fn answer_read(&mut self, ticket: Ticket, index: Index) {
        self.reads.stop_waiting();
        match self.waiters.remove(&ticket) {
            Some(Waiter::Read(reply)) => {
                let _gone = reply.send(Ok(index));
            }
            None => {}
            Some(_) => unreachable!("only reads are answered with an index"),
        }
    }

    pub(super) fn refuse(&mut self, ticket: Ticket, why: Refusal) {
        match self.waiters.remove(&ticket) {
            Some(Waiter::Command(reply)) => {
                let _gone = reply.send(Err(why));
            }
            Some(Waiter::Forwarded(reply)) => {
                let _gone = reply.send(PeerReply::refused(why).encode());
            }
            Some(Waiter::Read(reply)) => {
                self.reads.stop_waiting();
                let _gone = reply.send(Err(why));
            }
            Some(Waiter::Transfer(reply)) => {
                self.transferring.retain(|waiting| *waiting != ticket);
                let _gone = reply.send(Err(why));
            }
            Some(Waiter::Duty) => {
                tracing::debug!(?why, "a duty was refused");
                self.on_duty_done(ticket);
                self.duties.on_refused(&why);
                if let Refusal::ConfChange(error) = why {
                    self.give_up_change(&error.to_string());
                }
            }
            None => {}
        }
    }
}
