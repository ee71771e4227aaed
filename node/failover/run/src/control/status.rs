//! Builds the status of this server ([`own`]), the facts from which the operator's commands are
//! planned ([`facts`]), and the overview that `pgraft failover status` shows ([`all`]).
//!
//! The values come from the [`Keeper`], which makes the decisions of this server; from its *gate*,
//! the replication proxy (`gate_leads` means that this server is the primary); from the *fence*,
//! the lease without which PostgreSQL refuses clients; and from its Raft *node*.
//!
//! A server is *open* if it serves clients, *fit* if it can be promoted, and *blank* if it may have
//! lost commits. Its *note* is the free text in its row of the status, in which a "copy" is a base
//! backup. A *defect* is something that it would lack as the primary, such as a library. An *era*
//! is one database of the cluster; a restore or a major upgrade begins the next. In a *take-over*,
//! the survivors of a disaster form a new Raft cluster.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Era, Lsn, Member, Place, Query, ServerId};
use pgraft_run_types::status::{
    ArchiverStatus, EraStatus, HealthStatus, MembershipStatus, Overview, PoolStatus,
    PostgresStatus, ProcessStatus, Role, ServerStatus, SettingsStatus, SlotStatus, StandbyLag,
    WalStatus,
};
use pgraft_run_types::versions;
use pgraft_supervisor::keeper::{Keeper, PendingRequest, PgdataCondition};
use pgraft_supervisor::operator::{self, Facts, LastPulse};
use pgraft_supervisor::slots::MissingSlots;
use pgraft_supervisor::votes::RaftMember;
use pgraft_supervisor::{Contents, Phase, losses};

use crate::archive::{self, segments};
use crate::files::megabytes;
use crate::gate::Gateway;
use crate::generation::TakeOverStage;
use crate::hooks::pool;
use crate::hub::Hub;
use crate::jobs::Jobs;
pub(super) use crate::link::status::{ANSWER_LIMIT, COMMAND_LIMIT, overview, restart_statuses};
use crate::link::status::{TOO_FEW_STANDBYS, ask, ask_all, host_of};
use crate::node::reaches_leader;
use crate::parts::Parts;
use crate::postgres::process_tree::is_ready;
use crate::replay::serves_alone;
use crate::scope::with_timeout;
use crate::{steps, transactions};

/// How many defects, and how many slots, a note names.
const NAMED_MAX: usize = 3;
const OLD_PROGRAMS: &str =
    "PostgreSQL runs programs that were replaced (run `pgraft failover restart`)";

/// The status of this server. A delayed standby reports the WAL that its gate has stored, because
/// PostgreSQL gets that WAL only later.
pub(crate) fn own(parts: &Parts) -> ServerStatus {
    let hub = parts.hub;
    let own = own_without_delay(parts);
    let Some(delay) = parts.gateway.delay_status() else { return own };
    let stored =
        parts.gateway.store.schedule().map(|it| it.end()).filter(|it| it.lsn > Lsn::INVALID);
    let mut remarks = parts.gateway.delay_note();
    remarks.extend(Some(own.note).filter(|it| !it.is_empty()));
    // A delayed standby is never a candidate in a failover. For it, `fit` means that its replay
    // works; `replayed_us` is the time of the last replayed commit.
    let replays = hub.keeper().runs_as_delayed_standby() && delay.replayed_us > 0;
    ServerStatus {
        delay: Some(delay),
        note: remarks.join("; "),
        wal: WalStatus {
            timeline: stored.map(|it| it.timeline),
            flush_lsn: stored.map(|it| it.lsn),
            ..own.wal
        },
        health: HealthStatus {
            blank: false,
            complete: true,
            fit: replays
                && parts.gateway.delay_obstacle().is_none()
                && !hub.keeper().awaits_reinit(),
            ..own.health
        },
        ..own
    }
}

