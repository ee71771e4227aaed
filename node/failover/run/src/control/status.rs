//! What the servers do, and why there is no primary.

use std::time::Duration;

use pgraft_client::report::Report;
use pgraft_client::rpc::Op;
use pgraft_failover::{Member, Place, Position, ServerId};
use pgraft_run_types::control::{Lag, Overview, Postgres, Role, Server as Status};
use pgraft_run_types::versions;
use pgraft_supervisor::keeper::{Condition, Keeper, Wish};
use pgraft_supervisor::{Contents, Phase};

use super::advice::{TOO_FEW, problem, without_majority};
use crate::duties::replay::serves_alone;
use crate::duties::votes::reaches_leader;
use crate::hooks::pool;
use crate::jobs::Jobs;
pub(super) use crate::link::status::{ANSWER_LIMIT, COMMAND_LIMIT, overview, seen};
use crate::link::status::{ask, gather, host_of};
use crate::postgres::family::is_ready;
use crate::scope::in_time;
use crate::steps;

/// How many defects, and how many slots, a note names.
const NAMED_MAX: usize = 3;
const REPLACED: &str =
    "PostgreSQL runs programs that were replaced (run `pgraft failover restart`)";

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
    let own = as_ordinary(server);
    let Some(delay) = server.delay() else { return own };
    let stored = server.store.schedule().map(|it| it.end()).filter(|it| it.lsn > 0);
    let mut parts = server.delay_note();
    parts.extend(Some(own.note).filter(|it| !it.is_empty()));
    let replays = server.keeper().replays_late() && delay.replayed_us > 0;
    Status {
        delay: Some(delay),
        timeline: stored.map(|it| it.timeline),
        position: stored.map(|it| it.lsn),
        blank: false,
        complete: true,
        fit: replays && server.delay_obstacle().is_none() && !server.keeper().awaits_reinit(),
        note: parts.join("; "),
        ..own
    }
}

fn as_ordinary(server: &Jobs) -> Status {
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
    let defects = server.defects();
    parts.extend(defects.iter().take(NAMED_MAX).map(|it| it.text.clone()));
    parts.extend(server.holders().into_iter().take(NAMED_MAX));
    parts.extend(server.removed_wal().map(|folder| {
        format!("a rewind has removed confirmed commits (examine {folder}, then remove it)")
    }));
    parts.extend(server.runs_replaced_programs().then(|| REPLACED.to_owned()));
    // It can end with a command for the shell, so nothing may follow it.
    parts.push(server.doing());
    parts.retain(|part| !part.is_empty());
    let (failures, last_failure) = keeper.last_failure();
    let flushed = Some(keeper.flushed()).filter(|it| *it != Position::default());
    let complete = contents == Contents::Complete
        && keeper.damage().is_none()
        && !keeper.is_outdated()
        && !matches!(role, Role::Abandoned | Role::Released);
    let is_able = complete && !ailments.cannot_lead && !is_stuck && !keeper.awaits_reinit();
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
        blank: contents == Contents::Blank || keeper.damage().is_some(),
        fit: is_able && !keeper.has_drifted(),
        drifted: is_able && keeper.has_drifted(),
        defects,
        shelves: Some(server.shelves()),
        complete,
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
        _ if let Some(text) = server.transition().filter(|_| role != Role::Abandoned) => {
            return text;
        }
        _ if let Some(why) = keeper.obstacle().filter(|_| server.instance().is_some()) => why,
        _ if role == Role::Abandoned => {
            "it has abandoned its cluster, and runs as an ordinary server"
        }
        _ if role == Role::Released => "its data directory is released, and only its node runs",
        _ if keeper.is_excluded() && keeper.supervisor().is_none() => Keeper::EXCLUDED,
        _ if let Some(why) = keeper.damage() => why,
        _ if !server.progress().is_empty() => "",
        _ if keeper.changes_database() => "it changes its database",
        _ if notes.wish == Some(Wish::Reinit) => "it is to be replaced by a copy (reinit)",
        _ if keeper.passes_on() => "it has a defect, and is about to hand over to an intact server",
        _ if role == Role::Waiting && keeper.yields() && notes.failed_turns > 0 => {
            "it took no commits after its last appointment, and lets the others try first"
        }
        _ if let Some(why) = keeper.sickness() => why,
        _ if role == Role::Standby && server.ignores_fresh_reads() => {
            "its extension is too old for fresh_reads; install this release"
        }
        _ if is_stuck && keeper.failures().next().is_some() => "it stores no WAL",
        _ if is_stuck => "it stores no WAL; see its log, and check its disk",
        _ if keeper.is_missing() && notes.marker.starts > 0 => {
            "its data directory or its WAL is missing; mount the disk, or wait for a copy"
        }
        (Condition::Promoted, _) => "it was promoted without an appointment, and needs a copy",
        (Condition::Ruined, _) if role == Role::Waiting => "it needs a copy of the primary",
        (_, Contents::Blank) if keeper.delay_ms().is_none() => {
            "it is new or restored, and has not caught up with a primary"
        }
        (_, Contents::Rewound(_)) => "it is rewound or copied, and has not caught up yet",
        _ if role == Role::Primary && !open && keeper.failures().next().is_none() => TOO_FEW,
        _ if keeper.shuts_clients_out() => {
            "it lacks the accepted rules for clients; remove the cause, and restart its pgraft run"
        }
        _ if keeper.has_drifted() => "it takes over only if no intact server can",
        _ if server.options.place != Place::default()
            && keeper.cluster().is_some_and(|it| it.sites.is_missing) =>
        {
            "its site takes effect when all servers run this release"
        }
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
    let postgres = server.facts();
    let cluster_name = last.as_ref().map_or("", |it| it.configured.get("cluster_name")).to_owned();
    Status {
        host: host_of(&options.advertised_gate_address).to_owned(),
        http_port: options.http_port,
        site: options.place.site.clone(),
        zone: options.place.zone.clone(),
        replaced: server.transition().is_some(),
        lag_seconds: lag_ms(keeper).map(|ms| ms / 1_000),
        standbys: if keeper.leads() { standbys(server, keeper) } else { Vec::new() },
        replayed: Some(keeper.replayed()).filter(|lsn| *lsn > 0 && !keeper.leads()),
        settings_version: Some(rollout.stored.good.min(rollout.written)),
        settings_failed: rollout.failure(keeper.plan().accepted).is_some(),
        fresh: is_reader.then(|| {
            server.fence.is_open() && server.fence.demands_fresh_reads() && server.fence.keeps_up()
        }),
        fresh_delay_us: (keeper.leads() && keeper.lent_ms() > 0)
            .then_some(server.fresh_delay_ns() / 1000),
        certificate_expires: server.certificate_expires(),
        pgraft_version: Some(pgraft_version::NUMBER.to_owned()),
        pgraft_commit: pgraft_version::recorded_commit().map(str::to_owned),
        programs_replaced: Some(server.runs_replaced_programs()),
        has_removed_wal: server.removed_wal().is_some(),
        serves_etcd: options.serves_etcd,
        pool_failure: pool::failure(server, keeper),
        pool_waits: pool::is_waiting(server, keeper),
        postgres: Postgres { port: last.map_or(0, |it| it.port()), cluster_name, ..postgres },
        ..Status::default()
    }
}

