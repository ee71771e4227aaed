//! Tells `kv` that a term has begun.
//!
//! `kv` gives all leases their full time again when it first uses a lease in a new term. If that
//! were the wake-up at the end of a lease, the lease would last twice as long. The module of a
//! running cluster cannot be changed, so a new leader uses a lease at once.

use pgraft_kv::Command;
use pgraft_replica::Term;

/// The commands that grant and revoke a lease. No client sees it, because both are in one entry.
pub(crate) fn commands(term: Term) -> [Vec<u8>; 2] {
    // Clients and the machine choose random ids, so this one is free.
    let id = i64::MIN.wrapping_add_unsigned(term.0);
    [Command::LeaseGrant { id, ttl: 1 }.encode(), Command::LeaseRevoke { id }.encode()]
}
