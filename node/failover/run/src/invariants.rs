//! How the driver checks its invariants, right before it deletes or replaces data. The keeper,
//! which orders that work, has checked what it remembers. The callers of [`require`] look at the
//! files and the processes: for example, that no PostgreSQL runs in a folder that is to be changed.
//!
//! A violation is a retryable error of that one step. It is never fatal and never a panic, because
//! either would end a primary that serves clients.

use pgraft_supervisor::keeper::invariant;

use crate::error::{Error, Result};

/// Fails unless the condition `holds`. `rule` is a sentence that says what must hold.
pub(crate) fn require(holds: bool, rule: &str) -> Result<()> {
    invariant(holds, rule).map_err(Error::Retryable)
}
