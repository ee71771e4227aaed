//! Prepares the judgement of a history. The WASM module of a state machine is also its
//! specification. The modules replay the whole committed log, and the scenario adds its
//! requirements. The checkers are in pgraft-judge.

mod cause;
mod claims;
mod etcd;
mod faults;
pub mod recordings;
mod sql;
#[cfg(test)]
mod tests;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pgraft_host::MACHINES;
use pgraft_judge::checkers::linearizability::MachineEntry;
use pgraft_judge::history::{Committed, EventKind, History, HistoryEvent};
use pgraft_judge::inputs::START_MS;
use pgraft_judge::judge::{Judgement, Options, judge};
use pgraft_judge::lin::{Budget, Certificate, Outcome};
use pgraft_judge::machine_spec::{
    Coverage, Difference, KeyedSpec, MachineSpec, Origin, ReplayedLog, ReplayedSpec,
};
use pgraft_judge::prepared::PreparedHistory;
use pgraft_judge::{MachineChecker, Rank, Verdict};

use crate::modules::{self, KV, Modules};
use crate::scenario::Scenario;
use crate::workload::{self, Name};
pub use claims::{INVARIANT, KEYS};
use etcd::changes::Changes;
use etcd::{indexes, locks, watches};
pub use faults::FAULTS;
pub use timers::TIMER;

/// Name of the checker that replays the committed log.
const REPLAYED: &str = "replayed log";
/// Name of the checker of linearizability.
pub const LINEARIZABILITY: &str = "linearizability";
/// The state machine of the cluster's members. Its state also depends on the results of its
/// effects, which are not in its commands.
const MEMBERSHIP: &str = "membership";
/// Marks that depend on a workload and not on a fault.
const MARKS_OF_WORKLOADS: [&str; 1] = ["lease_expired"];

/// Judges a history. With a `scenario`, its requirements are checked too.
///
/// # Errors
/// If the history is invalid, or was made with other modules.
pub fn judge_history(
    history: &History,
    scenario: Option<&Scenario>,
    modules: &Modules,
) -> Result<Judgement, String> {
    let origins = modules.origins(history.run())?;
    let log = replayed(&origins, history, modules);
    let changes = match &log {
        Some(Ok(log)) if etcd::is_used(history) => Some(Changes::of(log)?),
        _ => None,
    };
    let sql_log = log.as_ref().and_then(|log| log.as_ref().ok().cloned());
    let sql_log = sql_log.filter(|_| sql::is_used(history));
    let placed = match (&log, &changes, &sql_log) {
        (Some(Ok(log)), Some(changes), _) => Some(indexes::found(history, log, changes)?),
        (_, _, Some(log)) => Some(sql::places::found(history, log)?),
        _ => None,
    };
    let history = placed.as_ref().unwrap_or(history);
    let mut options = options(history, scenario, &origins, log)?;
    let own = origins.iter().find(|it| !modules::is_built_in(it.module.name()));
    if let (Some(own), Some(log)) = (own, options.replayed.clone()) {
        let (module, evidence) = (own.module.clone().with_id(own.number), modules.evidence.clone());
        let timer =
            move |history: &PreparedHistory<'_>| timers::check(history, &log, &module, &evidence);
        options.extra_checkers.push((TIMER.to_owned(), Box::new(timer)));
    }
    if let Some(changes) = changes {
        options.is_from_node = etcd::is_from_node;
        let watches = move |history: &PreparedHistory<'_>| watches::check(history.events, &changes);
        options.extra_checkers.push(("watches".to_owned(), Box::new(watches)));
        options.extra_checkers.push(("locks".to_owned(), Box::new(locks::check)));
    }
    if let Some(log) = &sql_log {
        sql::add_checkers(&mut options, history, log)?;
    }
    let mut judgement = judge(history, &options).map_err(|error| error.to_string())?;
    let broken = judgement
        .verdicts
        .iter_mut()
        .find(|(name, verdict)| name == LINEARIZABILITY && verdict.rank == Rank::Fail);
    if let Some((_, verdict)) = broken {
        let prepared = PreparedHistory::of(history, options.replayed_outcomes())
            .map_err(|error| error.to_string())?;
        cause::explain(&prepared, &options.specifications, verdict);
    }
    Ok(judgement)
}

