//! The commands that continue without the primary, although it can have had more commits.

use pgraft_failover::{Command, Position, ServerId};
use pgraft_run_types::control::{Role, Server as Status, lsn_text};

use super::advice::advice;
use super::discard::{self, Way};
use super::facts::{Facts, Inquiry, Legacy, end_of};
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, Step, refuse, refuse_after};
use super::questions::Answers;
use crate::take_over::{self, Estate, Objection};

pub(super) fn force(facts: &Facts, name: &str, lose_commits: bool) -> Planned {
    let (cluster, id) = (&facts.cluster, facts.id(name)?);
    if advice(facts).is_none() {
        return refuse("the cluster has a primary; use `pgraft failover switch`");
    } else if cluster.is_copy(id) {
        return refuse(format!("{name} is a copy; run `pgraft failover take-over` on it"));
    }
    let left = match cluster.left(id) {
        _ if !cluster.rule.voters.contains(&id) => {
            Err("it is not a voter; `pgraft failover status` shows the voters")
        }
        None if cluster.paused => {
            Err("it states no position while failover is paused; run `pgraft failover resume`")
        }
        None => {
            Err("it has not stated its position yet; check `pgraft failover status`, and try again")
        }
        Some(_) if !facts.status(id).running => Err("its PostgreSQL does not run"),
        Some(left) => Ok(left),
    };
    let own = left.or_else(|why| refuse(format!("{name} cannot be forced: {why}")))?.position;
    let stated = cluster.servers.values().filter_map(|it| Some(it.left?.position));
    let furthest = stated.chain(facts.last_pulse.map(|it| it.0)).max().unwrap_or_default();
    let known = match furthest.lsn.saturating_sub(own.lsn) {
        0 if own.timeline == furthest.timeline => "the absent servers can be further".to_owned(),
        bytes => format!("it lacks at least {bytes} bytes, up to {}", text_of(furthest)),
    };
    let mut plan = Plan::about(name, vec![Step::Send(Command::Force(id))], Goal::Serves(id));
    let end = text_of(own);
    let text =
        format!("acknowledged commits may be lost: the WAL of {name} ends at {end}, and {known}");
    discard::add(facts, &mut plan, Way::Appointment, text)?;
    if cluster.left(cluster.primary).is_none() {
        discard::depose(facts, &mut plan);
    }
    name_further(facts, id, &mut plan);
    plan.refuse_unless(lose_commits)
}

fn name_further(facts: &Facts, chosen: ServerId, plan: &mut Plan) {
    if let Some(it) = facts.further_than(&facts.status(chosen)) {
        plan.lose(
            Loss::SavableCommits,
            format!("{} has more WAL; see `pgraft failover status`", it.name),
        );
    }
}

fn text_of(Position { timeline, lsn }: Position) -> String {
    format!("{} on timeline {timeline}", lsn_text(lsn))
}

pub(super) fn abandon(facts: &Facts) -> Planned {
    let own @ Status { name, .. } = &facts.status(facts.own);
    let is_alone = facts.servers.iter().all(|it| it.id == own.id || !it.open);
    match own.role {
        Role::Released => {
            return refuse(format!("{name} is released; start its PostgreSQL yourself"));
        }
        Role::Abandoned => {}
        _ if advice(facts).is_none() && !is_alone => {
            return refuse("the cluster has a primary, so nothing needs to be abandoned");
        }
        _ if own.delay.is_some_and(|it| !it.held) => {
            return refuse(format!(
                "{name} is a delayed standby, and would lose the commits that it has not replayed; \
                 first choose its last commit with `pgraft failover replay {name} --to TIME`"
            ));
        }
        _ => {}
    }
    let mut plan = Plan::about(name, vec![Step::Abandon], Goal::Steps);
    let text = format!("{name} is an ordinary server now, and may lack acknowledged commits");
    match own.open && matches!(own.role, Role::Primary | Role::Abandoned) {
        true => plan.lose(Loss::Commits, text),
        false => discard::add(facts, &mut plan, Way::Alone, text)?,
    }
    name_further(facts, own.id, &mut plan);
    let text = "if the other servers return, they can continue on their own: keep them stopped, \
                and keep clients away from them";
    plan.lose(Loss::FutureCommits, text.to_owned());
    Ok(plan)
}

