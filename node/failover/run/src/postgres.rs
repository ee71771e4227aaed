//! Everything that knows PostgreSQL's programs, files and protocol. The binary formats of the files
//! are in the crate `pgraft-formats`.
//!
//! * `programs`: finds the programs
//! * `children`: runs them
//! * `settings`: the command line of the server
//! * `defaults`: tells a default from the same value of the operator
//! * `mentions`: finds the settings that the operator has left alone
//! * `process`: the running server
//! * `exit_reason`: the message with which it has ended
//! * `process_tree`: its processes
//! * `preload`: adds the extension to `shared_preload_libraries`
//! * `needs`: what the databases need from the computer
//! * `recovery`: a recovery that the operator has not finished
//! * `own_files`: the files that belong to one server
//! * `spare_files`: a copy of them, for the loss of the data directory
//! * `timelines`: history files, and the files of unused timelines
//! * `wal_folder`: the files in `pg_wal`, and their archive status
//! * `pgbackrest`: calls that program
//! * `records`: reads the records of the WAL
//! * `scan`: searches them for the target of a restore, and for changes
//! * `two_phase`: the files of prepared transactions
//! * `slot_files`: logical replication slots that follow the primary
//! * `wire`: the messages of connections

pub(crate) mod children;
mod defaults;
mod exit_reason;
mod mentions;
pub(crate) mod needs;
pub(crate) mod own_files;
pub(crate) mod pgbackrest;
pub(crate) mod preload;
pub(crate) mod process;
pub(crate) mod process_tree;
pub(crate) mod programs;
pub(crate) mod records;
pub(crate) mod recovery;
pub(crate) mod scan;
pub(crate) mod settings;
pub(crate) mod slot_files;
pub(crate) mod spare_files;
pub(crate) mod timelines;
pub(crate) mod two_phase;
pub(crate) mod wal_folder;
pub(crate) mod wire;
