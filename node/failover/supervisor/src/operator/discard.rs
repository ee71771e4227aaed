//! The one list of losses of all commands that discard commits. `keeper/discards.rs` causes them.

use super::facts::{Facts, Findings, Inquiry};
use super::plans::{Loss, Plan, Planned, listed};

/// How a command discards commits.
#[derive(Clone, Copy)]
pub(super) enum DiscardKind<'a> {
    /// The cluster goes on from an earlier position.
    Appointment,
    /// The same, on one server that needs no machine for it.
    Alone,
    /// The cluster gets another database, which has these slots.
    Database(&'a [&'a Findings]),
}

/// `commits` says which commits are lost.
pub(super) fn add(
    facts: &Facts,
    plan: &mut Plan,
    way: DiscardKind<'_>,
    commits: String,
) -> Planned<()> {
    plan.lose(Loss::Commits, commits);
    let readable = facts.answering().filter(|it| it.health.consistent).map(|it| it.id);
    let mut all = Vec::from_iter(facts.ask(readable, Inquiry::Slots)?.into_values());
    if let DiscardKind::Database(next) = way {
        let what = "lost physical slots, whose readers must begin anew";
        let unknown =
            facts.primary().is_none().then(|| format!("{what}: no primary can list them"));
        plan.lose(
            Loss::PhysicalSlots,
            listed(what, all.iter().flat_map(|it| it.slots(false))).or(unknown),
        );
        plan.lose(Loss::UnloggedTables, "unlogged tables are emptied".to_owned());
        all.extend(next);
    }
    // An absent server or the next database can have more, so both lines appear without names, too.
    let mut lose = |kind, what: &str, names: Vec<&String>| {
        plan.lose(kind, listed(what, names).unwrap_or_else(|| what.to_owned()));
    };
    let slots = all.iter().flat_map(|it| it.slots(true)).collect();
    let subscriptions = all.iter().flat_map(|it| &it.subscriptions).collect();
    let is_old_machine = facts.cluster.discards.is_unsupported;
    let old = facts
        .servers
        .iter()
        .filter(|it| it.eras.current.is_none() && (is_old_machine || facts.answers(it.id)));
    let old = facts.names(old.map(|it| it.id));
    if matches!(way, DiscardKind::Alone) || (old.is_empty() && !is_old_machine) {
        lose(
            Loss::LogicalSlots,
            "all logical slots are dropped, and subscribers need a new copy",
            slots,
        );
        let what = "all subscriptions are disabled, and must be created again";
        lose(Loss::Subscriptions, what, subscriptions);
    } else {
        lose(
            Loss::LogicalSlots,
            "drop all logical slots afterwards, or subscribers can skip commits",
            slots,
        );
        let what = "create all subscriptions again afterwards, or they can skip rows";
        lose(Loss::Subscriptions, what, subscriptions);
        let who = if old.is_empty() { "all servers" } else { &old };
        let what = format!("pgraft stops both by itself only after the upgrade of pgraft on {who}");
        lose(Loss::Subscriptions, &what, Vec::new());
    }
    Ok(())
}

/// Whether the machine can know that the primary takes no more commits.
pub(super) fn can_stop_primary(facts: &Facts) -> bool {
    let cluster = &facts.cluster;
    let will_leave =
        |id| cluster.leave_report(id).is_some() || (facts.takes_part(id) && !cluster.paused);
    let leaving = cluster.rule.voters.iter().filter(|id| will_leave(**id)).count();
    facts.takes_part(cluster.primary)
        || will_leave(cluster.primary)
        || leaving + cluster.rule.standbys >= cluster.rule.voters.len()
}

pub(super) fn depose(facts: &Facts, plan: &mut Plan) {
    let name = facts.name(facts.cluster.primary);
    let text =
        format!("{name} can still take commits, which are lost; make sure that it does not run");
    plan.lose(Loss::FutureCommits, text);
}
