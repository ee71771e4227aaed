//! Shows how far an import is.

use std::time::Duration;

use tokio::time::Instant;

/// Prints at most one line in a second.
pub(super) struct Progress(Instant);

impl Progress {
    pub(super) fn begin() -> Progress {
        Progress(Instant::now())
    }

    pub(super) fn show(&mut self, line: std::fmt::Arguments<'_>) {
        if self.0.elapsed() >= Duration::from_secs(1) {
            eprintln!("{line}");
            self.0 = Instant::now();
        }
    }
}
