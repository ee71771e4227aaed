//! What the servers do, and why there is no primary.

use std::rc::Rc;
use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Cluster, Fitness, Position, ServerId};
use pgraft_run_types::control::{Overview, Postgres, Role, Server as Status};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::restart::Seen;
use pgraft_supervisor::{Contents, Phase};
use tokio::task::JoinSet;

use crate::gate::protocol::{Purpose, Reply, dial, in_time};
use crate::notes::Condition;
use crate::pool;
use crate::postgres::family::is_ready;
use crate::server::{Server, State};

pub(super) const ANSWER_LIMIT: Duration = Duration::from_millis(500);
/// A command that acts on the answers must not take a busy server for one that is gone.
pub(crate) const COMMAND_LIMIT: Duration = Duration::from_secs(2);
const TOO_FEW: &str = "too few standbys answer";
const NO_MAJORITY: &str = "\
    no primary serves, and this node reaches no majority of the nodes; start the others, or see \
    `pgraft failover abandon` if they are gone for good";

/// The end of the primary's WAL, if a pulse has told it lately.
fn primary_end(state: &State) -> Option<Position> {
    let is_recent = |at_ns| Duration::from_nanos(now_ns() - at_ns) < state.failover_after();
    state.last_pulse.filter(|(_, at_ns)| is_recent(*at_ns)).map(|(end, _)| end)
}

fn role_of(phase: Phase) -> Role {
    match phase {
        Phase::Waiting => Role::Waiting,
        Phase::Standby => Role::Standby,
        Phase::Promoting => Role::Promoting,
        Phase::Primary => Role::Primary,
        Phase::Stopping => Role::Stopping,
        Phase::Rewinding => Role::Rewinding,
        Phase::Copying => Role::Copying,
        Phase::Abandoned => Role::Abandoned,
        Phase::Released => Role::Released,
    }
}

pub(crate) fn own(server: &Server) -> Status {
    let (state, notes) = (server.state(), server.notes());
    let (role, ailments) = (role_of(state.phase), state.ailments());
    let contents = if state.present.is_missing { Contents::Blank } else { notes.contents };
    let is_stuck = (ailments.stores_nothing || ailments.hangs) && role == Role::Standby;
    let running = state.process.is_some();
    // PostgreSQL itself takes no connections before its recovery is consistent.
    let open = match role {
        Role::Primary => server.fence.is_open(),
        Role::Abandoned => is_ready(&server.options.pgdata) && is_promoted(server),
        _ => server.fence.is_open() && !is_stuck && is_ready(&server.options.pgdata),
    };
    let why = match (notes.condition, contents) {
        _ if let Some(why) = state.readiness.obstacle().filter(|_| running) => why,
        _ if !state.note.is_empty() => &state.note,
        _ if let Some(why) = state.sickness() => why,
        _ if role == Role::Standby && server.ignores_fresh_reads() => {
            "its extension is too old for fresh_reads; install this release"
        }
        _ if is_stuck => "it stores no WAL; see its log, and check its disk",
        _ if state.present.is_missing && notes.starts > 0 => {
            "its data directory or its WAL is missing; mount the disk, or wait for a copy"
        }
        (Condition::Promoted, _) => "it was promoted without an appointment, and needs a copy",
        (Condition::Ruined, _) if role == Role::Waiting => "it needs a copy of the primary",
        (_, Contents::Blank) => "it is new or restored, and has not caught up with a primary",
        (_, Contents::Rewound(_)) => "it is rewound or copied, and has not caught up yet",
        _ if role == Role::Primary && !open => TOO_FEW,
        _ => "",
    };
    let flushed = Some(state.present.flushed).filter(|it| *it != Position::default());
    let lag = |end: Position| end.lsn.saturating_sub(state.present.replayed);
    Status {
        id: state.id.unwrap_or_default(),
        name: server.options.name.clone(),
        role,
        running,
        open,
        timeline: flushed.map(|it| it.timeline),
        position: flushed.map(|it| it.lsn),
        lag_bytes: if state.leads() { Some(0) } else { flushed.and(primary_end(&state)).map(lag) },
        blank: contents == Contents::Blank,
        fit: contents == Contents::Complete
            && !ailments.cannot_lead
            && !is_stuck
            && !matches!(role, Role::Abandoned | Role::Released),
        archive_delay_seconds: state.archive_delay.as_secs(),
        note: why.to_owned(),
        ..details(server, &state)
    }
}

