//! Reads the member list while the nemesis changes it.

use pgraft_judge::history::{Call, Reply};
use pgraft_membership::{Query, Reply as MembersReply, Role};

use super::{End, Name, Observation, Operation, Workload};
use crate::seed::Rng;

/// Name of the state machine.
const MACHINE: &str = "membership";

/// The workload that reads the member list.
pub(super) struct Members;

impl Workload for Members {
    fn next(&mut self, _client: u64, rng: &mut Rng) -> Option<Operation> {
        let stale = rng.permille(200);
        Some(Operation {
            workload: Name::Members,
            machine: MACHINE.to_owned(),
            call: if stale { Call::StaleQuery } else { Call::Query },
            payload: Query::Members.encode(),
            key: None,
            says: if stale { "stale members" } else { "members" }.to_owned(),
            facts: Vec::new(),
        })
    }

    fn on_end(&mut self, _client: u64, _op: u64, _operation: &Operation, end: &End) -> Observation {
        let End::Ok { reply, .. } = end else { return Observation::default() };
        Observation { says: describe(reply), facts: Vec::new() }
    }
}

fn describe(reply: &Reply) -> String {
    let bytes = match reply {
        Reply::Accepted(bytes) => bytes,
        Reply::Rejected { code, message } => return format!("refused ({code}): {message}"),
    };
    let Ok(MembersReply::Members(members)) = MembersReply::decode(bytes) else {
        return format!("{} bytes that do not decode", bytes.len());
    };
    let present = members.iter().filter(|member| member.role != Role::Gone);
    let list = present.map(|member| format!("{} {}", member.id, member.role.name()));
    list.collect::<Vec<_>>().join(", ")
}
