//! What is done again and again, whatever the role. A duty that touches PostgreSQL or its files
//! runs only [beside](crate::instance::Instance::while_running) a running server. This file
//! schedules all duties, also those of other modules.
//!
//! * `probes`: whether the server works, and could be the primary
//! * `defects`: what it lacks to serve all databases
//! * `retention`: how much its slots keep
//! * `silence`: whether it could replace a silent primary
//! * `sessions`: whether a closed primary can have been replaced
//! * `votes`: which nodes vote

mod defects;
mod probes;
mod retention;
mod sessions;
mod silence;
mod votes;

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Command, Epoch, Lsn, ServerId, Timeline};
use pgraft_run_types::config::RULES;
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
use crate::postgres::spare_files::{self, Copied};
use crate::replay::{self, ReplayWatch};
use crate::rhythm::{self, SECOND};
use crate::scope::run_blocking;
use crate::{discards, founding, machine, slots, sql, steps, succession};

const TICK: Duration = Duration::from_millis(50);

struct Schedule<'a> {
    tasks: &'a mut JoinSet<()>,
    hub: &'static Hub,
}

impl Schedule<'_> {
    fn always(&mut self, pause: Duration, mut duty: impl AsyncFnMut() + 'static) {
        self.tasks.spawn_local(async move {
            loop {
                duty().await;
                sleep_until(rhythm::next(pause)).await;
            }
        });
    }

    /// The status shows a failure as "`name` has failed".
    fn beside(
        &mut self,
        pause: Duration,
        name: &'static str,
        mut duty: impl AsyncFnMut() -> Result<()> + 'static,
    ) {
        let hub = self.hub;
        self.always(pause, async move || {
            let instance = hub.wait_for(|_| hub.instance()).await;
            let result = instance.while_running(name, duty()).await;
            if let Some(result) = result.filter(|_| !hub.keeper().is_stopping()) {
                hub.report_result(name, result);
            }
        });
    }
}

pub(crate) fn start(tasks: &mut JoinSet<()>, parts: &'static Parts) {
    let Parts {
        hub,
        links,
        config,
        history,
        slots,
        replay,
        archive,
        check_results: observations,
        ..
    } = *parts;
    let mut all = Schedule { tasks, hub };
    all.always(TICK, async move || hub.notify(Event::Tick));
    all.always(SECOND, async move || {
        steps::stuck().into_iter().for_each(|it| hub.observe(Observation::Stuck(it)))
    });
    all.always(SECOND, async move || links.check_peers());
    all.always(SECOND, async move || sessions::ask_voters(hub, links));
    all.always(SECOND * 3, async move || links.look_up_gates().await);
    all.always(SECOND * 5, async move || {
        hub.report_result("the reload of the certificates", links.reload_certificates().await);
        links.ask_node_for_expiry().await;
    });
    all.always(TICK, async move || probes::await_disk(hub).await);
    let mut claim = LeadershipTransfer::default();
    all.always(SECOND, async move || {
        let _is_repeated = machine::move_leadership(hub, &mut claim).await;
    });

    start_probes(&mut all, hub, replay);
    let mut timeline = Timeline(0);
    all.beside(TICK, "the check of the history file", async move || {
        history::keep(hub, history, &mut timeline).await
    });
    all.beside(SECOND * 2, "the upgrade of the machine", async move || {
        upgrade_machine(hub, links, history).await
    });
    all.beside(SECOND * 2, "the check of the programs", async move || {
        probes::programs(hub, observations).await
    });
    all.beside(SECOND * 2, "the check of the members", async move || {
        follow_members(hub, observations).await
    });
    start_settings(&mut all, hub, links, config);
    start_sites(&mut all, hub, links, observations);
    all.beside(SECOND / 4, "the stop of the subscriptions", async move || {
        discards::settle(hub).await
    });
    all.always(SECOND, async move || ask_founder(hub, links).await);
    let (mut survey, mut asked) = (defects::Survey::default(), Instant::now());
    all.beside(SECOND, "the check of the databases", async move || {
        defects::check(hub, slots, observations, &mut survey).await
    });
    all.beside(SECOND, "the check of the slots", async move || {
        retention::limit(hub, archive, observations, &mut asked).await
    });

    let (mut followed, mut epoch) = (slots::Followed::default(), Epoch(0));
    all.beside(SECOND, "the copying of physical slots", async move || {
        slots::follow(hub, slots, &mut followed).await
    });
    all.beside(SECOND, "the advance of logical slots", async move || {
        slots::advance_originals(hub, &mut epoch).await
    });
    start_archive(&mut all, hub, archive);
}

fn start_probes(all: &mut Schedule<'_>, hub: &'static Hub, replay: &'static ReplayWatch) {
    let probe = Duration::from_millis(PROBE_MS.into());
    all.beside(TICK, "the wait for the end of PostgreSQL", async move || {
        probes::await_end(hub).await
    });
    all.beside(probe, "the probe of PostgreSQL", async move || probes::postmaster(hub).await);
    all.beside(SECOND, "the probe of the disk", async move || probes::disk(hub).await);
    all.beside(SECOND, probes::TABLES, async move || probes::tables(hub).await);
    all.beside(SECOND, "the probe for a shutdown", async move || probes::shutdown(hub).await);
    let (mut proven, mut replayed) = (None, Lsn::INVALID);
    all.beside(SECOND, "the check of the server", async move || {
        probes::prove_readiness(hub, &mut proven).await
    });
    all.beside(SECOND, "the note of the position", async move || {
        replay::watch(hub, replay, &mut replayed).await
    });
    all.beside(TICK, "the wait for a silent primary", async move || silence::watch(hub).await);
}

