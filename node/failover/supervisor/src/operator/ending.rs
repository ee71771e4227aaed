//! `--undo` and `--cancel`, which both commands have. Each acts only on the operation of its own
//! command.

use pgraft_failover::{
    self as machine, EraChange, FormerEra, OperationKind, OperationStage, QuorumRule, ServerId,
};

use super::discard::{self, DiscardKind};
use super::facts::{Facts, Inquiry};
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, listed, refuse};
use super::progress::{command, is_of_upgrade, is_taking_back};
use super::questions::Answers;

/// Fails if the running or last operation is one of the other command.
pub(super) fn check_command(facts: &Facts, of_upgrade: bool, flag: &str) -> Planned<()> {
    if is_of_upgrade(facts) != Some(!of_upgrade) {
        return Ok(());
    }
    let [wrong, right] = [of_upgrade, !of_upgrade].map(command);
    refuse(format!(
        "the last operation is no {wrong}; did you mean `pgraft failover {right} {flag}`?"
    ))
}

/// Fails unless the servers that answer could appoint a primary for this database. If the present
/// database does not serve either, one server is enough: `force` then appoints it.
fn check_way_to<'a>(facts: &'a Facts, former: &FormerEra, plan: &mut Plan) -> Planned<Answers<'a>> {
    let (all, QuorumRule { voters, standbys }) =
        (facts.ask_all(Inquiry::Undo(former.era.clone()))?, &former.rule);
    let has = |id: &ServerId| all.get(id).is_some_and(|it| it.has_former);
    let best = voters.iter().filter(|id| has(id)).map(|id| all[id].former_end).max().flatten();
    let counts = |id: &ServerId| {
        has(id) || all.get(id).and_then(|it| it.former_end).is_some_and(|end| Some(end) <= best)
    };
    let lacking = Vec::from_iter(voters.iter().filter(|id| !counts(id)).map(|id| facts.name(*id)));
    let mut problems = facts.problems(&all);
    if lacking.len() > *standbys && !(*standbys == 0 && counts(&former.primary)) {
        let text = listed("too many voters are down or lack the former database", lacking);
        match facts.serving().is_none() && all.keys().any(has) {
            true => plan.lose(
                Loss::SavableCommits,
                text.map(|it| format!("{it}; the status will say how to go on without them")),
            ),
            false => problems.extend(text),
        }
    }
    if problems.is_empty() { Ok(all) } else { refuse(problems.join("\n")) }
}

/// Completes the plan for a return that discards these commits.
fn go_back(
    facts: &Facts,
    to: &FormerEra,
    all: &Answers<'_>,
    mut plan: Plan,
    commits: String,
) -> Planned {
    discard::add(
        facts,
        &mut plan,
        DiscardKind::Database(&Vec::from_iter(all.values().copied())),
        commits,
    )?;
    let mut loss = machine::UndoLoss::Commits;
    if facts.cluster.eras.stage() != Some(OperationStage::AwaitingQuorum)
        && !discard::can_stop_primary(facts)
    {
        discard::depose(facts, &mut plan);
        loss = machine::UndoLoss::Primary;
    }
    Ok(Plan {
        losses: plan.losses,
        ..facts.begin(to.era.clone(), OperationKind::Undo(loss), to.primary, false)
    })
}

pub(super) fn undo(facts: &Facts, of_upgrade: bool, lose_commits: bool) -> Planned {
    let (eras, what) = (&facts.cluster.eras, command(of_upgrade));
    check_command(facts, of_upgrade, "--undo")?;
    match eras.operation.as_ref().map(|it| (matches!(it.kind, OperationKind::Undo(_)), it.stage)) {
        Some((false, stage)) if stage < OperationStage::AwaitingQuorum => {
            return refuse("the cluster still has its database; use --cancel");
        }
        Some((true, OperationStage::Open)) if !is_taking_back(eras) => {
            return Ok(Plan::saying(
                "the undo has begun already",
                facts.era_goal(eras.current.number),
            ));
        }
        _ => {}
    }
    let Some(former) = eras.former.as_ref().filter(|it| it.era.number < eras.current.number) else {
        return refuse(format!(
            "no {what} can be undone: only the last operation can, once, and before --finish"
        ));
    };
    let mut plan = facts.begin(
        former.era.clone(),
        OperationKind::Undo(machine::UndoLoss::None),
        former.primary,
        false,
    );
    let all = check_way_to(facts, former, &mut plan)?;
    let is_unchanged = all.get(&facts.cluster.primary).is_some_and(|it| it.is_unchanged);
    // With the flag, the undo also goes on if a client commits before the primary has stopped.
    if of_upgrade
        && !lose_commits
        && (is_unchanged || eras.stage() == Some(OperationStage::AwaitingQuorum))
    {
        plan.report.push("no commit has followed the upgrade, so none is lost".to_owned());
        let present = facts.ask_primary(Inquiry::Slots)?;
        let slots = all.values().copied().chain(present).flat_map(|it| it.slots(true));
        let what = "logical slots that are lost, so their subscribers need a new copy";
        plan.lose(Loss::LogicalSlots, listed(what, slots));
    } else {
        let commits = format!("lost: all commits since the {what}{}", facts.end_of_wal());
        plan = go_back(facts, former, &all, plan, commits)?;
    }
    let needs_flag = plan.loses(Loss::FutureCommits)
        || plan.loses(Loss::SavableCommits)
        || (of_upgrade && plan.loses(Loss::Commits));
    plan.refuse_unless(lose_commits || !needs_flag)
}

pub(super) fn cancel(facts: &Facts, of_upgrade: bool) -> Planned {
    let eras = &facts.cluster.eras;
    if eras.operation.is_some() {
        check_command(facts, of_upgrade, "--cancel")?;
    }
    match (eras.operation.as_ref().map(|it| (&it.kind, it.stage)), &eras.former) {
        (Some((_, OperationStage::StopPrimary)), _) if is_taking_back(eras) => {
            take_undo_back(facts)
        }
        (Some((_, stage)), _) if stage < OperationStage::AwaitingQuorum => {
            let steps = vec![facts.era_step(EraChange::Cancel("it was canceled".to_owned()))];
            Ok(Plan {
                steps,
                ..Plan::saying("canceled; the cluster keeps its database", Goal::Steps)
            })
        }
        (Some((OperationKind::Undo(_), _)), _) if facts.serving().is_none() => {
            take_undo_back(facts)
        }
        _ => refuse(
            "nothing can be canceled; --undo returns from a new database, and an upgrade that \
             still checks the servers ends with its command",
        ),
    }
}

/// For an undo whose database has not opened. It can open at any time, and must then stop.
fn take_undo_back(facts: &Facts) -> Planned {
    let eras = &facts.cluster.eras;
    let Some(left) = eras.former.as_ref().filter(|it| it.era.number > eras.current.number) else {
        let steps = vec![facts.era_step(EraChange::StageDone(OperationStage::Open, String::new()))];
        let text = "the operation has ended; repair the servers, or restore a backup";
        return Ok(Plan { steps, ..Plan::saying(text, Goal::Steps) });
    };
    let mut plan = Plan::default();
    let all = check_way_to(facts, left, &mut plan)?;
    let text = "the undo is canceled; if the former database still opens, its new commits are lost";
    go_back(facts, left, &all, plan, text.to_owned())
}