fn details(server: &Server, state: &State) -> Status {
    let (options, kept) = (&server.options, &state.config);
    let is_reader = server.has_fresh_reads() && !state.leads() && state.phase != Phase::Abandoned;
    let inspected = kept.inspected.clone().filter(|_| state.process.is_some());
    let postgres = inspected.map(|(_, facts)| facts).unwrap_or_default();
    let cluster_name = state.configured.as_ref().map_or("", |it| it.get("cluster_name")).to_owned();
    Status {
        host: pool::host_of(&options.advertised_gate_address).to_owned(),
        http_port: options.http_port,
        replayed: Some(state.present.replayed).filter(|lsn| *lsn > 0 && !state.leads()),
        settings_version: Some(kept.rollout.stored.good.min(kept.rollout.written)),
        settings_failed: kept.rollout.failure(kept.plan.accepted).is_some(),
        fresh: is_reader.then(|| {
            server.fence.is_open()
                && server.fence.demands_fresh_reads()
                && server.fence.keeps_up()
        }),
        fresh_delay_us: (state.leads() && !state.lent().is_zero())
            .then_some(state.present.delay_ns / 1000),
        serves_etcd: options.serves_etcd,
        pool_failure: pool::failure(server, state),
        pool_waits: pool::is_waiting(server, state),
        postgres: Postgres { port: state.port(), cluster_name, ..postgres },
        ..Status::default()
    }
}

/// The servers, as the rules for restarts see them.
pub fn seen(overview: &Overview) -> Vec<Seen> {
    let seen = |it: &Status| Seen {
        id: it.id,
        is_primary: it.role == Role::Primary,
        is_voter: it.voter,
        works: it.open && it.fit && matches!(it.role, Role::Primary | Role::Standby),
        is_pending: !it.postgres.pending_restart.is_empty(),
        lowers: it.postgres.lowers,
    };
    overview.servers.iter().map(seen).collect()
}

fn is_promoted(server: &Server) -> bool {
    !server.options.pgdata.join("recovery.signal").exists()
}

/// Asks a server for its status, for a command.
pub(crate) async fn of(server: &Server, id: ServerId) -> Status {
    ask(server, id, COMMAND_LIMIT).await
}

async fn ask(server: &Server, id: ServerId, limit: Duration) -> Status {
    if server.state().id == Some(id) {
        return own(server);
    }
    let note = match in_time(limit, dial(server, id, Purpose::Status)).await {
        Ok((_, Reply::Status(status))) => return *status,
        Ok((_, other)) => format!("it has answered {other:?}"),
        Err(trouble) => format!("it cannot be reached: {trouble}"),
    };
    let gate =
        server.state().cluster.as_ref().and_then(|it| Some(it.members.get(&id)?.gate.clone()));
    let host = pool::host_of(&gate.unwrap_or_default()).to_owned();
    Status { id, name: server.state().name_of(id), note, host, ..Status::default() }
}

pub(crate) async fn all(server: &Rc<Server>, limit: Duration) -> Overview {
    let (mut asked, own_id) = (JoinSet::new(), server.state().id);
    let cluster = server.state().cluster.clone();
    for id in cluster.iter().flat_map(|it| it.members.keys()).filter(|id| Some(**id) != own_id) {
        let (server, id) = (Rc::clone(server), *id);
        asked.spawn_local(async move { ask(&server, id, limit).await });
    }
    let mut servers = asked.join_all().await;
    servers.push(own(server));
    servers.sort_by_key(|status| status.id);
    let mut problem = problem(&server.state(), &servers);
    if problem.is_some() {
        let report = in_time(ANSWER_LIMIT, server.node.report(Op::Status)).await;
        if server.state().is_excluded {
            problem = Some("this node is excluded; run `pgraft member rejoin`".to_owned());
        } else if !report.is_ok_and(|report| report.leader_id != 0) {
            problem = Some(moved(server).unwrap_or_else(|| NO_MAJORITY.to_owned()));
        }
    }
    Overview { problem, ..overview(server, servers) }
}

