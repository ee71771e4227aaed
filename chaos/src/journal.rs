//! Collects the results of a run: the history, the log lines with their times, and how often each
//! mark ([`crate::scenario::mark`]) occurred.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufWriter};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use pgraft_judge::history::{EventKind, HistoryEvent, Mark, Run, Violation, Writer};
use tracing::field::{Field, Visit};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// Maximum number of violations in the history. One is enough to fail; a few more help to find the
/// cause.
const VIOLATIONS_MAX: usize = 20;

/// Parts of log lines, and the mark that each one reports.
const LOG_MARKS: [(&str, &str); 8] = [
    ("refused: the two nodes belong to different clusters", "stranger_refused"),
    ("state.db is rebuilt from the log", "state_rebuilt"),
    ("state fetched from a peer", "state_rebuilt"),
    ("disk full", "disk_full_seen"),
    ("frame checksum", "frame_refused"),
    ("this process was suspended", "time_jump_noticed"),
    ("committed entries are not applied", "stuck_applier_noticed"),
    ("still waits for the disk", "node_left_hanging_disk"),
];

/// A log line that no node may write, and the rule that it violates.
const FORBIDDEN: (&str, &str) = ("limit and was dropped", "every message fits into a frame");

/// Parts of log lines that a node may write only if its disk explains them, and the violated rules.
const ERRORS: [(&str, &str); 3] = [
    ("panicked at", "nothing panics"),
    ("state.db is rebuilt from the log", STATE_SURVIVES),
    ("state.db is damaged or incomplete", STATE_SURVIVES),
];
const STATE_SURVIVES: &str = "state.db survives crashes";

/// Part of the log line of a node that fetches its first state because its build of the program
/// lacks the cluster's module. This line does not mean that state.db is damaged.
const MODULE_IS_MISSING: &str = "which is not compiled on this node";

/// Allowed reasons for a node to end by itself: a part of its error message, and the mark.
const EXPECTED_ENDS: [(&str, &str); 10] = [
    ("disk I/O error", "node_stopped_on_io_error"),
    ("full", "disk_full_seen"),
    ("is a copy", "node_refused_old_disk"),
    ("acknowledged entries were lost", "log_loss_noticed"),
    ("has committed another entry", "other_history_noticed"),
    ("has not answered", "node_stopped_on_slow_disk"),
    ("start again to fetch it", "state_rebuilt"),
    ("belongs to another data directory", "node_refused_wiped_disk"),
    ("refuses connections from this node", "node_refused_wiped_disk"),
    ("was removed", "node_found_itself_removed"),
];

/// The message of a node that ended because it is not a member any more.
pub(crate) const REMOVED: &str = "it was removed from the cluster";

/// The faults and changes that can explain why a node ended by itself.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Causes {
    /// Its disk was damaged or lost writes. Then any error is expected.
    pub(crate) damaged: bool,
    /// Its disk returned errors or was full.
    pub(crate) failing: bool,
    /// Its disk was slow.
    pub(crate) slow: bool,
    /// An administrator removes it from the cluster.
    pub(crate) removed: bool,
}

/// A shared handle of the journal.
#[derive(Clone)]
pub(crate) struct Journal(Arc<Mutex<Inner>>);

struct Inner {
    events: Vec<HistoryEvent>,
    file: Option<Writer<BufWriter<File>>>,
    temp_path: String,
    clock: Box<dyn Fn() -> Duration + Send>,
    failed: Option<io::Error>,
    last_us: u64,
    log: String,
    marks: BTreeMap<String, u64>,
    violations: Vec<Violation>,
    /// The first time limit that real nodes have missed within a stall.
    stall: Option<String>,
    errors: Vec<LoggedError>,
    writes_in_flight: BTreeMap<u64, ()>,
}

/// A log line with one of [`ERRORS`].
struct LoggedError {
    /// Name of the turmoil host.
    host: String,
    rule: &'static str,
    line: String,
}