/// The status of this server, without the corrections for a delayed standby.
fn own_without_delay(parts: &Parts) -> ServerStatus {
    let hub = parts.hub;
    let keeper = hub.keeper();
    let role = keeper.role();
    // A stuck standby hangs, or stores no WAL although it is behind.
    let is_stuck = keeper.is_stuck();
    // PostgreSQL itself takes no connections before its recovery is consistent.
    let open = match role {
        Role::Primary => hub.fence.is_open() && keeper.takes_commits(),
        Role::Abandoned => serves_alone(hub),
        _ => hub.fence.is_open() && !is_stuck && is_ready(&hub.options.pgdata),
    };
    let mut remarks =
        vec![condition_note(hub, parts.jobs, &keeper, is_stuck, open), parts.jobs.progress()];
    remarks.extend(keeper.failures().map(str::to_owned).chain(steps::slow()));
    let defects = parts.check_results.defects();
    remarks.extend(defects.iter().take(NAMED_MAX).map(|it| it.text.clone()));
    remarks.extend(parts.check_results.slot_warnings().into_iter().take(NAMED_MAX));
    // These are the reasons why a recovery from the archive would not reach the primary's timeline.
    let faults = archive::faults::status_notes(hub, parts.archive);
    remarks.extend(faults.iter().cloned().chain(segments::status_note(hub, parts.archive)));
    remarks.extend(parts.check_results.removed_wal().map(|folder| {
        format!("a rewind has removed confirmed commits (examine {folder}, then remove it)")
    }));
    remarks.extend(parts.check_results.runs_replaced_programs().then(|| OLD_PROGRAMS.to_owned()));
    remarks.extend(parts.check_results.warning().filter(|_| open));
    // This remark can end with a command for the shell, so nothing may follow it.
    remarks.push(parts.staging.progress());
    remarks.retain(|part| !part.is_empty());
    let details = details(parts, &keeper);
    // The status has three layers: `details` is the base, the fields below are added to it, and the
    // keeper adds what it knows itself, such as the role. It also corrects `consistent` (the server
    // could be promoted with the WAL that it has), for which being open is only one sign.
    keeper.status(ServerStatus {
        running: hub.instance().is_some(),
        open,
        note: remarks.join("; "),
        health: HealthStatus { defects, consistent: open, ..details.health },
        eras: EraStatus {
            recorded: Some(parts.staging.recorded_eras()),
            kept: parts.staging.usable_eras(),
            cannot_delete: parts.staging.cannot_delete(),
            ..details.eras
        },
        slots: SlotStatus {
            physical: parts.slots.physical_slot_names(),
            failover: parts.slots.slot_names().map(|it| it.failover),
            local: parts.slots.slot_names().unwrap_or_default().local,
        },
        membership: MembershipStatus {
            founds: hub
                .take_over_record()
                .is_some_and(|it| matches!(it.stage, TakeOverStage::Founding { .. })),
            ..details.membership
        },
        archiver: ArchiverStatus {
            delay_seconds: parts.archive.archive_delay().as_secs(),
            leads_elsewhere: !faults.is_empty(),
        },
        ..details
    })
}

/// Why this server is not fit or not open. Only the first reason that applies is shown. The caller
/// adds the errors of failed work (`keeper.failures()`).
fn condition_note(hub: &Hub, jobs: &Jobs, keeper: &Keeper, is_stuck: bool, open: bool) -> String {
    let role = keeper.role();
    // This text exists while the node is outside of the cluster that a take-over has formed.
    if let Some(text) = hub.take_over_text()
        && role != Role::Abandoned
    {
        return text;
    }
    let why = if let Some(why) = keeper.promotion_obstacle()
        && hub.instance().is_some()
    {
        why
    } else if role == Role::Abandoned {
        abandoned_note(hub, keeper)
    } else if role == Role::Released {
        "its data directory is released, and only its node runs"
    } else if keeper.is_excluded() && keeper.supervisor().is_none() {
        // An excluded node takes no part in Raft. The keeper has no `supervisor` (its state in the
        // failover protocol) until the server begins to act as a primary or standby.
        Keeper::EXCLUDED
    } else if let Some(why) = keeper.wal_damage() {
        why
    } else if !jobs.progress().is_empty() {
        // The caller shows the progress of the running job instead.
        ""
    } else if keeper.waits_to_leave() && keeper.has_unreplayed_wal() {
        // The primary is silent, and this standby can join the failover only after its replay.
        let rest = megabytes(keeper.flushed().lsn.bytes_since(keeper.replayed()));
        return format!(
            "PostgreSQL replays its WAL, with up to {rest} to go; if a query holds it up, \
             cancel that query"
        );
    } else {
        lesser_condition_note(hub, keeper, is_stuck, open)
    };
    why.to_owned()
}

