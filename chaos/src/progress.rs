//! Measures real time, and shows the progress of a long command on the standard error output.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

/// Real time since a start.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(tokio::time::Instant);

impl Stopwatch {
    /// Starts now.
    pub fn start() -> Stopwatch {
        Stopwatch(tokio::time::Instant::now())
    }

    /// Time since the start.
    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// Minimum time between two lines if the output is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// A line that shows the progress. On a terminal, each line replaces the last one. In a file, only
/// one line every ten seconds is written.
#[derive(Debug)]
pub struct Ticker {
    is_terminal: bool,
    last: Option<Stopwatch>,
}

impl Ticker {
    /// Creates a progress line on the standard error output.
    pub fn new() -> Ticker {
        Ticker { is_terminal: io::stderr().is_terminal(), last: None }
    }

    /// Shows a line.
    pub fn show(&mut self, line: &str) {
        if self.is_terminal {
            self.last = Some(Stopwatch::start());
            // If the terminal is closed, the command continues.
            let _ = write!(io::stderr(), "\r\x1b[K{line}");
        } else if self.last.is_none_or(|last| last.elapsed() >= LINE_EVERY) {
            self.last = Some(Stopwatch::start());
            let _ = writeln!(io::stderr(), "{line}");
        }
    }

    /// Removes the line from the terminal, so that other output can follow.
    pub fn end(&mut self) {
        if self.is_terminal && self.last.take().is_some() {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

impl Default for Ticker {
    fn default() -> Ticker {
        Ticker::new()
    }
}
