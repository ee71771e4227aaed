//! What the servers do, and why there is no primary.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Cluster, Fitness, Position, ServerId};
use pgraft_run_types::control::{Overview, Postgres, Role, Server as Status};
use pgraft_supervisor::keeper::{Condition, Keeper, Wish};
use pgraft_supervisor::{Contents, Phase};

use crate::duties::replay::serves_alone;
use crate::hooks::pool;
use crate::jobs::Jobs;
pub(super) use crate::link::status::{COMMAND_LIMIT, overview, seen};
use crate::link::status::{ask, gather, host_of};
use crate::postgres::family::is_ready;
use crate::scope::in_time;
use crate::steps;

pub(super) const ANSWER_LIMIT: Duration = Duration::from_millis(500);
const TOO_FEW: &str = "too few standbys answer";
const NO_MAJORITY: &str = "\
    no primary serves, and this node reaches no majority of the nodes; start the others, or see \
    `pgraft failover abandon` if they are gone for good";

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

pub(crate) fn own(server: &Jobs) -> Status {
    let keeper = server.keeper();
    let (role, ailments) = (role_of(keeper.phase()), keeper.ailments());
    let contents = keeper.contents();
    let is_stuck = (ailments.stores_nothing || ailments.hangs) && role == Role::Standby;
    let running = server.instance().is_some();
    // PostgreSQL itself takes no connections before its recovery is consistent.
    let open = match role {
        Role::Primary => server.fence.is_open() && keeper.takes_commits(),
        Role::Abandoned => serves_alone(server),
        _ => server.fence.is_open() && !is_stuck && is_ready(&server.options.pgdata),
    };
    let mut parts = vec![condition(server, &keeper, is_stuck, open), server.progress()];
    parts.extend(keeper.failures().map(str::to_owned).chain(steps::slow()));
    parts.retain(|part| !part.is_empty());
    let (failures, last_failure) = keeper.last_failure();
    let flushed = Some(keeper.flushed()).filter(|it| *it != Position::default());
    let lag = |end: Position| end.lsn.saturating_sub(keeper.replayed());
    Status {
        id: keeper.id().unwrap_or_default(),
        name: server.options.name.clone(),
        role,
        running,
        open,
        timeline: flushed.map(|it| it.timeline),
        position: flushed.map(|it| it.lsn),
        lag_bytes: if keeper.leads() {
            Some(0)
        } else {
            flushed.and(keeper.primary_end()).map(lag)
        },
        blank: contents == Contents::Blank,
        fit: contents == Contents::Complete
            && !ailments.cannot_lead
            && !is_stuck
            && !matches!(role, Role::Abandoned | Role::Released),
        archive_delay_seconds: server.archive_delay().as_secs(),
        note: parts.join("; "),
        failures,
        last_failure: last_failure.to_owned(),
        ..details(server, &keeper)
    }
}

/// Why this server is not fit or not open, apart from the failures of steps.
fn condition(server: &Jobs, keeper: &Keeper, is_stuck: bool, open: bool) -> String {
    let (role, notes) = (role_of(keeper.phase()), keeper.notes());
    let why = match (notes.condition, keeper.contents()) {
        _ if let Some(why) = keeper.obstacle().filter(|_| server.instance().is_some()) => why,
        _ if role == Role::Abandoned => {
            "it has abandoned its cluster, and runs as an ordinary server"
        }
        _ if role == Role::Released => "its data directory is released, and only its node runs",
        _ if keeper.is_excluded() && keeper.supervisor().is_none() => Keeper::EXCLUDED,
        _ if !server.progress().is_empty() => "",
        _ if notes.wish == Some(Wish::Reinit) => "it is to be replaced by a copy (reinit)",
        _ if role == Role::Waiting && keeper.yields() => {
            "it took no commits after its last appointment, and lets the others try first"
        }
        _ if let Some(why) = keeper.sickness() => why,
        _ if role == Role::Standby && server.ignores_fresh_reads() => {
            "its extension is too old for fresh_reads; install this release"
        }
        _ if is_stuck => "it stores no WAL; see its log, and check its disk",
        _ if keeper.is_missing() && notes.marker.starts > 0 => {
            "its data directory or its WAL is missing; mount the disk, or wait for a copy"
        }
        (Condition::Promoted, _) => "it was promoted without an appointment, and needs a copy",
        (Condition::Ruined, _) if role == Role::Waiting => "it needs a copy of the primary",
        (_, Contents::Blank) => "it is new or restored, and has not caught up with a primary",
        (_, Contents::Rewound(_)) => "it is rewound or copied, and has not caught up yet",
        _ if role == Role::Primary && !open && keeper.failures().next().is_none() => TOO_FEW,
        _ => "",
    };
    why.to_owned()
}

/// For a command that has waited in vain for this server, which had this number of failures before.
pub(super) fn reason(status: &Status, failures: u64) -> String {
    match if status.failures > failures { &status.last_failure } else { &status.note } {
        why if why.is_empty() => "see `pgraft failover status` and the logs".to_owned(),
        why => format!("on {}, {why}", status.name),
    }
}

