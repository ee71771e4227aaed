//! The commands `restore` and `upgrade`: ask the servers, and then tell the machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Cluster, Command, Era, Kind, Loss, Query, ServerId, Stage, Step, Target};
use pgraft_run_types::control::{Response, Role, Server as Status, lsn_text, time_text};
use pgraft_run_types::eras::Request;
use tokio::task::{JoinSet, spawn_local};

use super::operator::{current, done, id_of, send};
use super::{progress, status};
use crate::eras::{rehearsal, times};
use crate::jobs::Jobs;
use crate::link::protocol::{Findings, Inquiry, Purpose, Reply, dial};
use crate::postgres::logical;
use crate::postgres::programs::{Programs, parse_lsn};
use crate::scope::in_time;
use crate::transactions;
use crate::trouble::{Result, passing};

const ANSWER_LIMIT: Duration = Duration::from_secs(20);
const REHEARSAL_LIMIT: Duration = Duration::from_mins(60);

struct Asked {
    server: &'static Jobs,
    cluster: Cluster,
    servers: Vec<Status>,
}

pub(super) async fn respond(server: &'static Jobs, request: Request) -> Result<Response> {
    if request == Request::Progress {
        let before = server.keeper().eras().cloned();
        let servers = status::all(server, status::COMMAND_LIMIT).await.servers;
        let mut now = progress::of(&server.keeper(), &servers);
        // The answers of the servers can be those of an earlier stage.
        now.is_running |= before.as_ref() != server.keeper().eras();
        return Ok(Response::Data(serde_json::json!(now)));
    }
    let cluster = current(server).await?;
    let it = Asked {
        server,
        cluster,
        servers: status::all(server, status::COMMAND_LIMIT).await.servers,
    };
    let stage = it.cluster.eras.stage();
    let lines = match request {
        Request::Restore { to, on, from } => it.restore(&to, on, from).await?,
        Request::Accept { alone, check } => it.accept(alone, check).await?,
        Request::Upgrade { bindir, alone, check, rehearsal } => {
            it.upgrade(bindir, alone, check, rehearsal).await?
        }
        Request::Undo { of_upgrade, lose_commits, check } => {
            it.undo(of_upgrade, lose_commits, check).await?
        }
        Request::Cancel if stage.is_some_and(|stage| stage < Stage::Closed) => {
            it.step(Step::Cancel("it was canceled".to_owned())).await?;
            vec!["canceled; the cluster keeps its database".to_owned()]
        }
        Request::Cancel => {
            return passing(
                "nothing can be canceled; --undo returns from a new database, and an upgrade that \
                 still checks the servers ends with its command",
            );
        }
        Request::Finish | Request::Progress => it.finish().await?,
    };
    done(lines.join("\n"), None)
}

async fn inquire(server: &'static Jobs, id: ServerId, inquiry: Inquiry) -> Findings {
    let limit = if let Inquiry::Upgrade { .. } = inquiry { REHEARSAL_LIMIT } else { ANSWER_LIMIT };
    let answer = async {
        if server.keeper().id() == Some(id) {
            // A rehearsal must remove its files, also if nobody waits for it any more.
            let answer = spawn_local(rehearsal::answer(server, inquiry));
            return answer.await.or_else(|why| passing(why.to_string()));
        }
        match dial(server, id, Purpose::Era(inquiry)).await?.1 {
            Reply::Findings(found) => Ok(found),
            other => passing(format!("it has answered {other:?}")),
        }
    };
    let failed = |why| Findings { problems: vec![format!("{why}")], ..Findings::default() };
    in_time(limit, answer).await.unwrap_or_else(failed)
}

fn listed<'a>(what: &str, names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names = Vec::from_iter(names.map(String::as_str)).join(", ");
    (!names.is_empty()).then(|| format!("{what}: {names}"))
}

fn slots(found: &Findings, are_logical: bool) -> impl Iterator<Item = &String> {
    found.slots.iter().filter(move |it| it.1 == are_logical).map(|it| &it.0)
}

