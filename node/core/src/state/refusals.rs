//! The commands of machines that the leader does not deliver.

use pgraft_host::{Applier, Effect, HostCode, Rejection};
use pgraft_membership::Command;

use crate::machines::{FAILOVER, MEMBERSHIP};

/// What a machine gets instead of a reply if it asks `membership` to remove a member. Its commands
/// do not pass the gateway, and so not its check of the voters.
pub(super) fn refusal_of(applier: &Applier, effect: &Effect) -> Option<Rejection> {
    let command =
        applier.command_for(MEMBERSHIP, effect).filter(|_| applier.has_machine(FAILOVER))?;
    let Command::Remove { id } = Command::decode(&command).ok()? else {
        return None;
    };
    let message = format!(
        "a state machine cannot remove member {id} of a failover cluster; use `pgraft failover \
         remove`"
    );
    Some(Rejection { message, ..Rejection::host(HostCode::Conflict) })
}