pub(super) fn take_over(facts: &Facts, lose_commits: bool) -> Planned {
    let (cluster, own) = (&facts.cluster, facts.status(facts.own));
    let admitted = &cluster.sites.generation.admitted;
    if own.replaced
        && !(admitted.contains(&own.id) && advice(facts).is_some_and(|it| !it.remedies.is_empty()))
    {
        return refuse(own.note);
    } else if cluster.epoch == 0 {
        return refuse("this server does not know its cluster yet; try again");
    } else if cluster.sites.is_missing {
        return refuse("a server had an older pgraft; see `pgraft failover abandon`");
    }
    // Each of these could be a primary, or have the most WAL.
    let is_unclear =
        |it: &&Status| it.listens || (it.complete && it.running && it.position.is_none());
    let mut able = facts.servers.iter().filter(|it| !facts.is_delayed(it.id));
    if let Some(Status { name, note, .. }) = able.find(is_unclear) {
        return refuse(format!(
            "nothing was changed: {name} runs, but has not said how much WAL it has ({note}); try \
             again, or stop it to go on without it"
        ));
    }
    let open = facts.answering().filter(|it| !it.replaced || admitted.contains(&it.id));
    let all = facts.ask(open.map(|it| it.id), Inquiry::Legacy)?;
    if let Some(why) = facts.problems(&all).first() {
        return refuse(format!("a server has not said what it has; {why}"));
    }
    let estates = all.iter().map(|(id, it)| (*id, estate(facts, *id, &it.legacy))).collect();
    let chosen = take_over::plan(cluster, own.id, &estates, facts.now_us);
    let chosen = chosen.or_else(|why| object(facts, why))?;
    let steps = vec![Step::Found(chosen.founder, chosen.change.clone())];
    let mut plan = Plan::about(&facts.name(chosen.furthest), steps, Goal::TakenOver(facts.now_us));
    describe(facts, &all, &chosen, &mut plan)?;
    plan.refuse_unless(lose_commits)
}

fn estate(facts: &Facts, id: ServerId, legacy: &Legacy) -> Estate {
    let (cluster, status) = (&facts.cluster, facts.status(id));
    // A line that fails in a move can leave the new site with a primary that never opens.
    let has_own_primary = facts.primary().is_some_and(|it| !it.open)
        && cluster.site_of(cluster.primary) == cluster.site_of(facts.own);
    Estate {
        knows_primary: match status.role {
            Role::Primary => !(has_own_primary && id == cluster.primary),
            Role::Promoting | Role::Abandoned => true,
            _ if has_own_primary => false,
            _ => legacy.last_pulse.is_some_and(|(_, ms)| ms < cluster.failover_after_ms.into()),
        },
        end: end_of(&status).filter(|_| facts.has_database(&status)),
        is_complete: status.complete,
        is_joining: status.replaced,
        is_fit: status.fit,
        applied: legacy.applied,
        has_leader: legacy.has_leader,
    }
}

fn object<T>(facts: &Facts, why: Objection) -> Planned<T> {
    match why {
        // The last heartbeat of a primary that has just failed is still new.
        Objection::Primary(id) => refuse_after(
            u64::from(facts.cluster.failover_after_ms)
                * u64::from(!facts.answers(facts.cluster.primary)),
            format!(
                "{} {} a primary; use `pgraft failover switch --site`, or stop that primary first",
                facts.name(id),
                if matches!(facts.status(id).role, Role::Standby | Role::Waiting) {
                    "hears"
                } else {
                    "is"
                }
            ),
        ),
        Objection::Failover => refuse(
            "enough voters and nodes run for a failover without a loss; see `pgraft failover \
             status`",
        ),
        Objection::NoData => refuse(
            "no server at this site could become the primary: it needs a consistent data \
             directory, a running PostgreSQL and no delay; see `pgraft failover status`",
        ),
        Objection::NoNode => refuse("no node at this site answers; see their logs"),
    }
}

