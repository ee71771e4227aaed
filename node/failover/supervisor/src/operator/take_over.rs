//! Plans `pgraft failover take-over`: after the loss of a majority or of a site, the surviving
//! servers form a new Raft cluster without the others. [`crate::take_over`] chooses the servers.
//! This file gathers its input, words its objections, and reports what will be lost.
//!
//! - The *founder* has the newest Raft state (the *keys*), and bootstraps the new cluster. The
//!   *furthest* server has the most WAL. A *node* is a Raft member; a *witness* has no PostgreSQL.
//! - An *era* is one database of the cluster; a restore or an upgrade begins the next. If the
//!   disaster has interrupted that change, the survivors may have only a stopped, *kept* database.
//! - A take-over *admits* servers to its cluster, and *closes* the others. A *replaced* server has
//!   not joined the cluster of an earlier take-over.
//! - A *pulse* is the primary's heartbeat.
//!
//! The report is a table, so its texts begin with a padded title.

use std::collections::BTreeMap;

use pgraft_failover::{Epoch, Era, EraInfo, Lsn, Position, ServerId, Timeline};
use pgraft_run_types::status::{MembershipStatus, Role, ServerStatus};

use super::advice::advice;
use super::discard::{self, DiscardKind};
use super::facts::{Facts, Inquiry, TakeOverReport, wal_end};
use super::goal::Goal;
use super::plans::{Loss, Plan, PlanStep, Planned, refuse, refuse_after};
use super::questions::Answers;
use super::remedies;
use super::rescue::position_text;
use crate::take_over::{self, Candidate, Objection, has_rejoined};

/// Plans the take-over. Without `lose_commits`, it refuses with the report and the losses.
pub(super) fn plan(facts: &Facts, lose_commits: bool) -> Planned {
    check_preconditions(facts)?;
    let cluster = &facts.cluster;
    // A replaced server takes part only if the earlier take-over, or `rejoin`, has admitted it.
    let admitted = &facts.cluster.sites.generation.admitted;
    let eligible =
        facts.answering().filter(|it| !it.membership.replaced || admitted.contains(&it.id));
    let answers = facts.ask(eligible.map(|it| it.id), Inquiry::TakeOverReport)?;
    if let Some(why) = facts.problems(&answers).first() {
        return refuse(format!("a server has not said what it has; {why}"));
    }
    let mut candidates =
        BTreeMap::from_iter(answers.keys().map(|id| (*id, candidate(facts, &answers, *id))));
    let kept = use_kept_database(facts, &mut candidates)?;
    let choose = |cluster| {
        take_over::plan(cluster, facts.own_id, &candidates, facts.now_us)
            .or_else(|why| explain_objection(facts, why))
    };
    // The new timeline must lie above the archive's last one, or a recovery could follow that one.
    // So `choose` runs twice. The first call only finds the server that looks into the archive. The
    // second knows the archive's last timeline, and computes the new one from it.
    let furthest = choose(cluster)?.furthest;
    let mut known = cluster.clone();
    if kept.is_none() {
        let later = facts.ask([furthest], Inquiry::ArchiveEnd)?[&furthest].later_timeline;
        known.discards.last_foreign_timeline =
            known.discards.last_foreign_timeline.max(later.unwrap_or(Timeline(0)));
    }
    let chosen = choose(&known)?;
    let former_era = kept.map(|it| it.number).filter(|it| *it != cluster.eras.current.number);
    let found = PlanStep::BootstrapTakeOver {
        founder: chosen.founder,
        change: chosen.change.clone(),
        former_era,
    };
    let best = facts.status(chosen.furthest);
    let end = candidates[&chosen.furthest].end;
    // The present time is the id of the take-over. The rest words the report and the losses.
    let mut plan = Plan::for_server(&best.name, vec![found], Goal::TakenOver(facts.now_us));
    let end = end.unwrap_or_default();
    plan.report.push(format!("furthest server  {}, at {}", best.name, position_text(end)));
    let lost = match kept {
        Some(era) => describe_kept(facts, era.number, &mut plan),
        None => plan_with_running(facts, &answers, &best, &mut plan)?,
    };
    plan.report.push(match answers[&chosen.founder].take_over.keys_age_ms {
        Some(ms) => format!("keys as of       {} s ago", ms / 1_000),
        None => format!("keys as of       the last change on {}", facts.name(chosen.founder)),
    });
    describe_others(facts, &chosen, &mut plan);
    // Any running server of the current era is further than a kept database. So that database is
    // represented by an empty status, which has no WAL.
    let baseline = if kept.is_some() { ServerStatus::default() } else { best };
    warn_of_more_wal(facts, &baseline, &mut plan);
    discard::add_losses(
        facts,
        &mut plan,
        DiscardKind::Appointment,
        format!("lost             {lost}"),
    )?;
    let text = "the last restore or upgrade can no longer be undone";
    let loses_undo = cluster.eras.former.is_some() && former_era.is_none();
    plan.add_loss(Loss::Undo, loses_undo.then(|| text.to_owned()));
    plan.refuse_unless(lose_commits)
}