/// What another database means for the programs that follow the present one.
fn losses(primary: Option<&Findings>) -> Vec<String> {
    let Some(it) = primary.filter(|it| it.problems.is_empty()) else {
        return vec!["lost: all slots and subscribers; no primary can list them".to_owned()];
    };
    let lines = [
        listed("lost physical slots, whose readers must begin anew", slots(it, false)),
        listed("lost logical slots, whose subscribers need a new copy", slots(it, true)),
        listed("subscriptions that will miss changes of their publishers", it.subscriptions.iter()),
    ];
    lines.into_iter().flatten().collect()
}

impl Asked {
    async fn step(&self, step: Step) -> Result<()> {
        send(self.server, &Command::Era(self.cluster.eras.last, step)).await
    }

    fn present(&self) -> Era {
        let (current, programs) = (self.cluster.eras.current.clone(), &self.server.programs);
        let bindir = programs.bindir().display().to_string();
        if current.major > 0 { current } else { Era { major: programs.major(), bindir, ..current } }
    }

    /// The number of an operation is its time, so that people can tell the shelves apart.
    async fn begin(&self, era: Era, kind: Kind, server: ServerId, is_alone: bool) -> Result<()> {
        let node = &self.server.node;
        if node.query::<serde_json::Value>(Query::All).await?.is_none() {
            node.install(&self.server.options.upgrade).await?;
        }
        let time = time_text(transactions::now().as_secs() * 1_000);
        let digits = String::from_iter(time.chars().filter(char::is_ascii_digit).take(14));
        let era =
            Era { number: digits.parse().unwrap_or(0).max(self.cluster.eras.last + 2), ..era };
        self.step(Step::Begin { era, kind, server, is_alone, present: self.present() }).await
    }

    fn check_idle(&self) -> Result<()> {
        match progress::operation(&self.server.keeper())
            .filter(|_| self.cluster.eras.stage().is_some())
        {
            Some(text) => passing(format!("another operation has not ended: {text}")),
            None => Ok(()),
        }
    }

    /// An older program would take its old database for the new one.
    fn check_servers(&self, is_needed: impl Fn(&Status) -> bool) -> Result<()> {
        let problem = |it @ Status { name, note, .. }: &Status| match it.role {
            Role::Unknown if !is_needed(it) => None,
            Role::Unknown | Role::Released | Role::Abandoned => {
                Some(format!("{name} does not take part ({note}); start it, or remove it"))
            }
            _ => it
                .shelves
                .is_none()
                .then(|| format!("{name} runs an older pgraft; upgrade it first")),
        };
        let problems = Vec::from_iter(self.servers.iter().filter_map(problem));
        if problems.is_empty() { Ok(()) } else { passing(problems.join("\n")) }
    }

    /// Asks the servers that answer, and returns their problems, too.
    async fn inquire(&self, inquiry: Inquiry) -> (BTreeMap<ServerId, Findings>, Vec<String>) {
        let (server, mut asked) = (self.server, JoinSet::new());
        for &Status { id, .. } in self.servers.iter().filter(|it| it.role != Role::Unknown) {
            let inquiry = inquiry.clone();
            asked.spawn_local(async move { (id, inquire(server, id, inquiry).await) });
        }
        let (all, mut problems) =
            (BTreeMap::from_iter(asked.join_all().await), BTreeMap::<_, Vec<_>>::new());
        for (id, why) in
            all.iter().flat_map(|(id, it)| it.problems.iter().map(|why| (*id, why.clone())))
        {
            problems.entry(why).or_default().push(server.keeper().name_of(id));
        }
        (
            all,
            problems.iter().map(|(why, names)| format!("on {}: {why}", names.join(", "))).collect(),
        )
    }

    fn primary(&self) -> Option<&Status> {
        self.servers.iter().find(|it| it.id == self.cluster.primary && it.role == Role::Primary)
    }

    async fn ask_primary(&self, inquiry: Inquiry) -> Option<Findings> {
        Some(inquire(self.server, self.primary()?.id, inquiry).await)
    }

