//! The commands of operators.

use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Cluster, Command, Position, ServerId};
use pgraft_run_types::control::{Response, Role, Server as Status, lsn_text};
use tokio::time::{sleep, timeout};

use super::status;
use crate::gate::protocol::{Purpose, dial, in_time};
use crate::life::switchover::HAND_OVER_MAX;
use crate::life::{abandoned, order_copy, released};
use crate::machine::read_linearizably;
use crate::node::REQUEST_LIMIT;
use crate::notes::Condition;
use crate::postgres::programs::major_of;
use crate::server::{Server, State};
use crate::trouble::{Result, Trouble, passing};

/// How long a command waits for its visible result, after it has taken effect.
const RESULT_LIMIT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);

pub(super) fn done(message: impl Into<String>, name: Option<&str>) -> Result<Response> {
    Ok(Response::Done { message: message.into(), name: name.map(str::to_owned) })
}

pub(super) async fn current(server: &Server) -> Result<Cluster> {
    let read = read_linearizably(server, REQUEST_LIMIT).await;
    read.or_else(|trouble| passing(format!("this needs a majority of the nodes: {trouble}")))?;
    let cluster = server.state().cluster.clone();
    cluster.map_or_else(|| passing("the cluster is not founded yet; start its first server"), Ok)
}

pub(super) fn id_of(cluster: &Cluster, name: &str) -> Result<ServerId> {
    // A server that has joined again has a higher id.
    let found = cluster.members.iter().rev().find(|(_, member)| member.name == name);
    let names: Vec<&str> = cluster.members.values().map(|member| member.name.as_str()).collect();
    let unknown = || passing(format!("there is no server {name:?}; use {}", names.join(", ")));
    found.map_or_else(unknown, |(id, _)| Ok(*id))
}

/// Returns when this server sees the effect.
pub(super) async fn send(server: &Server, command: &Command) -> Result<()> {
    let index = server.node.command(command).await?;
    server.within(RESULT_LIMIT, |state| state.index >= index).await;
    Ok(())
}

async fn until_it_serves(server: &Server, id: ServerId, limit: Duration) -> Result<()> {
    let serves = |it: Status| it.open && matches!(it.role, Role::Primary | Role::Abandoned);
    let wait = async {
        while !serves(status::of(server, id).await) {
            sleep(POLL).await;
        }
    };
    timeout(limit, wait).await.or_else(|_| {
        let name = server.state().name_of(id);
        passing(format!("{name} is chosen, but takes no commits yet; see `pgraft failover status`"))
    })
}

pub(super) async fn switch(server: &Rc<Server>, to: Option<&str>, wait: bool) -> Result<Response> {
    let cluster = current(server).await?;
    let overview = status::all(server, status::COMMAND_LIMIT).await;
    if let Some(problem) = overview.problem {
        return passing(format!("a switchover needs a primary, but {problem}"));
    }
    let wished = to.map(|name| id_of(&cluster, name)).transpose()?;
    if wished == Some(cluster.primary) {
        return done(format!("{} is the primary already", to.unwrap_or_default()), to);
    }
    let is_able = |it: &&Status| it.voter && it.fit && it.role == Role::Standby;
    let able =
        overview.servers.iter().filter(is_able).filter(|it| wished.is_none_or(|id| id == it.id));
    let Some(Status { id, name, .. }) = able.min_by_key(|it| (!it.preferred, it.lag_bytes)) else {
        let who = to.map_or("no server can".to_owned(), |name| format!("{name} cannot"));
        return passing(format!(
            "{who} take over now: this needs a standby that is a voter and fit; see `pgraft \
             failover status`"
        ));
    };
    let epoch = cluster.epoch;
    if !wait {
        server.node.command(&Command::Switch { epoch, to: Some(*id) }).await?;
        return done(format!("{name} is about to become the primary"), Some(name));
    }
    send(server, &Command::Switch { epoch, to: Some(*id) }).await?;
    let is_decided =
        |state: &State| state.cluster.as_ref().is_some_and(|it| it.successor != Some(*id));
    server.within(HAND_OVER_MAX, is_decided).await;
    let primary = server.state().cluster.as_ref().map_or(0, |cluster| cluster.primary);
    if primary != *id {
        let primary = server.state().name_of(primary);
        return passing(format!(
            "{name} has not taken over; {primary} is the primary, see its log"
        ));
    }
    until_it_serves(server, *id, RESULT_LIMIT).await?;
    done(
        format!(
            "{name} is the primary{}",
            until_pools_resume(server, overview.servers.iter()).await
        ),
        Some(name),
    )
}

/// Returns a warning if one does not.
async fn until_pools_resume(server: &Server, servers: impl Iterator<Item = &Status>) -> String {
    let mut warning = String::new();
    for Status { id, name, .. } in servers.filter(|it| it.role != Role::Unknown) {
        let wait = async {
            loop {
                match status::of(server, *id).await {
                    Status { pool_waits: true, .. } => sleep(POLL * 5).await,
                    Status { pool_failure, .. } => break pool_failure,
                }
            }
        };
        let text = |what| format!(", but switchover_command has not {what} on {name}; see its log");
        match timeout(RESULT_LIMIT / 2, wait).await {
            Err(_) => return text("succeeded"),
            Ok(Some(_)) => warning = text("paused the pool"),
            Ok(None) => {}
        }
    }
    warning
}

pub(super) async fn pause(server: &Server, paused: bool) -> Result<Response> {
    current(server).await?;
    send(server, &Command::Pause(paused)).await?;
    done(if paused { "failover is paused" } else { "failover is automatic" }, None)
}

