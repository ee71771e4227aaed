//! What is done again and again, whatever the role. A duty that touches PostgreSQL or its files
//! runs only [beside](crate::instance::Instance::beside) a running server.
//!
//! * `probes`: whether the server works, and could be the primary
//! * `defects`: what it lacks to serve all databases
//! * `retention`: how much its slots keep
//! * `replay`: how far it has come
//! * `silence`: whether it could replace a silent primary
//! * `history`: the history files of its timelines
//! * `slots`: the replication slots that follow the primary
//! * `archive`, `segments`: keep the WAL archive complete across failovers
//! * `discards`: the subscriptions after a loss of commits
//! * `sessions`: whether a closed primary can have been replaced
//! * `votes`: which nodes vote
//! * `succession`: take-overs

pub(crate) mod archive;
mod defects;
pub(crate) mod discards;
pub(crate) mod history;
mod probes;
pub(crate) mod replay;
mod retention;
pub(crate) mod segments;
mod sessions;
mod silence;
pub(crate) mod slots;
pub(crate) mod succession;
pub(crate) mod votes;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Command, Forks, ServerId};
use pgraft_run_types::config::RULES;
use pgraft_run_types::control::Defect;
use pgraft_supervisor::keeper::{DriftNews, Event, News};
use pgraft_supervisor::leadership::Claim;
use pgraft_supervisor::rollout::Patience;
use pgraft_supervisor::slots::Listing;
use pgraft_supervisor::{PROBE_MS, Phase};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::config::{Configuration, inspection, rollout};
use crate::hub::builds_on;
use crate::link::status;
use crate::postgres::spare_files::{self, Copied};
use crate::scope::aside;
use crate::trouble::{Repeated, Result};
use crate::{founding, machine, rhythm, sql, steps};

const TICK: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

pub(crate) struct Duties {
    configuration: Configuration,
    archive: archive::State,
    /// Held while a standby sends files for the archive.
    incoming: Mutex<()>,
    /// Held while `restore_command` runs.
    fetching: Mutex<()>,
    /// On a standby: since when the primary lacks files for the archive, which it may have.
    asked_for_wal: Cell<Option<Instant>>,
    /// Whether it has some of them, for which the primary has no room yet.
    owes_wal: Cell<Option<bool>>,
    /// The epoch of the last pulse if its archiver works, and whether it lacked such files.
    heir: Cell<Option<(u64, bool)>>,
    /// An epoch, and the physical slots of its primary.
    slots: RefCell<(u64, Option<Listing>)>,
    /// A process of PostgreSQL, and the names of the operator's slots on its disk.
    own_slots: RefCell<(u32, slots::Names)>,
    /// For the status: what this server lacks, and the slots that keep much.
    defects: RefCell<Vec<Defect>>,
    holders: RefCell<Vec<String>>,
    /// Also for the status: a folder with confirmed WAL that a rewind has removed.
    removed_wal: RefCell<Option<String>>,
    /// What the node says about settings that would found a second cluster.
    warning: RefCell<Option<String>>,
    /// The process of PostgreSQL, if its program was replaced.
    runs_replaced: Cell<Option<u32>>,
    /// The last whole history from the machine, and the last forks that it has got from here.
    forks: RefCell<history::History>,
    claimed: RefCell<Option<Forks>>,
    /// Since the last look at the replay: whether the primary has refused a connection.
    is_excused: Cell<bool>,
    /// When the node last reached a leader.
    led_at: Cell<Option<Instant>>,
    /// Held while this server prepares to found the cluster of a take-over.
    founding: Mutex<()>,
}

builds_on!(Duties, configuration: Configuration);

impl Duties {
    pub(crate) fn new(configuration: Configuration) -> Duties {
        let (archive, incoming, asked_for_wal, owes_wal, slots) = Default::default();
        let (defects, holders, own_slots, led_at, founding) = Default::default();
        let (removed_wal, runs_replaced, forks, claimed, is_excused) = Default::default();
        Duties {
            configuration,
            archive,
            fetching: Mutex::default(),
            incoming,
            asked_for_wal,
            owes_wal,
            heir: Cell::default(),
            own_slots,
            slots,
            defects,
            holders,
            removed_wal,
            warning: RefCell::default(),
            runs_replaced,
            forks,
            claimed,
            is_excused,
            led_at,
            founding,
        }
    }

    pub(crate) fn defects(&self) -> Vec<Defect> {
        self.defects.borrow().clone()
    }

    pub(crate) fn holders(&self) -> Vec<String> {
        self.holders.borrow().clone()
    }

    pub(crate) fn removed_wal(&self) -> Option<String> {
        self.removed_wal.borrow().clone()
    }

    pub(crate) fn warning(&self) -> Option<String> {
        self.warning.borrow().clone()
    }

    pub(crate) fn runs_replaced_programs(&self) -> bool {
        self.instance().is_some_and(|it| Some(it.pid) == self.runs_replaced.get())
    }

    pub(crate) fn excuse_replay(&self) {
        self.is_excused.set(true);
    }

    pub(crate) fn led_at(&self) -> Option<Instant> {
        self.led_at.get()
    }