impl Journal {
    /// Starts the journal of `run`. If `path` is given, the history is also written to this file
    /// during the run. `temp_path` is the run's temporary folder. It is removed from every
    /// text, because it differs from run to run. `clock` returns the time since the start.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(crate) fn begin(
        run: Run,
        path: Option<&Path>,
        temp_path: String,
        clock: Box<dyn Fn() -> Duration + Send>,
    ) -> io::Result<Journal> {
        let file = match path {
            Some(path) => Some(Writer::begin(BufWriter::new(File::create(path)?), run.clone())?),
            None => None,
        };
        let inner = Inner {
            events: vec![HistoryEvent { at_us: 0, kind: EventKind::Run(run) }],
            file,
            temp_path,
            clock,
            failed: None,
            last_us: 0,
            log: String::new(),
            marks: BTreeMap::new(),
            violations: Vec::new(),
            stall: None,
            errors: Vec::new(),
            writes_in_flight: BTreeMap::new(),
        };
        Ok(Journal(Arc::new(Mutex::new(inner))))
    }

    /// A journal for the test of a checker.
    #[cfg(test)]
    pub(crate) fn of_test() -> Journal {
        let run = Run {
            format: pgraft_judge::history::FORMAT,
            scenario: String::new(),
            seed: 1,
            commit: String::new(),
            nodes: vec![1],
            machines: Vec::new(),
            genesis: Vec::new(),
        };
        let clock = Box::new(Duration::default);
        Journal::begin(run, None, "/temp_path".to_owned(), clock).expect("it writes no file")
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an event to the history, with the current time.
    pub(crate) fn note(&self, kind: EventKind) {
        let mut inner = self.inner();
        inner.append(kind);
    }

    /// Sets the time for events outside of all hosts, so that later events do not get an earlier
    /// time.
    pub(crate) fn advance(&self, now: Duration) {
        let mut inner = self.inner();
        inner.last_us = inner.last_us.max(now.as_micros() as u64);
    }

    /// Counts a mark. The first occurrence is also an event of the history.
    pub(crate) fn mark(&self, name: &str) {
        self.inner().mark(name);
    }

    /// Adds a violation of `rule` to the history.
    pub(crate) fn violation(&self, rule: &str, says: impl Into<String>) {
        let mut inner = self.inner();
        if inner.violations.len() < VIOLATIONS_MAX {
            let violation = Violation { of: rule.to_owned(), says: says.into() };
            inner.violations.push(violation.clone());
            inner.append(EventKind::Violation(violation));
        }
    }

    /// Notes a missed time limit. With the note of a `stall`, it is no violation. The run then goes
    /// on, so that the checkers can still find a wrong answer or a hang.
    pub(crate) fn missed_limit(&self, rule: &str, says: String, stall: &str) {
        if stall.is_empty() {
            return self.violation(rule, says);
        }
        self.inner().stall.get_or_insert(format!("{rule}: {says}{stall}"));
    }

    pub(crate) fn stall(&self) -> Option<String> {
        self.inner().stall.clone()
    }

    /// Reports the [`ERRORS`] since the last call as violations, unless the causes that `causes_of`
    /// returns for the host explain them.
    pub(crate) fn judge_errors(&self, causes_of: impl Fn(&str) -> Causes) {
        let errors = std::mem::take(&mut self.inner().errors);
        for LoggedError { host, rule, line } in errors {
            let causes = causes_of(&host);
            let is_explained = causes.damaged || (causes.failing && rule == STATE_SURVIVES);
            if !is_explained {
                self.violation(rule, line);
            }
        }
    }

    pub(crate) fn is_violated(&self) -> bool {
        !self.inner().violations.is_empty()
    }

    /// Notes that a node ended by itself. This is a violation unless one of `causes` explains it.
    pub(crate) fn note_end(&self, node: u64, why: &str, causes: Causes) {
        let mut inner = self.inner();
        let known = EXPECTED_ENDS.iter().find(|(text, _)| why.contains(text));
        if let Some((_, mark)) = known {
            inner.mark(mark);
        } else if causes.damaged {
            inner.mark("damaged_node_stopped");
        }
        drop(inner);
        let explained = match known {
            _ if causes.damaged => true,
            None | Some((_, "log_loss_noticed" | "other_history_noticed")) => false,
            Some((_, "node_stopped_on_io_error" | "disk_full_seen" | "state_rebuilt")) => {
                causes.failing
            }
            Some((_, "node_stopped_on_slow_disk")) => causes.slow,
            Some((_, "node_found_itself_removed")) => causes.removed,
            Some(_) => true,
        };
        if !explained {
            self.violation("nodes do not end by themselves", format!("n{node}: {why}"));
        }
    }

    /// Notes the start of a write. A leader change before its end is reported as a mark.
    pub(crate) fn write_begins(&self, op: u64) {
        self.inner().writes_in_flight.insert(op, ());
    }

    /// Notes the end of a write.
    pub(crate) fn write_ends(&self, op: u64) {
        self.inner().writes_in_flight.remove(&op);
    }

    /// Whether a write has started and not ended.
    pub(crate) fn is_writing(&self) -> bool {
        !self.inner().writes_in_flight.is_empty()
    }

    /// How often each mark occurred.
    pub(crate) fn marks(&self) -> BTreeMap<String, u64> {
        self.inner().marks.clone()
    }

    /// Ends the journal. Returns the history and the log lines.
    ///
    /// # Errors
    /// If the history could not be written to its file.
    pub(crate) fn end(&self) -> io::Result<(Vec<HistoryEvent>, String)> {
        let mut inner = self.inner();
        if let Some(error) = inner.failed.take() {
            return Err(error);
        }
        if let Some(file) = inner.file.take() {
            file.into_inner().into_inner().map_err(io::IntoInnerError::into_error)?;
        }
        Ok((std::mem::take(&mut inner.events), std::mem::take(&mut inner.log)))
    }
}

