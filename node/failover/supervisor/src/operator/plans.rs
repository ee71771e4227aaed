//! The result of planning an operator's command: a [`Plan`] with its steps and losses, or
//! [`NoPlan`] if the command is refused or more facts are needed.
//!
//! Planning does no I/O; the *driver* in `pgraft run` carries the steps out. An *era* is one
//! database of the cluster, and an *operation* (a restore, a major upgrade or an undo) changes it.

use std::collections::BTreeSet;
use std::panic::Location;

use pgraft_failover::{Command, Era, Lsn, ServerId, SiteChange};
use pgraft_run_types::delay::DelayRequest;
use serde::{Deserialize, Serialize};

use super::facts::Inquiry;
use super::goal::Goal;

/// What a command does.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// What the operator is told before the losses.
    pub report: Vec<String>,
    /// Each loss, with its line for the operator.
    pub losses: Vec<(Loss, String)>,
    /// The driver carries the steps out in this order. The first failure ends the command.
    pub steps: Vec<PlanStep>,
    /// What must be observed afterwards.
    pub goal: Goal,
    /// The server that the command selects or changes.
    pub name: Option<String>,
}

/// One action of the driver.
#[derive(Clone, Debug)]
pub enum PlanStep {
    /// Send this command to the failover state machine, through Raft.
    Send(Command),
    /// Install this release's version of the state machine.
    UpgradeMachine,
    /// Wait until this is observed.
    Await(Goal),
    /// Let this standby store the request to replace its data directory by a base backup.
    Reinit(ServerId),
    /// Send this request to a delayed standby. It answers when it shows the effect.
    Delay(ServerId, DelayRequest),
    /// Let this server fetch the archived WAL before this position. A failure is only reported.
    FetchArchivedWal(ServerId, Lsn),
    /// Begin a take-over: one server bootstraps a new Raft cluster for the surviving servers.
    BootstrapTakeOver {
        /// The server whose node is the first member.
        founder: ServerId,
        /// The take-over.
        change: SiteChange,
        /// The era to which the cluster returns first.
        former_era: Option<Era>,
    },
    /// Let the own server leave its cluster, and wait until it serves.
    Abandon,
    /// Remove this node.
    RemoveNode(ServerId),
}

/// The kinds of loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// Acknowledged commits.
    Commits,
    /// The commits that a server which is cut off will still acknowledge.
    FutureCommits,
    /// Commits that another choice would keep.
    SavableCommits,
    /// Physical replication slots.
    PhysicalSlots,
    /// Logical replication slots.
    LogicalSlots,
    /// The subscriptions of this cluster stop.
    Subscriptions,
    /// The content of unlogged tables.
    UnloggedTables,
    /// The protection by a delayed standby.
    Delay,
    /// WAL that the archive lacks.
    UnarchivedWal,
    /// The database to which `--undo` would return.
    #[serde(rename = "way_back")]
    Undo,
}

/// What an operator has agreed to. It has no position, because the WAL grows during the question.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Consent {
    /// The number of the last operation, which determines its target.
    pub(super) operation: Era,

    /// The kinds of loss that the operator has seen.
    pub(super) losses: BTreeSet<Loss>,
}

/// Why a request is not carried out.
#[derive(Clone, Debug)]
pub struct PlanRefusal {
    /// The reason and the remedy.
    pub text: String,
    /// The cause may pass, so the driver plans again until the command has this age.
    pub retry_for_ms: u64,
    /// Identifies the rule, so that a test can count the rules that it has reached.
    pub rule: &'static Location<'static>,
}

/// Why there is no plan.
#[derive(Clone, Debug)]
pub enum NoPlan {
    /// The request is refused.
    Refused(PlanRefusal),
    /// The driver must ask these servers, add their answers to the facts, and plan again.
    Ask(Vec<ServerId>, Inquiry),
}

pub(super) type Planned<T = Plan> = Result<T, NoPlan>;

#[track_caller]
pub(super) fn refuse<T>(text: impl Into<String>) -> Planned<T> {
    refuse_after(0, text)
}

/// Refuses for a cause that may pass. The driver plans again for up to `patience_ms`.
#[track_caller]
pub(super) fn refuse_after<T>(patience_ms: u64, text: impl Into<String>) -> Planned<T> {
    Err(NoPlan::Refused(PlanRefusal {
        text: text.into(),
        retry_for_ms: patience_ms,
        rule: Location::caller(),
    }))
}

/// The line `what: a, b`, with the names sorted and unique. Returns `None` without names.
pub(super) fn listed(what: &str, names: impl IntoIterator<Item: AsRef<str>>) -> Option<String> {
    let names = BTreeSet::from_iter(names.into_iter().map(|it| it.as_ref().to_owned()));
    (!names.is_empty()).then(|| format!("{what}: {}", Vec::from_iter(names).join(", ")))
}

impl Plan {
    /// A plan without steps that reports this text.
    pub(super) fn with_report(text: impl Into<String>, goal: Goal) -> Plan {
        Plan { report: vec![text.into()], goal, ..Plan::default() }
    }

    /// A plan that selects or changes the server with this name.
    pub(super) fn for_server(name: &str, steps: Vec<PlanStep>, goal: Goal) -> Plan {
        Plan { name: Some(name.to_owned()), steps, goal, ..Plan::default() }
    }

    /// Adds a loss with its line for the operator. Does nothing if `text` is `None`.
    pub(super) fn add_loss(&mut self, kind: Loss, text: impl Into<Option<String>>) {
        self.losses.extend(text.into().map(|text| (kind, text)));
    }

    /// Whether it has a loss of this kind.
    pub fn loses(&self, kind: Loss) -> bool {
        self.losses.iter().any(|(it, _)| *it == kind)
    }

    /// The report and the losses.
    pub fn message(&self) -> String {
        let lines = self.report.iter().chain(self.losses.iter().map(|(_, text)| text));
        Vec::from_iter(lines.map(String::as_str)).join("\n")
    }

    /// The agreement to this plan, in a cluster with these eras.
    pub fn consent(&self, eras: &pgraft_failover::Eras) -> Consent {
        let losses = self.losses.iter().map(|(kind, _)| *kind).collect();
        Consent { operation: eras.last_operation, losses }
    }

    /// Refuses the plan with its losses, unless the operator has accepted them with the flag.
    #[track_caller]
    pub(super) fn refuse_unless(self, is_accepted: bool) -> Planned {
        if is_accepted {
            return Ok(self);
        }
        refuse(format!(
            "nothing was changed; add --lose-commits to accept this:\n{}",
            self.message()
        ))
    }
}
