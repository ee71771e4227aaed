//! The failures that several parts of the node return to clients.

use pgraft_client::rpc::{Failure, FailureKind};

pub(crate) fn stopping() -> Failure {
    Failure::new(FailureKind::Stopping, "this node is stopping or was removed from the cluster")
}

pub(crate) fn no_quorum() -> Failure {
    Failure::new(FailureKind::NoQuorum, "the cluster did not answer in time")
        .hint("A majority of the members must be running and connected.")
}

pub(crate) fn too_many_unanswered() -> Failure {
    let message = "earlier commands of this node were not answered in time";
    Failure::new(FailureKind::Busy, message).hint("Nothing was changed. Try again.")
}

pub(crate) fn unknown(why: &str) -> Failure {
    Failure::new(FailureKind::Unknown, format!("outcome unknown: {why}"))
        .hint("The write may still take effect. Read it back before you repeat it.")
}
