//! `--undo`, `--cancel` and `--finish`, which both commands have. Each acts only on the operation
//! of its own command.

use pgraft_failover::{self as machine, Former, Kind, ServerId, Stage, Step};

use super::discard;
use super::facts::{Facts, Inquiry};
use super::goal::Goal;
use super::plans::{Loss, Plan, Planned, listed, refuse};
use super::progress::{command, is_of_upgrade, is_taking_back};
use super::questions::Answers;

/// Fails if the running or last operation is one of the other command.
fn check_command(facts: &Facts, of_upgrade: bool, flag: &str) -> Planned<()> {
    if is_of_upgrade(facts) != Some(!of_upgrade) {
        return Ok(());
    }
    let [wrong, right] = [of_upgrade, !of_upgrade].map(command);
    refuse(format!(
        "the last operation is no {wrong}; did you mean `pgraft failover {right} {flag}`?"
    ))
}

/// Fails unless the servers that answer could appoint a primary for this database.
fn check_way_to<'a>(facts: &'a Facts, former: &Former) -> Planned<Answers<'a>> {
    let all = facts.ask_all(Inquiry::Undo(former.era.clone()))?;
    let mut problems = facts.problems(&all);
    let has = |id: &ServerId| all.get(id).is_some_and(|it| it.has_former);
    let lacking =
        Vec::from_iter(former.rule.voters.iter().filter(|id| !has(id)).map(|id| facts.name(*id)));
    if lacking.len() > former.rule.standbys && !(former.rule.standbys == 0 && has(&former.primary))
    {
        problems.extend(listed("too many voters are down or lack the former database", lacking));
    }
    if problems.is_empty() { Ok(all) } else { refuse(problems.join("\n")) }
}

pub(super) fn undo(facts: &Facts, of_upgrade: bool, lose_commits: bool) -> Planned {
    let (eras, what) = (&facts.cluster.eras, command(of_upgrade));
    check_command(facts, of_upgrade, "--undo")?;
    match eras.operation.as_ref().map(|it| (matches!(it.kind, Kind::Undo(_)), it.stage)) {
        Some((false, stage)) if stage < Stage::Closed => {
            return refuse("the cluster still has its database; use --cancel");
        }
        Some((true, Stage::Open)) if !is_taking_back(eras) => {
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
    let all = check_way_to(facts, former)?;
    let (name, found) = (facts.name(facts.cluster.primary), all.get(&facts.cluster.primary));
    let is_free = eras.stage() == Some(Stage::Closed) || found.is_some_and(|it| it.is_unchanged);
    let loss = match facts.primary() {
        _ if is_free && !lose_commits => machine::Loss::None,
        None if !is_free && facts.cluster.rule.standbys == 0 => machine::Loss::Primary,
        _ => machine::Loss::Commits,
    };
    let mut plan = facts.begin(former.era.clone(), Kind::Undo(loss), former.primary, false);
    if !is_free {
        plan.lose(
            Loss::Commits,
            format!("lost: all commits since the {what}{}", facts.end_of_wal()),
        );
        discard::add_readers(facts, &mut plan)?;
    } else if of_upgrade {
        plan.report.push(format!("no commit has followed the {what}, so none is lost"));
    } else {
        plan.lose(
            Loss::Commits,
            "lost: all commits since the restore; they can begin at any time".to_owned(),
        );
    }
    if is_free {
        let logical = facts.ask_primary(Inquiry::Slots)?.into_iter().flat_map(|it| it.slots(true));
        plan.lose(
            Loss::LogicalSlots,
            listed("logical slots that are lost unless a standby had a copy", logical),
        );
    } else if loss == machine::Loss::Primary {
        plan.lose(
            Loss::FutureCommits,
            format!("{name} has taken commits alone; make sure that it does not run"),
        );
    }
    let needs_flag =
        loss == machine::Loss::Primary || (loss == machine::Loss::Commits && of_upgrade);
    plan.refuse_unless(lose_commits || !needs_flag)
}

pub(super) fn cancel(facts: &Facts, of_upgrade: bool) -> Planned {
    let eras = &facts.cluster.eras;
    if eras.operation.is_some() {
        check_command(facts, of_upgrade, "--cancel")?;
    }
    match (eras.operation.as_ref().map(|it| (&it.kind, it.stage)), &eras.former) {
        (Some((_, Stage::Due)), Some(left)) if is_taking_back(eras) => {
            Ok(Plan::saying("the undo is canceled already", facts.era_goal(left.era.number)))
        }
        (Some((_, stage)), _) if stage < Stage::Closed => {
            let steps = vec![facts.era_step(Step::Cancel("it was canceled".to_owned()))];
            Ok(Plan {
                steps,
                ..Plan::saying("canceled; the cluster keeps its database", Goal::Steps)
            })
        }
        (Some((Kind::Undo(_), _)), _) if facts.serving().is_none() => take_undo_back(facts),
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
        let steps = vec![facts.era_step(Step::Pass(Stage::Open, String::new()))];
        let text = "the operation has ended; repair the servers, or restore a backup";
        return Ok(Plan { steps, ..Plan::saying(text, Goal::Steps) });
    };
    check_way_to(facts, left)?;
    let mut plan =
        facts.begin(left.era.clone(), Kind::Undo(machine::Loss::Commits), left.primary, false);
    let text = "the undo is canceled; if the former database still opens, its new commits are lost";
    plan.lose(Loss::Commits, text.to_owned());
    Ok(plan)
}

pub(super) fn finish(facts: &Facts, of_upgrade: bool) -> Planned {
    let eras = &facts.cluster.eras;
    let goal = facts.era_goal(eras.current.number);
    facts.check_idle()?;
    if !eras.kept.is_empty() {
        check_command(facts, of_upgrade, "--finish")?;
    } else if eras.failure.is_none() {
        return Ok(Plan::saying("the servers keep no other database", goal));
    }
    facts.check_working()?;
    let steps = vec![facts.era_step(Step::Finish)];
    Ok(Plan { steps, ..Plan::saying("the servers delete their other databases", goal) })
}