/// The remaining reasons of [`condition_note`], in the order of their priority. An *appointment* is
/// the cluster's choice of a primary.
fn lesser_condition_note<'a>(hub: &Hub, keeper: &'a Keeper, is_stuck: bool, open: bool) -> &'a str {
    let role = keeper.role();
    let state = keeper.persistent_state();
    let has_failed_step = keeper.failures().next().is_some();
    if keeper.must_switch_database() {
        "it changes its database"
    } else if state.pending_request == Some(PendingRequest::Reinit) {
        "it is to be replaced by a copy (reinit)"
    } else if keeper.passes_appointment_on() {
        "it has a defect, and is about to hand over to an intact server"
    } else if role == Role::Waiting && keeper.defers_to_others() && state.failed_appointments > 0 {
        "it took no commits after its last appointment, and lets the others try first"
    } else if let Some(why) = keeper.failed_probe() {
        why
    } else if role == Role::Standby && hub.ignores_fresh_reads() {
        "its extension is too old for fresh_reads; install this release"
    } else if is_stuck && has_failed_step {
        "it stores no WAL"
    } else if is_stuck {
        "it stores no WAL; see its log, and check its disk"
    } else if keeper.was_pgdata_missing() && state.marker.starts > 0 {
        // PostgreSQL has run here before, so this is not just a new server.
        "its data directory or its WAL is missing; mount the disk, or wait for a copy"
    } else if state.condition == PgdataCondition::Promoted {
        "it was promoted without an appointment, and needs a copy"
    } else if state.condition == PgdataCondition::Ruined && role == Role::Waiting {
        "it needs a copy of the primary"
    } else if keeper.contents() == Contents::Blank && keeper.delay_ms().is_none() {
        "it is new or restored, and has not caught up with a primary"
    } else if matches!(keeper.contents(), Contents::Rewound(_)) {
        "it is rewound or copied, and has not caught up yet"
    } else if role == Role::Primary && !open && !has_failed_step {
        TOO_FEW_STANDBYS
    } else if keeper.is_closed_for_outdated_rules() {
        "it lacks the accepted rules for clients; remove the cause, and restart its pgraft run"
    } else if keeper.has_drifted() {
        // It has a defect, such as a missing library.
        "it takes over only if no intact server can"
    } else if hub.options.place != Place::default()
        && keeper.cluster().is_some_and(|it| it.sites.is_unsupported)
    {
        // A site or zone is configured, but the failover state machine is too old to store it.
        "its site takes effect when all servers run this release"
    } else {
        ""
    }
}

/// The note of a server that has left its cluster with `pgraft failover abandon`.
fn abandoned_note(hub: &Hub, keeper: &Keeper) -> &'static str {
    if keeper.persistent_state().archived.is_some() && archive::pg_wal_if_archiving(hub).is_some() {
        "it has abandoned its cluster, and still archives the cluster's last files"
    } else {
        "it has abandoned its cluster, and runs as an ordinary server"
    }
}

/// The fields that describe this server's process, location, lag, settings and connection pool.
fn details(parts: &Parts, keeper: &Keeper) -> ServerStatus {
    let hub = parts.hub;
    let options = hub.options;
    let rollout = keeper.rollout();
    let last = hub.last_instance();
    // With `fresh_reads`, a standby answers only when it has all acknowledged commits.
    let is_reader =
        hub.has_fresh_reads() && !keeper.gate_leads() && keeper.phase() != Phase::Abandoned;
    let postgres = parts.config.postgres_status();
    let cluster_name = last.as_ref().map_or("", |it| it.configured.get("cluster_name")).to_owned();
    ServerStatus {
        postgres: PostgresStatus { port: last.map_or(0, |it| it.port()), cluster_name, ..postgres },
        process: ProcessStatus {
            host: host_of(&options.advertised_gate_address).to_owned(),
            http_port: options.http_port,
            certificate_expires: parts.links.certificate_expires(),
            pgraft_version: Some(pgraft_version::NUMBER.to_owned()),
            pgraft_commit: pgraft_version::recorded_commit().map(str::to_owned),
            programs_replaced: Some(parts.check_results.runs_replaced_programs()),
            serves_etcd: options.serves_etcd,
        },
        membership: MembershipStatus {
            site: options.place.site.clone(),
            zone: options.place.zone.clone(),
            replaced: hub.take_over_text().is_some(),
            ..MembershipStatus::default()
        },
        wal: WalStatus {
            lag_seconds: lag_ms(keeper).map(|ms| ms / 1_000),
            standbys: if keeper.gate_leads() {
                standby_lags(parts.gateway, keeper)
            } else {
                Vec::new()
            },
            replay_lsn: Some(keeper.replayed())
                .filter(|lsn| *lsn > Lsn::INVALID && !keeper.gate_leads()),
            fresh: is_reader.then(|| {
                hub.fence.is_open() && hub.fence.demands_fresh_reads() && hub.fence.keeps_up()
            }),
            fresh_delay_us: (keeper.gate_leads() && keeper.read_lease_ms() > 0)
                .then_some(hub.fresh_delay_ns() / 1000),
            has_removed_wal: parts.check_results.removed_wal().is_some(),
            ..WalStatus::default()
        },
        settings: SettingsStatus {
            // `good` is the last version that has worked here, and `written` the one in the files.
            version: Some(rollout.stored.good.min(rollout.written)),
            failed: rollout.failure(keeper.settings_state().accepted).is_some(),
        },
        pool: PoolStatus {
            failure: pool::failure(hub.options, keeper),
            waits: pool::is_waiting(hub.options, keeper),
        },
        ..ServerStatus::default()
    }
}

