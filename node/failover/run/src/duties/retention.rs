//! Measures what the replication slots keep, and empties those of ours that keep too much.
//! [`RetentionLimits`] decides.

use std::time::Duration;

use pgraft_failover::{Lsn, ServerId};
use pgraft_supervisor::retention::{RetentionAction, RetentionLimits, SlotUsage};
use serde::Deserialize;
use tokio::time::Instant;

use crate::archive::{Archive, segments};
use crate::check_results::CheckResults;
use crate::directory::WAL;
use crate::error::{Result, retryable};
use crate::files::{self, megabytes};
use crate::hub::Hub;
use crate::postgres::process_tree;
use crate::scope::{run_blocking, with_timeout};
use crate::{rhythm, slots, sql};

const DROP_LIMIT: Duration = Duration::from_secs(5);
const QUERY: &str = "SELECT json_build_array(pg_size_bytes(current_setting('wal_keep_size')),
        current_setting('autovacuum_freeze_max_age')::int, coalesce(json_agg(slots), '[]'))
    FROM (SELECT slot_name AS name, restart_lsn - '0/0' AS start, active,
                 greatest(age(xmin), age(catalog_xmin), 0) AS age
            FROM pg_replication_slots
           WHERE wal_status IS DISTINCT FROM 'lost' OR slot_type = 'physical') slots";

#[derive(Deserialize)]
struct Slot {
    name: String,
    start: Option<Lsn>,
    active: bool,
    age: u64,
}

impl Slot {
    fn standby(&self) -> Option<ServerId> {
        pgraft_supervisor::slots::server_of(&self.name)
    }

    fn describe(&self, hub: &Hub, held: SlotUsage, room: RetentionLimits) -> String {
        let owner = self.standby().map(|id| format!(" of {}", hub.keeper().name_of(id)));
        let rows =
            (held.age > 0).then(|| format!(" and the old rows of {} transactions", held.age));
        let [owner, rows] = [owner, rows].map(Option::unwrap_or_default);
        let [wal, free] = [held.bytes.unwrap_or(0), room.free_bytes].map(megabytes);
        format!("the slot {}{owner} keeps {wal} of WAL{rows}, and {free} are free", self.name)
    }
}

/// `asked` is the time of the last query.
pub(super) async fn limit(
    hub: &Hub,
    archive: &Archive,
    observations: &CheckResults,
    asked: &mut Instant,
) -> Result<()> {
    let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
    let (wal, list) = (pgdata.join(WAL), slots::list_of_copies(hub.options));
    let look = move || {
        let copies = slots::copies_in(&list)?;
        Result::Ok((
            files::space(&wal)?,
            files::names(&wal)?.len(),
            copies,
            process_tree::is_ready(pgdata),
        ))
    };
    let ((free_bytes, disk_bytes), segments, copies, is_ready) = run_blocking(look).await?;
    // Some file systems report no sizes.
    let free_bytes = if disk_bytes == 0 { u64::MAX } else { free_bytes };
    let (phase, is_tight) =
        (hub.keeper().phase(), segments as u64 * instance.segment_bytes > free_bytes / 2);
    if !is_ready || !phase.is_steady() {
        observations.holders.take();
        return Ok(());
    } else if !is_tight && !rhythm::is_due(*asked) {
        return Ok(());
    }
    *asked = Instant::now();
    let (kept_bytes, freeze_age, all): (u64, u64, Vec<Slot>) =
        sql::query_json(hub, None, QUERY).await?.or_else(|it| retryable(it.text))?;
    let room = RetentionLimits {
        free_bytes,
        kept_bytes: kept_bytes + 2 * instance.segment_bytes,
        freeze_age,
    };
    let (mut holders, mut has_emptied) = (Vec::new(), false);
    for slot in all.iter().take_while(|_| hub.keeper().phase() == phase) {
        let is_copy = (copies.contains(&slot.name) || slot.standby().is_some()) && !slot.active;
        // A primary keeps the WAL for its archiver with or without the slot.
        let (end, is_ours) = match hub.keeper() {
            keeper if keeper.gate_leads() => (keeper.commit_lsn(), slot.standby().is_some()),
            keeper if slot.name == sql::ARCHIVE_SLOT => {
                (keeper.replayed(), !segments::must_keep(hub, archive))
            }
            keeper => (keeper.replayed(), is_copy),
        };
        let bytes = slot.start.map(|start| end.bytes_since(start));
        let is_duplicate = is_copy && !hub.keeper().gate_leads();
        let held =
            SlotUsage { bytes, age: slot.age, is_active: slot.active, is_ours, is_duplicate };
        match room.judge(held) {
            RetentionAction::Keep => {}
            RetentionAction::Report => holders.push(slot.describe(hub, held, room)),
            RetentionAction::Empty => {
                // The lock also keeps the standby from connecting again.
                let _turn = instance.slots.lock().await;
                with_timeout(DROP_LIMIT, empty(hub, &slot.name)).await?;
                tracing::warn!("emptied a slot, because {}", slot.describe(hub, held, room));
                has_emptied = true;
            }
        }
    }
    observations.holders.replace(holders);
    if has_emptied { sql::run(hub, "CHECKPOINT").await } else { Ok(()) }
}

/// The slot then keeps nothing until it is renewed, like one that PostgreSQL has invalidated.
async fn empty(hub: &Hub, name: &str) -> Result<()> {
    let statements = format!(
        "SELECT pg_terminate_backend(active_pid, 2000) FROM pg_replication_slots
          WHERE slot_name = '{name}';
         SELECT pg_drop_replication_slot('{name}');
         SELECT pg_create_physical_replication_slot('{name}')"
    );
    sql::run(hub, &statements).await
}
