//! Opens a node's files, and checks them against each other and against the settings.

use std::sync::Arc;

use pgraft_host::{Applier, Fault, LoadedModules, Querier};
use pgraft_membership::Member;
use pgraft_replica::limits::{CACHE_BYTES_MAX, TICK_MS};
use pgraft_replica::{Config, Index, Replica, RestoreError, StoredState};
use pgraft_store::{Disk, LogStore, OpenError, Opened, StateReader, StateStore};

use crate::chain;
use crate::environment::Environment;
use crate::machines::module_loader::ModuleLoader;
use crate::machines::probes::members_despite;
use crate::machines::{BuiltInModules, MEMBERSHIP, NODE};
use crate::node::data_dir;
use crate::node::finding::Finding;
use crate::node::genesis::Genesis;
use crate::node::join_protocol::Welcome;
use crate::node::settings::Settings;
use crate::state::applier;

/// Reason why the files cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unusable {
    /// raft.db is intact, but state.db must be fetched from a peer.
    #[error("{0}")]
    StateLost(String),
    /// raft.db has lost votes or entries.
    #[error("{0}")]
    LogLost(Finding),
    /// Any other problem: a message for the operator.
    #[error("{0}")]
    Other(String),
}

impl From<String> for Unusable {
    fn from(why: String) -> Unusable {
        Unusable::Other(why)
    }
}

/// Everything that a node reads from disk when it starts.
pub(crate) struct Files {
    pub(crate) loader: Arc<ModuleLoader>,
    pub(crate) log: LogStore,
    pub(crate) opened: Opened,
    pub(crate) applier: Applier,
    pub(crate) replica: Replica,
    pub(crate) members: Vec<Member>,
    /// The node is not one of the first members.
    pub(crate) was_added: bool,
}

impl Files {
    /// Opens raft.db and state.db and restores the replica. `welcome` is the answer of the cluster,
    /// if this node has just joined.
    ///
    /// # Errors
    /// [`Unusable`].
    pub(crate) async fn open(
        env: &Arc<dyn Environment>,
        settings: &Settings,
        disk: &Disk,
        modules: &BuiltInModules,
        welcome: Option<Welcome>,
    ) -> Result<Files, Unusable> {
        let machines = Arc::clone(modules.machines());
        let loader = ModuleLoader::new(env, &machines, disk, &disk.dir);
        let (mut log, opened) = LogStore::open(disk).map_err(|error| match error {
            OpenError::DamagedLog { .. } => Unusable::LogLost(Finding::unusable_files(&error)),
            other => Unusable::Other(chain(&other)),
        })?;
        let genesis = checked_genesis(settings, &opened)?;
        let applier = open_state(disk, &loader, &opened, &genesis, modules).await?;
        let meta = applier.meta().clone();
        let tail = log.tail(meta.applied, CACHE_BYTES_MAX).map_err(|fault| match fault {
            pgraft_store::Fault::Damaged { .. } => {
                Unusable::LogLost(Finding::unusable_files(&fault))
            }
            other => Unusable::Other(chain(&other)),
        })?;
        let config = Config {
            id: opened.identity.node,
            seed: env.random()?,
            election_ticks: ticks(settings.election_timeout_ms),
            heartbeat_ticks: ticks(settings.heartbeat_interval_ms),
            retention: settings.log_keep,
        };
        let restored = StoredState {
            hard_state: opened.hard_state,
            truncated: opened.truncated,
            terms: opened.terms.clone(),
            tail,
            applied: meta.applied,
            conf: meta.conf.clone(),
        };
        if let Some(observer) = env.observer() {
            observer.started(&config, &restored);
        }
        let replica = Replica::new(config, restored).map_err(|error| match error {
            RestoreError::Timeouts { .. } => Unusable::Other(chain(&error)),
            lost => Unusable::LogLost(Finding::unusable_files(&lost)),
        })?;
        let mut members = members(&machines, disk, opened.generation)?;
        if let Some(welcome) = welcome.filter(|_| meta.applied == Index::ZERO) {
            members = welcome.members();
        }
        let loader = Arc::new(loader);
        let was_added = genesis.members.iter().all(|first| first.id != opened.identity.node);
        Ok(Files { loader, log, opened, applier, replica, members, was_added })
    }
}

pub(super) fn ticks(ms: u64) -> u32 {
    u32::try_from((ms / TICK_MS).max(1)).unwrap_or(u32::MAX)
}

