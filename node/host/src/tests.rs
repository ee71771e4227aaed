//! Tests of the whole host, with the real engine, real modules and a real state.db.

pub(crate) mod canary;
mod exactly_once;
mod fixtures;
mod identity;
mod lifecycle;
mod modules;
mod outcomes;
mod probe;
mod queries;
mod reactions;
mod scripts;
mod specification;

pub(crate) use canary::{Mistake, is_planted, with};
