//! Why the failover state machine refuses a command, with the code and the message for its sender.
//! A refused command changes nothing.
//!
//! To *found* a cluster is to bootstrap it. A *statement* is a server's report that it follows the
//! primary, has *left* it, or obeys a new quorum rule. Each needs a *ticket*, which is valid once,
//! and only in one *epoch* (the term of one primary). A *copy* is an asynchronous standby.

use std::fmt;

use pgraft_sdk::typed::Rejection;

use crate::api::{FAILOVER_AFTER_MS, SERVERS_MAX, ServerId, Ticket, VOTERS_MAX};
use crate::numbers::Timeline;
use crate::settings_command::SETTINGS_BYTES_MAX;
use crate::sites::PLACE_BYTES_MAX;

/// Why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Only `found` is possible before the cluster is founded.
    NotFounded,
    /// The cluster is founded already.
    Founded {
        /// Its system identifier.
        system: u64,
    },
    /// The ticket is used up, or belongs to another epoch.
    Stale {
        /// The ticket of the statement.
        ticket: Ticket,
        /// The ticket that would be valid.
        current: Ticket,
    },
    /// The command is only possible for a standby.
    IsPrimary(ServerId),
    /// This server is not the acting primary, or the quorum rule is invalid for it.
    Rule(ServerId),
    /// A server has a timeline that the machine has not given out.
    Timeline {
        /// The timeline of the server.
        timeline: Timeline,
        /// The highest one that is allowed.
        max: Timeline,
    },
    /// `failover_after_ms` is out of range.
    FailoverAfter(u32),
    /// There would be this number of voters.
    TooManyVoters(usize),
    /// Too many servers are registered, or have made statements.
    TooManyServers,
    /// The server is no voter, has no data, or has not left.
    CannotBeForced(ServerId),
    /// The request was meant for an earlier primary.
    PrimaryChanged,
    /// The target of a switchover is the primary, or no voter.
    Successor(ServerId),
    /// The sender is another state machine.
    FromMachine,
    /// Another restart, change of settings, move, restore or upgrade runs, or has run meanwhile.
    Busy,
    /// The settings have this number of bytes.
    TooLarge(usize),
    /// The name of a site or a zone has this number of bytes.
    Place(usize),
    /// A delayed standby cannot become a voter.
    IsDelayed(ServerId),
}

impl Rejection for Refusal {
    fn code(&self) -> u32 {
        match self {
            Refusal::NotFounded => 101,
            Refusal::Founded { .. } => 102,
            Refusal::Stale { .. } => 103,
            Refusal::IsPrimary(_) => 104,
            Refusal::Rule(_) => 105,
            Refusal::Timeline { .. } => 106,
            Refusal::FailoverAfter(_) => 107,
            Refusal::TooManyVoters(_) => 108,
            Refusal::TooManyServers => 109,
            Refusal::CannotBeForced(_) => 110,
            Refusal::PrimaryChanged => 111,
            Refusal::Successor(_) => 112,
            Refusal::FromMachine => 113,
            Refusal::Busy => 114,
            Refusal::TooLarge(_) => 115,
            Refusal::Place(_) => 116,
            Refusal::IsDelayed(_) => 117,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::NotFounded => write!(f, "the cluster has no database yet; start its founder"),
            Refusal::Founded { system } => {
                write!(f, "the cluster has a database already, with the system identifier {system}")
            }
            Refusal::Stale { ticket, current } => {
                write!(f, "the statement has {ticket:?}, but {current:?} is valid")
            }
            Refusal::IsPrimary(id) => write!(f, "server {id} is the primary; switch over first"),
            Refusal::Rule(id) => write!(
                f,
                "server {id} cannot set this rule: it must be the primary and one of at most \
                 {VOTERS_MAX} voters, and the rule must need fewer standbys than there are voters"
            ),
            Refusal::Timeline { timeline, max } => {
                write!(f, "the server has the timeline {timeline}, but it must be 1 to {max}")
            }
            Refusal::FailoverAfter(ms) => {
                let (min, max) = FAILOVER_AFTER_MS.into_inner();
                write!(f, "failover_after is {ms} ms, but it must be {min} to {max} ms")
            }
            Refusal::TooManyVoters(count) => {
                write!(f, "{count} voters are more than {VOTERS_MAX}; make one of them a copy")
            }
            Refusal::TooManyServers => write!(f, "a cluster has at most {SERVERS_MAX} servers"),
            Refusal::CannotBeForced(id) => write!(
                f,
                "server {id} cannot be forced: it must be a voter with data that runs and has lost \
                 contact with the primary"
            ),
            Refusal::PrimaryChanged => write!(f, "the primary has changed meanwhile; try again"),
            Refusal::Successor(id) => {
                write!(f, "server {id} cannot take over: it must be a standby and a voter")
            }
            Refusal::Busy => {
                write!(f, "another restart, failover or change came first; try again later")
            }
            Refusal::TooLarge(bytes) => {
                write!(f, "the settings have {bytes} bytes; shorten them to {SETTINGS_BYTES_MAX}")
            }
            Refusal::Place(bytes) => {
                write!(f, "the site or zone has {bytes} bytes; shorten it to {PLACE_BYTES_MAX}")
            }
            Refusal::IsDelayed(id) => write!(f, "server {id} is delayed; end its delay first"),
            Refusal::FromMachine => {
                write!(f, "other state machines cannot send commands to this one")
            }
        }
    }
}