    pub(crate) fn archive_delay(&self) -> Duration {
        let writes = self.keeper().leads() || self.keeper().phase() == Phase::Abandoned;
        if writes { self.archive.delay.get() } else { Duration::ZERO }
    }

    /// Whether this standby may have files that the primary must archive.
    pub(crate) fn lacks_wal_of(&self, id: ServerId) -> bool {
        self.archive.backlog.borrow().lacking(id).next().is_some()
    }

    pub(crate) fn primary_slots(&self) -> Option<Listing> {
        let (epoch, slots) = &*self.slots.borrow();
        slots.clone().filter(|_| *epoch == self.keeper().epoch())
    }

    /// `None` until they have been read during this run of PostgreSQL.
    pub(crate) fn slot_names(&self) -> Option<slots::Names> {
        let (pid, names) = self.own_slots.borrow().clone();
        self.instance().is_some_and(|it| it.pid == pid).then_some(names)
    }

    /// The physical ones.
    pub(crate) fn own_slots(&self) -> Vec<String> {
        self.slot_names().unwrap_or_default().physical
    }

    /// On the primary: whether a former primary may leave its waiting files to this one.
    pub(crate) fn archives(&self) -> bool {
        archive::marks(self).is_some() && self.archive.backlog.borrow().works()
    }

    pub(crate) fn on_pulse(
        &self,
        epoch: u64,
        lacks_wal: bool,
        archives: bool,
        slots: Option<Listing>,
    ) {
        let goes_on = lacks_wal && self.slots.borrow().0 == epoch;
        let since = self.asked_for_wal.get().filter(|_| goes_on);
        self.asked_for_wal.set(since.or_else(|| lacks_wal.then(Instant::now)));
        self.owes_wal.set(self.owes_wal.get().filter(|_| goes_on));
        self.heir.set(archives.then_some((epoch, lacks_wal)));
        self.slots.replace((epoch, slots));
    }
}

struct Schedule<'a>(&'a mut JoinSet<()>, &'static Duties);