/// Returns the era of the kept database, if the take-over must use one. The servers that keep it
/// then compete with the end of that database's WAL.
fn use_kept_database<'a>(
    facts: &'a Facts,
    candidates: &mut BTreeMap<ServerId, Candidate>,
) -> Planned<Option<&'a EraInfo>> {
    let Some(era) = facts.kept_era() else { return Ok(None) };
    let has_raft_leader = candidates.values().any(|it| it.has_leader);
    if has_raft_leader {
        return Ok(None);
    }
    let keeping = facts.servers_keeping(era).map(|it| it.id);
    // `Inquiry::Undo` undoes nothing: it asks whether a server has usable files of this era
    // (`has_former`), and where their WAL ends. An end without the files is of no use here.
    for (id, found) in facts.ask(keeping, Inquiry::Undo(era.clone()))? {
        let end = if found.has_former { found.former_end } else { None };
        candidates.entry(id).and_modify(|it| it.end = end);
    }
    Ok(Some(era))
}

/// Refuses if this server cannot begin a take-over, or if a running server's WAL is unknown.
fn check_preconditions(facts: &Facts) -> Planned<()> {
    let cluster = &facts.cluster;
    let own = facts.status(facts.own_id);
    let is_admitted = cluster.sites.generation.admitted.contains(&own.id);
    // A replaced server may begin another take-over only if the earlier one has admitted it, but is
    // stuck. The status then advises a command (`remedies`) instead of waiting.
    let needs_operator = || advice(facts).is_some_and(|it| !it.remedies.is_empty());
    if own.membership.replaced && !(is_admitted && needs_operator()) {
        return refuse(own.note);
    } else if cluster.epoch == Epoch(0) {
        return refuse(
            "this server does not know its cluster yet; try again, or use another server. If its \
             node is excluded and no other is left, see `pgraft failover abandon`",
        );
    } else if cluster.sites.is_unsupported {
        return refuse("a server had an older pgraft; see `pgraft failover abandon`");
    }
    // Each of these could be a primary, or have the most WAL.
    let is_unclear = |it: &&ServerStatus| {
        let connects_without_status = it.listens;
        let runs_without_lsn = it.health.complete && it.running && it.wal.flush_lsn.is_none();
        connects_without_status || runs_without_lsn
    };
    let mut able = facts.servers.iter().filter(|it| !facts.is_delayed(it.id));
    let Some(ServerStatus { name, note, .. }) = able.find(is_unclear) else { return Ok(()) };
    refuse(format!(
        "nothing was changed: {name} runs, but has not said how much WAL it has ({note}); try \
         again, or stop it to go on without it"
    ))
}

/// Summarizes what a server could contribute, from its status and its answer.
fn candidate(facts: &Facts, answers: &Answers<'_>, id: ServerId) -> Candidate {
    let cluster = &facts.cluster;
    let status = facts.status(id);
    let TakeOverReport { last_pulse, applied, has_leader, .. } = answers[&id].take_over;
    let lacks_majority =
        facts.lacks_majority() && answers.values().all(|it| !it.take_over.has_leader);
    // A live primary normally forbids a take-over, which `knows_primary` reports. The exception is
    // a primary at this site that refuses clients or has lost the Raft majority. It takes part in
    // the take-over as one of the survivors.
    let survives = |it: &ServerStatus| {
        it.role == Role::Primary
            && (!it.open || lacks_majority)
            && cluster.site_of(it.id) == cluster.site_of(facts.own_id)
    };
    // A recent pulse proves a live primary, too, unless it came from such a survivor. The stored
    // pulse names no sender, so its timeline decides.
    let is_from_survivor = |end: Position| {
        facts.servers.iter().any(|it| survives(it) && it.wal.timeline >= Some(end.timeline))
    };
    Candidate {
        knows_primary: match status.role {
            Role::Primary => !survives(&status),
            Role::Promoting | Role::Abandoned => true,
            _ => last_pulse.is_some_and(|pulse| {
                pulse.age_ms < cluster.failover_after_ms.into()
                    && !is_from_survivor(pulse.primary_end)
            }),
        },
        is_primary: status.role == Role::Primary,
        end: if facts.has_database(&status) { wal_end(&status) } else { None },
        is_complete: status.health.complete,
        is_joining: status.membership.replaced,
        is_fit: status.health.fit,
        applied,
        has_leader,
    }
}

