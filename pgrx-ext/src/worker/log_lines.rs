//! Passes log lines from the node's threads to the main thread, which writes them to the server
//! log.
//!
//! The threads put lines into a bounded queue and wake the main thread; they never wait. If the
//! queue is full, lines are dropped and counted, and the count is logged. This is installed only in
//! the worker process. Backends do not run a node and use `ereport`.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use tracing::field::{Field, Visit};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::wakeup::Wakeup;

/// Maximum number of lines in the queue.
const LINES_MAX: usize = 1024;
/// Maximum length of a line in bytes.
const LINE_BYTES_MAX: usize = 4096;

/// A line of the node's log.
pub(crate) struct LogLine {
    /// Severity of the line.
    pub(crate) level: Level,
    /// `message name=value ...`
    pub(crate) text: String,
}

/// The receiving end of the queue, used by the main thread.
pub(crate) struct LogLines {
    lines: Receiver<LogLine>,
    shared: Arc<Shared>,
}

struct Shared {
    /// Index into [`LEVELS`].
    level: AtomicU64,
    dropped: AtomicU64,
    wakeup: Arc<Wakeup>,
}

const LEVELS: [(&str, Level); 5] = [
    ("error", Level::ERROR),
    ("warn", Level::WARN),
    ("info", Level::INFO),
    ("debug", Level::DEBUG),
    ("trace", Level::TRACE),
];

/// Sends all log events of this process to the returned queue.
///
/// # Panics
/// If called twice in a process.
pub(crate) fn install(wakeup: Arc<Wakeup>, level: &str) -> LogLines {
    let (sender, lines) = sync_channel(LINES_MAX);
    let shared = Arc::new(Shared { level: AtomicU64::new(0), dropped: AtomicU64::new(0), wakeup });
    let ours = LogLines { lines, shared: Arc::clone(&shared) };
    ours.set_level(level);
    let subscriber = tracing_subscriber::registry().with(Lines { sender, shared });
    tracing::subscriber::set_global_default(subscriber)
        .expect("the worker installs it once, and the process has no other log");
    ours
}

impl LogLines {
    /// Changes the log level. Less important lines are ignored from now on.
    pub(crate) fn set_level(&self, word: &str) {
        let at = LEVELS.iter().position(|(known, _)| *known == word);
        let at = at.expect("the setting allows only these words");
        self.shared.level.store(at as u64, Ordering::Relaxed);
    }

    /// The next line in the queue, if there is one.
    pub(crate) fn next(&self) -> Option<LogLine> {
        self.lines.try_recv().ok()
    }

    /// Number of lines dropped since the last call.
    pub(crate) fn take_dropped(&self) -> u64 {
        self.shared.dropped.swap(0, Ordering::Relaxed)
    }
}

struct Lines {
    sender: SyncSender<LogLine>,
    shared: Arc<Shared>,
}

impl Lines {
    fn is_enabled(&self, metadata: &Metadata<'_>) -> bool {
        let (_, most) = LEVELS[self.shared.level.load(Ordering::Relaxed) as usize];
        // Info and debug messages of libraries do not help a database administrator.
        let most =
            if metadata.target().starts_with("pgraft") { most } else { most.min(Level::WARN) };
        *metadata.level() <= most
    }
}

impl<S: Subscriber> Layer<S> for Lines {
    fn register_callsite(&self, _metadata: &'static Metadata<'static>) -> Interest {
        // Do not cache the decision, because the level may change.
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>, _context: Context<'_, S>) -> bool {
        self.is_enabled(metadata)
    }

    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let mut line = Line::default();
        event.record(&mut line);
        let line = LogLine { level: *event.metadata().level(), text: line.finish() };
        if self.sender.try_send(line).is_err() {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
        }
        self.shared.wakeup.notify();
    }
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Line {
    fn finish(mut self) -> String {
        self.message.push_str(&self.fields);
        let end = self.message.floor_char_boundary(LINE_BYTES_MAX);
        self.message.truncate(end);
        self.message
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let written = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
        written.expect("writing to a String cannot fail");
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }
}
