//! The result of a run, compared with the expected result.

use std::fmt;

use crate::bounds::{Bounds, Search};

/// The expected result of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// No property is violated, and every "sometimes" property held at least once.
    Holds,
    /// The model is a canary: this property must be violated.
    Refuted(&'static str),
}

/// Why a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Every reachable state was visited.
    Complete,
    /// Every state within `Bounds::depth` actions was visited.
    CompleteToDepth,
    /// The limit `Bounds::states` was reached.
    States,
    /// The limit `Bounds::seconds` was reached. The states not visited may violate properties.
    Time,
    /// A property was violated.
    Refuted,
}

/// A path that violates an "always" property or satisfies a "sometimes" property.
#[derive(Clone, Debug)]
pub struct Example {
    /// Name of the property.
    pub property: String,
    /// The actions from the initial state.
    pub actions: Vec<String>,
    /// The state at the end of the path.
    pub state: String,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Name of the model.
    pub model: String,
    /// The bounds of the run.
    pub bounds: Bounds,
    /// Why the run ended.
    pub end: End,
    /// Number of transitions plus initial states.
    pub generated: usize,
    /// Number of distinct states. Random walks do not count them; the value is then `generated`.
    pub unique: usize,
    /// Number of actions to the deepest state.
    pub depth: usize,
    /// Duration of the run.
    pub seconds: f64,
    /// Violated properties, each with the first example found.
    pub refuted: Vec<Example>,
    /// "Sometimes" properties that held, each with an example.
    pub reached: Vec<Example>,
    /// "Sometimes" properties that never held.
    pub missed: Vec<String>,
}

impl Report {
    /// Whether the run neither found a violation nor reached its time limit.
    pub fn finished(&self) -> bool {
        matches!(self.end, End::Complete | End::CompleteToDepth | End::States)
    }

    /// Generated states per second.
    pub fn rate(&self) -> f64 {
        self.generated as f64 / self.seconds.max(1e-9)
    }

    /// Returns `page` (docs/BENCHMARKS.md) with the result in its table, in place of the model's
    /// previous row.
    ///
    /// # Panics
    /// If the page has no such table.
    pub fn record_on(&self, page: &str) -> String {
        let Report { model, depth, unique, .. } = self;
        let (end, rate) = (self.end.text().to_lowercase(), self.rate());
        let row = format!("| `{model}` | {end} | {depth} | {unique} | {rate:.0} |");
        let previous = format!("| `{model}` | ");
        let mut lines: Vec<&str> =
            page.lines().filter(|line| !line.starts_with(&previous)).collect();
        let head = lines.iter().position(|line| line.starts_with("| model | end |"));
        let first = head.expect("the page has a table of results") + 2;
        let rows = lines[first..].iter().take_while(|line| line.starts_with("| "));
        let place = first + rows.filter(|line| ***line < *row).count();
        lines.insert(place, &row);
        lines.join("\n") + "\n"
    }

    /// Compares the result with the expected one.
    ///
    /// A run that ended at its time limit passes if no error was found; [`Report::finished`] is
    /// then false.
    ///
    /// # Errors
    /// Describes the difference, with the path that shows it.
    pub fn verdict(&self, expected: Expected) -> Result<(), String> {
        match expected {
            Expected::Holds => {
                if let Some(example) = self.refuted.first() {
                    return Err(format!("{}: violated: {example}", self.model));
                }
                if !self.missed.is_empty() {
                    let missed = self.missed.join(", ");
                    return Err(format!("{}: never happened: {missed}", self.model));
                }
                Ok(())
            }
            Expected::Refuted(property) => {
                if self.refuted.iter().any(|example| example.property == property) {
                    return Ok(());
                }
                let found: Vec<&str> =
                    self.refuted.iter().map(|example| &example.property[..]).collect();
                Err(format!(
                    "{}: the planted bug was not found: {property:?} was not violated in {} \
                     states; violated were {found:?}",
                    self.model, self.generated
                ))
            }
        }
    }
}

impl fmt::Display for Example {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} ({} actions)", self.property, self.actions.len())?;
        for (place, action) in self.actions.iter().enumerate() {
            writeln!(f, "  {:>3} {action}", place + 1)?;
        }
        write!(f, "      {}", self.state.replace('\n', "\n      "))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bounds { size, depth, states, seconds, threads, search } = &self.bounds;
        let limit = |limit: &Option<usize>| limit.map_or("none".to_owned(), |n| n.to_string());
        let search = match search {
            Search::Breadth => "breadth first".to_owned(),
            Search::Walks { seed } => format!("walks from seed {seed}"),
        };
        writeln!(
            f,
            "{}: {search}, size {size}, depth {}, states {}, seconds {seconds}, threads {threads}",
            self.model,
            limit(depth),
            limit(states)
        )?;
        writeln!(
            f,
            "  {}: {} generated, {} unique, depth {}, {:.1} s, {:.0} states/s",
            self.end.text(),
            self.generated,
            self.unique,
            self.depth,
            self.seconds,
            self.rate()
        )?;
        for example in &self.reached {
            writeln!(f, "  happened after {}: {}", example.actions.len(), example.property)?;
        }
        for property in &self.missed {
            writeln!(f, "  never happened: {property}")?;
        }
        for example in &self.refuted {
            writeln!(f, "  violated: {example}")?;
        }
        Ok(())
    }
}

impl End {
    fn text(self) -> &'static str {
        match self {
            End::Complete => "complete",
            End::CompleteToDepth => "complete to this depth",
            End::States => "limit on states reached",
            End::Time => "TIME LIMIT REACHED, incomplete",
            End::Refuted => "refuted",
        }
    }
}