fn details(server: &Jobs, keeper: &Keeper) -> Status {
    let (options, rollout, last) = (&server.options, keeper.rollout(), server.last_instance());
    let is_reader =
        server.has_fresh_reads() && !keeper.leads() && keeper.phase() != Phase::Abandoned;
    let postgres = server.inspected().unwrap_or_default();
    let cluster_name = last.as_ref().map_or("", |it| it.configured.get("cluster_name")).to_owned();
    Status {
        host: host_of(&options.advertised_gate_address).to_owned(),
        http_port: options.http_port,
        replayed: Some(keeper.replayed()).filter(|lsn| *lsn > 0 && !keeper.leads()),
        settings_version: Some(rollout.stored.good.min(rollout.written)),
        settings_failed: rollout.failure(keeper.plan().accepted).is_some(),
        fresh: is_reader.then(|| {
            server.fence.is_open() && server.fence.demands_fresh_reads() && server.fence.keeps_up()
        }),
        fresh_delay_us: (keeper.leads() && keeper.lent_ms() > 0)
            .then_some(server.fresh_delay_ns() / 1000),
        certificate_expires: server.certificate_expires(),
        serves_etcd: options.serves_etcd,
        pool_failure: pool::failure(server, keeper),
        pool_waits: pool::is_waiting(server, keeper),
        postgres: Postgres { port: last.map_or(0, |it| it.port()), cluster_name, ..postgres },
        ..Status::default()
    }
}

/// Asks a server for its status, for a command.
pub(crate) async fn of(server: &Jobs, id: ServerId) -> Status {
    if server.keeper().id() == Some(id) {
        own(server)
    } else {
        ask(server, id, COMMAND_LIMIT).await
    }
}

pub(crate) async fn all(server: &'static Jobs, limit: Duration) -> Overview {
    let servers = gather(server, limit, || own(server)).await;
    let mut problem = problem(&server.keeper(), &servers);
    if problem.is_some() {
        let report = in_time(ANSWER_LIMIT, server.node.report(Op::Status)).await;
        if server.keeper().is_excluded() {
            let finding = report.ok().and_then(|it| it.finding);
            let finding = finding.as_deref().unwrap_or("see `pgraft status`");
            problem = Some(format!("this node is excluded: {finding}"));
        } else if !report.is_ok_and(|report| report.leader_id != 0) {
            problem = Some(moved(server).unwrap_or_else(|| NO_MAJORITY.to_owned()));
        }
    }
    Overview { problem, ..overview(server, servers) }
}

/// Why the others do not find this server, if it has another address than they know.
fn moved(server: &Jobs) -> Option<String> {
    let (keeper, now) = (server.keeper(), &server.options.advertised_gate_address);
    let known = &keeper.cluster()?.members.get(&keeper.id()?)?.gate;
    (known != now).then(|| {
        format!(
            "this node reaches no majority, and its gate has moved from {known} to {now}. \
             initial_cluster is read only at the first start; give the servers their old \
             addresses, and move one at a time with `pgraft member update`"
        )
    })
}

fn problem(keeper: &Keeper, servers: &[Status]) -> Option<String> {
    if servers.iter().any(|it| it.open && matches!(it.role, Role::Primary | Role::Abandoned)) {
        return None;
    }
    let Some(cluster) = keeper.cluster() else {
        let failed = keeper.failures().map(str::to_owned).chain(steps::slow());
        return Some(
            failed.fold("the cluster is not founded yet".to_owned(), |all, it| all + "; " + &it),
        );
    };
    let (name, needed) = (keeper.name_of(cluster.primary), cluster.rule.standbys);
    let primary = servers.iter().find(|it| it.id == cluster.primary);
    let note = primary.map_or("", |it| &it.note);
    Some(match primary.map(|it| it.role) {
        Some(Role::Released) => format!("{name} is released; found a new cluster to continue"),
        Some(Role::Promoting) if note.is_empty() => format!("{name} is being promoted"),
        Some(Role::Promoting) => format!("{name} is being promoted: {note}"),
        Some(Role::Primary) if note != TOO_FEW => format!("{name} is closed: {note}"),
        Some(Role::Primary) => format!("{name} is closed until {needed} of its standbys answer"),
        Some(Role::Unknown) if keeper.primary_end().is_some() => {
            format!("{name} has not answered in time, but was alive a moment ago; try again")
        }
        _ if cluster.paused && cluster.left(cluster.primary).is_none() => {
            format!("{name} does not serve, and failover is paused; run `pgraft failover resume`")
        }
        _ => format!("{name} does not serve, and {}", obstacle(keeper, cluster, servers)),
    })
}

/// Why the machine has appointed nobody.
fn obstacle(keeper: &Keeper, cluster: &Cluster, servers: &[Status]) -> String {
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
        format!("{} {what}{}", keeper.name_of(*id), note.unwrap_or_default())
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