impl Inner {
    fn now_us(&self) -> u64 {
        let now_us = (self.clock)().as_micros() as u64;
        now_us.max(self.last_us + 1)
    }

    fn append(&mut self, mut kind: EventKind) {
        let text = match &mut kind {
            EventKind::Fail(ended) | EventKind::Unknown(ended) => Some(&mut ended.why),
            EventKind::Violation(violation) => Some(&mut violation.says),
            _ => None,
        };
        if let Some(text) = text.filter(|text| text.contains(&self.temp_path)) {
            *text = text.replace(&self.temp_path, "");
        }
        let event = HistoryEvent { at_us: self.now_us(), kind };
        self.last_us = event.at_us;
        if let Some(file) = &mut self.file
            && let Err(error) = file.append(&event)
        {
            self.failed.get_or_insert(error);
        }
        self.events.push(event);
    }

    fn mark(&mut self, name: &str) {
        let count = self.marks.entry(name.to_owned()).or_default();
        *count += 1;
        if *count == 1 {
            self.append(EventKind::Mark(Mark { name: name.to_owned() }));
        }
    }
}

/// Writes each panic into the log. Otherwise nobody notices the panic of a spawned task, because
/// tokio catches it.
pub(crate) fn log_panics() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            tracing::error!("{}", panic.to_string().replace('\n', " "));
            usual(panic);
        }));
    });
}

/// Collects the log lines of all nodes.
pub(crate) struct LogLayer {
    journal: Journal,
    /// The text to remove from every line, because it differs from run to run. `None`: lines are
    /// not kept.
    temp_path: Option<String>,
}

impl LogLayer {
    /// Writes the lines to `journal`, without `temp_path`.
    pub(crate) fn new(journal: Journal, temp_path: String) -> LogLayer {
        LogLayer { journal, temp_path: Some(temp_path) }
    }

    /// Looks for marks in the lines, but does not keep them.
    pub(crate) fn marks_only(journal: Journal) -> LogLayer {
        LogLayer { journal, temp_path: None }
    }
}

/// The name of a turmoil host, from its tracing span.
struct HostName(String);

#[derive(Default)]
struct Fields {
    message: String,
    others: String,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let written = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.others, " {name}={value:?}"),
        };
        written.expect("writing to a String cannot fail");
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let written = match field.name() {
            "message" => write!(self.message, "{value}"),
            name => write!(self.others, " {name}=\"{value}\""),
        };
        written.expect("writing to a String cannot fail");
    }
}

