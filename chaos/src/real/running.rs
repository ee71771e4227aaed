//! Tests a cluster that this program did not start. There are no faults, and the committed log
//! cannot be read.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, Op};
use pgraft_judge::history::HistoryEvent;
use pgraft_judge::{Judgement, Rank};
use tokio::time::sleep;

use super::{PAUSE, RunInput, begin, on_one_thread, phase, shared, start_clients};
use crate::clients::roster::{FindLeader, Roster};
use crate::clients::send_request;
use crate::modules::KV;
use crate::progress::Stopwatch;
use crate::workload;

/// Checkers that do not need the log.
const CHECKERS_WITHOUT_LOG: [&str; 8] = [
    "faults",
    "linearizability",
    "monotonic reads",
    "bank",
    "liveness",
    "progress",
    "violations",
    "sometimes",
];

/// Runs clients on a cluster. At the end, every node must carry out a write and a linearizable
/// read.
///
/// # Errors
/// If the cluster does not answer, or contains keys of an earlier run.
pub fn test_running_cluster(
    input: &RunInput<'_>,
    sockets: &[PathBuf],
) -> Result<Vec<HistoryEvent>, String> {
    on_one_thread(async {
        let (nodes, all) = (sockets.len() as u64, sockets.to_vec());
        let journal = begin(input, nodes, String::new(), Stopwatch::start())?;
        let socket = move |node: u64| all[usize::try_from(node).expect("few nodes") - 1].clone();
        let roster = Rc::new(Roster::of_sockets(socket));
        (1..=nodes).for_each(|node| roster.set_up(node, true));
        for (prefix, payload) in workload::leftover_key_queries() {
            let op = Op::Query { machine: KV.to_owned(), payload, stale: false };
            match send_request(&roster, 1, op).await {
                Some(Answer::Outcome { outcome: Ok(reply), .. }) if workload::is_empty(&reply) => {}
                Some(Answer::Outcome { .. }) => {
                    let del = format!("pgraft kv del --prefix {prefix}");
                    return Err(format!("there are keys with the prefix {prefix}; run: {del}"));
                }
                other => return Err(format!("{}: {other:?}", sockets[0].display())),
            }
        }
        let leader: FindLeader = Rc::new(|| None);
        let shared = shared(input, &roster, &journal, leader, None, None);
        let clients = start_clients(input, &shared);
        phase(&journal, "safety");
        sleep(Duration::from_millis(input.plan.safety_ms)).await;
        phase(&journal, "liveness");
        roster.end_faults();
        let bound = Duration::from_millis(input.scenario.phases.liveness_ms);
        let stopwatch = Stopwatch::start();
        while !roster.not_served_yet().is_empty() && stopwatch.elapsed() < bound {
            sleep(PAUSE).await;
        }
        if !roster.not_served_yet().is_empty() {
            let missing = roster.not_served_yet();
            let says = format!(
                "after {bound:?} without a write (true) or a linearizable read (false): {missing:?}"
            );
            journal.violation("liveness", says);
        }
        roster.end();
        for client in clients {
            client.await.map_err(|error| format!("a client: {error}"))?;
        }
        phase(&journal, "end");
        journal.end().map(|(events, _)| events).map_err(|error| format!("history: {error}"))
    })
}

/// Removes the verdicts of checkers that need the log.
pub fn without_log(mut judgement: Judgement) -> Judgement {
    judgement.verdicts.retain(|(name, _)| CHECKERS_WITHOUT_LOG.contains(&name.as_str()));
    let ranks = judgement.verdicts.iter().map(|(_, verdict)| verdict.rank);
    judgement.overall = ranks.max().unwrap_or(Rank::Unknown);
    judgement
}
