//! The state machine that decides which PostgreSQL server is the primary. It has no clock and no
//! effects. The crate `pgraft-supervisor` is the other half of the protocol, and explains it.
//!
//! | module | content |
//! |---|---|
//! | `api` | commands, and the state that a query returns |
//! | `decide` | carries out the commands, and appoints primaries |
//! | `refusal` | reasons to refuse a command |

#![warn(missing_docs)]

mod api;
mod decide;
mod refusal;

pub use api::*;
pub use decide::decide;
use pgraft_sdk::typed::{Caller, Context, Item, Machine};
pub use refusal::Refusal;

const CLUSTER: Item<Cluster> = Item::new(1);

/// The state machine. The reply to a command is the epoch after it.
pub struct Failover;

impl Machine for Failover {
    const NAME: &'static str = "failover";
    const VERSION: &'static str = env!("CARGO_PKG_VERSION");
    type Config = ();
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = Option<Cluster>;
    type Error = Refusal;

    fn apply(_ctx: &Context, from: &Caller, command: Command) -> Result<u64, Refusal> {
        // The module decides this, because it is the same on nodes of all versions.
        if from.principal.starts_with("sys:machine/") {
            return Err(Refusal::FromMachine);
        }
        let cluster = decide(CLUSTER.get(), command)?;
        CLUSTER.put(&cluster);
        Ok(cluster.epoch)
    }

    fn query(_ctx: &Context, Query::Cluster: Query) -> Result<Option<Cluster>, Refusal> {
        Ok(CLUSTER.get())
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
