//! Carries out the steps of restores and upgrades, and founds the cluster again with another
//! database. Until then, appointments go on as usual, so a failure needs no way back.

use crate::api::{Cluster, Rule, ServerId};
use crate::eras::{Former, Kind, Loss, Operation, Stage, Step};
use crate::numbers::Era;
use crate::refusal::Refusal;
use crate::{discards, moves};

/// `known` is the last operation that the sender knows, so a late step has no effect.
pub(crate) fn step(cluster: &mut Cluster, known: Era, step: Step) -> Result<(), Refusal> {
    let eras = &mut *cluster.eras;
    match (step, &mut eras.operation) {
        _ if known != eras.last => return Err(Refusal::Busy),
        (Step::Begin { era, kind, server, is_alone, present }, _)
            if era.number > known && present.number == eras.current.number =>
        {
            let (stage, (report, objectors)) = (Stage::Preparing, Default::default());
            (eras.last, eras.current, eras.failure) = (era.number, present, None);
            begin(cluster, Operation { era, kind, server, is_alone, stage, report, objectors })?;
        }
        (Step::Pass(Stage::Open, why), Some(it)) if it.stage == Stage::Open => {
            let failure = (!why.is_empty()).then(|| format!("the new database serves, but {why}"));
            (eras.operation, eras.failure) = (None, failure);
        }
        (Step::Pass(stage, report), Some(it)) if it.stage == stage => {
            it.stage = match (stage, &it.kind) {
                (Stage::Preparing, Kind::Restore { .. }) => Stage::Ready,
                (Stage::Ready, _) => Stage::Accepted,
                (Stage::Preparing | Stage::Accepted | Stage::Due, _) => Stage::Due,
                (Stage::Closed | Stage::Open, _) => Stage::Open,
            };
            it.report += &report;
        }
        (Step::Alone, Some(it)) => it.is_alone = true,
        (Step::Seal { epoch, system }, Some(it))
            if epoch == cluster.epoch && it.stage == Stage::Due =>
        {
            // A primary that has gone on alone has the only files to which an undo could return.
            if matches!(it.kind, Kind::Upgrade { links: true, .. }) && cluster.rule.standbys == 0 {
                let why = "no standby has all commits any more; try again".to_owned();
                (eras.operation, eras.failure) = (None, Some(why));
                return Ok(());
            }
            refound(cluster, system);
        }
        (Step::Cancel(why), Some(it)) if it.stage < Stage::Closed => eras.give_up(why),
        // The appointment after a failure can overtake the reason.
        (Step::Cancel(why), None) if eras.failure == Some(Refusal::PrimaryChanged.to_string()) => {
            eras.failure = Some(why);
        }
        (Step::Object(server, why), Some(it)) if it.stage == Stage::Closed => {
            it.objectors.insert(server);
            let are_enough =
                |former: &Former| is_enough(&former.rule, |id| it.objectors.contains(id));
            if server == it.server || eras.former.as_ref().is_some_and(are_enough) {
                let why = format!("{why}; the cluster returns to its former database");
                go_back(cluster);
                cluster.eras.give_up(why);
            }
        }
        (Step::Finish, None) => (eras.former, eras.kept, eras.failure) = Default::default(),
        _ => return Err(Refusal::Busy),
    }
    // An undo can be taken back only while it runs.
    let eras = &mut *cluster.eras;
    eras.former.take_if(|it| eras.operation.is_none() && it.era.number > eras.current.number);
    Ok(())
}

fn begin(cluster: &mut Cluster, mut new: Operation) -> Result<(), Refusal> {
    match (&new.kind, cluster.eras.stage()) {
        (Kind::Upgrade { .. }, _) if new.server != cluster.primary => {
            return Err(Refusal::PrimaryChanged);
        }
        (Kind::Undo(_), _) if cluster.eras.former.is_none() => return Err(Refusal::Busy),
        (Kind::Undo(_), Some(Stage::Closed)) => {
            go_back(cluster);
            new.stage = Stage::Open;
        }
        (Kind::Undo(_), None | Some(Stage::Open | Stage::Due)) => new.stage = Stage::Due,
        (_, None) => {}
        (_, Some(_)) => return Err(Refusal::Busy),
    }
    cluster.eras.operation = Some(new);
    Ok(())
}

