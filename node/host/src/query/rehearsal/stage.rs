//! Makes the calls of a rehearsal, on rows whose changes stay in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pgraft_store::{Meta, StateReader, Totals};

use crate::fault::Fault;
use crate::guest::call::{Call, CallRights};
use crate::guest::interface::{Context, GuestError, Progress};
use crate::guest::module::Module;
use crate::guest::{self, CallError, Returned, verdict};
use crate::host_rows::registration::Registration;
use crate::host_rows::registry::MEMBERSHIP;
use crate::limits::{Limits, MIGRATION_COMMANDS};
use crate::query::rehearsal::report::Rehearsal;
use crate::rejection::{HostCode, Rejection};
use crate::tables::Tables;
use crate::tables::overlay::Overlay;

/// A migration is tried for so many steps, and one more for each row.
const STEPS_MAX: u64 = 1_000;
/// Memory for the writes of a rehearsal.
const MEMORY_BYTES_MAX: u64 = 256 << 20;
/// Fuel of an invariant, which may read all rows.
const INVARIANT_FUEL: u64 = Limits::DEFAULT.command_fuel * MIGRATION_COMMANDS;

/// What an invariant says about the rows.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Invariant {
    /// There is none, or it reads no row.
    Missing,
    Holds,
    Violated(String),
    Trapped(Rejection),
    /// It has reached a limit, usually because there are too many rows.
    Stopped(Rejection),
}

pub(super) struct Stage {
    /// `None` during a call.
    overlay: Option<Overlay>,
    totals: Totals,
    pub(super) rights: CallRights,
    context: Context,
    pub(super) stop: Option<Arc<AtomicBool>>,
}

impl Stage {
    pub(super) fn new(
        (reader, meta, totals): (StateReader, &Meta, Totals),
        name: &str,
        row: &Registration,
    ) -> Stage {
        let (index, may_change_conf) = (meta.applied.next(), name == MEMBERSHIP);
        let rights = CallRights::new(row.id, name, row.limits);
        Stage {
            overlay: Some(Overlay::new(reader, row.id, totals)),
            totals,
            rights: CallRights { index, may_change_conf, ..rights },
            context: Context { index: index.0, term: meta.term.0, time_ms: meta.time_ms, seed: 0 },
            stop: None,
        }
    }

    pub(super) fn rows(&self) -> &Overlay {
        self.overlay.as_ref().expect("no call is going on")
    }

    pub(super) fn into_reader(self) -> StateReader {
        self.overlay.expect("no call is going on").into_below()
    }

    /// Drops all changes.
    pub(super) fn reset(&mut self) {
        let below = self.overlay.take().expect("no call is going on").into_below();
        self.overlay = Some(Overlay::new(below, self.rights.machine, self.totals));
    }

    /// Whether the client has given up.
    pub(super) fn is_stopped(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed))
    }

    pub(super) fn call<T>(
        &mut self,
        make: impl FnOnce(Call, Context) -> Returned<T>,
    ) -> Result<(Call, Result<T, Rejection>), Fault> {
        let tables = Tables::Scratch(self.overlay.take().expect("no call is going on"));
        let mut call = Call::new(tables, self.rights.clone(), 1);
        call.stop.clone_from(&self.stop);
        let (mut call, returned) = make(call, self.context);
        call.close_marks()?;
        let tables = std::mem::replace(&mut call.tables, Tables::Nothing);
        let Tables::Scratch(overlay) = tables else { unreachable!("it went in so") };
        self.overlay = Some(overlay);
        match CallError::split(returned) {
            Err(Fault::StackOverflow { .. }) => {
                Ok((call, Err(Rejection::host(HostCode::StackOverflow))))
            }
            returned => Ok((call, returned?)),
        }
    }

    pub(super) fn init(
        &mut self,
        module: &Module,
        config: &[u8],
        report: &mut Rehearsal,
    ) -> Result<(), CallError> {
        let fuel = self.rights.limits.command_fuel;
        let (call, done) = self.call(|call, at| guest::init(module, call, fuel, at, config))?;
        self.count(&call, report);
        let changes = &call.changes;
        let is_idle = changes.wake.is_none() && changes.effects.len() + changes.events.len() == 0;
        if !config.is_empty() && report.rows_written == 0 && is_idle {
            let text = "the configuration has no effect, because the module's init stores nothing";
            report.warnings.push(text.to_owned());
        }
        Ok(done?.map_err(rejection)?)
    }

    pub(super) fn migrate(
        &mut self,
        new: &Module,
        report: &mut Rehearsal,
    ) -> Result<(), CallError> {
        let fuel = self.rights.limits.command_fuel.saturating_mul(MIGRATION_COMMANDS);
        report.complete = report.schema == new.schema();
        while !report.complete
            && u64::from(report.steps) < STEPS_MAX + report.rows_before
            && self.rows().memory_bytes() < MEMORY_BYTES_MAX
            && !self.is_stopped()
        {
            let Rehearsal { schema, steps, .. } = *report;
            let (call, done) =
                self.call(|call, at| guest::migrate(new, call, fuel, at, schema, steps))?;
            self.count(&call, report);
            let failed = |Rejection { code, message }| {
                let message =
                    format!("step {steps} of the conversion fails in the trial: {message}");
                Rejection { code, message }
            };
            let progress = done.and_then(|done| done.map_err(rejection)).map_err(failed)?;
            report.complete = progress == Progress::Done;
        }
        Ok(())
    }

    pub(super) fn invariant(&mut self, module: &Module) -> Result<Invariant, Fault> {
        if !module.verifies() {
            return Ok(Invariant::Missing);
        }
        let (call, held) =
            self.call(|call, at| guest::invariant(module, call, INVARIANT_FUEL, at))?;
        Ok(match held {
            Ok(Ok(())) if call.has_read => Invariant::Holds,
            Ok(Ok(())) => Invariant::Missing,
            Ok(Err(text)) => Invariant::Violated(format!("{text:.1000}")),
            Err(why) if why.host_code() == Some(HostCode::Trap) => Invariant::Trapped(why),
            Err(why) => Invariant::Stopped(why),
        })
    }

    /// The first error of `judge`, which gets key, value, and whether the rehearsal wrote the row.
    pub(super) fn wrong_row(
        &self,
        judge: impl Fn(&[u8], &[u8], bool) -> Result<(), String>,
    ) -> Result<Option<String>, Fault> {
        let mut found = None;
        self.rows().each_row(|key, value, is_new| {
            found = judge(key, value, is_new).err();
            found.is_none() && !self.is_stopped()
        })?;
        Ok(found)
    }

    fn count(&self, call: &Call, report: &mut Rehearsal) {
        let rows = self.rows();
        report.steps += 1;
        report.fuel = report.fuel.saturating_add(call.fuel_used);
        (report.rows_written, report.bytes_written) = (rows.rows_written, rows.bytes_written);
        report.rows_after = rows.rows();
    }
}

fn rejection(error: GuestError) -> Rejection {
    verdict::rejection(error).unwrap_or_else(Rejection::host)
}
