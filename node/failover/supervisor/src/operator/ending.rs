//! Plans `--undo` and `--cancel` of `pgraft failover restore` and `upgrade`.
//!
//! A restore or an upgrade (an *operation*) switches the cluster to a new database, which begins a
//! new *era* with a higher number. The servers keep the *former* database. The last stages are
//! `StopPrimary`, then the switch, `AwaitingQuorum` (no commits yet), and `Open` (commits are
//! allowed). With an operation that leads from database A to B:
//!
//! - Before the switch, `--cancel` ends the operation, and the cluster keeps A.
//! - After the switch, `--undo` returns to A. The undo is an operation too, and goes from its own
//!   switch directly to `Open`.
//! - If A then does not start, `--cancel` *reverses* the undo: a second undo leads to B again.
//!
//! `of_upgrade` is true if the operator has typed `upgrade`, and false for `restore`. Each command
//! acts only on its own operations.

use pgraft_failover::{
    self as machine, EraChange, FormerEra, OperationKind, OperationStage, QuorumRule, ServerId,
};

use super::discard::{self, DiscardKind};
use super::eras::Opening;
use super::facts::{Facts, Inquiry};
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, listed, refuse};
use super::progress::{command, is_of_upgrade, is_reversing_undo};
use super::questions::Answers;

/// Fails if the running or last operation is one of the other command.
pub(super) fn check_command(facts: &Facts, of_upgrade: bool, flag: &str) -> Planned<()> {
    let is_of_other_command = is_of_upgrade(facts).is_some_and(|last| last != of_upgrade);
    if !is_of_other_command {
        return Ok(());
    }
    let [wrong, right] = [of_upgrade, !of_upgrade].map(command);
    refuse(format!(
        "the last operation is no {wrong}; did you mean `pgraft failover {right} {flag}`?"
    ))
}

/// Fails unless enough of the former database's voters (its primary and synchronous standbys)
/// answer to choose a primary with all its commits. Returns the servers' answers.
///
/// If the present database does not serve either, one server with the files is enough, which the
/// operator can later promote with `force`. The possible loss is then added to `plan`.
fn check_can_return_to<'a>(
    facts: &'a Facts,
    former: &FormerEra,
    plan: &mut Plan,
) -> Planned<Answers<'a>> {
    let answers = facts.ask_all(Inquiry::Undo(former.era.clone()))?;
    let QuorumRule { voters, standbys } = &former.rule;
    let has_files = |id: &ServerId| answers.get(id).is_some_and(|it| it.has_former);
    let furthest_end =
        voters.iter().filter(|id| has_files(id)).map(|id| answers[id].former_end).max().flatten();
    // A voter that was being rewound has no usable files, but knows where its WAL ended. It still
    // counts, if a voter with the files has at least as much WAL.
    let counts = |id: &ServerId| {
        has_files(id)
            || answers
                .get(id)
                .and_then(|it| it.former_end)
                .is_some_and(|end| furthest_end.is_some_and(|furthest| end <= furthest))
    };
    let lacking = Vec::from_iter(voters.iter().filter(|id| !counts(id)).map(|id| facts.name(*id)));
    let mut problems = facts.problems(&answers);
    // Each commit is on the primary and `standbys` other voters, so `standbys` voters may be
    // missing. If the primary has committed alone, it is enough by itself.
    let lacks_quorum = lacking.len() > *standbys && !(*standbys == 0 && counts(&former.primary));
    if lacks_quorum {
        let text = listed("too many voters are down or lack the former database", lacking);
        match facts.serving_primary().is_none() && answers.keys().any(has_files) {
            true => plan.add_loss(
                Loss::SavableCommits,
                text.map(|it| format!("{it}; the status will say how to go on without them")),
            ),
            false => problems.extend(text),
        }
    }
    if problems.is_empty() { Ok(answers) } else { refuse(problems.join("\n")) }
}

/// Plans an undo that discards commits. `commits` is the line that tells the operator which ones.
/// Of `plan`, only the losses are kept.
fn plan_lossy_return(
    facts: &Facts,
    to: &FormerEra,
    answers: &Answers<'_>,
    mut plan: Plan,
    commits: String,
) -> Planned {
    discard::add_losses(
        facts,
        &mut plan,
        DiscardKind::Database(&Vec::from_iter(answers.values().copied())),
        commits,
    )?;
    // In `AwaitingQuorum`, the primary takes no commits yet, so it need not be stopped.
    let mut loss = machine::UndoLoss::Commits;
    if facts.cluster.eras.stage() != Some(OperationStage::AwaitingQuorum)
        && !discard::can_stop_primary(facts)
    {
        discard::warn_of_running_primary(facts, &mut plan);
        // The undo does not wait for the primary: the operator vouches that it does not run.
        loss = machine::UndoLoss::Primary;
    }
    Ok(Plan {
        losses: plan.losses,
        ..facts.begin_operation(
            to.era.clone(),
            OperationKind::Undo(loss),
            to.primary,
            Opening::WithQuorum,
        )
    })
}