/// Turns an objection into a refusal with its remedy.
fn explain_objection<T>(facts: &Facts, why: Objection) -> Planned<T> {
    let cluster = &facts.cluster;
    match why {
        Objection::Primary(id) => {
            let hears = matches!(facts.status(id).role, Role::Standby | Role::Waiting);
            let name = facts.name(id);
            let verb = if hears { "hears" } else { "is" };
            let remedy = match facts.primary().filter(|it| it.id != facts.own_id) {
                Some(it) if facts.lacks_majority() => format!("run this command on {}", it.name),
                _ if cluster.is_at_other_site(facts.own_id) => {
                    "use `pgraft failover switch --site`".into()
                }
                _ => "see `pgraft failover status`".to_owned(),
            };
            // The objection may soon end: the pulse of a primary that has just failed expires, and
            // a primary without enough standbys stops serving. `refuse_after` then has the command
            // planned again for up to `failover_after_ms`.
            let may_end = !facts.answers(cluster.primary) || !facts.has_standbys_for(id);
            refuse_after(
                if may_end { u64::from(cluster.failover_after_ms) } else { 0 },
                format!("{name} {verb} a primary; {remedy}, or stop that primary first"),
            )
        }
        Objection::Failover => refuse(
            "enough voters and nodes run for a failover without a loss; see `pgraft failover \
             status`",
        ),
        Objection::NoData => refuse(format!(
            "no server at this site could become the primary: it needs a consistent data \
             directory, a running PostgreSQL and no delay; {}",
            match facts.has_leader
                || facts.answering().any(|it| it.health.complete && it.delay.is_none())
            {
                true => "see `pgraft failover status`".to_owned(),
                false => remedies::without_take_over(facts).text,
            }
        )),
        Objection::NoNode => refuse(format!(
            "no node at this site answers; repair one, or else {}",
            remedies::without_take_over(facts).text
        )),
    }
}

/// If the archive continues the WAL of `best`, adds a first step that fetches the rest. Returns the
/// LSN that the server will then have.
fn plan_archive_fetch(facts: &Facts, best: &ServerStatus, plan: &mut Plan) -> Planned<Lsn> {
    let id = best.id;
    let own = best.wal.flush_lsn.unwrap_or(Lsn::INVALID);
    let found = facts.ask([id], Inquiry::ArchiveEnd)?[&id];
    // A primary has all of its timeline, and nothing else may write into its WAL.
    let end = found.end.filter(|end| *end > own && best.role != Role::Primary);
    plan.steps.splice(..0, end.map(|end| PlanStep::FetchArchivedWal(id, end)));
    let state = match (end, found.problems.first()) {
        (Some(end), _) => Some(format!("has WAL up to {end}, which is replayed first")),
        (None, Some(why)) => Some(format!("is not used: {why}")),
        (None, None) => found.end.map(|_| "delivers no later WAL".to_owned()),
    };
    plan.report.extend(state.map(|it| format!("the archive      {it}")));
    // A later timeline in the archive is not followed. It can come from a failover among the
    // unreachable servers, but just as well from somebody's test of a backup.
    let text = |it| {
        format!(
            "not replayed     timeline {it} in the archive; only a restore by hand with \
             recovery_target_timeline = {it} gets its commits"
        )
    };
    plan.add_loss(Loss::SavableCommits, found.later_timeline.map(text));
    Ok(end.unwrap_or(own))
}

/// Adds to the report which kept database is used. Returns the text that says what is lost. A later
/// era has a higher number, so the cluster can have left such a one only by an undo.
fn describe_kept(facts: &Facts, era: Era, plan: &mut Plan) -> String {
    let (database, lost) = match era.cmp(&facts.cluster.eras.current.number) {
        std::cmp::Ordering::Less => (
            "the previous one, from before the last restore or upgrade",
            "that restore or upgrade, and all commits after this position",
        ),
        std::cmp::Ordering::Equal => {
            ("the one to which the cluster was changing", "all commits after this position")
        }
        std::cmp::Ordering::Greater => (
            "the previous one, from before the last undo",
            "that undo, and all commits after this position",
        ),
    };
    plan.report.push(format!("database         {database}"));
    plan.report.push("the archive      is not used, because this database is stopped".to_owned());
    lost.to_owned()
}

