//! Lets the plan of an operator's command ask the servers, although planning does no I/O.
//!
//! If the facts lack an answer, planning ends with [`NoPlan::Ask`]. The caller then asks the
//! servers, adds their answers to the facts, and plans again from the beginning.

use std::collections::BTreeMap;

use pgraft_failover::ServerId;

use super::facts::{Facts, Findings, Inquiry, server_id};
use super::plans::{NoPlan, Planned, refuse};

pub(super) type Answers<'a> = BTreeMap<ServerId, &'a Findings>;

impl Facts {
    /// The id of the server with this name. An unknown name is refused.
    pub(super) fn id(&self, name: &str) -> Planned<ServerId> {
        match server_id(&self.cluster, name) {
            Ok(id) => Ok(id),
            Err(why) => refuse(why),
        }
    }

    /// The answers of these servers, or [`NoPlan::Ask`] with the servers that have not been asked.
    pub(super) fn ask(
        &self,
        ids: impl IntoIterator<Item = ServerId>,
        inquiry: Inquiry,
    ) -> Planned<Answers<'_>> {
        let mut ids = Vec::from_iter(ids);
        let known = self.answers.iter().filter(|(id, it, _)| ids.contains(id) && *it == inquiry);
        let known = Answers::from_iter(known.map(|(id, _, found)| (*id, found)));
        ids.retain(|id| !known.contains_key(id));
        if ids.is_empty() { Ok(known) } else { Err(NoPlan::Ask(ids, inquiry)) }
    }

    /// Asks each server that has sent its status and still belongs to the cluster.
    pub(super) fn ask_all(&self, inquiry: Inquiry) -> Planned<Answers<'_>> {
        self.ask(self.answering().map(|it| it.id).filter(|id| self.takes_part(*id)), inquiry)
    }

    /// Asks the primary. Returns `None` if there is none.
    pub(super) fn ask_primary(&self, inquiry: Inquiry) -> Planned<Option<&Findings>> {
        Ok(self.ask(self.primary().map(|it| it.id), inquiry)?.into_values().next())
    }

    /// Lets this server interpret an argument of the command, and refuses if it finds a problem.
    pub(super) fn parse_argument(&self, inquiry: Inquiry) -> Planned<&Findings> {
        let found = self.ask([self.own_id], inquiry)?[&self.own_id];
        if found.problems.is_empty() { Ok(found) } else { refuse(found.problems.join("\n")) }
    }

    /// Each problem, with the servers that have it.
    pub(super) fn problems(&self, all: &Answers<'_>) -> Vec<String> {
        let mut problems = BTreeMap::<&String, Vec<ServerId>>::new();
        for (id, found) in all {
            found.problems.iter().for_each(|why| problems.entry(why).or_default().push(*id));
        }
        problems.into_iter().map(|(why, ids)| format!("on {}: {why}", self.names(ids))).collect()
    }
}
