//! Tests that a new version of a module can use the rows of the old version, after a migration if
//! necessary.
//!
//! The old module runs a random log. Now and then, the new module takes over a copy of its rows and
//! gets the same entries for a while, so a wrong row shows in a later answer. That ends early where
//! the two may rightly differ, which is a gap unless `changed_in` has declared it.
//! After the log, the new module goes on alone.

use std::collections::BTreeSet;

use pgraft_chaos::progress::Ticker;
use pgraft_chaos::seed::Seed;
use pgraft_host::{EntryContext, Fault, Progress};
use pgraft_judge::Rank;
use pgraft_judge::evidence::Evidence;
use pgraft_judge::history::Call;
use pgraft_judge::inputs::{View, is_due};
use pgraft_sdk::typed::MALFORMED;
use semver::Version;

use crate::candidate::Candidate;
use crate::generator::{Generator, Rounds};
use crate::operations::Operations;
use crate::outcomes::Outcomes;
use crate::run::{Entry, EntryKind, Property, Run, Sent, Step};
use crate::story::Story;
use crate::test::{answers, tables};
use crate::verdicts::{Part, VerdictPrinter};

/// Name of this part in the output.
pub const NAME: &str = "upgrade";
pub(crate) const NO_OLD_MODULE: &str = "no older version is known; pass one with --from OLD.wasm";
/// Maximum number of steps of a migration.
const STEPS_MAX: u32 = 1_000;
/// Maximum number of wake-ups in a row.
const WAKES_MAX: u32 = 100;
const OLD_FAILS: &str = "no answers were compared after a failure of the old module";
const ONLY_OLD: &str = "   only the old module has its timer due, and wakes";
/// Number of entries in each log but the first.
const ENTRIES: u64 = 100;
/// Maximum number of calls that a failure shows.
const LINES_MAX: usize = 12;

/// Why the test ends early.
enum Stop {
    Failed(String),
    Engine(Fault),
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Stop {
        Stop::Engine(fault)
    }
}

/// The two modules, and what all logs have shown.
struct Upgrade<'a> {
    old: &'a Candidate,
    new: &'a Candidate,
    operations: &'a Operations,
    /// For each template: whether it answers differently on purpose.
    is_changed: Vec<bool>,
    /// The requests whose answers were compared.
    evidence: Evidence,
    /// What could not be compared, or has differed although it is no answer.
    gaps: BTreeSet<&'static str>,
    compared: u64,
    has_accepted: bool,
    /// Whether the old module has violated nothing in this log. A node allows an upgrade from rows
    /// that the old module calls wrong, too.
    has_held: bool,
    /// The calls of the new module since it has taken over the rows.
    story: Story,
    /// Its replies while it went on alone.
    outcomes: Outcomes,
}

/// Runs the test. The first log has `entries` entries.
///
/// # Errors
/// When the engine fails. The error is a message for the user.
pub fn check(
    [old, new]: [&Candidate; 2],
    operations: &Operations,
    seed: Seed,
    rounds: Rounds,
    entries: u64,
    repeat: &str,
) -> Result<Part, String> {
    let (version, mut ticker) = (&old.manifest().version, Ticker::new());
    let mut upgrade = Upgrade::new(old, new, operations);
    let ended = rounds.seeds(seed).enumerate().try_for_each(|(round, seed)| {
        ticker.show(&format!("{NAME}: {} answers", upgrade.compared));
        // With one command in an entry, each answer follows from the entries before.
        let mut generator = Generator::new(&operations.templates.with_own_evidence(), seed, 1);
        if round > 0 {
            generator.vary();
        }
        upgrade.run(generator, seed, if round == 0 { entries } else { ENTRIES })
    });
    ticker.end();
    match ended {
        Ok(()) => Ok(upgrade.verdict()),
        Err(Stop::Engine(fault)) => Err(fault.to_string()),
        Err(Stop::Failed(says)) => {
            let lines = &upgrade.story.lines;
            let mut detail = lines[lines.len().saturating_sub(LINES_MAX)..].to_vec();
            if !detail.is_empty() {
                detail.insert(0, "the last calls since the upgrade:".to_owned());
            }
            let says = format!("on the rows of version {version}: {says}");
            Ok(Part { detail, repeat: Some(repeat.to_owned()), ..Part::fail(NAME, says) })
        }
    }
}

/// Says why the test does not run. That is a gap if the module has a migration.
pub(crate) fn skip(
    new: &Candidate,
    why: &str,
    printer: &mut VerdictPrinter<'_>,
) -> std::io::Result<()> {
    if new.manifest().migrates_from < new.manifest().schema {
        printer.remark("the migration never ran");
    }
    printer.print_line(&format!("{NAME:18} skipped: {why}"))
}

/// Whether the result of a wake-up in the entry `turn` depends on its index or random number.
fn wakes_by_chance(run: &Run<'_>, turn: &EntryContext) -> Result<bool, Fault> {
    let after = |entry| run.function.wake(&run.now.state, entry).map(|it| it.state);
    Ok(after(turn)? != after(&run.now.entry)?)
}