pub(super) async fn role(server: &Server, name: &str, is_voter: bool) -> Result<Response> {
    let cluster = current(server).await?;
    let id = id_of(&cluster, name)?;
    if id == cluster.primary && !is_voter {
        return passing(format!("{name} is the primary; run `pgraft failover switch` first"));
    }
    let (command, role) = match is_voter {
        true => (Command::MakeVoter(id), "voter"),
        false => (Command::MakeCopy(id), "copy"),
    };
    send(server, &command).await?;
    let has_role = |it: &Cluster| it.rule.voters.contains(&id) == is_voter;
    match server.within(RESULT_LIMIT / 4, |it| it.cluster.as_ref().is_some_and(has_role)).await {
        true => done(format!("{name} is a {role}"), Some(name)),
        false => done(format!("{name} becomes a {role} when enough voters are near"), Some(name)),
    }
}

pub(super) async fn prefer(server: &Server, name: Option<String>) -> Result<Response> {
    let (cluster, name) = (current(server).await?, name.as_deref());
    send(server, &Command::Prefer(name.map(|name| id_of(&cluster, name)).transpose()?)).await?;
    done(format!("{} is preferred", name.unwrap_or("no server")), name)
}

pub(super) async fn reinit(server: &Rc<Server>, name: &str) -> Result<Response> {
    let cluster = current(server).await?;
    let id = id_of(&cluster, name)?;
    if id == cluster.primary {
        return passing(format!("{name} is the primary; run `pgraft failover switch` first"));
    }
    // A closed one will do: it may wait for this very standby.
    if status::of(server, cluster.primary).await.role != Role::Primary {
        return passing("a copy needs a primary; see `pgraft failover status`");
    }
    if server.state().id == Some(id) {
        order_copy(server)?;
    } else if let Err(why) = in_time(status::COMMAND_LIMIT, dial(server, id, Purpose::Reinit)).await
    {
        return passing(format!("{name} has not accepted: {why}; it must run this version"));
    }
    done(format!("{name} gets a new copy; `pgraft failover status` shows the progress"), Some(name))
}

pub(super) async fn force(server: &Rc<Server>, name: &str, lose_commits: bool) -> Result<Response> {
    let cluster = current(server).await?;
    let id = id_of(&cluster, name)?;
    let overview = status::all(server, status::COMMAND_LIMIT).await;
    if overview.problem.is_none() {
        return passing("the cluster has a primary; use `pgraft failover switch`");
    }
    let Some(left) = cluster.left(id).filter(|_| cluster.rule.voters.contains(&id)) else {
        return passing(format!(
            "{name} cannot be forced: it must be a voter that runs and has stated its position, \
             which it does not while failover is paused"
        ));
    };
    if !overview.servers.iter().any(|it| it.id == id && it.running) {
        return passing(format!("{name} cannot be forced: its PostgreSQL does not run"));
    }
    let stated = cluster.servers.values().filter_map(|it| Some(it.left?.position));
    let pulsed = server.state().last_pulse.map(|(end, _)| end);
    let loss = loss(name, left.position, stated.chain(pulsed).max().unwrap_or_default());
    if !lose_commits {
        return passing(format!("{loss}; add --lose-commits to accept this"));
    }
    send(server, &Command::Force(id)).await?;
    match until_it_serves(server, id, RESULT_LIMIT).await {
        Ok(()) => done(format!("{name} is the primary; {loss}"), Some(name)),
        Err(closed) => done(format!("{closed}; {loss}"), Some(name)),
    }
}

fn loss(name: &str, own: Position, furthest: Position) -> String {
    let known = match furthest.lsn.saturating_sub(own.lsn) {
        0 if own.timeline == furthest.timeline => "the absent servers can be further".to_owned(),
        bytes => format!(
            "it lacks at least {bytes} bytes, up to {} on timeline {}",
            lsn_text(furthest.lsn),
            furthest.timeline
        ),
    };
    let (lsn, timeline) = (lsn_text(own.lsn), own.timeline);
    format!(
        "acknowledged commits may be lost: the WAL of {name} ends at {lsn} on timeline {timeline}, \
         and {known}"
    )
}

pub(super) async fn abandon(server: &Rc<Server>) -> Result<Response> {
    let name = &server.options.name;
    if released::is_released(server) {
        return passing(format!("{name} is released; start its PostgreSQL yourself"));
    }
    if !abandoned::is_abandoned(server) {
        let overview = status::all(server, status::COMMAND_LIMIT).await;
        let is_alone = overview.servers.iter().all(|it| it.name == *name || !it.open);
        if overview.problem.is_none() && !is_alone {
            return passing("the cluster has a primary, so nothing needs to be abandoned");
        }
        let notes = server.notes();
        let has_data = major_of(&server.options.pgdata).is_some() && notes.starts > 0;
        if !has_data || notes.condition == Condition::Ruined {
            return passing(format!("{name} has no usable data; run this on another server"));
        }
        abandoned::mark(server)?;
        server.interrupt(Trouble::Passing("this server abandons its cluster".to_owned()));
    }
    let serves =
        |_: &State| matches!(status::own(server), Status { role: Role::Abandoned, open: true, .. });
    if !server.within(HAND_OVER_MAX, serves).await {
        return passing(format!("{name} has left its cluster, but does not serve; see its log"));
    }
    let message = format!(
        "{name} is an ordinary server now, and may lack acknowledged commits. If the other servers \
         return, they can continue on their own: keep them stopped, and keep clients away from them"
    );
    done(message, Some(name))
}
