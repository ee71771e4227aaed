//! Creates the parts of the driver, which does all I/O of `pgraft run`. Each part owns the state of
//! one subject, and is created once, at the start.
//!
//! Only the code that distributes work sees all of them: the start of the tasks, the dispatch of
//! jobs, and the requests of operators and other servers. Other functions take just what they need.

use pgraft_tls::Tls;

use crate::archive::Archive;
use crate::check_results::CheckResults;
use crate::config::Configuration;
use crate::config::versions::KnownVersions;
use crate::eras::Staging;
use crate::gate::Gateway;
use crate::history::History;
use crate::hub::{Hub, HubSenders};
use crate::jobs::Jobs;
use crate::link::Links;
use crate::replay::ReplayWatch;
use crate::slots::Slots;
use crate::take_over::TakeOverState;

/// All parts of the driver.
pub(crate) struct Parts {
    /// Holds the keeper (this server's decision logic), the options and the running PostgreSQL.
    pub(crate) hub: &'static Hub,
    /// The connections between the servers.
    pub(crate) links: &'static Links,
    /// The settings for the whole cluster.
    pub(crate) config: &'static Configuration,
    /// The history of the timelines.
    pub(crate) history: &'static History,
    /// The replication slots.
    pub(crate) slots: &'static Slots,
    /// The progress of the WAL replay.
    pub(crate) replay: &'static ReplayWatch,
    /// The WAL archive.
    pub(crate) archive: &'static Archive,
    /// The state of a take-over, in which the survivors go on without a lost majority or site.
    pub(crate) take_over: &'static TakeOverState,
    /// The results of the periodic checks, for the status.
    pub(crate) check_results: &'static CheckResults,
    /// The gate, through which all replication passes.
    pub(crate) gateway: &'static Gateway,
    /// The databases of restores and major upgrades.
    pub(crate) staging: &'static Staging,
    /// The jobs that start, promote, stop, rewind and copy PostgreSQL.
    pub(crate) jobs: &'static Jobs,
}

impl Parts {
    pub(crate) fn create(
        hub: Hub,
        inputs: HubSenders,
        tls: Option<Tls>,
        versions: KnownVersions,
    ) -> &'static Parts {
        let hub = leak(hub);
        let links = leak(Links::new(hub, tls));
        let config = leak(Configuration::new(hub, links, versions, inputs.fresh_reads));
        let history = leak(History::default());
        let slots = leak(Slots::new(hub));
        let replay = leak(ReplayWatch::default());
        let archive = leak(Archive::new(hub, links, config, history, slots));
        let take_over = leak(TakeOverState::default());
        let check_results = leak(CheckResults::new(hub));
        let gateway = leak(Gateway::new(hub, links, slots, replay, archive));
        let staging = leak(Staging::new(hub, links, config, history, slots, archive, gateway));
        let jobs = leak(Jobs::new(hub, inputs.instance));
        leak(Parts {
            hub,
            links,
            config,
            history,
            slots,
            replay,
            archive,
            take_over,
            check_results,
            gateway,
            staging,
            jobs,
        })
    }
}

/// The parts are needed until the process ends.
fn leak<T>(part: T) -> &'static T {
    Box::leak(Box::new(part))
}