/// Plans the return to the database from before the last restore or upgrade.
pub(super) fn undo(facts: &Facts, of_upgrade: bool, lose_commits: bool) -> Planned {
    let eras = &facts.cluster.eras;
    let what = command(of_upgrade);
    check_command(facts, of_upgrade, "--undo")?;
    match eras.operation.as_ref().map(|it| (&it.kind, it.stage)) {
        Some((OperationKind::Restore { .. } | OperationKind::Upgrade { .. }, stage))
            if stage < OperationStage::AwaitingQuorum =>
        {
            return refuse("the cluster still has its database; use --cancel");
        }
        Some((OperationKind::Undo(_), OperationStage::Open)) if !is_reversing_undo(eras) => {
            return Ok(Plan::with_report(
                "the undo has begun already",
                facts.era_goal(eras.current.number),
            ));
        }
        _ => {}
    }
    // From an undo's switch until its end, `former` is the undone database, which has the higher
    // number. Afterwards it is `None`.
    let Some(former) = eras.former.as_ref().filter(|it| it.era.number < eras.current.number) else {
        return refuse(format!(
            "no {what} can be undone: only the last operation can, once, and before --finish"
        ));
    };
    let mut plan = facts.begin_operation(
        former.era.clone(),
        OperationKind::Undo(machine::UndoLoss::None),
        former.primary,
        Opening::WithQuorum,
    );
    let answers = check_can_return_to(facts, former, &mut plan)?;
    let is_unchanged = answers.get(&facts.cluster.primary).is_some_and(|it| it.is_unchanged);
    // The undo of an upgrade is lossless if no client has written since. Such an undo fails if a
    // client still commits before the primary has stopped. So `--lose-commits` always selects the
    // lossy kind, which goes on in that case.
    if of_upgrade
        && !lose_commits
        && (is_unchanged || eras.stage() == Some(OperationStage::AwaitingQuorum))
    {
        plan.report.push("no commit has followed the upgrade, so none is lost".to_owned());
        let present = facts.ask_primary(Inquiry::Slots)?;
        let slots = answers.values().copied().chain(present).flat_map(|it| it.logical_slots());
        let what = "logical slots that are lost, so their subscribers need a new copy";
        plan.add_loss(Loss::LogicalSlots, listed(what, slots));
    } else {
        let commits = format!("lost: all commits since the {what}{}", facts.wal_end_text());
        plan = plan_lossy_return(facts, former, &answers, plan, commits)?;
    }
    // The flag is `--lose-commits`. The undo of a restore always discards commits, so it needs the
    // flag only if a primary may go on committing, or if absent voters may have more commits.
    let needs_flag = plan.loses(Loss::FutureCommits)
        || plan.loses(Loss::SavableCommits)
        || (of_upgrade && plan.loses(Loss::Commits));
    plan.refuse_unless(lose_commits || !needs_flag)
}

/// Plans the end of an operation that has not replaced the database, or of an undo that is stuck.
pub(super) fn cancel(facts: &Facts, of_upgrade: bool) -> Planned {
    let eras = &facts.cluster.eras;
    if eras.operation.is_some() {
        check_command(facts, of_upgrade, "--cancel")?;
    }
    match (eras.operation.as_ref().map(|it| (&it.kind, it.stage)), &eras.former) {
        // A repeated `--cancel` plans the reversal again, instead of canceling it.
        (Some((_, OperationStage::StopPrimary)), _) if is_reversing_undo(eras) => {
            reverse_undo(facts)
        }
        (Some((_, stage)), _) if stage < OperationStage::AwaitingQuorum => {
            let steps = vec![facts.era_step(EraChange::Cancel("it was canceled".to_owned()))];
            Ok(Plan {
                steps,
                ..Plan::with_report("canceled; the cluster keeps its database", Goal::StepsDone)
            })
        }
        (Some((OperationKind::Undo(_), _)), _) if facts.serving_primary().is_none() => {
            reverse_undo(facts)
        }
        _ => refuse(
            "nothing can be canceled; --undo returns from a new database, and an upgrade that \
             still checks the servers ends with its command",
        ),
    }
}

/// Reverses an undo whose database takes no commits yet. It can begin to take some at any time, so
/// the plan must expect to discard commits.
fn reverse_undo(facts: &Facts) -> Planned {
    let eras = &facts.cluster.eras;
    let Some(before_undo) = eras.former.as_ref().filter(|it| it.era.number > eras.current.number)
    else {
        // There is no database to return to. Completing the last stage just ends the operation.
        let steps = vec![facts.era_step(EraChange::StageDone(OperationStage::Open, String::new()))];
        let text = "the operation has ended; repair the servers, or restore a backup";
        return Ok(Plan { steps, ..Plan::with_report(text, Goal::StepsDone) });
    };
    let mut plan = Plan::default();
    let answers = check_can_return_to(facts, before_undo, &mut plan)?;
    let text = "the undo is canceled; if the former database still opens, its new commits are lost";
    plan_lossy_return(facts, before_undo, &answers, plan, text.to_owned())
}
