//! Keeps replication slots from filling the disk or holding back vacuum. This periodic check
//! measures what each slot retains. [`RetentionLimits`] decides whether the status reports the
//! slot, or whether it is *emptied*: dropped and created again. Only pgraft's own slots are
//! emptied: those for the standbys and the archive, and a standby's copies of the primary's slots.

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
use crate::invariants::require;
use crate::postgres::process_tree;
use crate::scope::{run_blocking, with_timeout};
use crate::{periods, slots, sql};

const DROP_LIMIT: Duration = Duration::from_secs(5);
/// Returns `wal_keep_size` in bytes, `autovacuum_freeze_max_age`, and a `Slot` for each slot except
/// the invalidated logical ones.
const QUERY: &str = "SELECT json_build_array(pg_size_bytes(current_setting('wal_keep_size')),
        current_setting('autovacuum_freeze_max_age')::int, coalesce(json_agg(slots), '[]'))
    FROM (SELECT slot_name AS name, restart_lsn - '0/0' AS start, active,
                 greatest(age(xmin), age(catalog_xmin), 0) AS age
            FROM pg_replication_slots
           WHERE wal_status IS DISTINCT FROM 'lost' OR slot_type = 'physical') slots";

#[derive(Deserialize)]
struct Slot {
    name: String,
    /// The slot's `restart_lsn`.
    start: Option<Lsn>,
    active: bool,
    /// The age of its `xmin` or `catalog_xmin`, in transactions.
    age: u64,
}

impl Slot {
    /// The server for which pgraft has created this slot, judged by the slot's name.
    fn standby(&self) -> Option<ServerId> {
        pgraft_supervisor::slots::server_of(&self.name)
    }

    fn describe(&self, hub: &Hub, usage: SlotUsage, limits: RetentionLimits) -> String {
        let owner = self.standby().map(|id| format!(" of {}", hub.keeper().name_of(id)));
        let rows =
            (usage.age > 0).then(|| format!(" and the old rows of {} transactions", usage.age));
        let [owner, rows] = [owner, rows].map(Option::unwrap_or_default);
        let [wal, free] = [usage.bytes.unwrap_or(0), limits.free_bytes].map(megabytes);
        format!("the slot {}{owner} keeps {wal} of WAL{rows}, and {free} are free", self.name)
    }
}

/// Checks all slots: once per round of the periodic checks, or at each call while space is low.
pub(super) async fn limit(
    hub: &Hub,
    archive: &Archive,
    check_results: &CheckResults,
    last_query: &mut Instant,
) -> Result<()> {
    let instance = hub.running_instance()?;
    let pgdata = &hub.options.pgdata;
    let wal = pgdata.join(WAL);
    let data_dir = &hub.options.data_dir;
    let read_files = move || {
        let duplicate_names = slots::DuplicateList::read(data_dir)?.names;
        let disk = files::space(&wal)?;
        let wal_files = files::names(&wal)?.len();
        Result::Ok((disk, wal_files, duplicate_names, process_tree::is_ready(pgdata)))
    };
    let (disk, wal_files, duplicate_names, is_ready) = run_blocking(read_files).await?;
    let free_bytes = disk.free_bytes;
    let phase = hub.keeper().phase();
    // A slot is reported when it retains more than half of the free space. That is only possible if
    // `pg_wal` as a whole is so large.
    let is_space_low = wal_files as u64 * instance.segment_bytes > free_bytes / 2;
    // In a steady phase, the server is a standby or the primary, and is not changing its role.
    if !is_ready || !phase.is_steady() {
        check_results.slot_warnings.take();
        return Ok(());
    } else if !is_space_low && !periods::is_due(*last_query) {
        return Ok(());
    }
    *last_query = Instant::now();
    let (kept_bytes, freeze_age, all_slots): (u64, u64, Vec<Slot>) =
        sql::query_json(hub, None, QUERY).await?.or_else(|it| retryable(it.text))?;
    let limits = RetentionLimits {
        free_bytes,
        // PostgreSQL keeps about this much WAL without any slot, so a slot is not blamed for it.
        kept_bytes: kept_bytes + 2 * instance.segment_bytes,
        freeze_age,
    };
    let mut warnings = Vec::new();
    let mut has_emptied = false;
    for slot in &all_slots {
        // After a change of the role, other rules apply to the slots.
        if hub.keeper().phase() != phase {
            break;
        }
        // A duplicate is a standby's copy of a slot of the primary. Those of the operator's slots
        // are listed in a file, and those for other standbys are recognized by their names.
        let is_inactive_duplicate =
            (duplicate_names.contains(&slot.name) || slot.standby().is_some()) && !slot.active;
        let is_primary = hub.keeper().gate_leads();
        // The retained WAL is measured up to `end`. On the primary, that is the LSN which the
        // quorum has confirmed. A standby that commits wait for is not behind it, and so keeps its
        // slot.
        let end = if is_primary { hub.keeper().commit_lsn() } else { hub.keeper().replayed() };
        // `is_ours` says whether pgraft may empty the slot.
        let is_ours = if is_primary {
            // The archive's slot is not emptied on a primary, which keeps unarchived WAL anyway.
            slot.standby().is_some()
        } else if slot.name == sql::ARCHIVE_SLOT {
            // The slot is spared while this standby may have the last copy of unarchived WAL.
            !segments::must_keep_wal(hub, archive)
        } else {
            is_inactive_duplicate
        };
        let bytes = slot.start.map(|start| end.bytes_since(start));
        let is_duplicate = is_inactive_duplicate && !is_primary;
        let usage =
            SlotUsage { bytes, age: slot.age, is_active: slot.active, is_ours, is_duplicate };
        match limits.action_for(usage) {
            RetentionAction::Keep => {}
            RetentionAction::Report => warnings.push(slot.describe(hub, usage, limits)),
            RetentionAction::Empty => {
                require(is_ours, "only a slot that pgraft has created may be emptied")?;
                // The lock also keeps the standby from connecting again.
                let _guard = instance.slots_lock.lock().await;
                with_timeout(DROP_LIMIT, empty(hub, &slot.name)).await?;
                tracing::warn!("emptied a slot, because {}", slot.describe(hub, usage, limits));
                has_emptied = true;
            }
        }
    }
    check_results.slot_warnings.replace(warnings);
    // Only a checkpoint removes the WAL that is no longer retained.
    if has_emptied { sql::run(hub, "CHECKPOINT").await } else { Ok(()) }
}

/// Recreates a slot without reserving WAL. It then retains nothing until it is renewed.
async fn empty(hub: &Hub, name: &str) -> Result<()> {
    let statements = format!(
        "SELECT pg_terminate_backend(active_pid, 2000) FROM pg_replication_slots
          WHERE slot_name = '{name}';
         SELECT pg_drop_replication_slot('{name}');
         SELECT pg_create_physical_replication_slot('{name}')"
    );
    sql::run(hub, &statements).await
}
