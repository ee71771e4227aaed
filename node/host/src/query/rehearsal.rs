//! Rehearses a change of the machines: makes its calls on a snapshot and discards the writes.
//!
//! The node that receives a change rehearses it before it proposes it. If a module cannot start, or
//! would damage or misread the existing rows, the change is refused and never enters the log. Only
//! the checks in `apply/checks.rs` are made again when the entry is applied: all versions of the
//! program must agree on those.

pub(crate) mod probes;
pub(crate) mod report;
mod stage;
mod swap;

use std::sync::Arc;

use pgraft_layout::Comparison;
use pgraft_store::{AllTotals, Meta, ReadTables as _};

use self::probes::Probes;
use self::report::Rehearsal;
use self::stage::{Invariant, Stage};
use self::swap::Swap;
use crate::apply::checks::{
    check_name, check_running_module, check_schema, check_version, conflict, with_limits,
};
use crate::command::change::{Change, NewLimits, Sha256Bytes};
use crate::fault::Fault;
use crate::guest::CallError;
use crate::guest::module::Module;
use crate::host_rows::registration::Registration;
use crate::host_rows::registry::{self, MEMBERSHIP, fixed_id};
use crate::host_rows::rows;
use crate::limits::{HOST, LimitName, Limits};
use crate::query::{Querier, row_of};
use crate::rejection::{HostCode, Rejection};

/// Id of the machine in a rehearsed install. No machine has such a high id, so the new machine
/// finds no rows.
const NEW_ID: u32 = 1 << 20;

/// What a rehearsal does.
enum Task<'a> {
    /// `init` of a new machine, with this configuration.
    Init(&'a [u8]),
    /// A change of the module; see [`Swap`].
    Swap { old: Arc<Module>, back: Option<bool> },
    /// The same module with other limits.
    Limit,
    /// No call: the old module gets its own rows back.
    Nothing,
}

/// The module that would run, the machine's registration, and the task.
type Plan<'a> = (Arc<Module>, Registration, Task<'a>);

type Snapshot = (Meta, AllTotals);

