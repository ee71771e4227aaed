//! Schedules the *duties*: the periodic work of `pgraft run`, on the primary and on standbys. Each
//! duty is a task of its own. Most report through the hub to the keeper, which makes this server's
//! decisions. Some small duties are at the end of this file, and others are in these modules:
//!
//! * `probes`: checks whether the server works, and could be the primary
//! * `defects`: finds libraries, collations and slots that it would lack as the primary
//! * `retention`: limits the WAL that its replication slots retain
//! * `silence`: checks whether a standby could take part in replacing a silent primary
//! * `sessions`: lets a primary without a quorum ask whether it can have been replaced
//! * `votes`: promotes and demotes the Raft nodes

mod defects;
mod probes;
mod retention;
mod sessions;
mod silence;
mod votes;

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Cluster, Command, Epoch, Lsn, ServerId, Timeline};
use pgraft_run_types::config::AUTH_FILES;
use pgraft_supervisor::PROBE_MS;
use pgraft_supervisor::keeper::{DriftEvent, Event, Observation};
use pgraft_supervisor::leadership::LeadershipTransfer;
use pgraft_supervisor::rollout::TaskWatchdog;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::archive::{self, Archive, segments};
use crate::check_results::CheckResults;
use crate::config::{Configuration, inspection, rollout};
use crate::error::{RepeatedWarning, Result};
use crate::history::{self, History};
use crate::hub::Hub;
use crate::link::{Links, status};
use crate::node::reaches_leader;
use crate::options::Options;
use crate::parts::Parts;
use crate::periods::{self, SECOND};
use crate::postgres::spare_files::{self, SpareCopy};
use crate::replay::{self, ReplayWatch};
use crate::scope::run_blocking;
use crate::{discards, founding, machine, slots, sql, steps, take_over};

const TICK: Duration = Duration::from_millis(50);

struct Schedule<'a> {
    tasks: &'a mut JoinSet<()>,
    hub: &'static Hub,
}

impl Schedule<'_> {
    /// Repeats a duty at each multiple of `period`, whether or not PostgreSQL runs.
    fn always(&mut self, period: Duration, mut duty: impl AsyncFnMut() + 'static) {
        self.tasks.spawn_local(async move {
            loop {
                duty().await;
                sleep_until(periods::next(period)).await;
            }
        });
    }

    /// Repeats a duty that touches PostgreSQL or its files, and cancels it when PostgreSQL ends.
    /// The status shows a failure as "`name` has failed".
    fn while_postgres_runs(
        &mut self,
        period: Duration,
        name: &'static str,
        mut duty: impl AsyncFnMut() -> Result<()> + 'static,
    ) {
        let hub = self.hub;
        self.always(period, async move || {
            let instance = hub.wait_for(|_| hub.instance()).await;
            let result = instance.while_running(name, duty()).await;
            // There is no result if PostgreSQL has ended. During a stop, failures are expected.
            if let Some(result) = result
                && !hub.keeper().is_stopping()
            {
                hub.report_result(name, result);
            }
        });
    }
}

/// Spawns all duties. A variable that moves into a closure is the state of that duty.
pub(crate) fn start(tasks: &mut JoinSet<()>, parts: &'static Parts) {
    let Parts { hub, links, config, history, slots, replay, archive, check_results, .. } = *parts;
    let mut schedule = Schedule { tasks, hub };
    schedule.always(TICK, async move || hub.notify(Event::Tick));
    schedule.always(SECOND, async move || {
        steps::stuck().into_iter().for_each(|it| hub.observe(Observation::WorkHangs(it)))
    });
    schedule.always(SECOND, async move || links.check_peers());
    schedule.always(SECOND, async move || sessions::ask_voters(hub, links));
    schedule.always(SECOND * 3, async move || links.look_up_gates().await);
    schedule.always(SECOND * 5, async move || {
        hub.report_result("the reload of the certificates", links.reload_certificates().await);
        links.ask_node_for_expiry().await;
    });
    schedule.always(TICK, async move || probes::await_disk(hub).await);
    let mut transfer = LeadershipTransfer::default();
    schedule.always(SECOND, async move || {
        let _retried_next_time = machine::move_leadership(hub, &mut transfer).await;
    });

    start_probes(&mut schedule, hub, replay);
    // Timeline 0 here, and epoch 0 below, mean that the duty has not handled any yet.
    let mut timeline = Timeline(0);
    schedule.while_postgres_runs(TICK, "the check of the history file", async move || {
        history::report_and_repair(hub, history, &mut timeline).await
    });
    schedule.while_postgres_runs(SECOND * 2, "the upgrade of the machine", async move || {
        upgrade_machine(hub, links, history).await
    });
    schedule.while_postgres_runs(SECOND * 2, "the check of the programs", async move || {
        probes::detect_replaced_programs(hub, check_results).await
    });
    schedule.while_postgres_runs(SECOND * 2, "the check of the members", async move || {
        follow_members(hub, check_results).await
    });
    start_settings(&mut schedule, hub, links, config);
    start_sites(&mut schedule, hub, links, check_results);
    schedule.while_postgres_runs(SECOND / 4, "the stop of the subscriptions", async move || {
        discards::disable_subscriptions(hub).await
    });
    schedule.always(SECOND, async move || ask_founder(hub, links).await);
    let mut survey = defects::Survey::default();
    let mut last_query = Instant::now();
    schedule.while_postgres_runs(SECOND, "the check of the databases", async move || {
        defects::check(hub, slots, check_results, &mut survey).await
    });
    schedule.while_postgres_runs(SECOND, "the check of the slots", async move || {
        retention::limit(hub, archive, check_results, &mut last_query).await
    });

    let mut followed = slots::SlotSyncState::default();
    let mut epoch = Epoch(0);
    schedule.while_postgres_runs(SECOND, "the copying of physical slots", async move || {
        slots::synchronize(hub, slots, &mut followed).await
    });
    schedule.while_postgres_runs(SECOND, "the advance of logical slots", async move || {
        slots::advance_originals(hub, &mut epoch).await
    });
    start_archive(&mut schedule, hub, archive);
}

