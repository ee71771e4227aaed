//! Reads and writes history files.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use super::{EventKind, HistoryEvent, Run};

/// Version of the file format that this program writes.
pub const FORMAT: u32 = 1;

/// A whole history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// All lines. The first is a [`Run`].
    pub events: Vec<HistoryEvent>,
    /// Whether the last line is incomplete because the test program died while writing it.
    pub cut_short: bool,
}

/// Why a file cannot be read as a history.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be read.
    #[error("{path}: {why}")]
    File {
        /// Path of the file.
        path: String,
        /// The operating system's error.
        why: io::Error,
    },
    /// A line is not a valid event.
    #[error("line {line}: not an event: {why}: {value}")]
    Line {
        /// Line number, from 1.
        line: usize,
        /// The parser's error.
        why: String,
        /// The line, or its beginning.
        value: String,
    },
    /// The first line does not describe a run.
    #[error("line 1: expected an event of kind \"run\", found: {value}")]
    NoRun {
        /// The line, or its beginning.
        value: String,
    },
    /// The file was written by a newer program, in a format that this program cannot read.
    #[error("line 1: file format {0} is newer than {FORMAT}, the newest that this program reads")]
    Format(u32),
    /// The time of a line is less than that of the line before it.
    #[error("line {line}: at_us {at_us} goes back from {before_us}")]
    TimeGoesBack {
        /// Line number, from 1.
        line: usize,
        /// Time of this line, in microseconds.
        at_us: u64,
        /// Time of the line before it, in microseconds.
        before_us: u64,
    },
}

/// Number of characters of an invalid line that the error message shows.
const SHOWN_MAX: usize = 120;

impl History {
    /// Reads a file.
    ///
    /// # Errors
    /// When the file cannot be read or is not a history. An incomplete last line is not an error;
    /// it sets [`History::cut_short`].
    pub fn read(path: &Path) -> Result<History, ReadError> {
        let shown = path.display().to_string();
        let text = fs::read_to_string(path).map_err(|why| ReadError::File { path: shown, why })?;
        History::parse(&text)
    }

    /// Reads the text of a file.
    ///
    /// # Errors
    /// As [`History::read`].
    pub fn parse(text: &str) -> Result<History, ReadError> {
        let (whole, rest) = text.rfind('\n').map_or(("", text), |at| text.split_at(at + 1));
        let mut events: Vec<HistoryEvent> = Vec::new();
        for (number, line) in whole.lines().enumerate() {
            let number = number + 1;
            if line.trim().is_empty() {
                continue;
            }
            let event: HistoryEvent =
                serde_json::from_str(line).map_err(|why| ReadError::Line {
                    line: number,
                    why: why.to_string(),
                    value: line.chars().take(SHOWN_MAX).collect(),
                })?;
            if let Some(before) = events.last().filter(|before| before.at_us > event.at_us) {
                let (at_us, before_us) = (event.at_us, before.at_us);
                return Err(ReadError::TimeGoesBack { line: number, at_us, before_us });
            }
            events.push(event);
        }
        match events.first().map(|event| &event.kind) {
            Some(EventKind::Run(run)) if run.format > FORMAT => Err(ReadError::Format(run.format)),
            Some(EventKind::Run(_)) => Ok(History { events, cut_short: !rest.trim().is_empty() }),
            _ => {
                let value = text.lines().next().unwrap_or("").chars().take(SHOWN_MAX).collect();
                Err(ReadError::NoRun { value })
            }
        }
    }

    /// The description of the run.
    ///
    /// # Panics
    /// When the history was built by hand and does not begin with a [`Run`].
    pub fn run(&self) -> &Run {
        match self.events.first().map(|event| &event.kind) {
            Some(EventKind::Run(run)) => run,
            _ => panic!("the first event of a history describes the run"),
        }
    }

    /// The text of the file.
    pub fn to_text(&self) -> String {
        let lines = self.events.iter().map(line);
        lines.collect()
    }
}

/// Appends events to a file or another writer. Each event is written with one call, so that after a
/// crash at most the last line is incomplete.
#[derive(Debug)]
pub struct Writer<W> {
    to: W,
    last_us: u64,
}

impl<W: Write> Writer<W> {
    /// Starts a history with the description of the run.
    ///
    /// # Errors
    /// When writing to `to` fails.
    pub fn begin(to: W, run: Run) -> io::Result<Writer<W>> {
        let mut writer = Writer { to, last_us: 0 };
        writer.append(&HistoryEvent { at_us: 0, kind: EventKind::Run(run) })?;
        Ok(writer)
    }

    /// Appends one event.
    ///
    /// # Errors
    /// When writing fails.
    ///
    /// # Panics
    /// When the event's time is less than that of the event before it.
    pub fn append(&mut self, event: &HistoryEvent) -> io::Result<()> {
        assert!(event.at_us >= self.last_us, "{} goes back from {}", event.at_us, self.last_us);
        self.last_us = event.at_us;
        self.to.write_all(line(event).as_bytes())
    }

    /// Returns the underlying writer.
    pub fn into_inner(self) -> W {
        self.to
    }
}

fn line(event: &HistoryEvent) -> String {
    let mut text = serde_json::to_string(event).expect("strings, numbers and lists only");
    text.push('\n');
    text
}

#[cfg(test)]
mod tests;
