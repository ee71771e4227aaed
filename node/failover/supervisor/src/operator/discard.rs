//! Lists what the operator loses with a command that discards acknowledged commits: `force`,
//! `abandon`, `take-over`, `restore --accept` and `--undo`.
//!
//! Logical replication may already have passed on the discarded commits. So the servers afterwards
//! drop their logical slots and disable their subscriptions, in `keeper/discards.rs`. This file
//! only adds the warnings to the plan of the command.

use super::facts::{Facts, Findings, Inquiry};
use super::plans::{Loss, Plan, Planned, listed};

/// How a command discards commits.
#[derive(Clone, Copy)]
pub(super) enum DiscardKind<'a> {
    /// The cluster promotes a server that lacks the last WAL.
    Appointment,
    /// One server leaves the cluster, and continues with the WAL that it has.
    Alone,
    /// The cluster gets another database. These answers of the servers list its slots.
    Database(&'a [&'a Findings]),
}

/// Adds all losses to the plan. `commits` is the line that says which commits are lost.
pub(super) fn add_losses(
    facts: &Facts,
    plan: &mut Plan,
    discard: DiscardKind<'_>,
    commits: String,
) -> Planned<()> {
    plan.add_loss(Loss::Commits, commits);
    let readable = facts.answering().filter(|it| it.health.consistent).map(|it| it.id);
    let mut answers = Vec::from_iter(facts.ask(readable, Inquiry::Slots)?.into_values());
    if let DiscardKind::Database(next) = discard {
        let what = "lost physical slots, whose readers must begin anew";
        let unknown =
            facts.primary().is_none().then(|| format!("{what}: no primary can list them"));
        plan.add_loss(
            Loss::PhysicalSlots,
            listed(what, answers.iter().flat_map(|it| it.physical_slots())).or(unknown),
        );
        plan.add_loss(Loss::UnloggedTables, "unlogged tables are emptied".to_owned());
        answers.extend(next);
    }
    // An absent server or the next database can have more, so both lines appear without names, too.
    let mut add_loss = |kind, what: &str, names: Vec<&String>| {
        plan.add_loss(kind, listed(what, names).unwrap_or_else(|| what.to_owned()));
    };
    let slots = answers.iter().flat_map(|it| it.logical_slots()).collect();
    let subscriptions = answers.iter().flat_map(|it| &it.subscriptions).collect();
    // An older state machine records no discard. An older server, which reports no `eras.current`,
    // does not act on one.
    let is_old_machine = facts.cluster.discards.is_unsupported;
    let old_servers = facts
        .servers
        .iter()
        .filter(|it| it.eras.current.is_none() && (is_old_machine || facts.answers(it.id)));
    // A silent server reports no era either, but is taken for old only with an old state machine.
    let old_servers = facts.names(old_servers.map(|it| it.id));
    // A server that continues alone needs neither the state machine nor the other servers.
    let is_automatic =
        matches!(discard, DiscardKind::Alone) || (old_servers.is_empty() && !is_old_machine);
    if is_automatic {
        add_loss(
            Loss::LogicalSlots,
            "all logical slots are dropped, and subscribers need a new copy",
            slots,
        );
        let what = "all subscriptions are disabled, and must be created again";
        add_loss(Loss::Subscriptions, what, subscriptions);
    } else {
        add_loss(
            Loss::LogicalSlots,
            "drop all logical slots afterwards, or subscribers can skip commits",
            slots,
        );
        let what = "create all subscriptions again afterwards, or they can skip rows";
        add_loss(Loss::Subscriptions, what, subscriptions);
        let who = if old_servers.is_empty() { "all servers" } else { &old_servers };
        let what = format!("pgraft stops both by itself only after the upgrade of pgraft on {who}");
        add_loss(Loss::Subscriptions, &what, Vec::new());
    }
    Ok(())
}

/// Whether the failover state machine can learn that the primary takes no more commits: the primary
/// reports that itself, or so many voters leave it (stop confirming its WAL) that it has no quorum.
pub(super) fn can_stop_primary(facts: &Facts) -> bool {
    let cluster = &facts.cluster;
    // While the failover is paused, a standby leaves only for a switchover or after the primary has
    // left, so only existing reports count then. A commit needs the primary and `rule.standbys`
    // others, so it is enough if at most `rule.standbys` voters stay.
    let will_leave =
        |id| cluster.leave_report(id).is_some() || (facts.takes_part(id) && !cluster.paused);
    let leaving = cluster.rule.voters.iter().filter(|id| will_leave(**id)).count();
    facts.takes_part(cluster.primary)
        || will_leave(cluster.primary)
        || leaving + cluster.rule.standbys >= cluster.rule.voters.len()
}

/// Warns that a primary which cannot be stopped may acknowledge further commits.
pub(super) fn warn_of_running_primary(facts: &Facts, plan: &mut Plan) {
    let name = facts.name(facts.cluster.primary);
    let text =
        format!("{name} can still take commits, which are lost; make sure that it does not run");
    plan.add_loss(Loss::FutureCommits, text);
}
