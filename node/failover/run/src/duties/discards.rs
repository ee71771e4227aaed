//! Stops the subscriptions of this cluster after a loss of commits. Their publishers never send
//! again what a lost commit has confirmed.

use pgraft_run_types::fence::DISCARDED;
use pgraft_supervisor::Phase;

use super::Duties;
use super::replay::serves_alone;
use crate::scope::aside;
use crate::trouble::Result;
use crate::{files, sql};

/// The catalog is shared, whereas `ALTER SUBSCRIPTION` would need a login to each database.
const DISABLE: &str = "SET synchronous_commit = on;
    WITH disabled AS (UPDATE pg_subscription SET subenabled = false WHERE subenabled RETURNING *)
    SELECT coalesce(string_agg(subname, ', '), '') FROM disabled";

/// Before a start or a promotion: writes or removes the file that the extension looks for.
pub(crate) async fn hold_subscriptions(server: &Duties, holds: bool) -> Result<()> {
    let file = server.options.pgdata.join(DISCARDED);
    aside(move || match holds {
        true => files::write(&file, "Commits were discarded, so no subscription may run.\n"),
        false if files::exists(&file)? => files::remove(&file),
        false => Ok(()),
    })
    .await
}

pub(crate) fn is_held_alone(server: &Duties) -> bool {
    server.keeper().phase() == Phase::Abandoned
        && files::exists(&server.options.pgdata.join(DISCARDED)) != Ok(false)
}

pub(super) async fn settle(server: &Duties) -> Result<()> {
    let command = server.keeper().settlement();
    if command.is_none() && !(is_held_alone(server) && serves_alone(server)) {
        return Ok(());
    }
    let names = sql::row(server, DISABLE).await?.concat();
    if !names.is_empty() {
        tracing::warn!(
            "disabled the subscriptions {names}, which can have missed changes; create them again"
        );
    }
    hold_subscriptions(server, false).await?;
    if let Some(command) = command {
        let index = server.node.command(&command).await?;
        server.within(super::SECOND, |keeper| keeper.index() >= index).await;
    }
    Ok(())
}