/// Why the others do not find this server, if it has another address than they know.
fn moved(server: &Server) -> Option<String> {
    let (state, now) = (server.state(), &server.options.advertised_gate_address);
    let known = &state.cluster.as_ref()?.members.get(&state.id?)?.gate;
    (known != now).then(|| {
        format!(
            "this node reaches no majority, and its gate has moved from {known} to {now}. \
             initial_cluster is read only at the first start; give the servers their old \
             addresses, and move one at a time with `pgraft member update`"
        )
    })
}

pub(super) fn overview(server: &Server, mut servers: Vec<Status>) -> Overview {
    let state = server.state();
    let Some(cluster) = &state.cluster else {
        let failover_after_ms = server.options.failover_after_ms;
        return Overview { servers, failover_after_ms, ..Overview::default() };
    };
    for status in &mut servers {
        status.voter = cluster.rule.voters.contains(&status.id);
        status.preferred = cluster.preferred == Some(status.id);
    }
    Overview {
        epoch: cluster.epoch,
        system: cluster.system.to_string(),
        primary: Some(state.name_of(cluster.primary)),
        standbys_needed: cluster.rule.standbys,
        paused: cluster.paused,
        failover_after_ms: cluster.failover_after_ms,
        problem: None,
        servers,
    }
}

fn problem(state: &State, servers: &[Status]) -> Option<String> {
    if servers.iter().any(|it| it.open && matches!(it.role, Role::Primary | Role::Abandoned)) {
        return None;
    }
    let Some(cluster) = &state.cluster else {
        return Some("the cluster is not founded yet".to_owned());
    };
    let (name, needed) = (state.name_of(cluster.primary), cluster.rule.standbys);
    let primary = servers.iter().find(|it| it.id == cluster.primary);
    let note = primary.map_or("", |it| &it.note);
    Some(match primary.map(|it| it.role) {
        Some(Role::Released) => format!("{name} is released; found a new cluster to continue"),
        Some(Role::Promoting) => format!("{name} is being promoted"),
        Some(Role::Primary) if note != TOO_FEW => format!("{name} is closed: {note}"),
        Some(Role::Primary) => format!("{name} is closed until {needed} of its standbys answer"),
        Some(Role::Unknown) if primary_end(state).is_some() => {
            format!("{name} has not answered in time, but was alive a moment ago; try again")
        }
        _ if cluster.paused && cluster.left(cluster.primary).is_none() => {
            format!("{name} does not serve, and failover is paused; run `pgraft failover resume`")
        }
        _ => format!("{name} does not serve, and {}", obstacle(state, cluster, servers)),
    })
}

/// Why the machine has appointed nobody.
fn obstacle(state: &State, cluster: &Cluster, servers: &[Status]) -> String {
    let reached = |id| servers.iter().find(|it| it.id == id && it.role != Role::Unknown);
    let (voters, needed) = (&cluster.rule.voters, cluster.rule.standbys);
    let describe = |id: &ServerId| {
        let what = match cluster.left(*id).map(|left| left.fitness) {
            None => "has not stated one",
            Some(Fitness::Fit) => "has stated it",
            Some(Fitness::Unfit) => "has stated it, but is not fit",
            Some(Fitness::Blank) => "is blank",
        };
        let note =
            reached(*id).filter(|it| !it.note.is_empty()).map(|it| format!(" ({})", it.note));
        format!("{} {what}{}", state.name_of(*id), note.unwrap_or_default())
    };
    let whose = match needed {
        0 => "its own position, because it has taken commits alone".to_owned(),
        _ => {
            format!("the positions of {} voters", voters.len() - needed)
        }
    };
    let may_count = |id: &ServerId| reached(*id).is_some_and(|it| !it.blank);
    let are_enough = match needed {
        0 => may_count(&cluster.primary),
        _ => voters.iter().filter(|id| may_count(id)).count() >= voters.len() - needed,
    };
    let is_pending = voters.iter().any(|id| may_count(id) && cluster.left(*id).is_none());
    let advice = match are_enough && is_pending {
        true => "enough servers run, so wait, or see their notes",
        false => {
            "start the missing servers, or see `pgraft failover force` and `abandon` if they are \
             gone for good"
        }
    };
    format!(
        "an appointment needs {whose}: {}; {advice}",
        voters.iter().map(describe).collect::<Vec<_>>().join(", ")
    )
}
