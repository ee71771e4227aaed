//! `upgrade --bindir`: the checks, and what the operator must know beforehand.

use std::collections::BTreeMap;
use std::path::Path;

use pgraft_failover::{Cluster, Era, Kind, ServerId, Step};

use super::{Asked, listed, slots};
use crate::link::protocol::{Findings, Inquiry};
use crate::postgres::logical;
use crate::postgres::programs::Programs;
use crate::trouble::{Result, passing};

impl Asked {
    pub(super) async fn upgrade(
        &self,
        bindir: String,
        alone: bool,
        check: bool,
        rehearses: bool,
    ) -> Result<Vec<String>> {
        let (Cluster { eras, rule, primary, .. }, old) = (&self.cluster, self.present().major);
        let major = Programs::at(Path::new(&bindir)).await?.major();
        if !check
            && eras
                .operation
                .iter()
                .any(|it| matches!(it.kind, Kind::Upgrade { .. }) && it.era.major == major)
        {
            if alone {
                self.step(Step::Alone).await?;
            }
            return Ok(vec![format!("the upgrade to PostgreSQL {major} has begun already")]);
        }
        self.check_idle().and_then(|()| self.check_servers(|_| true))?;
        if major <= old {
            return passing(format!(
                "{bindir} has PostgreSQL {major}, and the cluster runs {old}; name a later one"
            ));
        }
        self.check_working()?;
        // Without a standby that has all commits, the primary's own files are the way back.
        let (era, links) = (Era { number: 0, major, bindir }, rule.standbys > 0);
        let (all, mut problems) =
            self.inquire(Inquiry::Upgrade { era: era.clone(), links, rehearses }).await;
        let Some(found) = all.get(primary) else {
            return passing("there is no primary; try again");
        };
        let unread = found.slots.iter().filter(|it| it.1 && !it.2 && old >= logical::FIRST_MAJOR);
        problems.extend(listed(
            "these logical slots can have unread changes; start their readers, or drop them",
            unread.map(|it| &it.0),
        ));
        if !problems.is_empty() {
            return passing(format!(
                "the upgrade would fail, so nothing was changed\n{}",
                problems.join("\n")
            ));
        }
        let mut lines = vec![format!("all servers can go from PostgreSQL {old} to {major}")];
        lines.extend((!links).then(|| {
            "no standby has all commits, so the files are copied instead of linked".to_owned()
        }));
        lines.extend(consequences(&all, found, old));
        lines.extend(self.left_behind(*primary));
        if !check {
            let kind = Kind::Upgrade { links, slots: slots(found, false).cloned().collect() };
            self.begin(era, kind, *primary, alone).await?;
        }
        Ok(lines)
    }
}

/// What an upgrade from version `old` does not carry over as it is.
fn consequences(all: &BTreeMap<ServerId, Findings>, primary: &Findings, old: u32) -> Vec<String> {
    let is_own = |name: &&String| primary.slots.iter().all(|it| it.0 != **name);
    let of_standbys = all.values().flat_map(|it| &it.slots).map(|it| &it.0).filter(is_own);
    let are_lost = old < logical::FIRST_MAJOR;
    let lines = [
        listed(
            "physical slots that are created again; their readers need a new base",
            slots(primary, false),
        ),
        listed(
            if are_lost {
                "logical slots that are lost; create them again"
            } else {
                "logical slots that are kept"
            },
            slots(primary, true),
        ),
        listed(
            "if a standby takes over after a failure, it needs its own copy of these slots",
            slots(primary, true),
        ),
        Some("unlogged tables are emptied".to_owned()),
        listed("slots of standbys that are lost", of_standbys),
        listed(
            "subscriptions that you must enable and refresh afterwards",
            primary.subscriptions.iter().filter(|_| are_lost),
        ),
        primary.archiver.map(|is_pgbackrest| match is_pgbackrest {
            true => "afterwards, run `pgbackrest stanza-upgrade`, and make a backup".to_owned(),
            false => "the archive continues; afterwards, make a base backup".to_owned(),
        }),
    ];
    lines.into_iter().flatten().collect()
}