fn lag_ms(keeper: &Keeper) -> Option<u64> {
    if keeper.leads() {
        return Some(0);
    }
    let silence_ms = keeper.silence_ms()?;
    let behind_ms = keeper.lag_ms(Some(keeper.replayed()).filter(|lsn| *lsn > 0)?);
    Some(if keeper.primary_end().is_some() { behind_ms } else { behind_ms.max(silence_ms) })
}

fn standbys(server: &Jobs, keeper: &Keeper) -> Vec<Lag> {
    let Some(cluster) = keeper.cluster() else { return Vec::new() };
    let others = cluster.members.iter().filter(|(id, _)| **id != cluster.primary);
    let lag = |(id, member): (&ServerId, &Member)| {
        let reported = server.followers().get(id).map_or(0, |it| it.applied);
        let lsn = reported.max(keeper.wal().end().lsn);
        let (bytes, seconds) =
            (keeper.flushed().lsn.saturating_sub(lsn), keeper.lag_ms(lsn) / 1_000);
        let (name, site) = (member.name.clone(), cluster.site_of(*id).to_owned());
        Lag { id: *id, name, site, bytes, seconds }
    };
    others.map(lag).collect()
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
    if problem.is_some() && server.transition().is_some() {
        problem = server.transition();
    } else if problem.is_some() {
        let report = in_time(ANSWER_LIMIT, server.node.report(Op::Status)).await;
        if server.keeper().is_excluded() {
            let finding = report.ok().and_then(|it| it.finding);
            let finding = finding.as_deref().unwrap_or("see `pgraft status`");
            problem = Some(format!("this node is excluded: {finding}"));
        } else if !report.as_ref().is_ok_and(reaches_leader) {
            let nodes = Vec::from_iter(report.iter().flat_map(Report::voters).map(|it| it.id));
            problem = moved(server)
                .or_else(|| Some(without_majority(&server.keeper(), &servers, &nodes)));
        }
    }
    Overview {
        problem,
        operation: super::progress::operation(&server.keeper()),
        mixed_versions: versions::mixed(&servers),
        ..overview(server, servers)
    }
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