/// Runs the committed log again. `None`: the history does not contain it.
fn replayed(
    origins: &[Origin],
    history: &History,
    modules: &Modules,
) -> Option<Result<Arc<ReplayedLog>, Difference>> {
    let committed = history.events.iter().filter_map(|event| match &event.kind {
        EventKind::Committed(committed) => Some(committed),
        _ => None,
    });
    (committed.clone().next().is_some() && !origins.is_empty())
        .then(|| replay(origins, history, committed, modules).map(Arc::new))
}

/// The options with which [`judge_history`] calls the judge.
fn options(
    history: &History,
    scenario: Option<&Scenario>,
    origins: &[Origin],
    log: Option<Result<Arc<ReplayedLog>, Difference>>,
) -> Result<Options, String> {
    let mut options = Options::default();
    if let Some(scenario) = scenario {
        options.liveness_us = scenario.phases.liveness_ms * 1000;
        options.sometimes.clone_from(&scenario.sometimes.run);
        let planned = scenario.clone();
        let faults = move |history: &PreparedHistory<'_>| Some(faults::check(history, &planned));
        options.extra_checkers.push((FAULTS.to_owned(), Box::new(faults)));
        let custom = history.run().genesis.iter().any(|one| !modules::is_built_in(&one.machine));
        match custom {
            // Clients use the templates and not the workloads of the scenario.
            true => options.sometimes.retain(|mark| !MARKS_OF_WORKLOADS.contains(&mark.as_str())),
            false => options.required = required(scenario),
        }
    }
    if let Some(log) = &log {
        let verdict = match log {
            // The log of real nodes contains no outcomes. Other checkers compare the answers to
            // clients.
            Ok(log) if log.coverage.outcomes + log.coverage.digests == 0 => {
                Verdict::pass(format!("the modules carried out {} entries", log.coverage.entries))
            }
            Ok(log) => Verdict::pass(format!(
                "{} outcomes and {} digests of {} entries as the modules say{}",
                log.coverage.outcomes,
                log.coverage.digests,
                log.coverage.entries,
                describe_upgrades(&log.coverage)
            )),
            Err(difference) => difference.verdict(),
        };
        let checker = move |_: &PreparedHistory<'_>| Some(verdict.clone());
        options.extra_checkers.push((REPLAYED.to_owned(), Box::new(checker)));
    }
    let log = log.and_then(Result::ok);
    if let Some(log) = &log {
        options.extra_checkers.extend(claims::checkers(origins, log, history));
    }
    options.specifications = specifications(origins, genesis_ms(history), log.as_ref())?;
    options.replayed = log;
    Ok(options)
}

/// Describes the upgrades, rollbacks and migrations that the replay found.
fn describe_upgrades(coverage: &Coverage) -> String {
    let Coverage { switches, steps, aborted, refused_in_migration, .. } = coverage;
    if switches + steps == 0 {
        return String::new();
    }
    format!(
        "; {switches} switches of modules, {steps} steps of migrations, {aborted} given up, \
         {refused_in_migration} commands kept out"
    )
}

/// Replays the whole log and compares the result with the digests of the replicas.
fn replay<'a>(
    origins: &[Origin],
    history: &'a History,
    committed: impl Iterator<Item = &'a Committed> + Clone,
    modules: &Modules,
) -> Result<ReplayedLog, Difference> {
    let mut log = ReplayedLog::new(origins, genesis_ms(history))?;
    if committed.clone().any(changes_machines) {
        log = log.with_library(modules.library().map_err(Difference::Engine)?);
    }
    for entry in committed {
        log.add(entry)?;
    }
    for event in &history.events {
        if let EventKind::Digest(digest) = &event.kind {
            log.compare_replica(digest)?;
        }
    }
    Ok(log)
}

/// The time before the first entry. A log begins with a leader's empty entry, which keeps it.
fn genesis_ms(history: &History) -> u64 {
    let first = history.events.iter().find_map(|event| match &event.kind {
        EventKind::Committed(it) => Some(if it.body.is_empty() { it.time_ms } else { 0 }),
        _ => None,
    });
    first.unwrap_or(START_MS)
}