impl<'a> Upgrade<'a> {
    fn new(old: &'a Candidate, new: &'a Candidate, operations: &'a Operations) -> Upgrade<'a> {
        let (from, to) = (&old.manifest().version, &new.manifest().version);
        let applies = |version: &str| match [from, version, to].map(Version::parse) {
            [Ok(from), Ok(version), Ok(to)] if from < version && version < to => true,
            _ => version == to,
        };
        let is_changed =
            Vec::from_iter(operations.templates.changed_in().map(|it| it.is_some_and(applies)));
        let evidence = operations.templates.with_own_evidence().evidence;
        (0..is_changed.len()).filter(|it| is_changed[*it]).for_each(|it| evidence.excuse(it));
        let (gaps, compared, has_accepted, has_held, story, outcomes) = Default::default();
        Upgrade {
            old,
            new,
            operations,
            is_changed,
            evidence,
            gaps,
            compared,
            has_accepted,
            has_held,
            story,
            outcomes,
        }
    }

    fn verdict(&self) -> Part {
        let (version, compared) = (&self.old.manifest().version, self.compared);
        if self.outcomes.is_empty() && self.has_accepted {
            return Part::pass(NAME, format!("version {version} wrote no row"));
        } else if self.outcomes.is_empty() {
            let says = format!("version {version} accepts no command of operations.toml");
            return Part::new(NAME, Rank::Unknown, says);
        }
        let Part { rank, says, .. } = self.outcomes.part();
        let says = format!(
            "goes on with the rows of version {version}: {compared} answers as before; {says}"
        );
        let gaps =
            self.evidence.gaps().into_iter().chain(self.gaps.iter().map(|it| it.to_string()));
        let gaps = gaps.map(|it| format!("in the upgrade {it}")).collect();
        Part { gaps, ..Part::new(NAME, if compared == 0 { rank } else { Rank::Pass }, says) }
    }

    /// Runs one log.
    fn run(&mut self, mut generator: Generator, seed: Seed, entries: u64) -> Result<(), Stop> {
        let first = Run::new(&self.old.function, self.operations.config())?;
        let (mut old, mut rng) = (Run::without_lag(first.function, first.now), seed.stream(NAME));
        let (mut beside, mut has_written, mut next_upgrade) = (None::<Run<'_>>, false, 0);
        self.has_held = true;
        for number in 0..entries {
            let effects = old.function.effects(&old.now.state);
            let (step, entry) = generator.advance(&mut old)?;
            self.has_accepted |= entry.outcomes.iter().any(Result::is_ok);
            self.has_held &= entry.findings.iter().all(|it| it.property == Property::Returns);
            has_written |= entry.state.size() > 0;
            if let Some(new) = &mut beside {
                // An outcome is for both only if they have sent the same commands.
                let is_shared = !matches!(step.kind, EntryKind::EffectDone(_))
                    || new.function.effects(&new.now.state) == effects;
                let goes_on = self.unless(!is_shared, "the machine sends other commands")
                    && self.unless(!self.has_held, OLD_FAILS)
                    && self.follow(new, step, &entry)?
                    && self.settle(&mut old, new, &entry, &mut generator)?;
                if !goes_on || rng.permille(40) {
                    beside = None;
                }
            }
            if beside.is_none() && has_written && number >= next_upgrade {
                let new = self.take_over(&old, &mut generator)?;
                // A long migration is repeated less often.
                next_upgrade = number + new.now.entry.index.0 - old.now.entry.index.0;
                old.now.entry = new.now.entry;
                beside = Some(new);
            }
        }
        if has_written {
            let mut new = self.take_over(&old, &mut generator)?;
            for _ in 0..entries.div_ceil(2) {
                let (_, entry) = generator.advance(&mut new)?;
                self.outcomes.add_entry(&entry);
                self.story.add(&entry);
                self.judge(&entry)?;
            }
        }
        Ok(())
    }

    fn judge(&self, entry: &Entry) -> Result<(), Stop> {
        let found =
            entry.findings.iter().find(|it| self.has_held || it.property == Property::Returns);
        found.map_or(Ok(()), |it| Err(Stop::Failed(it.says.clone())))
    }

    /// Names a gap if the condition holds. Returns whether the comparison can go on.
    fn unless(&mut self, condition: bool, gap: &'static str) -> bool {
        self.gaps.extend(condition.then_some(gap));
        !condition
    }

    /// When and in which portions a module does the work of its timer is its own affair. So after a
    /// wake-up, or if only one timer is due, both are woken until they rest. Returns whether their
    /// next answers must be equal.
    fn settle(
        &mut self,
        old: &mut Run<'_>,
        new: &mut Run<'_>,
        last: &Entry,
        generator: &mut Generator,
    ) -> Result<bool, Stop> {
        for _ in 0..WAKES_MAX {
            let [old_wakes, new_wakes] =
                [&old.now, &new.now].map(|it| is_due(&it.state, it.entry.time_ms));
            if old_wakes == new_wakes && !(old_wakes && matches!(last.kind, EntryKind::Wake)) {
                return Ok(self.unless(!self.has_held, OLD_FAILS));
            }
            let step = Step { turn: generator.append(), kind: EntryKind::Wake, queries: vec![] };
            let by_chance = old_wakes != new_wakes
                && if old_wakes {
                    wakes_by_chance(old, &step.turn)?
                } else {
                    wakes_by_chance(new, &step.turn)?
                };
            if !self.unless(by_chance, "wake-ups with other random numbers were not compared") {
                return Ok(false);
            }
            (old.now.entry, new.now.entry) = (step.turn, step.turn);
            if old_wakes {
                self.has_held &= old.apply(step.clone())?.findings.is_empty();
            }
            if new_wakes {
                let entry = new.apply(step)?;
                self.story.add(&entry);
                self.judge(&entry)?;
            } else {
                self.story.lines.push(ONLY_OLD.to_owned());
            }
        }
        Ok(self.unless(true, "the work of a timer that stays due was not compared"))
    }

    /// Gives the new module an entry of the old one. Returns whether their next answers must be
    /// equal, too.
    fn follow(&mut self, new: &mut Run<'_>, mut step: Step, before: &Entry) -> Result<bool, Stop> {
        // The old module does not know these requests, or fails at them. They have changed nothing.
        let unknown =
            before.replies().filter(|it| it.1.as_ref().is_err_and(|why| why.code <= MALFORMED));
        let unknown = Vec::from_iter(unknown.map(|it| it.0));
        unknown.iter().filter_map(|it| it.template).for_each(|it| self.evidence.excuse(it));
        let is_known = |sent: &Sent| unknown.iter().all(|it| it.id != sent.id);
        step.queries.retain(is_known);
        match &mut step.kind {
            EntryKind::Commands(commands) => commands.retain(is_known),
            _ if before.outcomes.iter().any(Result::is_err) => {
                return Ok(self.unless(true, OLD_FAILS));
            }
            EntryKind::Wake if !is_due(&new.now.state, step.turn.time_ms) => {
                new.now.entry = step.turn;
                self.story.lines.push(ONLY_OLD.to_owned());
                return Ok(true);
            }
            EntryKind::Wake | EntryKind::EffectDone(_) => {}
        }
        let now = new.apply(step)?;
        self.story.add(&now);
        self.judge(&now)?;
        let [was_due, is_due] = [before, &now].map(|it| is_due(&it.state, it.turn.time_ms));
        // These queries have seen half of the work.
        if matches!(now.kind, EntryKind::Wake) && (was_due || is_due) {
            return Ok(true);
        }
        for ((sent, then), (_, answer)) in
            before.replies().filter(|it| is_known(it.0)).zip(now.replies())
        {
            let template = sent.template.expect("the generator has drawn it");
            match sent.operation.call {
                Call::Command if self.is_changed[template] => return Ok(false),
                _ if self.is_changed[template] => continue,
                _ => self.compared += 1,
            }
            self.evidence.note_answer(template, then.is_ok());
            if let Some(difference) = answers::difference(then, answer) {
                let (to, path) = (&self.new.manifest().version, self.operations.path.display());
                return Err(Stop::Failed(format!(
                    "{} {difference}. If this is intended, add changed_in = \"{to}\" in {path} to \
                     its operation, or to the earlier command that causes it",
                    sent.operation.says
                )));
            }
        }
        self.unless(now.events != before.events, "the machine emits other events");
        Ok(true)
    }

    /// The new module on the rows of the old one.
    fn take_over(&mut self, old: &Run<'_>, generator: &mut Generator) -> Result<Run<'a>, Stop> {
        self.story = Story::default();
        let (function, now) = (&self.new.function, self.migrated(old.now.clone(), generator)?);
        if let Err(says) = tables::check_upgrade((self.old, &old.now.state), (self.new, &now.state))
        {
            let file = self.old.path.display();
            return Err(Stop::Failed(format!(
                "{says}. Keep the stored layout, or raise SCHEMA and convert the rows in migrate. \
                 If no cluster runs that version, delete {file}"
            )));
        }
        match function.invariant(&now.state, &now.entry)? {
            Some(Err(says)) if self.has_held => Err(Stop::Failed(says)),
            _ => Ok(Run::without_lag(function, now)),
        }
    }

    fn migrated(&self, mut rows: View, generator: &mut Generator) -> Result<View, Stop> {
        let failed = |says| Err(Stop::Failed(says));
        let (from, to) = (self.old.manifest().schema, self.new.manifest());
        if !(to.migrates_from..=to.schema).contains(&from) {
            let (low, high) = (to.migrates_from, to.schema);
            return failed(format!(
                "the rows have schema {from}; the module reads {low} to {high}"
            ));
        }
        if from == to.schema {
            return Ok(rows);
        }
        for step in 0..STEPS_MAX {
            rows.entry = generator.append();
            let migrated = self.new.function.migrate(&rows.state, &rows.entry, from, step)?;
            rows.state = migrated.state;
            match migrated.progress {
                Ok(Progress::Done) => return Ok(rows),
                Ok(Progress::More) => {}
                Err(why) => return failed(format!("step {step} of the migration: {why}")),
            }
        }
        failed(format!("the migration does not end within {STEPS_MAX} steps"))
    }
}
