//! Parses the files that PostgreSQL writes. No other part of the failover knows an offset or a
//! magic number of these files. The crate does no I/O: its callers pass in the bytes.
//!
//! | module | contents |
//! |---|---|
//! | [`version`] | the major versions whose formats are known |
//! | [`pg`] | all constants and offsets, under the names of PostgreSQL's headers |
//! | [`field`] | reads and writes one field of a C structure |
//! | [`file_names`] | the names of WAL segments and history files |
//! | [`page`] | the headers of WAL pages |
//! | [`record`] | the kinds and contents of WAL records |
//! | [`reader`] | reads records from stored WAL |
//! | [`stream`] | validates WAL while it arrives from the primary |
//! | [`changes`] | whether WAL contains a change by a client |
//! | [`locks`] | which exclusive locks are held at a point of the WAL |
//! | [`control`] | the control file, as `pg_controldata` prints it |
//! | [`slot`] | the state file of a replication slot |
//! | [`two_phase`] | which files of prepared transactions are newer than a checkpoint |

pub mod changes;
pub mod control;
pub mod field;
pub mod file_names;
pub mod locks;
pub mod page;
pub mod pg;
pub mod reader;
pub mod record;
pub mod slot;
pub mod stream;
pub mod two_phase;
pub mod version;
