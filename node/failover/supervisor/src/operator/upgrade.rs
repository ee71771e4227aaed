//! Plans `pgraft failover upgrade --bindir`, a major upgrade of PostgreSQL with `pg_upgrade`. Each
//! server first checks the new version. The plan then tells the operator what `pg_upgrade` does not
//! carry over, and begins the operation in the failover state machine. The upgraded database is a
//! new *era*; the old one is kept for `--undo`.

use pgraft_failover::{Cluster, Era, EraChange, EraInfo, Operation, OperationKind};

use super::eras::Opening;
use super::facts::{Facts, Findings, Inquiry};
use super::plans::{Loss, Plan, Planned, listed, refuse};
use super::questions::Answers;

/// The first version whose logical slots and subscriptions `pg_upgrade` carries over.
const KEEPS_LOGICAL: u32 = 17;

/// Plans the upgrade. If it runs already, the plan only waits for it. `alone` and `check` are the
/// flags of the command. With `rehearses`, the checks load the schema into the new version.
/// With `alone`, the new database takes commits before a standby has it. With `check`, the caller
/// only shows the plan.
pub(super) fn begin(
    facts: &Facts,
    bindir: &str,
    alone: bool,
    check: bool,
    rehearses: bool,
) -> Planned {
    let Cluster { eras, rule, primary, .. } = &facts.cluster;
    let old = facts.current_era().major;
    let major = facts.parse_argument(Inquiry::Programs(bindir.to_owned()))?.major;
    let is_same =
        |it: &Operation| matches!(it.kind, OperationKind::Upgrade { .. }) && it.era.major == major;
    if !check && eras.operation.iter().any(is_same) {
        let text = format!("the upgrade to PostgreSQL {major} has begun already");
        let steps = Vec::from_iter(alone.then(|| facts.era_step(EraChange::AllowAlone)));
        return Ok(Plan { steps, ..Plan::with_report(text, facts.era_goal(eras.last_operation)) });
    }
    // No other operation may run, and every server must take part.
    facts.check_idle()?;
    facts.check_servers(|_| true)?;
    if major <= old {
        return refuse(format!(
            "{bindir} has PostgreSQL {major}, and the cluster runs {old}; name a later one"
        ));
    }
    facts.check_working()?;
    // The era gets its number when the operation begins.
    let era = EraInfo { number: Era(0), major, bindir: bindir.to_owned() };
    // Without a standby that has all commits, an undo needs the primary's own files unchanged.
    // So `pg_upgrade --link` is used only if each commit waits for at least one standby.
    let links = rule.standbys > 0;
    let answers = facts.ask_all(Inquiry::Upgrade { era: era.clone(), links, rehearses })?;
    let primary_answer = answers.get(primary);
    let mut problems = facts.problems(&answers);
    problems.extend(primary_answer.is_none().then(|| "there is no primary; try again".to_owned()));
    // `pg_upgrade` refuses to carry over a logical slot with unread changes.
    let unread = primary_answer
        .iter()
        .flat_map(|it| &it.slots)
        .filter(|slot| slot.is_logical && !slot.is_active && old >= KEEPS_LOGICAL);
    problems.extend(listed(
        "these logical slots can have unread changes; start their readers, or drop them",
        unread.map(|slot| &slot.name),
    ));
    let approval = if problems.is_empty() { primary_answer } else { None };
    let Some(primary_answer) = approval else {
        let problems = problems.join("\n");
        return refuse(format!("the upgrade would fail, so nothing was changed\n{problems}"));
    };
    let kind =
        OperationKind::Upgrade { links, slots: primary_answer.physical_slots().cloned().collect() };
    let opening = if alone { Opening::Alone } else { Opening::WithQuorum };
    let mut plan = facts.begin_operation(era, kind, *primary, opening);
    plan.report.push(format!("all servers can go from PostgreSQL {old} to {major}"));
    if !links {
        plan.report
            .push("no standby has all commits, so the files are copied instead of linked".into());
    }
    add_consequences(&mut plan, &answers, primary_answer, old);
    facts.warn_of_delayed_standbys(&mut plan, *primary);
    Ok(plan)
}

/// Adds to the plan what an upgrade from the major version `old` does not carry over unchanged.
fn add_consequences(plan: &mut Plan, answers: &Answers<'_>, primary: &Findings, old: u32) {
    let what = "physical slots that are created again; their readers need a new base";
    plan.add_loss(Loss::PhysicalSlots, listed(what, primary.physical_slots()));
    if old < KEEPS_LOGICAL {
        let what = "logical slots that are lost; create them again";
        plan.add_loss(Loss::LogicalSlots, listed(what, primary.logical_slots()));
        let what = "subscriptions that you must enable and refresh afterwards";
        plan.add_loss(Loss::Subscriptions, listed(what, &primary.subscriptions));
    } else {
        plan.report.extend(listed("logical slots that are kept", primary.logical_slots()));
        let what = "if a standby is promoted after a failure, it needs its own copy of these slots";
        plan.add_loss(Loss::LogicalSlots, listed(what, primary.logical_slots()));
    }
    let what =
        "replication origins that are lost; stop their programs, and note the last positions";
    plan.add_loss(Loss::Subscriptions, listed(what, &primary.origins));
    plan.report.extend(primary.remarks.iter().cloned());
    plan.add_loss(Loss::UnloggedTables, "unlogged tables are emptied".to_owned());
    let is_only_on_standby = |name: &&String| primary.slots.iter().all(|slot| slot.name != **name);
    let of_standbys =
        answers.values().flat_map(|it| &it.slots).map(|slot| &slot.name).filter(is_only_on_standby);
    plan.add_loss(Loss::PhysicalSlots, listed("slots of standbys that are lost", of_standbys));
    // The field is `None` if the WAL is not archived.
    plan.report.extend(primary.uses_pgbackrest.map(|is_pgbackrest| match is_pgbackrest {
        true => "afterwards, run `pgbackrest stanza-upgrade`, and make a backup".to_owned(),
        false => "the archive continues; afterwards, make a base backup".to_owned(),
    }));
}