impl Querier {
    /// Rehearses a change. The inner error says why it must not be made. With `anyway`, a danger
    /// for the rows is only a warning.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn rehearse(
        &mut self,
        change: &Change,
        probes: &Probes,
        anyway: bool,
    ) -> Result<Result<Rehearsal, Rejection>, Fault> {
        let Some(name) = change.machine() else { return Ok(Ok(Rehearsal::default())) };
        self.with_machine(name, |own, row, snapshot| {
            let mut report = Rehearsal { complete: true, ..Rehearsal::default() };
            let Some((new, row, task)) = own.plan(change, name, row)? else { return Ok(report) };
            let limits = new_limits(change, row.limits, &mut report)?;
            let sender = own.undescribed_sender(name)?;
            (report.manifest, report.schema) = (Some(new.manifest.clone()), row.schema);
            own.on_stage(name, &row, snapshot, |stage| {
                let (report, new) = (&mut report, &*new);
                (report.rows_before, report.rows_after) =
                    (stage.rows().rows(), stage.rows().rows());
                let running = if let Task::Swap { old, .. } = &task { old } else { new };
                let answers = probes.send(stage, running)?;
                stage.reset();
                stage.rights.limits = limits;
                match task {
                    Task::Init(config) => stage.init(new, config, report),
                    Task::Swap { ref old, back } => {
                        Swap { old, new, back, anyway, sender, stage, report }
                            .judge(probes, &answers)
                    }
                    Task::Limit if name == MEMBERSHIP => probes.check(stage, new, &answers),
                    Task::Limit | Task::Nothing => Ok(()),
                }
            })?;
            Ok(report)
        })
    }

    /// Looks at the rows after a change, and says what is wrong with them. With `all`, each row
    /// must belong to a table, and the invariant must hold.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn review(&mut self, name: &str, all: bool) -> Result<Option<String>, Fault> {
        let found = self.with_machine(name, |own, row, snapshot| {
            let Some(row) = row.filter(|row| row.migration.is_none()) else { return Ok(None) };
            let module = own.module(&row.sha256)?;
            own.on_stage(name, &row, snapshot, |stage| {
                if let Some(layout) = module.layout() {
                    let comparison = Comparison::new(None, layout);
                    let wrong = stage.wrong_row(|key, value, _| match layout.place_of(key) {
                        None if !all => Ok(()),
                        _ => comparison.new_row(key, value),
                    })?;
                    if wrong.is_some() || !all {
                        return Ok(wrong);
                    }
                }
                Ok(match stage.invariant(&module)? {
                    Invariant::Violated(why)
                    | Invariant::Trapped(Rejection { message: why, .. }) => {
                        Some(format!("the module's invariant objects: {why}"))
                    }
                    _ => None,
                })
            })
        })?;
        Ok(found.unwrap_or_else(|why| Some(why.message)))
    }

    /// Calls `work` with a new snapshot, and the machine in it.
    fn with_machine<T>(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Self, Option<Registration>, &Snapshot) -> Result<T, CallError>,
    ) -> Result<Result<T, Rejection>, Fault> {
        self.close_snapshot()?;
        let reader = self.reader.as_mut().expect("not used again after a fault");
        let snapshot = reader.begin_with_totals()?;
        let row = row_of(reader, name)?;
        let done = CallError::split(work(self, row, &snapshot))?;
        self.end()?;
        Ok(done)
    }

    fn on_stage<T>(
        &mut self,
        name: &str,
        row: &Registration,
        (meta, totals): &Snapshot,
        work: impl FnOnce(&mut Stage) -> T,
    ) -> T {
        let reader = self.reader.take().expect("no call is going on");
        let totals = totals.get(&row.id).copied().unwrap_or_default();
        let mut stage = Stage::new((reader, meta, totals), name, row);
        stage.stop.clone_from(&self.stop);
        let done = work(&mut stage);
        self.reader = Some(stage.into_reader());
        done
    }

    /// Another machine that has sent commands, and may have an SDK that sends positions for names.
    fn undescribed_sender(&self, receiver: &str) -> Result<Option<String>, Fault> {
        let reader = self.reader.as_ref().expect("no call is going on");
        for (name, row) in rows::all(reader, rows::MACHINE)? {
            let (name, row) = registry::decode(name, &row)?;
            let counter = rows::key(rows::NEXT_EFFECT, &[&row.id.to_be_bytes()]);
            if ![receiver, MEMBERSHIP].contains(&&*name)
                && self.modules.layout(&row.sha256).is_none()
                && reader.get(HOST, &counter)?.is_some()
            {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Determines the module and the task; `None` if the change makes no call.
    fn plan<'a>(
        &self,
        change: &'a Change,
        name: &str,
        row: Option<Registration>,
    ) -> Result<Option<Plan<'a>>, Rejection> {
        if let Change::Install { sha256, config, .. } = change {
            check_name(name, row.as_ref())?;
            let row = Registration::new(NEW_ID, 0, Limits::INSTALLED);
            return Ok(Some((self.new_module(sha256)?, row, Task::Init(config))));
        }
        let Some(row) = row else {
            let text = format!("there is no machine {name:?}");
            return Err(Rejection::with_message(HostCode::UnknownMachine, text));
        };
        match change {
            Change::Upgrade { sha256, expect, any_version, .. } => {
                if row.migration.is_some() {
                    return Err(conflict("a migration is under way; roll it back first"));
                }
                check_running_module(&row.sha256, expect)?;
                let (old, new) = (self.module(&row.sha256)?, self.new_module(sha256)?);
                check_version(&old, &new, *any_version)?;
                check_schema(&new, row.schema)?;
                Ok(Some((new, row, Task::Swap { old, back: None })))
            }
            Change::Rollback { expect, restore, .. } => {
                self.plan_rollback(row, expect, *restore).map(Some)
            }
            Change::Limit { .. } => Ok(Some((self.module(&row.sha256)?, row, Task::Limit))),
            _ => Ok(None),
        }
    }

    fn plan_rollback(
        &self,
        row: Registration,
        expect: &Sha256Bytes,
        restore: bool,
    ) -> Result<Plan<'static>, Rejection> {
        if let Some(migration) = row.migration {
            check_running_module(&migration.to, expect)?;
            return Ok((self.module(&row.sha256)?, row, Task::Nothing));
        }
        check_running_module(&row.sha256, expect)?;
        let Some(previous) = row.previous else {
            return Err(conflict("there is no previous module to roll back to"));
        };
        let module = self.module(&previous.sha256)?;
        if restore && fixed_id(MEMBERSHIP) == Some(row.id) {
            return Err(conflict(
                "an old list of members cannot be restored, because the Raft configuration stays \
                 as it is; roll back without restoring the rows",
            ));
        }
        if restore && row.has_copy {
            return Ok((module, row, Task::Nothing));
        }
        if restore {
            return Err(conflict("the upgrade kept no copy of the rows"));
        }
        check_schema(&module, row.schema).map_err(|why| {
            let way_out = if row.has_copy {
                "restore => true brings the old rows back, without the changes made since"
            } else {
                "the upgrade kept no copy of the old rows, so they cannot be restored"
            };
            conflict(format!("{}; {way_out}", why.message))
        })?;
        if module.schema() != row.schema {
            return Err(conflict(format!(
                "the machine has been rolled back already: another rollback would return to \
                 version {} and convert the rows again. Use upgrade to select a module",
                module.manifest.version
            )));
        }
        let task = Task::Swap { old: self.module(&row.sha256)?, back: Some(row.has_copy) };
        Ok((module, row, task))
    }

    fn module(&self, sha256: &Sha256Bytes) -> Result<Arc<Module>, Rejection> {
        let missing = || Rejection::host(HostCode::ModuleMissing);
        let module = self.modules.module(sha256).ok_or_else(missing)?;
        module.check_manifest()?;
        Ok(module)
    }

    fn new_module(&self, sha256: &Sha256Bytes) -> Result<Arc<Module>, Rejection> {
        let module = self.module(sha256)?;
        module.layout.as_ref().map_err(|why| Rejection::with_message(HostCode::BadModule, why))?;
        Ok(module)
    }
}

/// The limits after a change.
fn new_limits(change: &Change, old: Limits, report: &mut Rehearsal) -> Result<Limits, Rejection> {
    let given: &NewLimits = match change {
        Change::Install { limits, .. }
        | Change::Upgrade { limits, .. }
        | Change::Limit { limits, .. } => limits,
        _ => return Ok(old),
    };
    let new @ Limits { entry_fuel, .. } = with_limits(old, given)?;
    if given.iter().any(|(name, value)| *name == LimitName::EntryFuel && *value < entry_fuel) {
        let text = format!("entry_fuel cannot be below command_fuel, so it becomes {entry_fuel}");
        report.warnings.push(text);
    }
    Ok(new)
}
