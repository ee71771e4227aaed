//! Queries with `pgraft.read_consistency = lease`. While the node of this server has the leader's
//! lease and nothing is committed, a backend repeats its earlier answers without asking the node.

use std::cell::RefCell;
use std::collections::HashMap;

use pgraft_client::rpc::{Answer, Op};

use super::call_node;
use crate::settings::ReadConsistency;
use crate::shared_status::shared_status;
use crate::sql_error::SqlError;

/// A backend forgets its answers when they reach this size.
const BYTES_MAX: usize = 4 << 20;
/// A larger query and its answer are not kept.
const ANSWER_BYTES_MAX: usize = 16 << 10;
/// Memory for each answer in addition to its bytes, roughly.
const OVERHEAD_BYTES: usize = 200;

/// The name of a machine, and a request to it.
type Query = (String, Vec<u8>);

/// Answers to queries that were sent when the data had this version or a later one.
#[derive(Default)]
struct Answers {
    version: Option<u64>,
    to: HashMap<Query, (u64, Vec<u8>)>,
    bytes: usize,
}

thread_local! {
    static ANSWERS: RefCell<Answers> = RefCell::default();
}

/// Runs a query. The caller checks the privileges.
///
/// # Errors
/// As for [`call_node`].
pub(crate) fn query(
    machine: &str,
    payload: Vec<u8>,
    consistency: ReadConsistency,
) -> Result<Answer, SqlError> {
    let machine = machine.to_owned();
    if consistency != ReadConsistency::Lease {
        let stale = consistency == ReadConsistency::Stale;
        return call_node(Op::Query { machine, payload, stale });
    }
    let (version, query) = (shared_status()?.data_version(), (machine, payload));
    let known = ANSWERS.with_borrow_mut(|answers| {
        if answers.version != version || answers.bytes >= BYTES_MAX {
            *answers = Answers { version, ..Answers::default() };
        }
        answers.to.get(&query).cloned()
    });
    if let Some((index, reply)) = known {
        return Ok(Answer::Outcome { index, outcome: Ok(reply) });
    }
    let answer = call_node(Op::LeaseQuery { machine: query.0.clone(), payload: query.1.clone() })?;
    if let (Some(_), Answer::Outcome { index, outcome: Ok(reply) }) = (version, &answer)
        && let bytes @ ..=ANSWER_BYTES_MAX = OVERHEAD_BYTES + query.1.len() + reply.len()
    {
        ANSWERS.with_borrow_mut(|answers| {
            answers.bytes += bytes;
            answers.to.insert(query, (*index, reply.clone()));
        });
    }
    Ok(answer)
}