impl Schedule<'_> {
    fn always(&mut self, pause: Duration, mut duty: impl AsyncFnMut() + 'static) {
        self.0.spawn_local(async move {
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
        mut duty: impl AsyncFnMut(&'static Duties) -> Result<()> + 'static,
    ) {
        let server = self.1;
        self.always(pause, async move || {
            let instance = server.until(|_| server.instance()).await;
            let result = instance.beside(name, duty(server)).await;
            if let Some(result) = result.filter(|_| !server.keeper().is_stopping()) {
                server.tried(name, result);
            }
        });
    }
}

pub(crate) fn start(tasks: &mut JoinSet<()>, server: &'static Duties) {
    let mut all = Schedule(tasks, server);
    all.always(TICK, async move || server.notify(Event::Tick));
    all.always(SECOND, async move || {
        steps::stuck().into_iter().for_each(|it| server.learn(News::Stuck(it)))
    });
    all.always(SECOND, async move || server.check_peers());
    all.always(SECOND, async move || sessions::ask_voters(server));
    all.always(SECOND * 3, async move || server.look_up_gates().await);
    all.always(SECOND * 5, async move || {
        server.tried("the reload of the certificates", server.reload_certificates().await);
        server.ask_node_for_expiry().await;
    });
    all.always(TICK, async move || probes::await_disk(server).await);
    let mut claim = Claim::default();
    all.always(SECOND, async move || {
        let _is_repeated = machine::move_leadership(server, &mut claim).await;
    });

    let probe = Duration::from_millis(PROBE_MS.into());
    all.beside(TICK, "the wait for the end of PostgreSQL", probes::await_end);
    all.beside(probe, "the probe of PostgreSQL", probes::postmaster);
    all.beside(SECOND, "the probe of the disk", probes::disk);
    all.beside(SECOND, probes::TABLES, probes::tables);
    all.beside(SECOND, "the probe for a shutdown", probes::shutdown);
    let (mut proven, mut replayed) = (None, 0);
    all.beside(SECOND, "the check of the server", async move |it| {
        probes::prove_readiness(it, &mut proven).await
    });
    all.beside(SECOND, "the note of the position", async move |it| {
        replay::watch(it, &mut replayed).await
    });
    all.beside(TICK, "the wait for a silent primary", silence::watch);
    let mut timeline = 0;
    all.beside(TICK, "the check of the history file", async move |it| {
        history::keep(it, &mut timeline).await
    });
    all.beside(SECOND * 2, "the upgrade of the machine", history::upgrade_machine);
    all.beside(SECOND * 2, "the check of the programs", probes::programs);
    all.beside(SECOND * 2, "the check of the members", follow_members);
    start_settings(&mut all);
    start_sites(&mut all);
    all.beside(SECOND / 4, "the stop of the subscriptions", discards::settle);
    all.always(SECOND, async move || ask_founder(server).await);
    let (mut survey, mut asked) = (defects::Survey::default(), Instant::now());
    all.beside(SECOND, "the check of the databases", async move |it| {
        defects::check(it, &mut survey).await
    });
    all.beside(SECOND, "the check of the slots", async move |it| {
        retention::limit(it, &mut asked).await
    });

    let (mut followed, mut epoch) = (slots::Followed::default(), 0);
    all.beside(SECOND, "the copying of physical slots", async move |it| {
        slots::follow(it, &mut followed).await
    });
    all.beside(SECOND, "the advance of logical slots", async move |it| {
        slots::advance_originals(it, &mut epoch).await
    });
    start_archive(&mut all);
}

fn start_archive(all: &mut Schedule<'_>) {
    let (mut kept, mut reported) = (None, None);
    all.beside(SECOND, "the search for files in the archive", archive::look_up);
    all.beside(SECOND, "the search for timelines in the archive", async move |it| {
        archive::numbers::watch(it, &mut reported).await
    });
    all.beside(SECOND, "the advance of the archive's slot", async move |it| {
        archive::keep_wal(it, &mut kept).await
    });
    all.beside(SECOND, "the archiving of inherited files", archive::watch);
    all.beside(SECOND * 5, "the check of the archiver", archive::measure_delay);
    all.beside(SECOND, "the transfer of WAL for the archive", segments::offer_if_asked);
}

fn start_settings(all: &mut Schedule<'_>) {
    let (mut patience, mut seen) = (Patience::default(), (Vec::new(), Instant::now()));
    all.beside(TICK, "the change of settings or restart", async |it| {
        rollout::follow_plan(it).await
    });
    all.beside(SECOND, "the oversight of the settings", async move |it| {
        rollout::oversee(it, &mut patience).await
    });
    all.beside(SECOND, "the inclusion of the cluster's settings", async |it| {
        rollout::keep_included(it).await
    });
    let mut copied = Copied::default();
    all.beside(SECOND, "the copy of the configuration files", async move |it| {
        let (options, before) = (&it.surroundings().options, copied.clone());
        let are_moved = are_files_moved(it).await?;
        aside(move || before.refresh(options, are_moved)).await.map(|now| copied = now)
    });
    let server = all.1;
    all.always(SECOND, async move || {
        let are_old = server.facts().not_in_force.iter().any(|it| RULES.contains(&it.as_str()));
        server.learn(News::Drift(DriftNews::OldRules(are_old)));
    });
    all.beside(SECOND, "the search for pending restarts", async move |it| {
        inspection::refresh(it, &mut seen).await
    });
}

/// Whether configuration files have left the data directory because the settings name other ones.
async fn are_files_moved(server: &Duties) -> Result<bool> {
    let options = &server.surroundings().options;
    let mut are_moved = aside(move || Result::Ok(spare_files::has_lost_files(options))).await?;
    for name in ["config_file", "hba_file", "ident_file"] {
        are_moved = are_moved && crate::files::exists(server.setting(name).await?.as_ref())?;
    }
    Ok(are_moved)
}

fn start_sites(all: &mut Schedule<'_>) {
    let (server, mut herald) = (all.1, succession::Herald::default());
    all.0.spawn_local(succession::keep_left_out(server));
    all.0.spawn_local(succession::keep_record(server));
    all.always(SECOND / 4, async move || herald.call(server).await);
    all.always(SECOND / 4, async move || {
        server.tried("the founding of the new cluster", succession::found(server).await);
    });
    let mut failures = Repeated::default();
    all.always(SECOND, async move || {
        failures.warn("changing the votes of the nodes", votes::adjust(server).await);
    });
}

async fn ask_founder(server: &Duties) {
    let founder = server.keeper().awaited_founder();
    if let Some(id) = founder
        && status::ask(server, id, status::COMMAND_LIMIT).await.running
    {
        server.learn(News::FounderAnswers);
    }
}

/// The primary forgets the servers whose nodes have been removed, drops their slots, and records
/// whether it is the only member.
async fn follow_members(server: &Duties) -> Result<()> {
    let Ok(report) = server.node.report(Op::Status).await else { return Ok(()) };
    let warning = report.other.get(pgraft_founding::Report::WARNING);
    server.warning.replace(warning.and_then(|it| it.as_str()).map(str::to_owned));
    let cluster = server.keeper().cluster().cloned().filter(|_| server.keeper().leads());
    let Some(cluster) = cluster else { return Ok(()) };
    // The cluster of a take-over has never had the nodes that were removed before.
    let is_current =
        votes::reaches_leader(&report) && report.applied_index >= server.keeper().index();
    let node = |id: ServerId| report.members.iter().find(|it| it.id == id);
    let witnesses = cluster.sites.places.keys().filter(|id| !cluster.members.contains_key(id));
    let known = cluster.members.keys().chain(witnesses).copied();
    for id in known.filter(|id| node(*id).map_or(is_current, |it| it.role == "gone")) {
        let index = server.node.command(&Command::Forget(id)).await?;
        server.within(SECOND, |keeper| keeper.index() >= index).await;
        sql::keep_slots(server).await;
    }
    let (pgdata, marker) = (&server.surroundings().options.pgdata, server.keeper().notes().marker);
    aside(move || founding::note_members(pgdata, marker.identity, &report, cluster.members.len()))
        .await
}
