//! Chooses the standby that becomes the primary in a switchover (the *successor*), and explains
//! what a requested switchover waits for. The old primary serves on while the successor replays its
//! WAL and gets the replication slots. Only a *voter* (a synchronous standby) that is *fit*
//! (healthy enough to be promoted) is chosen.

use pgraft_failover::ServerId;
use pgraft_run_types::status::{Role, ServerStatus};

use super::advice::advice;
use super::facts::{Facts, failure_reason};
use crate::slots::MissingSlots;

/// A standby loses its preference if it has this much more WAL to replay than another one.
pub(crate) const BACKLOG_BYTES: u64 = 64 << 20;

/// Chooses the standby for a switchover within the site. `requested` is the operator's choice.
///
/// # Errors
/// Why there is none.
pub fn successor(facts: &Facts, requested: Option<ServerId>) -> Result<&ServerStatus, String> {
    let cluster = &facts.cluster;
    if let Some(why_no_primary) = advice(facts) {
        return Err(format!("a switchover needs a primary, but {}", why_no_primary.text));
    } else if let Some(id) = requested.filter(|id| cluster.is_remote_standby(*id)) {
        let name = facts.name(id);
        let site = cluster.site_of(id);
        return Err(format!(
            "{name} is at another site; run `pgraft failover switch --site {site}`"
        ));
    }
    let mut candidates = facts.servers.iter().filter(|it| requested.is_none_or(|id| id == it.id));
    let is_able = |it: &&ServerStatus| {
        cluster.rule.voters.contains(&it.id) && it.health.fit && it.role == Role::Standby
    };
    best(facts, &Vec::from_iter(candidates.clone().filter(is_able))).ok_or_else(|| {
        let who =
            requested.map_or("no server can".to_owned(), |id| format!("{} cannot", facts.name(id)));
        // A `drifted` standby looks healthy, but lacks something that the primary has, such as an
        // extension. Given its present count of failures, `failure_reason` quotes its status note.
        let why = candidates
            .find(|it| it.health.drifted)
            .map(|it| failure_reason(it, it.health.failures));
        let why = why.unwrap_or_else(|| "see `pgraft failover status`".to_owned());
        format!("{who} take over now: this needs a standby that is a voter and fit; {why}")
    })
}

/// Chooses the standby for which the primary must wait least. The criteria are, in this order: it
/// has the logical slots, the operator prefers it, it is at the primary's site, and its lag.
pub(super) fn best<'a>(facts: &Facts, able: &[&'a ServerStatus]) -> Option<&'a ServerStatus> {
    // An unknown lag counts as the worst.
    let lag = |it: &ServerStatus| it.wal.lag_bytes.unwrap_or(u64::MAX);
    let cluster = &facts.cluster;
    let least_lag = able.iter().map(|it| lag(it)).min()?;
    able.iter().copied().min_by_key(|it| {
        // `needs_reader` is true if a logical slot is missing. Physical ones arrive within seconds.
        let lacks_slots = MissingSlots::of(it, &facts.servers).is_some_and(|it| it.needs_reader());
        let is_preferred = cluster.preferred == Some(it.id) && lag(it) - least_lag < BACKLOG_BYTES;
        (lacks_slots, !is_preferred, cluster.is_at_other_site(it.id), lag(it))
    })
}

/// Why the primary does not hand over to this server, as far as the status shows it.
pub fn switchover_obstacle(facts: &Facts, id: ServerId) -> Option<String> {
    let cluster = &facts.cluster;
    let mut successor = facts.status(id);
    let primary =
        facts.serving_primary().filter(|it| it.id != id && successor.role == Role::Standby)?;
    let backlog = |it: &ServerStatus| {
        let megabytes = it.wal.lag_bytes.map(|bytes| bytes >> 20).filter(|it| *it > 0)?;
        Some(format!("{} has {megabytes} MB of WAL to replay", it.name))
    };
    let mut parts = Vec::from_iter(backlog(&successor));
    let voters = facts.answering().filter(|it| it.id != id && cluster.rule.voters.contains(&it.id));
    parts.extend(voters.filter_map(backlog).map(|text| format!("the voter {text}")));
    // Release 1.2.0 does not list its logical slots. Only the primary asks for them.
    let verb = if successor.slots.failover.is_some() { "lacks" } else { "may lack" };
    // With an empty list in place of none, all logical slots of the primary count as missing.
    successor.slots.failover.get_or_insert_default();
    let missing_slots = MissingSlots::between(primary, &successor);
    parts.extend(missing_slots.map(|it| format!("{} {verb} {it}", successor.name)));
    (!parts.is_empty()).then(|| parts.join(", and "))
}

/// The state of a requested switchover, while the primary still serves.
pub fn switchover_text(facts: &Facts) -> Option<String> {
    let id = facts.cluster.successor?;
    let primary = &facts.serving_primary()?.name;
    let text = format!("{primary} serves on until {} can take over", facts.name(id));
    Some(switchover_obstacle(facts, id).map_or(text.clone(), |why| format!("{text}: {why}")))
}