/// Whether an entry may install, upgrade or remove a state machine.
fn changes_machines(entry: &Committed) -> bool {
    entry.body.windows(MACHINES.len()).any(|bytes| bytes == MACHINES.as_bytes())
}

/// The specification of each state machine.
fn specifications(
    origins: &[Origin],
    genesis_ms: u64,
    log: Option<&Arc<ReplayedLog>>,
) -> Result<BTreeMap<String, Box<dyn MachineChecker>>, String> {
    let mut checkers: BTreeMap<String, Box<dyn MachineChecker>> = BTreeMap::new();
    for Origin { module, number, config, .. } in origins {
        let name = module.name().to_owned();
        // The answers depend on more than the commands, or on modules that were installed later. So
        // the replayed log is the specification.
        let needs_log = |log: &Arc<ReplayedLog>| log.has_changed(&name) || log.has_effects(&name);
        if name == MEMBERSHIP || log.is_some_and(needs_log) {
            let replayed = log.map(|log| ReplayedSpec::new(Arc::clone(log)));
            checkers.extend(replayed.map(|spec| (name, Box::new(spec) as Box<dyn MachineChecker>)));
            continue;
        }
        let module = module.clone().with_id(*number);
        let initial = module
            .initial(config, genesis_ms)
            .map_err(|fault| format!("{name} cannot be made: {fault}"))?;
        let keyed = module.manifest().keyed;
        let exact = MachineSpec::new(module, initial);
        let checker: Box<dyn MachineChecker> = match name.as_str() {
            // The operations of `kv` can be judged separately for each key.
            KV => Box::new(KvSpec::new(exact)),
            _ if keyed => Box::new(KeyedSpec::new(exact)),
            _ => Box::new(exact),
        };
        checkers.insert(name, checker);
    }
    Ok(checkers)
}

/// The specification of `kv`. In log order, every byte of an answer must be right. If the checker
/// has to search for an order, it searches each key separately and ignores the revisions, because
/// those depend on all keys.
struct KvSpec {
    exact: MachineSpec,
    by_key: MachineSpec,
}

impl KvSpec {
    fn new(exact: MachineSpec) -> KvSpec {
        let by_key = exact.clone().with_view(Arc::new(workload::without_revisions));
        let by_key = by_key.with_state_query(&workload::all_keys_query());
        KvSpec { exact, by_key }
    }
}

impl MachineChecker for KvSpec {
    fn certify(&self, entries: &[MachineEntry]) -> Certificate {
        self.exact.certify(entries)
    }

    fn is_by_key(&self) -> bool {
        true
    }

    fn search(&self, partitions: &[Vec<MachineEntry>], budget: Budget) -> (Outcome, usize) {
        match partitions {
            [all] => self.exact.search(std::slice::from_ref(all), budget),
            many => self.by_key.search(many, budget),
        }
    }
}

/// The checkers that must find something to check, given the scenario's workloads.
fn required(scenario: &Scenario) -> Vec<String> {
    let asked = scenario.workloads.iter().filter(|(_, weight)| **weight > 0);
    let mut checkers: BTreeSet<&str> =
        asked.flat_map(|(name, _)| checkers_of(*name)).copied().collect();
    if scenario.clients.etcd {
        checkers.insert("watches");
    }
    checkers.into_iter().map(str::to_owned).collect()
}

fn checkers_of(workload: Name) -> &'static [&'static str] {
    match workload {
        Name::Register | Name::HotKey | Name::Transactions => &["revisions"],
        Name::Leases => &["leases"],
        Name::Append => &["append"],
        Name::Bank => &["bank"],
        Name::Watch => &["event order"],
        Name::Large => &["revisions"],
        Name::Locks => &["locks"],
        Name::Members | Name::OldRevisions | Name::Custom => &[],
    }
}

/// The numbers of the operations that the checkers name, sorted and without duplicates.
pub fn offending_operations(judgement: &Judgement) -> Vec<u64> {
    let all = judgement.verdicts.iter().flat_map(|(_, verdict)| &verdict.operations);
    all.copied().collect::<BTreeSet<u64>>().into_iter().collect()
}

/// A complete history with these events.
pub fn history(events: Vec<HistoryEvent>) -> History {
    History { events, cut_short: false }
}