/// The age of the oldest WAL that this server has not replayed. If it hears no primary, the lag is
/// at least the time since the last heartbeat.
fn lag_ms(keeper: &Keeper) -> Option<u64> {
    if keeper.gate_leads() {
        return Some(0);
    }
    let silence_ms = keeper.primary_silence_ms()?;
    let behind_ms = keeper.lag_ms(Some(keeper.replayed()).filter(|lsn| *lsn > Lsn::INVALID)?);
    Some(if keeper.live_primary_wal_end().is_some() {
        behind_ms
    } else {
        behind_ms.max(silence_ms)
    })
}

/// On the primary: the lag of each other server, by its last report.
fn standby_lags(gateway: &Gateway, keeper: &Keeper) -> Vec<StandbyLag> {
    let Some(cluster) = keeper.cluster() else { return Vec::new() };
    let others = cluster.members.iter().filter(|(id, _)| **id != cluster.primary);
    let lag = |(id, member): (&ServerId, &Member)| {
        let reported = gateway.standbys().get(id).map_or(Lsn::INVALID, |it| it.applied);
        // `keeper.wal()` ends where this primary was promoted. The lag counts from there at the
        // earliest, also for a standby that has not reported yet.
        let lsn = reported.max(keeper.wal().end().lsn);
        let bytes = keeper.flushed().lsn.bytes_since(lsn);
        let seconds = keeper.lag_ms(lsn) / 1_000;
        let name = member.name.clone();
        let site = cluster.site_of(*id).to_owned();
        StandbyLag { id: *id, name, site, bytes, seconds }
    };
    others.map(lag).collect()
}

/// Asks a server for its status, for a command.
pub(crate) async fn of(parts: &Parts, id: ServerId) -> ServerStatus {
    let hub = parts.hub;
    if hub.keeper().id() == Some(id) {
        own(parts)
    } else {
        ask(hub, parts.links, id, COMMAND_LIMIT).await
    }
}

/// Asks all servers and this server's Raft node, and waits at most `limit` for each. It asks again
/// if a restore or an upgrade has advanced meanwhile, so that all answers belong to the same stage.
pub(super) async fn facts(parts: &'static Parts, limit: Duration) -> Facts {
    let hub = parts.hub;
    let ask_node = async || {
        let report = hub.node.report(Op::Status).await?;
        // The list of past primaries is fetched only once a restore or an upgrade has been begun.
        let has_eras = hub.keeper().eras().is_some_and(|it| it.last_operation > Era(0));
        let history = if has_eras { hub.node.query(Query::History).await? } else { None };
        Ok((report, history.unwrap_or_default()))
    };
    let (servers, (report, history)) = loop {
        let before = hub.keeper().eras().cloned();
        let (servers, node) = tokio::join!(
            ask_all(hub, parts.links, limit, || own(parts)),
            with_timeout(limit, ask_node())
        );
        if before.as_ref() == hub.keeper().eras() {
            break (servers, node.unwrap_or_default());
        }
    };
    let keeper = hub.keeper();
    let voters = Vec::from_iter(report.voters().map(|it| it.id));
    let nodes = report.current_members().map(|it| RaftMember {
        id: it.id,
        has_vote: voters.contains(&it.id),
        is_reached: report.can_reach(it),
    });
    Facts {
        own_id: keeper.id().unwrap_or_default(),
        now_us: u64::try_from(transactions::now().as_micros()).unwrap_or(0),
        cluster: hub.last_cluster().unwrap_or_default(),
        history,
        servers,
        nodes: nodes.collect(),
        node_names: report.members.iter().map(|it| (it.id, it.name.clone())).collect(),
        has_leader: reaches_leader(&report),
        last_pulse: keeper
            .wal_end_in_last_pulse()
            .zip(keeper.primary_silence_ms())
            .map(LastPulse::from),
        major: hub.programs.major(),
        bindir: hub.programs.bindir().display().to_string(),
        answers: Vec::new(),
    }
}

