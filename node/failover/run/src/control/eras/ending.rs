//! `--undo`, `--cancel` and `--finish`, which both commands have. Each acts only on the operation
//! of its own command.

use std::collections::BTreeMap;

use pgraft_failover::{Appointment, Former, Kind, Loss, Query, ServerId, Stage, Step};

use super::{Asked, listed, losses, slots};
use crate::control::progress::is_taking_back;
use crate::link::protocol::{Findings, Inquiry};
use crate::trouble::{Result, passing};

fn command(of_upgrade: bool) -> &'static str {
    if of_upgrade { "upgrade" } else { "restore" }
}

impl Asked {
    /// Fails if the running or last operation is one of the other command.
    async fn check_command(&self, of_upgrade: bool, flag: &str) -> Result<()> {
        let history: Vec<Appointment> =
            self.server.node.query(Query::History).await?.unwrap_or_default();
        let is_operation = |it: &&str| [false, true].map(command).contains(it);
        let right = match self.cluster.eras.operation.as_ref().map(|it| &it.kind) {
            Some(Kind::Restore { .. }) => Some(command(false)),
            Some(Kind::Upgrade { .. }) => Some(command(true)),
            _ => history.iter().map(|it| &*it.reason).rfind(is_operation),
        };
        match right.filter(|it| *it != command(of_upgrade)) {
            Some(right) => passing(format!(
                "the last operation is no {}; did you mean `pgraft failover {right} {flag}`?",
                command(of_upgrade)
            )),
            None => Ok(()),
        }
    }

    /// Fails unless the servers that answer could appoint a primary for this database.
    async fn check_way_to(&self, former: &Former) -> Result<BTreeMap<ServerId, Findings>> {
        let (all, mut problems) = self.inquire(Inquiry::Undo(former.era.clone())).await;
        let has = |id: &ServerId| all.get(id).is_some_and(|it| it.has_former);
        let lacking = former.rule.voters.iter().filter(|id| !has(id));
        let lacking = Vec::from_iter(lacking.map(|id| self.server.keeper().name_of(*id)));
        if lacking.len() > former.rule.standbys
            && !(former.rule.standbys == 0 && has(&former.primary))
        {
            let what = "too many voters are down or lack the former database";
            problems.extend(listed(what, lacking.iter()));
        }
        if problems.is_empty() { Ok(all) } else { passing(problems.join("\n")) }
    }

    pub(super) async fn undo(
        &self,
        of_upgrade: bool,
        lose_commits: bool,
        check: bool,
    ) -> Result<Vec<String>> {
        let (eras, what) = (&self.cluster.eras, command(of_upgrade));
        self.check_command(of_upgrade, "--undo").await?;
        match eras.operation.as_ref().map(|it| (matches!(it.kind, Kind::Undo(_)), it.stage)) {
            Some((false, stage)) if stage < Stage::Closed => {
                return passing("the cluster still has its database; use --cancel");
            }
            Some((true, Stage::Open)) if !is_taking_back(eras) => {
                return Ok(vec!["the undo has begun already".to_owned()]);
            }
            _ => {}
        }
        let Some(former) = eras.former.as_ref().filter(|it| it.era.number < eras.current.number)
        else {
            return passing(format!(
                "no {what} can be undone: only the last operation can, once, and before --finish"
            ));
        };
        let all = self.check_way_to(former).await?;
        let (name, found) =
            (self.server.keeper().name_of(self.cluster.primary), all.get(&self.cluster.primary));
        let is_free =
            eras.stage() == Some(Stage::Closed) || found.is_some_and(|it| it.is_unchanged);
        let mut lines = vec![format!("lost: all commits since the {what}{}", self.end_of_wal())];
        let readers = self.ask_primary(Inquiry::Slots).await;
        lines.extend(losses(readers.as_ref()));
        let loss = if is_free {
            lines = vec![format!("no commit has followed the {what}, so none is lost")];
            // The database can open during the question, and only an upgrade then refuses.
            if !of_upgrade {
                lines =
                    vec!["lost: all commits since the restore; they can begin at any time".into()];
            }
            let logical = readers.iter().flat_map(|it| slots(it, true));
            lines
                .extend(listed("logical slots that are lost unless a standby had a copy", logical));
            if lose_commits { Loss::Commits } else { Loss::None }
        } else if self.primary().is_none() && self.cluster.rule.standbys == 0 {
            lines.push(format!("{name} has taken commits alone; make sure that it does not run"));
            Loss::Primary
        } else {
            Loss::Commits
        };
        if !lose_commits && (loss == Loss::Primary || (loss == Loss::Commits && of_upgrade)) {
            return passing(format!("{}\nadd --lose-commits to accept this", lines.join("\n")));
        } else if !check {
            self.begin(former.era.clone(), Kind::Undo(loss), former.primary, false).await?;
        }
        Ok(lines)
    }

    pub(super) async fn cancel(&self, of_upgrade: bool) -> Result<Vec<String>> {
        let eras = &self.cluster.eras;
        if eras.operation.is_some() {
            self.check_command(of_upgrade, "--cancel").await?;
        }
        let text = match eras.operation.as_ref().map(|it| (&it.kind, it.stage)) {
            _ if is_taking_back(eras) && eras.stage() == Some(Stage::Due) => {
                "the undo is canceled already"
            }
            Some((_, stage)) if stage < Stage::Closed => {
                self.step(Step::Cancel("it was canceled".to_owned())).await?;
                "canceled; the cluster keeps its database"
            }
            Some((Kind::Undo(_), _)) if !self.primary().is_some_and(|it| it.open) => {
                self.take_undo_back().await?
            }
            _ => {
                return passing(
                    "nothing can be canceled; --undo returns from a new database, and an upgrade \
                     that still checks the servers ends with its command",
                );
            }
        };
        Ok(vec![text.to_owned()])
    }

    /// For an undo whose database has not opened. It can open at any time, and must then stop.
    async fn take_undo_back(&self) -> Result<&'static str> {
        let eras = &self.cluster.eras;
        let Some(left) = eras.former.as_ref().filter(|it| it.era.number > eras.current.number)
        else {
            self.step(Step::Pass(Stage::Open, String::new())).await?;
            return Ok("the operation has ended; repair the servers, or restore a backup");
        };
        self.check_way_to(left).await?;
        self.begin(left.era.clone(), Kind::Undo(Loss::Commits), left.primary, false).await?;
        Ok("the undo is canceled; if the former database still opens, its new commits are lost")
    }

    pub(super) async fn finish(&self, of_upgrade: bool) -> Result<Vec<String>> {
        let eras = &self.cluster.eras;
        self.check_idle()?;
        if !eras.kept.is_empty() {
            self.check_command(of_upgrade, "--finish").await?;
        } else if eras.failure.is_none() {
            return Ok(vec!["the servers keep no other database".to_owned()]);
        }
        self.check_working()?;
        self.step(Step::Finish).await?;
        Ok(vec!["the servers delete their other databases".to_owned()])
    }
}
