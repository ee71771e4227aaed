//! The type bytes of the messages in PostgreSQL's streaming replication protocol, and the offsets
//! of the LSNs that the gate (the replication proxy) reads from them.

pub(super) const COMMAND_COMPLETE: u8 = b'C';
pub(super) const COPY_BOTH_RESPONSE: u8 = b'W';
pub(super) const COPY_DATA: u8 = b'd';
pub(super) const COPY_DONE: u8 = b'c';
pub(super) const ERROR_RESPONSE: u8 = b'E';
pub(super) const PARAMETER_STATUS: u8 = b'S';
pub(super) const QUERY: u8 = b'Q';
pub(super) const READY_FOR_QUERY: u8 = b'Z';

// These bytes identify the fields of an ErrorResponse.
pub(super) const FIELD_MESSAGE: u8 = b'M';
pub(super) const FIELD_SQLSTATE: u8 = b'C';

// The body of a WAL sender's CopyData begins with one of these bytes.
pub(super) const KEEPALIVE: u8 = b'k';
pub(super) const XLOG_DATA: u8 = b'w';

// These offsets count from the start of that body. "WAL end" is the end of the sender's WAL.
pub(super) const KEEPALIVE_WAL_END_AT: usize = 1;
pub(super) const XLOG_DATA_START_AT: usize = 1;
pub(super) const XLOG_DATA_WAL_END_AT: usize = 9;