/// Completes the plan for the running database of `best`: adds the report, and any step that
/// fetches WAL from the archive. Returns the text that says how much is lost at least.
fn plan_with_running(
    facts: &Facts,
    answers: &Answers<'_>,
    best @ ServerStatus { name, .. }: &ServerStatus,
    plan: &mut Plan,
) -> Planned<String> {
    let doubt =
        if best.health.blank { ", which is blank: pgraft does not know its past" } else { "" };
    plan.report.push(format!("database         the present one of {name}{doubt}"));
    if best.role == Role::Primary {
        plan_archive_fetch(facts, best, plan)?;
        return Ok(format!("no commit of {name}, but all commits of a later primary"));
    }
    let pulses = || answers.values().filter_map(|it| it.take_over.last_pulse);
    plan.report.push(match answers[&best.id].take_over.last_commit.as_str() {
        "" => "its last commit  none since its start".to_owned(),
        time => format!("its last commit  {time}"),
    });
    plan.report.push(match pulses().map(|pulse| pulse.age_ms).min() {
        Some(ms) => format!("last pulse       {} s ago", ms / 1_000),
        None => "last pulse       unknown, because pgraft run has started since".to_owned(),
    });
    let reached = plan_archive_fetch(facts, best, plan)?;
    let ends = facts.answering().filter_map(wal_end).chain(pulses().map(|pulse| pulse.primary_end));
    let missing = ends.max().unwrap_or_default().lsn.bytes_since(reached);
    let uses_archive = best.wal.flush_lsn.is_none_or(|flushed| reached > flushed);
    let last = if uses_archive {
        "the archive's end"
    } else if pulses().next().is_some() {
        "the last pulse"
    } else {
        "this position"
    };
    Ok(format!("{missing} bytes of WAL for certain, and all commits after {last}"))
}

/// Adds to the plan the servers and witnesses that are left out, and the admitted servers whose WAL
/// is unknown.
fn describe_others(facts: &Facts, chosen: &take_over::TakeOverPlan, plan: &mut Plan) {
    let members = &facts.cluster.members;
    let admitted = &chosen.generation.admitted;
    let line = |title: &str, ids: Vec<ServerId>, advice: &str| {
        (!ids.is_empty()).then(|| format!("{title:16} {}{advice}", facts.names(ids)))
    };
    // `has_rejoined` marks the old id of a server that has since joined under a new one.
    let others = members.keys().filter(|id| !admitted.contains(id) && !has_rejoined(members, **id));
    let (closed, absent) = others.partition(|id| facts.answers(**id));
    plan.report.extend(line("will be closed", closed, "; see `pgraft failover rejoin`"));
    let witnesses = facts.nodes.iter().map(|it| it.id).filter(|id| !members.contains_key(id));
    let advice = "; afterwards, replace it, or restart it with a file `rejoin` in its data_dir";
    plan.report.extend(line("witness", witnesses.collect(), advice));

    let advice = ", until they reach this cluster; keep them stopped";
    let text = line("can still commit", absent, advice);
    plan.add_loss(
        Loss::FutureCommits,
        text.unwrap_or("can still commit no known server".to_owned()),
    );
    let is_silent = |id: &ServerId| {
        *id != chosen.furthest && !facts.is_delayed(*id) && wal_end(&facts.status(*id)).is_none()
    };
    let silent = admitted.iter().copied().filter(is_silent).collect();
    plan.add_loss(
        Loss::SavableCommits,
        line("may have more", silent, "; start them first, if you can"),
    );
}

/// Warns if a server that the take-over does not use has more WAL than `best`.
fn warn_of_more_wal(facts: &Facts, best: &ServerStatus, plan: &mut Plan) {
    if let Some(ServerStatus { name, membership: MembershipStatus { replaced, .. }, .. }) =
        facts.further_than(best)
    {
        let command = if *replaced { "`pgraft failover abandon`" } else { "the command" };
        let text = format!("more WAL         on {name}; to keep it, run {command} there instead");
        plan.add_loss(Loss::SavableCommits, text);
    }
}