fn start_probes(schedule: &mut Schedule<'_>, hub: &'static Hub, replay: &'static ReplayWatch) {
    let probe_period = Duration::from_millis(PROBE_MS.into());
    schedule.while_postgres_runs(TICK, "the wait for the end of PostgreSQL", async move || {
        probes::await_exit(hub).await
    });
    schedule.while_postgres_runs(probe_period, "the probe of PostgreSQL", async move || {
        probes::probe_postmaster(hub).await
    });
    schedule.while_postgres_runs(SECOND, "the probe of the disk", async move || {
        probes::probe_wal_disk(hub).await
    });
    schedule.while_postgres_runs(SECOND, probes::TABLES, async move || {
        probes::probe_table_disks(hub).await
    });
    schedule.while_postgres_runs(SECOND, "the probe for a shutdown", async move || {
        probes::detect_shutdown(hub).await
    });
    let mut last_success = None;
    let mut replayed = Lsn::INVALID;
    schedule.while_postgres_runs(SECOND, "the check of the server", async move || {
        probes::check_readiness(hub, &mut last_success).await
    });
    schedule.while_postgres_runs(SECOND, "the note of the position", async move || {
        replay::watch(hub, replay, &mut replayed).await
    });
    schedule.while_postgres_runs(TICK, "the wait for a silent primary", async move || {
        silence::watch(hub).await
    });
}

fn start_archive(schedule: &mut Schedule<'_>, hub: &'static Hub, archive: &'static Archive) {
    let mut kept = None;
    let mut reported = None;
    schedule.while_postgres_runs(SECOND, "the search for files in the archive", async move || {
        archive::look_up(hub, archive).await
    });
    schedule.while_postgres_runs(
        SECOND,
        "the search for timelines in the archive",
        async move || archive::foreign_timelines::watch(hub, archive, &mut reported).await,
    );
    schedule.while_postgres_runs(SECOND, "the advance of the archive's slot", async move || {
        archive::advance_slot(hub, archive, &mut kept).await
    });
    schedule.while_postgres_runs(SECOND, "the archiving of inherited files", async move || {
        archive::watch(hub, archive).await
    });
    schedule.while_postgres_runs(SECOND * 5, "the check of the archiver", async move || {
        archive::measure_delay(hub, archive).await
    });
    schedule.while_postgres_runs(SECOND, "the transfer of WAL for the archive", async move || {
        segments::offer_if_asked(hub, archive).await
    });
}

fn start_settings(
    schedule: &mut Schedule<'_>,
    hub: &'static Hub,
    links: &'static Links,
    config: &'static Configuration,
) {
    let mut watchdog = TaskWatchdog::default();
    let mut last_refresh = inspection::LastRefresh { fingerprint: Vec::new(), at: Instant::now() };
    schedule.while_postgres_runs(TICK, "the change of settings or restart", async move || {
        rollout::run_actions(hub, config).await
    });
    schedule.while_postgres_runs(SECOND, "the oversight of the settings", async move || {
        rollout::oversee(hub, links, &mut watchdog).await
    });
    schedule.while_postgres_runs(
        SECOND,
        "the inclusion of the cluster's settings",
        async move || rollout::keep_included(hub, config).await,
    );
    let mut copied = SpareCopy::default();
    schedule.while_postgres_runs(SECOND, "the copy of the configuration files", async move || {
        let options = hub.options;
        let before = copied.clone();
        let are_moved = are_files_moved(hub.options, config).await?;
        run_blocking(move || before.refresh(options, are_moved)).await.map(|now| copied = now)
    });
    schedule.always(SECOND, async move || {
        // The keeper must know if PostgreSQL has other rules for clients than the cluster.
        let are_old = config
            .postgres_status()
            .not_in_force
            .iter()
            .any(|it| AUTH_FILES.contains(&it.as_str()));
        hub.observe(Observation::Drift(DriftEvent::OldRules(are_old)));
    });
    schedule.while_postgres_runs(SECOND, "the search for pending restarts", async move || {
        inspection::refresh(hub, config, &mut last_refresh).await
    });
}

