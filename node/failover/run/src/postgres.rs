//! Everything that knows PostgreSQL's programs, files and protocol.
//!
//! * `programs`: finds the programs, and runs the tools
//! * `settings`: the command line of the server
//! * `process`: the running server
//! * `timelines`: history files, and the files of unused timelines
//! * `records`: reads the records of the WAL
//! * `two_phase`: the files of prepared transactions
//! * `logical`: logical replication slots that follow the primary
//! * `wire`: the messages of connections

pub(crate) mod logical;
pub(crate) mod process;
pub(crate) mod programs;
pub(crate) mod records;
pub(crate) mod settings;
pub(crate) mod timelines;
pub(crate) mod two_phase;
pub(crate) mod wire;
