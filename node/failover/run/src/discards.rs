//! Disables this cluster's logical subscriptions after commits were discarded, for example by a
//! forced promotion. A publisher never sends again what a lost commit has confirmed, so the
//! subscriber would silently miss changes.
//!
//! First a marker file *holds* the subscriptions: while it exists, the extension lets none connect.
//! When the server takes writes, they are disabled in the catalog, and the file is removed.

use pgraft_run_types::fence::DISCARDED;
use pgraft_supervisor::Phase;

use crate::error::Result;
use crate::hub::Hub;
use crate::options::Options;
use crate::periods::SECOND;
use crate::replay::serves_alone;
use crate::scope::run_blocking;
use crate::{files, sql};

/// Updates the shared catalog directly, because `ALTER SUBSCRIPTION` needs a login to each
/// database.
const DISABLE: &str = "SET synchronous_commit = on;
    WITH disabled AS (UPDATE pg_subscription SET subenabled = false WHERE subenabled RETURNING *)
    SELECT coalesce(string_agg(subname, ', '), '') FROM disabled";

/// Before a start or a promotion: writes the marker file that the extension looks for.
pub(crate) async fn hold_subscriptions(options: &Options) -> Result<()> {
    let file = options.pgdata.join(DISCARDED);
    let text = "Commits were discarded, so no subscription may run.\n";
    run_blocking(move || files::write(&file, text)).await
}

/// Removes the marker file, if it exists.
pub(crate) async fn release_subscriptions(options: &Options) -> Result<()> {
    let file = options.pgdata.join(DISCARDED);
    run_blocking(move || if files::exists(&file)? { files::remove(&file) } else { Ok(()) }).await
}

/// Whether this server has left its cluster with `abandon`, and may still have the marker file.
pub(crate) fn is_held_after_abandon(hub: &Hub) -> bool {
    hub.keeper().phase() == Phase::Abandoned
        && files::exists(&hub.options.pgdata.join(DISCARDED)) != Ok(false)
}

/// Runs periodically. If it is due, disables the subscriptions and removes the marker file. A
/// member of a cluster then tells the failover state machine that this is done.
pub(crate) async fn disable_subscriptions(hub: &Hub) -> Result<()> {
    let command = hub.keeper().subscriptions_disabled_command();
    // The command exists only on a primary that takes commits and still has this to do. A server
    // that has left the cluster goes by the marker file, once it takes commits (`serves_alone`).
    let is_due = command.is_some() || (is_held_after_abandon(hub) && serves_alone(hub));
    if !is_due {
        return Ok(());
    }
    let names = sql::row(hub, DISABLE).await?.concat();
    if !names.is_empty() {
        tracing::warn!(
            "disabled the subscriptions {names}, which can have missed changes; create them again"
        );
    }
    release_subscriptions(hub.options).await?;
    if let Some(command) = command {
        let index = hub.node.command(&command).await?;
        // Until this server has applied the command, the next call would repeat the work.
        hub.wait_at_most(SECOND, |keeper| keeper.raft_index() >= index).await;
    }
    Ok(())
}
