//! Judges a change from one module to another. Upgrades and rollbacks pass the same checks.

use pgraft_client_types::system;
use pgraft_layout::Comparison;

use crate::apply::checks::check_version;
use crate::fault::Fault;
use crate::guest::CallError;
use crate::guest::module::Module;
use crate::query::rehearsal::probes::{Answer, Probes};
use crate::query::rehearsal::report::Rehearsal;
use crate::query::rehearsal::stage::{Invariant, Stage};
use crate::rejection::{HostCode, Rejection};
use crate::tables::access::has_rows;

pub(super) struct Swap<'a> {
    pub(super) old: &'a Module,
    pub(super) new: &'a Module,
    /// For a rollback: whether the upgrade has kept a copy.
    pub(super) back: Option<bool>,
    /// The operator accepts the dangers for the rows.
    pub(super) anyway: bool,
    /// Another machine that has sent commands, perhaps in the compact format.
    pub(super) sender: Option<String>,
    pub(super) stage: &'a mut Stage,
    pub(super) report: &'a mut Rehearsal,
}

impl Swap<'_> {
    /// `answers` are those of the old module to `probes`.
    pub(super) fn judge(mut self, probes: &Probes, answers: &[Answer]) -> Result<(), CallError> {
        if self.back.is_some() && check_version(self.old, self.new, false).is_ok() {
            let version = &self.new.manifest.version;
            self.warn(format!("this rollback returns to the higher version {version}"));
        }
        self.stage.migrate(self.new, self.report)?;
        let name = &*self.stage.rights.name;
        if name == system::MEMBERSHIP && self.report.steps > 1 {
            let text = "the nodes need the list of members at all times; convert it in one step";
            return Err(Rejection::with_message(HostCode::BadModule, text).into());
        }
        let is_system = system::is_system(name);
        let changes_rows = self.stage.rows().hides_rows();
        // The copy of a built-in machine would grow with each write of the cluster.
        self.report.needs_copy = changes_rows && !is_system;
        self.check_losses(changes_rows)?;
        let invariant = match self.report.complete {
            true => self.stage.invariant(self.new)?,
            false => Invariant::Missing,
        };
        if !is_system {
            self.check_tables(&invariant)?;
        } else if self.report.complete {
            probes.check(self.stage, self.new, answers)?;
        } else if probes.must_agree {
            let what = "the trial is incomplete, so the module could not show its answers";
            self.danger(what, "Use the module that comes with pgraft")?;
        }
        self.check_invariant(invariant, changes_rows)
    }

    fn check_losses(&mut self, changes_rows: bool) -> Result<(), Rejection> {
        let Rehearsal { complete, steps, rows_before, rows_after, .. } = *self.report;
        if !complete {
            (self.report.needs_copy, self.report.needs_review) = (true, true);
            self.warn(format!(
                "the trial has reached its limit after {steps} steps, so the rest of the \
                 conversion and its result were not checked in advance"
            ));
        }
        let loss = format!("the conversion leaves {rows_after} of {rows_before} rows");
        let (old, new) = (&self.old.manifest.name, &self.new.manifest.name);
        if old != new && self.back.is_none() && rows_before > 0 {
            let other = format!("the machine runs the module {old:?}, but the file has {new:?}");
            if changes_rows && rows_after < rows_before {
                return self.danger(&format!("{other}, and {loss}"), "Check the file and the name");
            }
            self.report.needs_copy |= !system::is_system(&self.stage.rights.name);
            self.warn(other);
        }
        if complete && rows_after < rows_before {
            self.report.needs_copy = true;
            self.warn(loss);
        }
        Ok(())
    }

    fn check_tables(&mut self, invariant: &Invariant) -> Result<(), CallError> {
        let (old, new) = (self.old.layout().map(|old| &**old), self.new.layout());
        if (old.is_none() || new.is_none()) && self.report.rows_before > 0 {
            let which = if new.is_none() { "new" } else { "running" };
            let is_unread = new.is_none() && *invariant == Invariant::Missing;
            self.warn(format!(
                "the {which} module does not describe its tables, so it was not checked that the \
                 rows keep their meaning{}",
                if is_unread { ", or that they can be read at all" } else { "" }
            ));
        }
        let Some(new) = new else { return Ok(()) };
        let comparison = Comparison::new(old, new);
        self.report.warnings.extend(comparison.doubts());
        self.report.needs_review |= comparison.depends_on_values();
        let is_same = old.is_some_and(|old| old.tables() == new.tables());
        if (!is_same || self.report.steps > 0)
            && let Some(what) = self.misread_row(&comparison)?
        {
            self.danger(&what, self.remedy())?;
        }
        let Some(what) = comparison.misread_command() else { return Ok(()) };
        let what = format!("commands in the compact format change their meaning: {what}");
        let Some(sender) = &self.sender else {
            self.warn(what);
            return Ok(());
        };
        let remedy = format!(
            "The machine {sender:?} may send them: upgrade it to the present SDK and list its \
             tables, or keep the order"
        );
        Ok(self.danger(&what, &remedy)?)
    }

    fn misread_row(&mut self, comparison: &Comparison<'_>) -> Result<Option<String>, Fault> {
        let (before, id) = (self.stage.rows().below(), self.stage.rights.machine);
        let converted = comparison.misread_by_conversion().filter(|_| self.report.steps > 0);
        let converted = converted.map(|(table, what)| (table, Some(what)));
        for (table, what) in converted.chain(comparison.wrong_tables().map(|table| (table, None))) {
            if !has_rows(before, id, table.prefix())? {
                self.report.empty_tables.push(table.prefix().to_vec());
            } else if what.is_some() {
                return Ok(what);
            }
        }
        // Rows that the running module does not read were written by the one before it.
        let is_own = |key: &[u8]| {
            let place = |module: &Module| module.layout()?.place_of(key);
            self.back.is_some() && place(self.old).is_none() && place(self.new).is_some()
        };
        self.stage.wrong_row(|key, value, is_new| match is_new || is_own(key) {
            _ if !self.report.complete => Ok(()),
            true => comparison.new_row(key, value),
            false => comparison.kept_row(key, value),
        })
    }

    fn check_invariant(&mut self, found: Invariant, changes_rows: bool) -> Result<(), CallError> {
        self.report.rows_read = found != Invariant::Missing;
        match found {
            Invariant::Missing | Invariant::Holds => {}
            Invariant::Stopped(why) => self.warn(format!("the invariant was not checked: {why}")),
            Invariant::Trapped(why) => {
                let what = format!("the module cannot read the rows that are there ({why})");
                self.danger(&what, self.remedy())?;
            }
            Invariant::Violated(text) => {
                let what = format!("the module's invariant objects: {text}");
                self.report.invariant_violation = Some(text);
                self.report.needs_copy = true;
                self.stage.reset();
                // Otherwise the rows were so before, and this may be the module that repairs them.
                if changes_rows
                    && !matches!(self.stage.invariant(self.old)?, Invariant::Violated(_))
                {
                    let what = format!("after the conversion, {what}");
                    let refusal = self.danger(&what, "Correct migrate").err();
                    self.report.refusal = refusal.map(|why| why.message);
                } else {
                    self.warn(what);
                }
            }
        }
        Ok(())
    }

    fn remedy(&self) -> &'static str {
        match self.back {
            Some(true) => {
                "Change or delete such rows first, or bring the old rows back with --restore \
                 (restore => true)"
            }
            Some(false) => "Change or delete such rows first, or upgrade to a corrected module",
            None if self.report.steps > 0 => "Let migrate convert or delete these rows",
            None => {
                "Keep the stored layout and list every table, or raise SCHEMA and write migrate"
            }
        }
    }

    fn danger(&mut self, what: &str, remedy: &str) -> Result<(), Rejection> {
        if self.anyway {
            self.report.needs_copy = true;
            self.warn(what.to_owned());
            return Ok(());
        }
        let change = if self.back.is_some() { "rollback" } else { "upgrade" };
        let text = format!(
            "{what}. {remedy}. To accept this, use --anyway or pgraft_machine_{change}_anyway"
        );
        Err(Rejection::with_message(HostCode::BadModule, text))
    }

    fn warn(&mut self, what: String) {
        self.report.warnings.push(what);
    }
}