/// Refuses settings that contradict the settings with which the data directory was created.
fn checked_genesis(settings: &Settings, opened: &Opened) -> Result<Genesis, String> {
    let genesis = Genesis::decode(&opened.genesis).map_err(|error| error.to_string())?;
    if genesis.hash() != opened.identity.genesis_hash {
        return Err("raft.db: genesis and its hash do not agree; the file is damaged".to_owned());
    }
    if genesis.token != settings.initial_cluster_token && settings.etcd.is_none() {
        return Err(format!(
            "initial_cluster_token is \"{}\", but this data directory belongs to a cluster with \
             the token \"{}\"",
            settings.initial_cluster_token, genesis.token
        ));
    }
    // Only the first members are checked: a node that was added later may have the name of a
    // removed one.
    let id = opened.identity.node;
    let is_first = genesis.members.iter().any(|member| member.id == id);
    let other = genesis.members.iter().find(|one| one.name == settings.name && one.id != id);
    if let Some(other) = other.filter(|_| is_first) {
        return Err(format!(
            "name is \"{}\", which is the name of member {}, but this data directory belongs to \
             member {id}; correct the name or the data directory",
            settings.name, other.id
        ));
    }
    Ok(genesis)
}

/// Opens state.db. A damaged state.db is rebuilt from the log if the log still has its first entry.
async fn open_state(
    disk: &Disk,
    loader: &ModuleLoader,
    opened: &Opened,
    genesis: &Genesis,
    modules: &BuiltInModules,
) -> Result<Applier, Unusable> {
    let generation = opened.generation;
    let state = match whole_state(disk, generation) {
        Err(error @ OpenError::Damaged { .. }) if opened.truncated.0 == Index::ZERO => {
            tracing::error!(error = chain(&error), "state.db is rebuilt from the log");
            pgraft_store::remove_other_generations(disk, u64::MAX)
                .map_err(|fault| chain(&fault))?;
            data_dir::clear_state_damaged(&disk.dir).map_err(|error| error.to_string())?;
            StateStore::open(disk, generation)
        }
        opened => opened,
    };
    let state = state.map_err(|error| match error {
        OpenError::Damaged { .. } => Unusable::StateLost(chain(&error)),
        other => Unusable::Other(chain(&other)),
    })?;
    let applied = state.meta().applied;
    if applied < opened.truncated.0 {
        let truncated = opened.truncated.0;
        return Err(Unusable::StateLost(format!(
            "state.db has applied {applied}, but the log begins after {truncated}"
        )));
    }
    pgraft_store::remove_other_generations(disk, generation).map_err(|fault| chain(&fault))?;
    let opened = applier::open(loader, disk, state).await;
    if opened.is_err() {
        // If damage is the cause, the next start repairs it.
        super::state_check::check(disk, generation, &disk.dir)?;
    }
    let mut applier = opened.map_err(|fault| chain(&fault))?;
    if !applier.is_bootstrapped() {
        for (_, sha256) in &genesis.modules {
            loader.load_earlier(sha256).await?;
        }
        let bootstrap = genesis.bootstrap(&modules.config, modules.time_ms);
        applier.bootstrap(&bootstrap).map_err(|fault| match fault {
            // The cluster was created by another version of this program, so this program does not
            // contain the module. The other members have its bytes.
            Fault::MissingModule { .. } => Unusable::StateLost(chain(&fault)),
            other => Unusable::Other(chain(&other)),
        })?;
    }
    Ok(applier)
}

/// Opens state.db unless an earlier check found it damaged.
fn whole_state(disk: &Disk, generation: u64) -> Result<StateStore, OpenError> {
    if data_dir::is_state_damaged(&disk.dir, generation) {
        let what = "its rows did not add up when they were checked".to_owned();
        return Err(OpenError::Damaged { path: disk.dir.clone(), what });
    }
    StateStore::open(disk, generation)
}

/// Reads the member list from state.db.
fn members(
    machines: &Arc<LoadedModules>,
    disk: &Disk,
    generation: u64,
) -> Result<Vec<Member>, String> {
    let reader = StateReader::open(disk, generation).map_err(|error| chain(&error))?;
    let querier = Querier::open(Arc::clone(machines), reader);
    let mut querier = querier.map_err(|fault| chain(&fault))?;
    let query = pgraft_membership::Query::Members.encode();
    let answer = querier.query(MEMBERSHIP, NODE, &query).map_err(|fault| chain(&fault))?;
    let why = match answer.outcome.map(|reply| pgraft_membership::Reply::decode(&reply)) {
        Ok(Ok(pgraft_membership::Reply::Members(members))) => return Ok(members),
        Ok(other) => format!("the membership machine answered {other:?}"),
        Err(rejection) => rejection.message,
    };
    Ok(members_despite(why, &mut querier).map_err(|fault| chain(&fault))??.1)
}
