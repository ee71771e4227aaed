//! The types of the messages between PostgreSQL and a client, and the fields of an ErrorResponse.
//! The names are those of the chapter "Message Formats" in PostgreSQL's manual.

/// The first byte of a message from the client.
#[expect(missing_docs, reason = "PostgreSQL's manual describes the messages")]
pub mod frontend {
    pub const BIND: u8 = b'B';
    pub const CLOSE: u8 = b'C';
    pub const DESCRIBE: u8 = b'D';
    pub const EXECUTE: u8 = b'E';
    pub const FLUSH: u8 = b'H';
    pub const FUNCTION_CALL: u8 = b'F';
    pub const PARSE: u8 = b'P';
    pub const QUERY: u8 = b'Q';
    pub const SYNC: u8 = b'S';
}

/// The first byte of a message to the client.
#[expect(missing_docs, reason = "PostgreSQL's manual describes the messages")]
pub mod backend {
    pub const AUTHENTICATION: u8 = b'R';
    pub const COMMAND_COMPLETE: u8 = b'C';
    pub const COPY_DATA: u8 = b'd';
    pub const DATA_ROW: u8 = b'D';
    pub const EMPTY_QUERY_RESPONSE: u8 = b'I';
    pub const ERROR_RESPONSE: u8 = b'E';
    pub const NOTICE_RESPONSE: u8 = b'N';
    pub const PARAMETER_DESCRIPTION: u8 = b't';
    pub const PARAMETER_STATUS: u8 = b'S';
    pub const PARSE_COMPLETE: u8 = b'1';
    pub const PORTAL_SUSPENDED: u8 = b's';
    pub const READY_FOR_QUERY: u8 = b'Z';
}

/// Whether a field in the body of an ErrorResponse begins with `start`. The first byte of a field
/// is its type, for example `C` for the SQLSTATE.
pub fn has_error_field(body: &[u8], start: &[u8]) -> bool {
    body.split(|byte| *byte == 0).any(|field| field.starts_with(start))
}
