//! The state machine that decides which PostgreSQL server is the primary. It has no timer and no
//! effects. The crate `pgraft-supervisor` is the other half of the protocol, and explains it.
//!
//! Raft applies each command on every node. This file loads the state, calls [`decide()`], updates
//! the settings and the histories, and stores the result. An *appointment* is the choice of a
//! primary, and begins an *epoch*. An *era* is the use of one database, until a restore or upgrade.
//!
//! | module | content |
//! |---|---|
//! | `api` | commands, and the state that a query returns |
//! | `decide` | carries out the commands, and appoints primaries |
//! | `settings_command`, `settings` | the settings of the cluster, and restarts |
//! | `eras`, `era_changes` | restores and major upgrades |
//! | `sites`, `moves` | sites and zones, planned moves, and take-overs |
//! | `discards` | discarded commits, and the ends of kept databases |
//! | `forks` | where each timeline begins |
//! | `history`, `reason` | records versions and appointments |
//! | `refusal` | reasons to refuse a command |
//! | `numbers` | the types of LSNs, timelines, epochs and eras |

#![warn(missing_docs)]

mod api;
mod decide;
mod discards;
mod era_changes;
mod eras;
mod forks;
mod history;
mod moves;
mod numbers;
mod reason;
mod refusal;
mod settings;
mod settings_command;
mod sites;

pub use api::endings::{DiscardChange, Discards, EraEnd, WalTail};
pub use api::*;
pub use decide::decide;
pub use eras::{
    EraChange, EraInfo, Eras, FormerEra, Operation, OperationKind, OperationStage, RecoveryTarget,
    UndoLoss,
};
pub use forks::{FORKS_MAX, Fork};
pub use history::{APPOINTMENTS_MAX, Appointment, SettingsVersion, VERSIONS_MAX};
pub use numbers::{Epoch, Era, Lsn, Timeline};
use pgraft_sdk::typed::{Caller, Context, Item, Machine};
pub use pgraft_sdk::typed::{Encoding, MALFORMED};
pub use reason::AppointmentReason;
pub use refusal::Refusal;
use serde::{Deserialize, Serialize};
pub use settings::{SettingsState, SettingsTask};
pub use settings_command::{SETTINGS_BYTES_MAX, Settings, SettingsCommand, TaskResult};
pub use sites::{
    Generation, PLACE_BYTES_MAX, Place, SiteChange, SiteMove, Sites, TAKE_OVER_GAP, TakeOver,
};

// The numbers identify the stored items. The tables of `history` and `forks` have 3, 4 and 7.
const CLUSTER: Item<Cluster> = Item::new(1);
const SETTINGS: Item<SettingsState> = Item::new(2);
const ERAS: Item<Box<Eras>> = Item::new(5);
const SITES: Item<Box<Sites>> = Item::new(6);
const DISCARDS: Item<Box<Discards>> = Item::new(8);

/// The answer to the [`Query`] of the same name. It is encoded without this name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
#[expect(missing_docs, reason = "the queries describe them")]
pub enum QueryAnswer {
    Cluster(Option<Cluster>),
    State(Option<Cluster>, SettingsState),
    Version(Option<SettingsVersion>),
    History(Vec<Appointment>),
    All(Option<Cluster>, SettingsState, Box<Eras>, Box<Sites>),
    Forks(Vec<Position>),
    Whole(Option<Cluster>, SettingsState, Box<Eras>, Box<Sites>, Box<Discards>),
}

/// The state machine. The reply to a command is the epoch after it.
pub struct Failover;

impl Machine for Failover {
    const NAME: &'static str = "failover";
    const VERSION: &'static str = "1.4.0";
    type Config = ();
    type Command = Command;
    type Reply = Epoch;
    type Query = Query;
    type Answer = QueryAnswer;
    type Error = Refusal;

    fn apply(ctx: &Context, from: &Caller, command: Command) -> Result<Epoch, Refusal> {
        // Other state machines send their commands under such a name.
        // This check is in the WASM module, so that nodes of all releases decide alike.
        if from.principal.starts_with("sys:machine/") {
            return Err(Refusal::FromMachine);
        }
        // These three fields are stored separately, so that `Cluster` keeps its released encoding.
        let eras = ERAS.get().unwrap_or_default();
        let sites = SITES.get().unwrap_or_default();
        let discards = DISCARDS.get().unwrap_or_default();
        let before = CLUSTER.get().map(|it| Cluster { eras, sites, discards, ..it });
        let mut settings = SETTINGS.get().unwrap_or_default();
        let cluster = decide(before.clone(), command.clone())?;
        // A new version of the settings has a trial on one server. Its result or an appointment can
        // end that trial below.
        let was_trying = settings.is_trial_running();
        // The rank changes with each take-over, in which the survivors of a lost majority form a
        // new Raft cluster.
        let has_taken_over = before
            .as_ref()
            .is_some_and(|it| it.sites.generation.rank() != cluster.sites.generation.rank());
        if let Some(before) = before.filter(|before| before.epoch != cluster.epoch) {
            history::record_appointment(ctx.time_ms, &before, &command, &cluster);
            settings.on_appointment(before.primary, cluster.primary);
        }
        if let Command::Forks(report) = &command {
            forks::record(&cluster, report);
        }
        if let Command::Order(command) = command {
            settings.apply(&command)?;
            history::record_settings_command(ctx.time_ms, command, &settings);
        }
        if was_trying && !settings.is_trial_running() {
            history::record_end_of_trial(&settings);
        }
        if has_taken_over {
            history::skip_versions(ctx.time_ms, &mut settings);
        }
        CLUSTER.put(&cluster);
        ERAS.put(&cluster.eras);
        SITES.put(&cluster.sites);
        DISCARDS.put(&cluster.discards);
        SETTINGS.put(&settings);
        Ok(cluster.epoch)
    }

    fn query(_ctx: &Context, query: Query) -> Result<QueryAnswer, Refusal> {
        Ok(match query {
            Query::Cluster => QueryAnswer::Cluster(CLUSTER.get()),
            Query::State => QueryAnswer::State(CLUSTER.get(), SETTINGS.get().unwrap_or_default()),
            Query::All => {
                let settings = SETTINGS.get().unwrap_or_default();
                let eras = ERAS.get().unwrap_or_default();
                QueryAnswer::All(CLUSTER.get(), settings, eras, SITES.get().unwrap_or_default())
            }
            Query::Whole => {
                let settings = SETTINGS.get().unwrap_or_default();
                let eras = ERAS.get().unwrap_or_default();
                let sites = SITES.get().unwrap_or_default();
                let discards = DISCARDS.get().unwrap_or_default();
                QueryAnswer::Whole(CLUSTER.get(), settings, eras, sites, discards)
            }
            Query::Version(number) => QueryAnswer::Version(history::VERSIONS.get(number)),
            Query::Forks(era, timeline) => QueryAnswer::Forks(forks::history(era, timeline)),
            Query::History => {
                QueryAnswer::History(history::APPOINTMENTS.iter().map(|(_, row)| row).collect())
            }
        })
    }

    fn invariant(_ctx: &Context) -> Result<(), String> {
        match CLUSTER.get() {
            Some(Cluster { rule, primary, .. }) if !rule.is_valid_for(primary) => {
                Err(format!("the primary {primary} cannot obey {rule:?}"))
            }
            _ => Ok(()),
        }
    }
}

pgraft_sdk::export!(Failover);