/// Whether configuration files have left the data directory because the settings name other ones.
async fn are_files_moved(options: &'static Options, config: &Configuration) -> Result<bool> {
    // A file is gone from the data directory, but all files that the settings name exist.
    let mut are_moved =
        run_blocking(move || Result::Ok(spare_files::has_lost_files(options))).await?;
    for name in ["config_file", "hba_file", "ident_file"] {
        are_moved = are_moved && crate::files::exists(config.setting(name).await?.as_ref())?;
    }
    Ok(are_moved)
}

/// Spawns the duties for Raft's votes and for a take-over, in which the surviving servers form a
/// new cluster after the loss of a majority or a site.
fn start_sites(
    schedule: &mut Schedule<'_>,
    hub: &'static Hub,
    links: &'static Links,
    check_results: &'static CheckResults,
) {
    let mut notifier = take_over::TakeOverNotifier::default();
    schedule.tasks.spawn_local(take_over::persist_left_out(hub, links));
    schedule.tasks.spawn_local(take_over::persist_record(hub));
    schedule.always(SECOND / 4, async move || notifier.notify_due(hub, links).await);
    schedule.always(SECOND / 4, async move || {
        hub.report_result("the founding of the new cluster", take_over::finish_founding(hub).await);
    });
    let mut failures = RepeatedWarning::default();
    schedule.always(SECOND, async move || {
        failures.warn(
            "changing the votes of the nodes",
            votes::adjust(hub, links, check_results).await,
        );
    });
}

/// While this server waits for another one to start a restored or upgraded database, tells the
/// keeper that the other's PostgreSQL runs.
async fn ask_founder(hub: &Hub, links: &Links) {
    let founder = hub.keeper().awaited_era_primary();
    if let Some(id) = founder
        && status::ask(hub, links, id, status::COMMAND_LIMIT).await.running
    {
        hub.observe(Observation::EraPrimaryRuns);
    }
}

/// The cluster's state, if this server is the primary: its gate (the replication proxy) leads.
fn cluster_if_primary(hub: &Hub) -> Option<Cluster> {
    let keeper = hub.keeper();
    if keeper.gate_leads() { keeper.cluster().cloned() } else { None }
}

/// Copies the Raft node's warning into the status. The primary also forgets the servers whose nodes
/// have been removed, drops their slots, and records whether it is the only member.
async fn follow_members(hub: &Hub, check_results: &CheckResults) -> Result<()> {
    let Ok(report) = hub.node.report(Op::Status).await else { return Ok(()) };
    let warning = report.other.get(pgraft_founding::Report::WARNING);
    check_results.warning.replace(warning.and_then(|it| it.as_str()).map(str::to_owned));
    let pgdata = &hub.options.pgdata;
    let marker = hub.keeper().persistent_state().marker;
    let Some(cluster) = cluster_if_primary(hub) else {
        let remove = move || founding::remove_outdated_alone(pgdata, marker.identity, &report);
        return run_blocking(remove).await;
    };
    // After a take-over, Raft does not list the nodes that were removed before it. So a node that
    // is absent from an up-to-date report counts as removed.
    let is_current = reaches_leader(&report) && report.applied_index >= hub.keeper().raft_index();
    let node = |id: ServerId| report.members.iter().find(|it| it.id == id);
    // A witness is a node without PostgreSQL. The state machine knows only its site and zone.
    let witnesses = cluster.sites.places.keys().filter(|id| !cluster.members.contains_key(id));
    let known = cluster.members.keys().chain(witnesses).copied();
    let is_removed = |id: &ServerId| node(*id).map_or(is_current, |it| it.role == "gone");
    for id in known.filter(is_removed) {
        let index = hub.node.command(&Command::Forget(id)).await?;
        hub.wait_at_most(SECOND, |keeper| keeper.raft_index() >= index).await;
        sql::sync_standby_slots(hub).await;
    }
    run_blocking(move || {
        founding::record_if_alone(pgdata, marker.identity, &report, cluster.members.len())
    })
    .await
}

/// On the primary: upgrades a failover state machine that is too old to record where the timelines
/// fork.
async fn upgrade_machine(hub: &Hub, links: &Links, history: &History) -> Result<()> {
    let Some(cluster) = cluster_if_primary(hub) else { return Ok(()) };
    // A machine that is even too old for sites is upgraded by `votes::adjust`.
    if cluster.sites.is_unsupported {
        return Ok(());
    }
    let records_no_forks =
        history::recorded_forks(hub, history, cluster.timeline).await == Ok(None);
    if records_no_forks { votes::upgrade_machine(hub, links, &cluster).await } else { Ok(()) }
}