    async fn restore(
        &self,
        to: &str,
        on: Option<String>,
        from: Option<String>,
    ) -> Result<Vec<String>> {
        let (server, name) = (self.server, on.unwrap_or_else(|| self.server.options.name.clone()));
        let id = id_of(&self.cluster, &name)?;
        let (target, text) = match parse_lsn(to.trim()) {
            Some(lsn) => (Target::Lsn(lsn), lsn_text(lsn)),
            None => {
                let us = times::parse(server, to).await?;
                (Target::Time(us), times::text(server, us).await?)
            }
        };
        let kind = Kind::Restore { target, from };
        if !self.cluster.eras.operation.iter().any(|it| (&it.kind, it.server) == (&kind, id)) {
            self.check_idle().and_then(|()| self.check_servers(|it| it.id == id))?;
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

    async fn accept(&self, alone: bool, check: bool) -> Result<Vec<String>> {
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
            if self.cluster.copies.contains(&it.server) {
                let name = self.server.keeper().name_of(it.server);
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
        }
        if alone && !check {
            self.step(Step::Alone).await?;
        }
        if it.stage == Stage::Ready && !check {
            self.step(Step::Pass(Stage::Ready, String::new())).await?;
        }
        Ok(lines)
    }

    fn end_of_wal(&self) -> String {
        let end = self.primary().and_then(|it| it.position);
        end.map(|lsn| format!(", at present up to {}", lsn_text(lsn))).unwrap_or_default()
    }

    async fn upgrade(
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
        } else if let Some(it) = self.servers.iter().find(|it| !it.works()) {
            return passing(format!(
                "{} must work first; {}",
                it.name,
                status::reason(it, it.failures)
            ));
        }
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
        if !check {
            let kind = Kind::Upgrade { links, slots: slots(found, false).cloned().collect() };
            self.begin(era, kind, *primary, alone).await?;
        }
        Ok(lines)
    }

    async fn undo(&self, of_upgrade: bool, lose_commits: bool, check: bool) -> Result<Vec<String>> {
        let (eras, what) = (&self.cluster.eras, if of_upgrade { "upgrade" } else { "restore" });
        if eras
            .operation
            .iter()
            .any(|it| it.stage < Stage::Closed && !matches!(it.kind, Kind::Undo(_)))
        {
            return passing("the cluster still has its database; use --cancel");
        }
        let Some(former) =
            eras.former.as_ref().filter(|it| (it.era.major < eras.current.major) == of_upgrade)
        else {
            return passing(format!(
                "no {what} can be undone: only the last operation can, once, and before --finish"
            ));
        };
        let (all, mut problems) = self.inquire(Inquiry::Undo(former.era.clone())).await;
        let has = |id: &ServerId| all.get(id).is_some_and(|it| it.has_former);
        let lacking = Vec::from_iter(
            former
                .rule
                .voters
                .iter()
                .filter(|id| !has(id))
                .map(|id| self.server.keeper().name_of(*id)),
        );
        if lacking.len() > former.rule.standbys
            && !(former.rule.standbys == 0 && has(&former.primary))
        {
            problems.extend(listed(
                "too many voters are down or lack the former database",
                lacking.iter(),
            ));
        }
        if !problems.is_empty() {
            return passing(problems.join("\n"));
        }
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
        let own_files = "pg_hba.conf, keys and ALTER SYSTEM in the data directories go back, too";
        lines.extend(of_upgrade.then(|| own_files.to_owned()));
        if !lose_commits && (loss == Loss::Primary || (loss == Loss::Commits && of_upgrade)) {
            return passing(format!("{}\nadd --lose-commits to accept this", lines.join("\n")));
        } else if !check {
            self.begin(former.era.clone(), Kind::Undo(loss), former.primary, false).await?;
        }
        Ok(lines)
    }

    async fn finish(&self) -> Result<Vec<String>> {
        self.check_idle()?;
        if self.cluster.eras.kept.is_empty() && self.cluster.eras.failure.is_none() {
            return Ok(vec!["the servers keep no other database".to_owned()]);
        } else if let Some(it) =
            self.servers.iter().find(|it| it.role != Role::Unknown && !it.works())
        {
            return passing(format!(
                "{} must work first; {}",
                it.name,
                status::reason(it, it.failures)
            ));
        }
        self.step(Step::Finish).await?;
        Ok(vec!["the servers delete their other databases".to_owned()])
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
