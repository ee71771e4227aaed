//! The SQL functions. Those of the original C extension pgraft 1.0 keep their names and types, so
//! that this extension can replace it.
//!
//! A function that returns true has succeeded; every failure is an error with an SQLSTATE. The
//! statements that create the functions are in sql/pgraft--none--1.1.sql, which is written by hand.
//! `pgraft-schema check` compares them with the library.

pub(crate) mod access;
mod call;
mod config;
mod failover;
pub(crate) mod kv;
pub(crate) mod kv_rows;
pub(crate) mod leases;
mod locks;
mod log;
pub(crate) mod machine_data;
mod machines;
mod membership;
mod status;
mod transactions;
pub(crate) mod types;
mod watch;
