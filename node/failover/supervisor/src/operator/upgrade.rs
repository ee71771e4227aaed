//! `upgrade --bindir`: the checks, and what the operator must know beforehand.

use pgraft_failover::{Cluster, Era, EraChange, EraInfo, Operation, OperationKind};

use super::facts::{Facts, Findings, Inquiry};
use super::plans::{Loss, Plan, Planned, listed, refuse};
use super::questions::Answers;

/// The first version whose logical slots and subscriptions `pg_upgrade` carries over.
const KEEPS_LOGICAL: u32 = 17;

pub(super) fn begin(
    facts: &Facts,
    bindir: &str,
    alone: bool,
    check: bool,
    rehearses: bool,
) -> Planned {
    let (Cluster { eras, rule, primary, .. }, old) = (&facts.cluster, facts.present().major);
    let major = facts.read(Inquiry::Programs(bindir.to_owned()))?.major;
    let is_same =
        |it: &Operation| matches!(it.kind, OperationKind::Upgrade { .. }) && it.era.major == major;
    if !check && eras.operation.iter().any(is_same) {
        let text = format!("the upgrade to PostgreSQL {major} has begun already");
        let steps = Vec::from_iter(alone.then(|| facts.era_step(EraChange::AllowAlone)));
        return Ok(Plan { steps, ..Plan::saying(text, facts.era_goal(eras.last_operation)) });
    }
    facts.check_idle().and_then(|()| facts.check_servers(|_| true))?;
    if major <= old {
        return refuse(format!(
            "{bindir} has PostgreSQL {major}, and the cluster runs {old}; name a later one"
        ));
    }
    facts.check_working()?;
    // Without a standby that has all commits, the primary's own files are the way back.
    let (era, links) =
        (EraInfo { number: Era(0), major, bindir: bindir.to_owned() }, rule.standbys > 0);
    let all = facts.ask_all(Inquiry::Upgrade { era: era.clone(), links, rehearses })?;
    let (found, mut problems) = (all.get(primary), facts.problems(&all));
    problems.extend(found.is_none().then(|| "there is no primary; try again".to_owned()));
    let unread =
        found.iter().flat_map(|it| &it.slots).filter(|it| it.1 && !it.2 && old >= KEEPS_LOGICAL);
    problems.extend(listed(
        "these logical slots can have unread changes; start their readers, or drop them",
        unread.map(|it| &it.0),
    ));
    let Some(found) = found.filter(|_| problems.is_empty()) else {
        let problems = problems.join("\n");
        return refuse(format!("the upgrade would fail, so nothing was changed\n{problems}"));
    };
    let kind = OperationKind::Upgrade { links, slots: found.slots(false).cloned().collect() };
    let mut plan = facts.begin(era, kind, *primary, alone);
    plan.report.push(format!("all servers can go from PostgreSQL {old} to {major}"));
    if !links {
        plan.report
            .push("no standby has all commits, so the files are copied instead of linked".into());
    }
    add_consequences(&mut plan, &all, found, old);
    facts.leave_behind(&mut plan, *primary);
    Ok(plan)
}

/// What an upgrade from version `old` does not carry over as it is.
fn add_consequences(plan: &mut Plan, all: &Answers<'_>, primary: &Findings, old: u32) {
    let what = "physical slots that are created again; their readers need a new base";
    plan.lose(Loss::PhysicalSlots, listed(what, primary.slots(false)));
    if old < KEEPS_LOGICAL {
        let what = "logical slots that are lost; create them again";
        plan.lose(Loss::LogicalSlots, listed(what, primary.slots(true)));
        let what = "subscriptions that you must enable and refresh afterwards";
        plan.lose(Loss::Subscriptions, listed(what, &primary.subscriptions));
    } else {
        plan.report.extend(listed("logical slots that are kept", primary.slots(true)));
        let what = "if a standby is promoted after a failure, it needs its own copy of these slots";
        plan.lose(Loss::LogicalSlots, listed(what, primary.slots(true)));
    }
    let what =
        "replication origins that are lost; stop their programs, and note the last positions";
    plan.lose(Loss::Subscriptions, listed(what, &primary.origins));
    plan.report.extend(primary.remarks.iter().cloned());
    plan.lose(Loss::UnloggedTables, "unlogged tables are emptied".to_owned());
    let is_own = |name: &&String| primary.slots.iter().all(|it| it.0 != **name);
    let of_standbys = all.values().flat_map(|it| &it.slots).map(|it| &it.0).filter(is_own);
    plan.lose(Loss::PhysicalSlots, listed("slots of standbys that are lost", of_standbys));
    plan.report.extend(primary.archiver.map(|is_pgbackrest| match is_pgbackrest {
        true => "afterwards, run `pgbackrest stanza-upgrade`, and make a backup".to_owned(),
        false => "the archive continues; afterwards, make a base backup".to_owned(),
    }));
}
