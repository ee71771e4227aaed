//! The commands `restore` and `upgrade`: ask the servers, and then tell the machine.
//!
//! * `restore`, `upgrade`: begin the two operations
//! * `ending`: undoes, cancels and finishes them

mod ending;
mod restore;
mod upgrade;

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft_failover::{Cluster, Command, Era, Kind, Query, ServerId, Step};
use pgraft_run_types::control::{Response, Role, Server as Status, lsn_text, time_text};
use pgraft_run_types::eras::Request;
use tokio::task::{JoinSet, spawn_local};

use super::operator::{current, done, send};
use super::{progress, status};
use crate::eras::rehearsal;
use crate::jobs::Jobs;
use crate::link::protocol::{Findings, Inquiry, Purpose, Reply, dial};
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
    let lines = match request {
        Request::Restore { to, on, from } => it.restore(&to, on, from).await?,
        Request::Accept { alone, check } => it.accept(alone, check).await?,
        Request::Upgrade { bindir, alone, check, rehearsal } => {
            it.upgrade(bindir, alone, check, rehearsal).await?
        }
        Request::Undo { of_upgrade, lose_commits, check } => {
            it.undo(of_upgrade, lose_commits, check).await?
        }
        Request::Cancel { of_upgrade } => it.cancel(of_upgrade).await?,
        Request::Finish { of_upgrade } => it.finish(of_upgrade).await?,
        Request::Progress => unreachable!("it is answered above"),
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

    /// Fails if a server answers, but does not work.
    fn check_working(&self) -> Result<()> {
        let counts = |it: &&Status| it.role != Role::Unknown && it.delay.is_none();
        let Some(it) = self.servers.iter().filter(counts).find(|it| !it.works()) else {
            return Ok(());
        };
        passing(format!("{} must work first; {}", it.name, status::reason(it, it.failures)))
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

    /// Names the delayed standbys that will not get the next database of this founder.
    fn left_behind(&self, founder: ServerId) -> Option<String> {
        let delayed = self.servers.iter().filter(|it| it.delay.is_some() && it.id != founder);
        listed(
            "delayed standbys that keep their database until `reinit`",
            delayed.map(|it| &it.name),
        )
    }

    fn end_of_wal(&self) -> String {
        let end = self.primary().and_then(|it| it.position);
        end.map(|lsn| format!(", at present up to {}", lsn_text(lsn))).unwrap_or_default()
    }
}
