//! The outcome of a command: a reply or a rejection. Clients use the same types.

pub use pgraft_client_types::{HostCode, Outcome, Rejection};

/// The outcome of a command that the host rejects.
pub(crate) fn rejected(code: HostCode) -> Outcome {
    Err(Rejection::host(code))
}
