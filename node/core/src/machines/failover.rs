//! The system machine that appoints the primary of PostgreSQL: how `pgraft run` installs it, and
//! what the gateway refuses for its sake.
//!
//! The refusals are made before a command is written to the log. Nodes of earlier versions do not
//! know this machine, and must apply every entry in the same way.

use pgraft_failover::{Cluster, Encoding, Query};
use pgraft_host::Change;
use pgraft_host::limits::LimitName;
use pgraft_membership::Member;

use crate::machines::staging::Module;
use crate::machines::{FAILOVER, MEMBERSHIP};
use crate::rpc::{Failure, FailureKind, Op};

/// The requests that upload the module and install the machine, in this order.
pub fn installation() -> Vec<Op> {
    after_upload(pgraft_bundle::failover(), &[install()], false)
}

/// The same for the upgrade from an earlier version; the requests for the others are refused.
/// It converts no data, so the machine does not pause.
pub fn upgrade() -> Vec<Op> {
    let newest = pgraft_bundle::failover();
    let changes = pgraft_bundle::earlier_failovers().map(|it| upgrade_of(FAILOVER, &it, newest));
    after_upload(newest, &changes, false)
}

/// The same for the machine `membership`, which cannot demote a node before version 1.2.0. It needs
/// only a majority, because the node that is to be demoted may be cut off. That node may also run
/// an earlier release, so later versions are left to the administrator.
pub fn membership_upgrade() -> Vec<Op> {
    let [v1_0, v1_1, v1_2] = memberships_up_to_1_2();
    after_upload(v1_2, &[v1_0, v1_1].map(|it| upgrade_of(MEMBERSHIP, it, v1_2)), true)
}

/// The versions 1.0.0, 1.1.0 and 1.2.0 of the module `membership`.
pub(crate) fn memberships_up_to_1_2() -> [&'static pgraft_bundle::Module; 3] {
    let mut versions = pgraft_bundle::earlier().iter().filter(|it| it.name == MEMBERSHIP);
    std::array::from_fn(|_| versions.next().expect("it is built in"))
}

fn upgrade_of(machine: &str, from: &pgraft_bundle::Module, to: &pgraft_bundle::Module) -> Change {
    Change::Upgrade {
        machine: machine.to_owned(),
        sha256: to.sha256,
        expect: from.sha256,
        any_version: false,
        keep_copy: false,
        limits: Vec::new(),
    }
}

fn after_upload(module: &pgraft_bundle::Module, changes: &[Change], force: bool) -> Vec<Op> {
    let module = Module::new(module.component).expect("it is a component");
    let change = |it: &Change| Op::Change { change: it.encode(), dry_run: false, force };
    module.stage().map(|(_, op)| op).chain(changes.iter().map(change)).collect()
}

fn install() -> Change {
    Change::Install {
        machine: FAILOVER.to_owned(),
        sha256: pgraft_bundle::failover().sha256,
        config: Vec::new(),
        // An appointment must never wait for fuel.
        limits: vec![(LimitName::ShareFuel, u64::MAX)],
    }
}

/// Refuses each change of the machine, except its installation and an upgrade to the module of
/// this program.
pub(crate) fn check_change(change: &Change) -> Result<(), Failure> {
    let is_allowed = match change {
        _ if change.machine() != Some(FAILOVER) => true,
        Change::Upgrade { sha256, limits, keep_copy, .. } => {
            *sha256 == pgraft_bundle::failover().sha256 && limits.is_empty() && !keep_copy
        }
        _ => *change == install(),
    };
    if is_allowed {
        return Ok(());
    }
    let message = format!("the name \"{FAILOVER}\" is reserved for the machine of `pgraft run`");
    let hint = match change {
        Change::Install { .. } => "Use another name.",
        _ => "Use `pgraft failover` to control it.",
    };
    Err(Failure::new(FailureKind::BadRequest, message).hint(hint))
}

/// Refuses to remove a member whose server may have the only other copy of a commit. The messages
/// contain the remedy, because clients of etcd get no hints.
pub(crate) fn check_removal(cluster: &Cluster, member: &Member) -> Result<(), Failure> {
    let Member { id, name, .. } = member;
    let remedy = format!("use `pgraft failover remove {name}`");
    let why = if cluster.primary == *id {
        format!("{name} is the primary; {remedy}")
    } else if !cluster.rule.voters.contains(id) {
        return Ok(());
    } else if cluster.wanted_voters.contains(id) {
        format!("{name} counts for the commits of PostgreSQL; {remedy}")
    } else {
        format!(
            "{name} counts for the commits of PostgreSQL until the other voters have all of them; \
             wait until `pgraft failover status` shows that it is no voter"
        )
    };
    Err(Failure::new(FailureKind::BadRequest, format!("member {id} cannot be removed: {why}")))
}

/// Whether the answer to this query has no secret.
pub fn is_public(query: &[u8]) -> bool {
    let query = Encoding::of(query).and_then(|encoding| encoding.decode(query));
    // There is no wildcard, so that a new query does not compile until it is sorted in here.
    match query {
        Ok(Query::Cluster | Query::History | Query::Forks(..)) | Err(_) => true,
        Ok(Query::State | Query::All | Query::Whole | Query::Version(_)) => false,
    }
}

#[test]
fn queries_with_the_state_of_the_settings_are_secret() {
    for query in [r#""state""#, r#""all""#, r#""whole""#, r#"{"version": 1}"#] {
        assert!(!is_public(query.as_bytes()), "{query}");
    }
    assert!(is_public(br#""cluster""#));
}

#[test]
fn the_automatic_upgrade_of_membership_keeps_the_way_back() {
    let module = include_bytes!("../../../../statemachines/released/membership-1.2.0.wasm");
    let expected = pgraft_bundle::Module::new(MEMBERSHIP, module);
    let [v1_0, v1_1, _] = memberships_up_to_1_2();
    let changes = membership_upgrade().into_iter().filter_map(|op| {
        let Op::Change { change, .. } = op else { return None };
        Some(change)
    });
    let upgrades = [v1_0, v1_1].map(|it| upgrade_of(MEMBERSHIP, it, &expected).encode());
    assert!(Vec::from_iter(changes).ends_with(&upgrades));
}