fn start_archive(all: &mut Schedule<'_>, hub: &'static Hub, archive: &'static Archive) {
    let (mut kept, mut reported) = (None, None);
    all.beside(SECOND, "the search for files in the archive", async move || {
        archive::look_up(hub, archive).await
    });
    all.beside(SECOND, "the search for timelines in the archive", async move || {
        archive::numbers::watch(hub, archive, &mut reported).await
    });
    all.beside(SECOND, "the advance of the archive's slot", async move || {
        archive::keep_wal(hub, archive, &mut kept).await
    });
    all.beside(SECOND, "the archiving of inherited files", async move || {
        archive::watch(hub, archive).await
    });
    all.beside(SECOND * 5, "the check of the archiver", async move || {
        archive::measure_delay(hub, archive).await
    });
    all.beside(SECOND, "the transfer of WAL for the archive", async move || {
        segments::offer_if_asked(hub, archive).await
    });
}

fn start_settings(
    all: &mut Schedule<'_>,
    hub: &'static Hub,
    links: &'static Links,
    config: &'static Configuration,
) {
    let (mut patience, mut seen) = (TaskWatchdog::default(), (Vec::new(), Instant::now()));
    all.beside(TICK, "the change of settings or restart", async move || {
        rollout::follow_plan(hub, config).await
    });
    all.beside(SECOND, "the oversight of the settings", async move || {
        rollout::oversee(hub, links, &mut patience).await
    });
    all.beside(SECOND, "the inclusion of the cluster's settings", async move || {
        rollout::keep_included(hub, config).await
    });
    let mut copied = Copied::default();
    all.beside(SECOND, "the copy of the configuration files", async move || {
        let (options, before) = (hub.options, copied.clone());
        let are_moved = are_files_moved(hub.options, config).await?;
        run_blocking(move || before.refresh(options, are_moved)).await.map(|now| copied = now)
    });
    all.always(SECOND, async move || {
        let are_old = config.facts().not_in_force.iter().any(|it| RULES.contains(&it.as_str()));
        hub.observe(Observation::Drift(DriftEvent::OldRules(are_old)));
    });
    all.beside(SECOND, "the search for pending restarts", async move || {
        inspection::refresh(hub, config, &mut seen).await
    });
}

/// Whether configuration files have left the data directory because the settings name other ones.
async fn are_files_moved(options: &'static Options, config: &Configuration) -> Result<bool> {
    let mut are_moved =
        run_blocking(move || Result::Ok(spare_files::has_lost_files(options))).await?;
    for name in ["config_file", "hba_file", "ident_file"] {
        are_moved = are_moved && crate::files::exists(config.setting(name).await?.as_ref())?;
    }
    Ok(are_moved)
}

fn start_sites(
    all: &mut Schedule<'_>,
    hub: &'static Hub,
    links: &'static Links,
    observations: &'static CheckResults,
) {
    let mut herald = succession::TakeOverNotifier::default();
    all.tasks.spawn_local(succession::keep_left_out(hub, links));
    all.tasks.spawn_local(succession::keep_record(hub));
    all.always(SECOND / 4, async move || herald.call(hub, links).await);
    all.always(SECOND / 4, async move || {
        hub.report_result("the founding of the new cluster", succession::found(hub).await);
    });
    let mut failures = RepeatedWarning::default();
    all.always(SECOND, async move || {
        failures
            .warn("changing the votes of the nodes", votes::adjust(hub, links, observations).await);
    });
}

async fn ask_founder(hub: &Hub, links: &Links) {
    let founder = hub.keeper().awaited_founder();
    if let Some(id) = founder
        && status::ask(hub, links, id, status::COMMAND_LIMIT).await.running
    {
        hub.observe(Observation::FounderAnswers);
    }
}

/// The primary forgets the servers whose nodes have been removed, drops their slots, and records
/// whether it is the only member.
async fn follow_members(hub: &Hub, observations: &CheckResults) -> Result<()> {
    let Ok(report) = hub.node.report(Op::Status).await else { return Ok(()) };
    let warning = report.other.get(pgraft_founding::Report::WARNING);
    observations.warning.replace(warning.and_then(|it| it.as_str()).map(str::to_owned));
    let cluster = hub.keeper().cluster().cloned().filter(|_| hub.keeper().gate_leads());
    let Some(cluster) = cluster else { return Ok(()) };
    // The cluster of a take-over has never had the nodes that were removed before.
    let is_current = reaches_leader(&report) && report.applied_index >= hub.keeper().raft_index();
    let node = |id: ServerId| report.members.iter().find(|it| it.id == id);
    let witnesses = cluster.sites.places.keys().filter(|id| !cluster.members.contains_key(id));
    let known = cluster.members.keys().chain(witnesses).copied();
    for id in known.filter(|id| node(*id).map_or(is_current, |it| it.role == "gone")) {
        let index = hub.node.command(&Command::Forget(id)).await?;
        hub.wait_at_most(SECOND, |keeper| keeper.raft_index() >= index).await;
        sql::keep_slots(hub).await;
    }
    let (pgdata, marker) = (&hub.options.pgdata, hub.keeper().persistent_state().marker);
    run_blocking(move || {
        founding::note_members(pgdata, marker.identity, &report, cluster.members.len())
    })
    .await
}

/// On the primary: lets a machine of an earlier release record the forks.
async fn upgrade_machine(hub: &Hub, links: &Links, history: &History) -> Result<()> {
    let cluster = hub.keeper().cluster().filter(|_| hub.keeper().gate_leads()).cloned();
    match cluster.filter(|it| !it.sites.is_unsupported) {
        Some(cluster) if history::known(hub, history, cluster.timeline).await == Ok(None) => {
            votes::upgrade_machine(hub, links, &cluster).await
        }
        _ => Ok(()),
    }
}
