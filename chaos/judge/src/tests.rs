//! Tests of the checkers. Each checker must refuse histories with a planted defect and accept a
//! correct history.

mod canaries;
mod corpus;
mod history_builder;
mod leases;
mod log_matches;
mod metamorphic;
mod store;
mod transactions;
