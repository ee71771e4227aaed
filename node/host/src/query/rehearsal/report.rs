//! What a rehearsal has found.

use crate::guest::interface::Manifest;

/// The result of a rehearsal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rehearsal {
    /// The manifest of the module that would run.
    pub manifest: Option<Manifest>,
    /// Schema version of the existing rows; 0 = there are none.
    pub schema: u32,
    /// Number of calls that were made: the steps of the migration, or one `init`.
    pub steps: u32,
    /// False if the migration needs more steps or memory than a rehearsal may use.
    pub complete: bool,
    /// Fuel that the calls used.
    pub fuel: u64,
    /// Number of writes.
    pub rows_written: u64,
    /// Bytes of the written keys and values.
    pub bytes_written: u64,
    /// Number of rows before the change.
    pub rows_before: u64,
    /// Number of rows after it.
    pub rows_after: u64,
    /// Whether the new module's invariant read the rows.
    pub rows_read: bool,
    /// The violation that the new module's invariant reports, if there is one.
    pub invariant_violation: Option<String>,
    /// Present if the change must not be made because of this violation.
    pub refusal: Option<String>,
    /// What the operator should know, including what could not be checked.
    pub warnings: Vec<String>,
    /// The upgrade can damage rows, so it should keep a copy.
    pub needs_copy: bool,
    /// Prefixes of tables. The change is harmless only because they are empty.
    pub empty_tables: Vec<Vec<u8>>,
    /// The rows must be looked at again after the change: [`crate::Querier::review`].
    pub needs_review: bool,
}
