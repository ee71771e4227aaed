//! Leases. A client gets a lease and attaches keys to it. It keeps the lease alive or lets it
//! expire, or revokes it, and checks whether the keys still exist. Clients have no clock; time
//! passes between their requests.

use std::collections::BTreeMap;

use pgraft_judge::history::Fact;
use pgraft_kv::{Command, Put, Query, Reply};

use super::{End, Name, Observation, Operation, Workload, kv};
use crate::seed::Rng;

/// Minimum and maximum time to live, in seconds. `kv` changes values below 2 to 2.
const TTL_SECONDS: (u64, u64) = (1, 5);
/// Maximum number of keys of a lease.
const KEYS_MAX: u64 = 3;
/// Number of reads after the end of a lease, before the client gets a new one.
const READS_AFTER_END_MAX: u32 = 3;

#[derive(Default)]
pub(super) struct Leases {
    leases: i64,
    values: u64,
    /// The lease of each client.
    held: BTreeMap<u64, ClientLease>,
}

struct ClientLease {
    id: i64,
    /// Whether an answer showed that it was granted.
    granted: bool,
    /// Number of attached keys.
    keys: u64,
    renewal: Renewal,
    /// Number of answers that said "1 second left", minus the number that said "0 seconds left". It
    /// becomes negative at about the deadline.
    answers_until_deadline: i64,
    /// Number of reads since an answer showed the end of the lease.
    reads_after_end: u32,
    over: bool,
}

/// When a client sends keep-alives.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Renewal {
    Never,
    Often,
    /// Just after the deadline, when the leader may not have ended the lease yet. The client asks
    /// for the remaining seconds, and assumes that it gets equally many answers in each second.
    TooLate,
}

impl Leases {
    fn grant(&mut self, client: u64, rng: &mut Rng) -> Operation {
        self.leases += 1;
        let id = self.leases;
        let lease = ClientLease {
            id,
            granted: false,
            keys: 0,
            renewal: *rng.pick(&[Renewal::Never, Renewal::Often, Renewal::TooLate]),
            answers_until_deadline: 0,
            reads_after_end: 0,
            over: false,
        };
        self.held.insert(client, lease);
        let ttl = rng.between(TTL_SECONDS.0, TTL_SECONDS.1) as i64;
        command(id, &Command::LeaseGrant { id, ttl })
    }
}

impl Workload for Leases {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        let done = |held: &ClientLease| {
            !held.granted || held.over && held.reads_after_end >= READS_AFTER_END_MAX
        };
        if self.held.get(&client).is_none_or(done) {
            return Some(self.grant(client, rng));
        }
        let held = self.held.get_mut(&client).expect("checked above");
        let id = held.id;
        let attach = if held.keys < KEYS_MAX { 6 } else { 0 };
        let keep = if held.renewal == Renewal::Often { 5 } else { 0 };
        let place = match held.renewal {
            _ if held.over => 2,
            Renewal::TooLate if held.answers_until_deadline < 0 => 1,
            Renewal::TooLate => rng.weighted(&[attach, 0, 0, 1]),
            _ => rng.weighted(&[attach, keep, 6, 2, 1]),
        };
        let number = rng.between(1, held.keys.max(1));
        Some(match place {
            0 => {
                self.values += 1;
                let put = Put::new(key(id, held.keys + 1), self.values.to_string());
                command(id, &Command::Put(Put { lease: id, ..put }))
            }
            1 => command(id, &Command::LeaseKeepAlive { id }),
            2 => {
                held.reads_after_end += u32::from(held.over);
                let part = part(id);
                Operation { key: Some(part), ..kv::get(Name::Leases, &key(id, number), false) }
            }
            3 => {
                let left = Query::LeaseTimeToLive { id, keys: true };
                kv::query(Name::Leases, Some(&part(id)), &left, false)
            }
            _ => command(id, &Command::LeaseRevoke { id }),
        })
    }

    fn on_end(&mut self, client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        let observed = kv::observe(operation, end);
        let Some(held) = self.held.get_mut(&client) else { return observed };
        match end {
            End::Ok { .. } => {}
            // After a failed grant, the client requests another lease.
            End::Fail(_) => return observed,
            End::Unknown(_) => {
                self.held.remove(&client);
                return observed;
            }
        }
        match kv::answer(end) {
            Some(Reply::LeaseTimeToLive { ttl: 1, .. }) => held.answers_until_deadline += 1,
            Some(Reply::LeaseTimeToLive { ttl: 0, .. }) => held.answers_until_deadline -= 1,
            Some(Reply::LeaseTimeToLive { ttl: -1, .. }) => held.over = true,
            Some(Reply::LeaseKeepAlive { .. }) => held.answers_until_deadline = 0,
            _ => {}
        }
        // An error means that the lease has ended, or belongs to another client.
        let is_refused = kv::answer(end).is_none();
        let is_over = |fact: &Fact| matches!(fact, Fact::LeaseKept { ttl_ms: 0, .. });
        let is_revoked = operation.facts.contains(&Fact::LeaseRevoke { lease: held.id });
        let is_attached = operation.facts.iter().any(|fact| matches!(fact, Fact::Put { .. }));
        held.keys += u64::from(is_attached && !is_refused);
        held.over |= is_refused || is_revoked || observed.facts.iter().any(is_over);
        held.granted |= observed.facts.iter().any(|fact| matches!(fact, Fact::LeaseGranted { .. }));
        // If a key of the lease does not exist, the lease has ended.
        let is_gone = |fact: &Fact| matches!(fact, Fact::Got { value: None, .. });
        held.over |= held.keys > 0 && observed.facts.iter().any(is_gone);
        observed
    }
}

/// The part of the store that belongs to one lease.
fn part(id: i64) -> String {
    format!("l/{id}")
}

fn key(id: i64, number: u64) -> String {
    format!("l/{id}/{number}")
}

fn command(id: i64, command: &Command) -> Operation {
    kv::command(Name::Leases, Some(&part(id)), command)
}
