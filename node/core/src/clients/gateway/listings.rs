//! Lists the machines, and the events and the rows of one.

use pgraft_host::{HostCode, Listed, Rejection, check_listed, hex};
use tokio::time::Instant;

use super::{Gateway, in_time};
use crate::rpc::{Answer, Failure, FailureKind};
use crate::state::snapshots::Chunks;
use crate::state::timer_failures::TimerFailure;

impl Gateway {
    /// Lists all machines, as JSON.
    pub(crate) async fn list(&self, stale: bool, deadline: Instant) -> Result<Answer, Failure> {
        if !stale {
            self.wait_until_readable(deadline).await?;
        }
        let machines = in_time(deadline, self.readers().machines_with_timers()).await?;
        let machines: Vec<serde_json::Value> = machines.iter().map(listed).collect();
        Ok(Answer::Json(serde_json::Value::from(machines).to_string()))
    }

    /// Reads the stored events of a machine.
    pub(crate) async fn events(
        &self,
        machine: String,
        since: u64,
        limit: u32,
        deadline: Instant,
    ) -> Result<Answer, Failure> {
        self.wait_until_readable(deadline).await?;
        Ok(match in_time(deadline, self.readers().events(machine, since, limit)).await? {
            Some(events) => Answer::Events(events),
            None => rejected(Rejection::host(HostCode::UnknownMachine)),
        })
    }

    /// Opens the rows of a machine. The error is the whole answer.
    pub(crate) async fn rows(
        &self,
        machine: &str,
        table: Option<&str>,
        deadline_ms: u32,
    ) -> Result<Chunks, Answer> {
        let opened = async {
            check_listed(machine).map_err(|why| Failure::new(FailureKind::BadRequest, why))?;
            self.wait_until_readable(self.deadline(deadline_ms)).await?;
            self.readers().rows(machine, table).await
        };
        opened.await.map_err(Answer::Failed)?.map_err(rejected)
    }
}

fn rejected(why: Rejection) -> Answer {
    Answer::Outcome { index: 0, outcome: Err(why) }
}

fn listed((listed, failure): &(Listed, Option<TimerFailure>)) -> serde_json::Value {
    let (row, manifest) = (&listed.row, listed.manifest.as_ref());
    let mut values = row.limits;
    let limits: serde_json::Map<String, serde_json::Value> = pgraft_host::limits::LimitName::ALL
        .into_iter()
        .map(|limit| (limit.as_str().to_owned(), (*values.value_mut(limit)).into()))
        .collect();
    let tables = listed.layout.as_ref().map(|layout| layout.tables().iter().map(|it| &it.name));
    serde_json::json!({
        "name": listed.name,
        "module": manifest.map(|manifest| &manifest.name),
        "version": manifest.map(|manifest| &manifest.version),
        "sha256": hex(&row.sha256),
        "schema": row.schema,
        "state": if row.migration.is_some() { "migrating" } else { "running" },
        "migrating_to": row.migration.map(|migration| hex(&migration.to)),
        "migration_step": row.migration.map(|migration| migration.step),
        "previous_sha256": row.previous.map(|previous| hex(&previous.sha256)),
        "has_copy": row.has_copy,
        "rows": listed.rows,
        "bytes": listed.bytes,
        "limits": limits,
        "keyed": manifest.map(|manifest| manifest.keyed),
        "api": manifest.map(|manifest| &manifest.api),
        "changed_index": row.changed_at.0,
        "changed_ms": row.changed_ms,
        "changed_by": row.changed_by,
        "last_failure": row.failure,
        "tables": tables.map(Vec::from_iter),
        "copy_bytes": listed.copy_bytes,
        "timer_ms": listed.wake_ms,
        "timer_failed_ms": failure.as_ref().map(|(time_ms, _)| time_ms),
        "timer_failure": failure.as_ref().map(|(_, text)| text),
    })
}