/// Returns how far the archive takes the WAL of this server, which ends at `own`.
fn use_archive(facts: &Facts, id: ServerId, own: u64, plan: &mut Plan) -> Planned<u64> {
    let found = facts.ask([id], Inquiry::ArchiveEnd)?[&id];
    let end = found.end.filter(|end| *end > own);
    plan.steps.splice(..0, end.map(|end| Step::CatchUp(id, end)));
    let state = match (end, found.problems.first()) {
        (Some(end), _) => Some(format!("has WAL up to {}, which is replayed first", lsn_text(end))),
        (None, Some(why)) => Some(format!("is not used: {why}")),
        (None, None) => found.end.map(|_| "delivers no later WAL".to_owned()),
    };
    plan.report.extend(state.map(|it| format!("the archive      {it}")));
    // Nothing tells a failover behind the failed link from somebody's test of a backup.
    let text = |it| {
        format!(
            "not replayed     timeline {it} in the archive; only a restore by hand gets its commits"
        )
    };
    plan.lose(Loss::SavableCommits, found.later_timeline.map(text));
    Ok(end.unwrap_or(own))
}

/// Adds a lower bound of what a take-over loses.
fn describe(
    facts: &Facts,
    all: &Answers<'_>,
    it: &take_over::Plan,
    plan: &mut Plan,
) -> Planned<()> {
    let (best, admitted) = (facts.status(it.furthest), &it.generation.admitted);
    let (end, commit) = (end_of(&best).unwrap_or_default(), &all[&best.id].legacy.last_commit);
    let pulses = || all.values().filter_map(|it| it.legacy.last_pulse);
    let ends = facts.answering().filter_map(end_of).chain(pulses().map(|it| it.0));

    let ago = |ms: Option<u64>| match ms {
        Some(ms) => format!("{} s ago", ms / 1_000),
        None => "unknown, because pgraft run has started since".to_owned(),
    };
    plan.report = vec![
        format!("furthest server  {}, at {}", best.name, text_of(end)),
        format!(
            "its last commit  {}",
            if commit.is_empty() { "none since its start" } else { commit }
        ),
        format!("last pulse       {}", ago(pulses().map(|it| it.1).min())),
        format!("keys as of       {}", ago(all[&it.founder].legacy.keys_age_ms)),
    ];
    let reached = use_archive(facts, best.id, end.lsn, plan)?;
    let missing = ends.max().unwrap_or_default().lsn.saturating_sub(reached);
    let last = if reached > end.lsn { "the archive's end" } else { "the last pulse" };
    let others =
        facts.names(facts.servers.iter().map(|it| it.id).filter(|id| !admitted.contains(id)));
    let lost = format!("{missing} bytes of WAL for certain, and all commits after {last}");

    plan.lose(
        Loss::FutureCommits,
        format!("can still commit {others}, until the sites meet again"),
    );
    let able = facts.servers.iter().filter(|it| !facts.is_delayed(it.id));
    let near = Vec::from_iter(able.filter(|it| admitted.contains(&it.id)));
    let silent = facts.names(near.iter().filter(|it| end_of(it).is_none()).map(|it| it.id));
    if !silent.is_empty() {
        plan.lose(
            Loss::SavableCommits,
            format!("may have more    {silent}; start them first, if you can"),
        );
    }
    if let Some(Status { name, replaced, .. }) = facts.further_than(&best) {
        let command = if *replaced { "`pgraft failover abandon`" } else { "the command" };
        let text = format!("more WAL         on {name}; to keep it, run {command} there instead");
        plan.lose(Loss::SavableCommits, text);
    }
    discard::add(facts, plan, Way::Appointment, format!("lost             {lost}"))?;
    let text = "the last restore or upgrade can no longer be undone";
    plan.lose(Loss::WayBack, facts.cluster.eras.former.as_ref().map(|_| text.to_owned()));
    Ok(())
}