/// Whether a primary can get no commit acknowledged without these voters.
fn is_enough(rule: &Rule, is_one: impl Fn(&ServerId) -> bool) -> bool {
    rule.voters.iter().filter(|id| is_one(id)).count() >= rule.voters.len() - rule.standbys
}

/// What follows from the rule and from the statements.
pub(crate) fn advance(cluster: &mut Cluster) {
    let has_left = |id: &ServerId| cluster.left(*id).is_some();
    let has_no_primary = cluster.discards.deposing == cluster.eras.last
        || has_left(&cluster.primary)
        || is_enough(&cluster.rule, has_left);
    let Some(it) = &mut cluster.eras.operation else { return };
    match (it.stage, &it.kind) {
        (Stage::Closed, _) if cluster.rule.standbys > 0 => it.stage = Stage::Open,
        (Stage::Due, Kind::Undo(Loss::Primary)) => refound(cluster, cluster.system),
        (Stage::Due, Kind::Restore { .. } | Kind::Undo(Loss::Commits)) if has_no_primary => {
            refound(cluster, cluster.system);
        }
        _ => {}
    }
}

/// The new database of an upgrade would lack the commits of the next epoch.
pub(crate) fn on_appointment(cluster: &mut Cluster) {
    let is_void =
        |it: &mut Operation| matches!(it.kind, Kind::Upgrade { .. }) && it.stage < Stage::Closed;
    if cluster.eras.operation.take_if(is_void).is_some() {
        cluster.eras.failure = Some(Refusal::PrimaryChanged.to_string());
    }
}

fn refound(cluster: &mut Cluster, new_system: u64) {
    discards::note_ending(cluster);
    let is_unsettled = cluster.is_unsettled();
    let Cluster { eras, discards, system, primary, rule, .. } = cluster;
    let Some(it) = &mut eras.operation else { return };

    let (era, is_linked) =
        (eras.current.clone(), matches!(it.kind, Kind::Upgrade { links: true, .. }));
    let left = Former { era, system: *system, primary: *primary, rule: rule.clone(), is_linked };
    if let Kind::Undo(loss) = it.kind {
        it.stage = Stage::Open;
        go_back(cluster);
        // A reader of a slot has got positions that are used again, also without a commit of a
        // client.
        cluster.discards.timeline = cluster.timeline;
        if loss != Loss::None {
            discards::note_loss(cluster);
        }
        // The former database may not start.
        cluster.eras.former = Some(left);
        return;
    }
    // A restored database has no slots, and those of the kept one are right if it returns unused.
    if is_unsettled || matches!(it.kind, Kind::Restore { .. }) {
        discards.unsettled.insert(it.era.number);
    }
    let founder = it.server;
    (eras.current, eras.former) = (it.era.clone(), Some(left));
    it.stage = Stage::Closed;
    // The others have no data yet. As voters, they would be needed to appoint the founder.
    begin_epoch(cluster, new_system, founder, Rule::majority([founder].into()));
}

/// Each server takes its former database again, so the former rule finds all its commits.
fn go_back(cluster: &mut Cluster) {
    let Some(Former { era, system, primary, rule, .. }) = cluster.eras.former.take() else {
        return;
    };
    cluster.eras.kept.remove(&era.number);
    cluster.eras.current = era;
    begin_epoch(cluster, system, primary, rule);
}

/// All tickets become void. No run has the number 0, so an appointment must follow.
fn begin_epoch(cluster: &mut Cluster, system: u64, primary: ServerId, rule: Rule) {
    moves::follow_database(cluster, primary, &rule);
    (cluster.system, cluster.rule) = (system, rule);
    cluster.begin_epoch(primary, 0);
}