impl<S> Layer<S> for LogLayer
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    fn on_new_span(
        &self,
        attributes: &tracing::span::Attributes<'_>,
        id: &tracing::span::Id,
        context: Context<'_, S>,
    ) {
        if attributes.metadata().name() != "node" {
            return;
        }
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        let name = fields.others.split('"').nth(1).unwrap_or("?").to_owned();
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(HostName(name));
        }
    }

    fn on_event(&self, event: &tracing::Event<'_>, context: Context<'_, S>) {
        let target = event.metadata().target();
        if !target.starts_with("pgraft") {
            return;
        }
        let host = context.lookup_current().and_then(|span| {
            let mut up = span.scope();
            up.find_map(|span| span.extensions().get::<HostName>().map(|name| name.0.clone()))
        });
        let mut fields = Fields::default();
        event.record(&mut fields);
        let at = turmoil::sim_elapsed().unwrap_or_default();
        let (level, name) = (event.metadata().level(), host.as_deref().unwrap_or("-"));
        let Fields { message, others } = fields;
        let line = format!("{:>12} {name:4} {level:5} {message}{others}", at.as_micros());
        if line.contains(FORBIDDEN.0) {
            self.journal.violation(FORBIDDEN.1, line.trim());
        }
        let mut inner = self.journal.inner();
        for (text, mark) in LOG_MARKS {
            if line.contains(text) {
                inner.mark(mark);
            }
        }
        let error = ERRORS.iter().find(|(text, _)| line.contains(text));
        let error = error.filter(|_| !line.contains(MODULE_IS_MISSING));
        if let (Some((_, rule)), Some(host)) = (error, host) {
            inner.errors.push(LoggedError { host, rule, line: line.trim().to_owned() });
        }
        if let Some(temp_path) = &self.temp_path {
            inner.log.push_str(&line.replace(temp_path, ""));
            inner.log.push('\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Whether it is a violation that a node ends with this message.
    fn is_violation(why: &str, causes: Causes) -> bool {
        let journal = Journal::of_test();
        journal.note_end(1, why, causes);
        journal.is_violated()
    }

    /// Whether the log lines of `work` are a violation on a node with these causes.
    fn is_error(work: impl Fn(), causes: Causes) -> bool {
        let journal = Journal::of_test();
        let layer = LogLayer::marks_only(journal.clone());
        let subscriber = tracing_subscriber::registry().with(layer);
        let _collecting = tracing::subscriber::set_default(subscriber);
        tracing::info_span!("node", name = "n1").in_scope(work);
        journal.judge_errors(|host| if host == "n1" { causes } else { Causes::default() });
        journal.is_violated()
    }

    #[test]
    fn canary_a_member_that_believes_it_was_removed_is_noticed() {
        assert!(is_violation(REMOVED, Causes::default()));
        assert!(!is_violation(REMOVED, Causes { removed: true, ..Causes::default() }));
    }

    #[test]
    fn canary_a_panic_of_a_spawned_task_is_noticed() {
        log_panics();
        let panics = || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let ended = runtime.block_on(async { tokio::spawn(async { panic!("a bug") }).await });
            assert!(ended.is_err());
        };
        assert!(is_error(panics, Causes::default()));
        assert!(is_error(panics, Causes { failing: true, ..Causes::default() }));
        assert!(!is_error(panics, Causes { damaged: true, ..Causes::default() }));
    }

    #[test]
    fn canary_a_state_that_does_not_survive_a_crash_is_noticed() {
        let failing = Causes { failing: true, ..Causes::default() };
        let rebuilds = || tracing::error!("state.db is rebuilt from the log");
        let fetches = |why: &str| {
            tracing::error!(why, "state.db is damaged or incomplete; fetching it from a peer");
        };
        assert!(is_error(rebuilds, Causes::default()));
        assert!(!is_error(rebuilds, failing));
        assert!(is_error(|| fetches("a row is missing"), Causes::default()));
        let module = "machine kv needs module 12ab, which is not compiled on this node";
        assert!(!is_error(|| fetches(module), Causes::default()));
        let ends = "a row is missing; start again to fetch it from a peer";
        assert!(is_violation(ends, Causes::default()));
        assert!(!is_violation(ends, failing));
    }

    #[test]
    fn canary_a_healthy_disk_that_does_not_answer_is_noticed() {
        let why = "the disk has not answered for 10001 ms";
        assert!(is_violation(why, Causes::default()));
        assert!(!is_violation(why, Causes { slow: true, ..Causes::default() }));
    }
}
