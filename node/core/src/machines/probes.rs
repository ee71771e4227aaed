//! What a node needs from the modules of the built-in machines.

use pgraft_client::system::{AUTH, KV, MEMBERSHIP};
use pgraft_host::{Change, Fault, Probe, Probes, Querier};
use pgraft_kv::{DeleteRange, Put, RangeRequest};
use pgraft_membership::{Member, Reply};
use pgraft_replica::Index;

/// The requests with which the trial of a change tests the module.
pub(crate) fn for_change(change: &Change) -> Probes {
    let requests = match change.machine() {
        _ if matches!(change, Change::Install { .. }) => Vec::new(),
        Some(MEMBERSHIP) => of_membership(),
        Some(KV) => of_kv(),
        Some(AUTH) => vec![
            // `Query::Status`, `Query::Users` and `Query::Roles` in the compact format.
            query("tell whether authentication is enabled", vec![1, 0]),
            query("list the users", vec![1, 3]),
            query("list the roles", vec![1, 5]),
        ],
        _ => Vec::new(),
    };
    let released = [pgraft_bundle::modules(), pgraft_bundle::earlier()].into_iter().flatten();
    let mut released = released.chain([pgraft_bundle::auth()]);
    let must_agree = matches!(change, Change::Upgrade { machine, sha256, .. }
        if !released.any(|module| module.name == machine && module.sha256 == *sha256));
    Probes { requests, must_agree }
}

fn of_membership() -> Vec<Probe> {
    use pgraft_membership::{Command, Query};
    let (name, address) = ("pgraft-trial".to_owned(), "trial.invalid:1".to_owned());
    vec![
        query("list the members", Query::Members.encode()),
        command("add a member", Command::Add { id: 0, name, address }.encode()),
        query("list a new member", Query::Members.encode()),
    ]
}

fn of_kv() -> Vec<Probe> {
    use pgraft_kv::{Command, Query};
    const KEY: &[u8] = b"\0trial";
    vec![
        query("read a key", Query::Range(RangeRequest::key(KEY)).encode()),
        command("write a key", Command::Put(Put::new(KEY, "value")).encode()),
        query("list keys", Query::Range(RangeRequest::prefix(KEY)).encode()),
        command("delete a key", Command::DeleteRange(DeleteRange::key(KEY)).encode()),
        command("grant a lease", Command::LeaseGrant { id: i64::MAX, ttl: 60 }.encode()),
    ]
}

fn query(purpose: &'static str, payload: Vec<u8>) -> Probe {
    Probe { purpose, is_command: false, payload }
}

fn command(purpose: &'static str, payload: Vec<u8>) -> Probe {
    Probe { purpose, is_command: true, payload }
}

/// Reads the members with the module of this program, when the installed one has failed for this
/// reason. The node then keeps running, so that the module can be rolled back.
pub(crate) fn members_despite(
    why: String,
    querier: &mut Querier,
) -> Result<Result<(Index, Vec<Member>), String>, Fault> {
    let own = pgraft_bundle::modules().iter().find(|module| module.name == MEMBERSHIP);
    let query = pgraft_membership::Query::Members.encode();
    let answer = querier.query_with(&own.expect("it is built in").sha256, MEMBERSHIP, &query)?;
    match answer.outcome.map(|reply| Reply::decode(&reply)) {
        Ok(Ok(Reply::Members(members))) if !members.is_empty() => {
            tracing::error!(why, "membership fails; run `pgraft machine rollback membership`");
            Ok(Ok((answer.index, members)))
        }
        _ => Ok(Err(why)),
    }
}