/// The status of all servers, with the reason why none takes commits, or else with the losses of
/// servers, zones and sites that the cluster would survive.
pub(crate) async fn all(parts: &'static Parts, limit: Duration) -> Overview {
    let hub = parts.hub;
    let facts = facts(parts, limit).await;
    let mut problem = operator::advice(&facts).map(|it| it.text);
    // If the node reaches no Raft leader, a local cause replaces the general advice.
    let is_cut_off = problem.is_some() && !facts.has_leader && hub.take_over_text().is_none();
    if is_cut_off && hub.keeper().is_excluded() {
        let report = with_timeout(ANSWER_LIMIT, hub.node.report(Op::Status)).await;
        let finding = report.ok().and_then(|it| it.finding);
        let finding = finding.as_deref().unwrap_or("see `pgraft status`");
        problem = Some(format!("this node is excluded: {finding}"));
    } else if is_cut_off {
        problem = changed_address_note(hub).or(problem);
    }
    let mut overview = Overview {
        problem,
        operation: operator::operation_text(&facts),
        switchover: operator::switchover_text(&facts),
        mixed_versions: versions::mixed(&facts.servers),
        ..overview(hub, facts.servers.clone())
    };
    overview.servers.iter_mut().for_each(|it| note_lacking_slots(it, &facts.servers));
    let own = overview.servers.iter_mut().find(|it| it.id == facts.own_id);
    if let (Some(own), Some(advice)) = (own, operator::advice_for_nodes(&facts)) {
        let separator = if own.note.is_empty() { "" } else { "; " };
        own.note = format!("{}{separator}{}", advice.text, own.note);
    }

    // `status --wait=all` waits until this list is empty. The real list needs a primary and the
    // node's report. Without them, this server's name is a placeholder that keeps the command
    // waiting.
    overview.awaited = Some(vec![hub.options.name.clone()]);
    if overview.problem.is_none() && !facts.nodes.is_empty() {
        add_fault_tolerance(&mut overview, &facts);
    }
    overview
}

/// Lists the servers that are not ready yet, and the losses that the cluster would survive.
fn add_fault_tolerance(overview: &mut Overview, facts: &Facts) {
    let Facts { cluster, nodes, servers, .. } = facts;
    let current = servers.iter().filter(|it| !it.is_behind(servers));
    let is_voter = |it: &ServerStatus| cluster.rule.voters.contains(&it.id);
    // A voter (the primary or a synchronous standby) must be open and promotable, which `works`
    // tests. An asynchronous standby need only be open.
    let ready = current.clone().filter(|it| it.works() || (it.open && !is_voter(it)));
    let awaited = losses::unready_nodes(cluster, nodes, &ready.map(|it| it.id).collect());
    overview.awaited = Some(awaited.iter().map(|id| facts.node_names[id].clone()).collect());
    let working = current.filter(|it| it.works()).map(|it| it.id).collect();
    for (loss, is_survived) in losses::survived_losses(cluster, nodes, &working) {
        if is_survived {
            overview.survives.push(loss);
        } else {
            overview.does_not_survive.push(loss);
        }
    }
    // A node with a vote in Raft that has no site or zone is listed only if other nodes have one.
    let places = &cluster.sites.places;
    let unplaced =
        nodes.iter().filter(|it| !places.is_empty() && it.has_vote && !places.contains_key(&it.id));
    overview.unplaced = unplaced.map(|it| facts.node_names[&it.id].clone()).collect();
}

/// Adds to a standby's note the logical slots that it would lack as the primary.
fn note_lacking_slots(server: &mut ServerStatus, servers: &[ServerStatus]) {
    let could_be_promoted = server.role == Role::Standby && server.delay.is_none();
    // PostgreSQL copies a logical slot only while it is read, so a healthy standby can lack one.
    if let Some(lack) = MissingSlots::of(server, servers)
        && could_be_promoted
        && lack.needs_reader()
    {
        let separator = if server.note.is_empty() { "" } else { "; " };
        server.note = format!("it lacks {lack}{separator}{}", server.note);
    }
}

/// Why the others do not find this server, if it has another address than they know.
fn changed_address_note(hub: &Hub) -> Option<String> {
    let keeper = hub.keeper();
    let now = &hub.options.advertised_gate_address;
    let known = &keeper.cluster()?.members.get(&keeper.id()?)?.gate;
    (known != now).then(|| {
        format!(
            "this node reaches no majority, and its gate has moved from {known} to {now}. \
             initial_cluster is read only at the first start; give the servers their old \
             addresses, and move one at a time with `pgraft member update`"
        )
    })
}
