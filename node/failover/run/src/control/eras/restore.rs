//! `restore --to` and `restore --accept`.

use pgraft_failover::{Kind, Stage, Step, Target};
use pgraft_run_types::control::lsn_text;

use super::{Asked, losses};
use crate::control::operator::id_of;
use crate::eras::times;
use crate::gate::delay::OTHER_DATABASE;
use crate::link::protocol::Inquiry;
use crate::trouble::{Result, passing};

impl Asked {
    pub(super) async fn restore(
        &self,
        to: &str,
        on: Option<String>,
        from: Option<String>,
    ) -> Result<Vec<String>> {
        let (server, name) = (self.server, on.unwrap_or_else(|| self.server.options.name.clone()));
        let id = id_of(&self.cluster, &name)?;
        let (target, text) = times::target(server, to).await?;
        let kind = Kind::Restore { target, from };
        if !self.cluster.eras.operation.iter().any(|it| (&it.kind, it.server) == (&kind, id)) {
            self.check_idle().and_then(|()| self.check_servers(|it| it.id == id))?;
            if self.servers.iter().any(|it| it.id == id && it.note.contains(OTHER_DATABASE)) {
                return passing(format!(
                    "{name} has kept a former database; return to that one with `pgraft failover \
                     restore --undo`, or restore on another server"
                ));
            }
            let now = times::parse(server, "now").await?;
            if matches!(target, Target::Time(us) if us > now) {
                let now = times::text(server, now).await?;
                return passing(format!("{text} lies in the future; the last target is {now}"));
            }
            let end = self.ask_primary(Inquiry::Archive).await.and_then(|it| it.end);
            if let Some(end) = end.filter(|end| matches!(target, Target::Lsn(lsn) if lsn > *end)) {
                let end = lsn_text(end);
                return passing(format!("{text} lies in the future; the last target is {end}"));
            }
            self.begin(self.present(), kind, id, false).await?;
        }
        Ok(vec![format!("restoring to {text} on {name}; the cluster goes on serving")])
    }

    pub(super) async fn accept(&self, alone: bool, check: bool) -> Result<Vec<String>> {
        let restore = self
            .cluster
            .eras
            .operation
            .as_ref()
            .filter(|it| matches!(it.kind, Kind::Restore { .. }));
        let Some(it) = restore.filter(|it| it.stage >= Stage::Ready) else {
            return passing(
                "no restored database is ready; run `pgraft failover restore --to TIME`",
            );
        };
        let mut lines = vec![it.report.clone()];
        if it.stage == Stage::Ready {
            let name = self.server.keeper().name_of(it.server);
            if self.cluster.sites.delays.contains_key(&it.server) {
                lines.push(format!("{name} has no delay until another server is the primary"));
            } else if self.cluster.copies.contains(&it.server) {
                return passing(format!(
                    "{name} would become the primary, but is a copy; run `pgraft failover role \
                     {name} voter`, or restore on another server"
                ));
            }
            self.check_servers(|_| true)?;
            let (_, problems) = self.inquire(Inquiry::Restore).await;
            if !problems.is_empty() {
                return passing(problems.join("\n"));
            }
            lines.push(format!("lost: all later commits{}", self.end_of_wal()));
            lines.extend(losses(self.ask_primary(Inquiry::Slots).await.as_ref()));
            lines.extend(self.left_behind(it.server));
        }
        if alone && !check {
            self.step(Step::Alone).await?;
        }
        if it.stage == Stage::Ready && !check {
            self.step(Step::Pass(Stage::Ready, String::new())).await?;
        }
        Ok(lines)
    }
}
